//! Finds the header blocks among a client's frames (RFC 9113), and replaces them. No I/O.

use std::io;

use bytes::{Buf, BufMut, BytesMut};

use super::hpack::{BlockRewriter, InvalidBlock};

/// The length of the connection preface.
const PREFACE_BYTES: usize = 24;
const HEAD_BYTES: usize = 9;
/// The maximum size of a frame's payload, which the server leaves at its default.
const PAYLOAD_MAX_BYTES: usize = 16 << 10;
/// Maximum number of frames of one header block. h2 accepts no more.
const BLOCK_FRAMES_MAX: usize = 7;

const HEADERS: u8 = 0x1;
const CONTINUATION: u8 = 0x9;

const END_STREAM: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
/// The length of the fields that the flag [`PRIORITY`] adds.
const PRIORITY_BYTES: usize = 5;

/// The fixed fields at the start of a frame.
#[derive(Clone, Copy, Debug)]
struct Head {
    payload_bytes: usize,
    kind: u8,
    flags: u8,
    stream: u32,
}

impl Head {
    fn parse(bytes: &[u8]) -> Option<Head> {
        let mut bytes = bytes.get(..HEAD_BYTES)?;
        Some(Head {
            payload_bytes: bytes.get_uint(3) as usize,
            kind: bytes.get_u8(),
            flags: bytes.get_u8(),
            // The highest bit is reserved.
            stream: bytes.get_u32() & (u32::MAX >> 1),
        })
    }

    fn write(self, output: &mut BytesMut) {
        output.put_uint(self.payload_bytes as u64, 3);
        output.put_slice(&[self.kind, self.flags]);
        output.put_u32(self.stream);
    }

    /// The part of a `HEADERS` frame's payload that belongs to the header block.
    fn fragment(self, mut payload: &[u8]) -> Option<&[u8]> {
        if self.flags & PADDED != 0 {
            let (padding, rest) = payload.split_first()?;
            payload = &rest[..rest.len().checked_sub(usize::from(*padding))?];
        }
        payload.get(if self.flags & PRIORITY == 0 { 0 } else { PRIORITY_BYTES }..)
    }
}

/// The result of [`FrameRewriter::step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Input was moved to the output.
    Advanced,
    NeedsInput,
    /// Nothing is buffered, and the rest of the connection needs no changes.
    Finished,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    BeforeFirstRequest,
    Rewriting,
    Unchanged,
}

/// The state of one connection. It buffers at most one header block, and the rest of the read that completed it.
pub(super) struct FrameRewriter {
    /// Bytes from the client.
    pub(super) input: BytesMut,
    /// Bytes for the server. The caller empties it before each step.
    pub(super) output: BytesMut,
    mode: Mode,
    /// The remaining length of the preface, or of a frame that is passed on as it is.
    unchanged_bytes: usize,
    blocks: BlockRewriter,
}

impl FrameRewriter {
    pub(super) fn new() -> FrameRewriter {
        FrameRewriter {
            input: BytesMut::new(),
            output: BytesMut::new(),
            mode: Mode::BeforeFirstRequest,
            unchanged_bytes: PREFACE_BYTES,
            blocks: BlockRewriter::default(),
        }
    }

    /// Moves at most one frame or header block from the input to the output.
    ///
    /// # Errors
    ///
    /// A header block is malformed or too large. An invalid first block is left for h2 to refuse.
    pub(super) fn step(&mut self) -> io::Result<Step> {
        if self.mode == Mode::Unchanged {
            self.output = self.input.split();
            return Ok(if self.output.is_empty() { Step::Finished } else { Step::Advanced });
        }
        if self.unchanged_bytes == 0 {
            match Head::parse(&self.input) {
                None => return Ok(Step::NeedsInput),
                Some(head) if head.kind == HEADERS => return self.rewrite_block(head),
                Some(head) => self.unchanged_bytes = HEAD_BYTES + head.payload_bytes,
            }
        }
        self.output = self.input.split_to(self.unchanged_bytes.min(self.input.len()));
        self.unchanged_bytes -= self.output.len();
        Ok(if self.output.is_empty() { Step::NeedsInput } else { Step::Advanced })
    }

    fn rewrite_block(&mut self, first: Head) -> io::Result<Step> {
        let Some(found) = find_block(&self.input, first).transpose() else {
            return Ok(Step::NeedsInput);
        };
        let rewritten = found.and_then(|(block, bytes)| Ok((self.blocks.rewrite(&block)?, bytes)));
        match rewritten {
            Ok((block, bytes)) if block.lost_authority || self.mode == Mode::Rewriting => {
                self.mode = Mode::Rewriting;
                self.input.advance(bytes);
                write_block(&block.encoded, first, &mut self.output);
            }
            Err(error) if self.mode == Mode::Rewriting => return Err(io::Error::other(error)),
            Ok(_) | Err(_) => self.mode = Mode::Unchanged,
        }
        Ok(Step::Advanced)
    }
}

/// Returns the header block at the start of `input` and the length of its frames, or `None` if it is incomplete.
fn find_block(input: &[u8], first: Head) -> Result<Option<(Vec<u8>, usize)>, InvalidBlock> {
    let (mut fragments, mut rest) = (Vec::new(), input);
    while fragments.len() < BLOCK_FRAMES_MAX {
        let Some(head) = Head::parse(rest) else {
            return Ok(None);
        };
        let is_continuation = head.kind == CONTINUATION && head.stream == first.stream;
        if head.payload_bytes > PAYLOAD_MAX_BYTES || !fragments.is_empty() && !is_continuation {
            break;
        }
        let Some((payload, after)) = rest[HEAD_BYTES..].split_at_checked(head.payload_bytes) else {
            return Ok(None);
        };
        let fragment = if is_continuation { Some(payload) } else { head.fragment(payload) };
        fragments.push(fragment.ok_or(InvalidBlock)?);
        rest = after;
        if head.flags & END_HEADERS != 0 {
            return Ok(Some((fragments.concat(), input.len() - rest.len())));
        }
    }
    Err(InvalidBlock)
}

/// Writes a header block in place of the one that began with `first`. Drops its priority, which h2 ignores.
fn write_block(mut block: &[u8], first: Head, output: &mut BytesMut) {
    let (mut kind, mut flags) = (HEADERS, first.flags & END_STREAM);
    while flags & END_HEADERS == 0 {
        let (payload, rest) = block.split_at(block.len().min(PAYLOAD_MAX_BYTES));
        flags |= if rest.is_empty() { END_HEADERS } else { 0 };
        Head { payload_bytes: payload.len(), kind, flags, ..first }.write(output);
        output.put_slice(payload);
        (block, kind, flags) = (rest, CONTINUATION, flags & END_HEADERS);
    }
}
