//! Encodes a connection's header blocks (RFC 7541) again, without an invalid `:authority`. No I/O.

use axum::http::uri::Authority;
use httlib_hpack::{Decoder, Encoder};

/// Maximum decoded size of a block. h2 refuses a call above a quarter of this, and closes the connection above it.
pub(super) const DECODED_MAX_BYTES: usize = 64 << 10;
/// Counted for each field, in addition to its name and value.
const FIELD_OVERHEAD_BYTES: usize = 32;
/// Maximum number of bytes that continue an integer.
const INTEGER_TAIL_MAX_BYTES: usize = 4;

#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("invalid or oversized header block")]
pub(super) struct InvalidBlock;

/// A block of plain literals, which refers to no earlier block.
#[derive(Debug, Default)]
pub(super) struct RewrittenBlock {
    pub(super) encoded: Vec<u8>,
    /// Whether an invalid `:authority` was left out.
    pub(super) lost_authority: bool,
}

/// Holds the client's dynamic table, of at most 4 KiB.
#[derive(Default)]
pub(super) struct BlockRewriter {
    decoder: Decoder<'static>,
}

impl BlockRewriter {
    /// Rewrites the connection's next block.
    pub(super) fn rewrite(&mut self, mut block: &[u8]) -> Result<RewrittenBlock, InvalidBlock> {
        let (mut rewritten, mut encoder) = (RewrittenBlock::default(), Encoder::default());
        let (mut fields, mut decoded_bytes) = (Vec::new(), 0);
        while !block.is_empty() {
            // The decoder has no limit of its own, and panics on a truncated field.
            let field = take_field(&mut block).ok_or(InvalidBlock)?;
            self.decoder.decode(&mut field.to_vec(), &mut fields).map_err(|_| InvalidBlock)?;
            for (name, value, _) in fields.drain(..) {
                decoded_bytes += name.len() + value.len() + FIELD_OVERHEAD_BYTES;
                if decoded_bytes > DECODED_MAX_BYTES {
                    return Err(InvalidBlock);
                }
                if name == b":authority" && Authority::try_from(&value[..]).is_err() {
                    rewritten.lost_authority = true;
                } else {
                    let encoded = encoder.encode_literal(name, value, 0, &mut rewritten.encoded);
                    encoded.map_err(|_| InvalidBlock)?;
                }
            }
        }
        Ok(rewritten)
    }
}

/// Splits off the first field or table size update. `None` if it is truncated.
fn take_field<'a>(block: &mut &'a [u8]) -> Option<&'a [u8]> {
    let whole = *block;
    let (prefix_bits, is_literal) = match whole.first()? {
        0x80.. => (7, false),
        0x40..0x80 => (6, true),
        0x20..0x40 => (5, false),
        ..0x20 => (4, true),
    };
    let has_name = take_integer(block, prefix_bits)? == 0 && is_literal;
    for _ in 0..usize::from(has_name) + usize::from(is_literal) {
        let length = take_integer(block, 7)?;
        *block = block.get(length..)?;
    }
    Some(&whole[..whole.len() - block.len()])
}

fn take_integer(bytes: &mut &[u8], prefix_bits: u32) -> Option<usize> {
    let prefix_max = (1 << prefix_bits) - 1;
    let mut value = usize::from(*bytes.split_off_first()?) & prefix_max;
    if value < prefix_max {
        return Some(value);
    }
    for index in 0..INTEGER_TAIL_MAX_BYTES {
        let byte = *bytes.split_off_first()?;
        value += usize::from(byte & 0x7f) << (7 * index);
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}
