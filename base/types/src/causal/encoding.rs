//! Encoding primitives of the causal store: varints, counts, dots.
//!
//! The encoding is canonical: the decoder rejects overlong numbers, unsorted sets and trailing bytes. Its
//! memory use is proportional to the input size, whatever counts the input claims. The layouts of records and
//! deltas are documented with those types.

use bytes::{Buf, Bytes};
use thiserror::Error;

use super::{Actor, Dot};
use crate::ids::Author;

/// Maximum length of a varint: seven bits per byte, least significant first (LEB128).
const VARINT_MAX_BYTES: usize = 10;
/// Enough for the clock of a range of three replicas.
const TYPICAL_BYTES: usize = 47;

/// Why decoding failed. No effect; not retryable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum DecodeError {
    /// Written by a later version, or not by Quorate.
    #[error("unsupported version {found} of {what}")]
    Version {
        /// The kind of value being decoded.
        what: &'static str,
        /// The version byte that was found.
        found: u8,
    },
    /// The input ends too early.
    #[error("truncated {0}")]
    Truncated(&'static str),
    /// Bytes are left over.
    #[error("{0} trailing bytes")]
    Trailing(usize),
    /// A number out of its bounds, or not in its shortest form.
    #[error("invalid {0}")]
    Number(&'static str),
    /// A set is unsorted or contains a duplicate.
    #[error("{0} out of order")]
    Order(&'static str),
}

/// Appends fields to a buffer.
#[derive(Default)]
pub(super) struct Writer {
    out: Vec<u8>,
}

impl Writer {
    pub(super) fn versioned(version: u8) -> Self {
        Self::with_capacity(version, TYPICAL_BYTES)
    }

    /// Like `versioned`, and reserves capacity for `bytes` more bytes.
    pub(super) fn with_capacity(version: u8, bytes: usize) -> Self {
        let mut out = Vec::with_capacity(1 + bytes);
        out.push(version);
        Self { out }
    }

    /// A writer without a version byte, with capacity for `bytes` bytes.
    pub(super) fn unversioned(bytes: usize) -> Self {
        let out = Vec::with_capacity(bytes);
        Self { out }
    }

    /// A writer that appends to `out`.
    pub(super) fn appending(out: Vec<u8>) -> Self {
        Self { out }
    }

    pub(super) fn byte(&mut self, byte: u8) {
        self.out.push(byte);
    }

    pub(super) fn number(&mut self, mut number: u64) {
        while number >= 0x80 {
            self.out.push(number as u8 | 0x80);
            number >>= 7;
        }
        self.out.push(number as u8);
    }

    /// Writes a signed number in zigzag encoding, so that numbers close to zero are short.
    pub(super) fn signed(&mut self, number: i64) {
        self.number(((number << 1) ^ (number >> 63)) as u64);
    }

    pub(super) fn count(&mut self, count: usize) {
        self.number(count as u64);
    }

    pub(super) fn raw(&mut self, bytes: &[u8]) {
        self.out.extend_from_slice(bytes);
    }

    /// Writes length-prefixed bytes.
    pub(super) fn bytes(&mut self, bytes: &[u8]) {
        self.count(bytes.len());
        self.raw(bytes);
    }

    pub(super) fn dot(&mut self, dot: Dot) {
        self.number(dot.actor.disk);
        self.number(u64::from(dot.actor.start));
        self.number(dot.counter);
    }

    /// Writes nothing if the author is unknown.
    pub(super) fn author(&mut self, author: Author) {
        if author.is_known() {
            self.number(u64::from(author.0));
        }
    }

    pub(super) fn finish(self) -> Bytes {
        Bytes::from(self.out)
    }

    pub(super) fn finish_vec(self) -> Vec<u8> {
        self.out
    }
}

/// Reads fields from a buffer. Byte strings share its memory.
pub(super) struct Reader {
    rest: Bytes,
}

impl Reader {
    pub(super) fn new(input: &Bytes) -> Self {
        Self { rest: input.clone() }
    }

    /// Checks the leading version byte.
    pub(super) fn versioned(
        input: &Bytes,
        what: &'static str,
        version: u8,
    ) -> Result<Self, DecodeError> {
        let mut reader = Self::new(input);
        let found = reader.byte(what)?;
        if found == version { Ok(reader) } else { Err(DecodeError::Version { what, found }) }
    }

    pub(super) fn byte(&mut self, what: &'static str) -> Result<u8, DecodeError> {
        let first = *self.rest.first().ok_or(DecodeError::Truncated(what))?;
        self.rest.advance(1);
        Ok(first)
    }

    pub(super) fn number(&mut self, what: &'static str) -> Result<u64, DecodeError> {
        let mut number = 0u64;
        for (index, byte) in self.rest.iter().take(VARINT_MAX_BYTES).enumerate() {
            let bits = u64::from(byte & 0x7f);
            let shift = 7 * index as u32;
            // The tenth byte may hold only one bit, and a trailing zero byte is an overlong encoding.
            if (bits << shift) >> shift != bits || (*byte == 0 && index > 0) {
                return Err(DecodeError::Number(what));
            }
            number |= bits << shift;
            if byte & 0x80 == 0 {
                self.rest.advance(index + 1);
                return Ok(number);
            }
        }
        if self.rest.len() < VARINT_MAX_BYTES {
            Err(DecodeError::Truncated(what))
        } else {
            Err(DecodeError::Number(what))
        }
    }

    pub(super) fn number_u32(&mut self, what: &'static str) -> Result<u32, DecodeError> {
        u32::try_from(self.number(what)?).map_err(|_| DecodeError::Number(what))
    }

    pub(super) fn signed(&mut self, what: &'static str) -> Result<i64, DecodeError> {
        let folded = self.number(what)?;
        Ok((folded >> 1) as i64 ^ -((folded & 1) as i64))
    }

    /// Reads a count of items of at least `each_min_bytes` each. Rejects a count that the input cannot hold,
    /// before any memory is allocated for it.
    pub(super) fn count(
        &mut self,
        what: &'static str,
        each_min_bytes: usize,
    ) -> Result<usize, DecodeError> {
        let count = self.number(what)?;
        if count > (self.rest.len() / each_min_bytes) as u64 {
            return Err(DecodeError::Truncated(what));
        }
        Ok(count as usize)
    }

    pub(super) fn raw(&mut self, what: &'static str, length: usize) -> Result<Bytes, DecodeError> {
        if length > self.rest.len() {
            return Err(DecodeError::Truncated(what));
        }
        Ok(self.rest.split_to(length))
    }

    pub(super) fn bytes(&mut self, what: &'static str) -> Result<Bytes, DecodeError> {
        let length = self.count(what, 1)?;
        self.raw(what, length)
    }

    pub(super) fn dot(&mut self) -> Result<Dot, DecodeError> {
        let disk = self.number("dot")?;
        let start = self.number_u32("dot")?;
        let counter = self.number("dot")?;
        if counter == 0 {
            return Err(DecodeError::Number("dot"));
        }
        Ok(Dot::new(Actor { disk, start }, counter))
    }

    /// Reads an author if `is_present`, which an earlier field determines.
    pub(super) fn author(&mut self, is_present: bool) -> Result<Author, DecodeError> {
        if !is_present {
            return Ok(Author::NONE);
        }
        match self.number_u32("author")? {
            0 => Err(DecodeError::Number("author")),
            number => Ok(Author(number)),
        }
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.rest.is_empty()
    }

    /// The unread bytes.
    pub(super) fn rest(self) -> Bytes {
        self.rest
    }

    pub(super) fn finish(self) -> Result<(), DecodeError> {
        match self.rest.len() {
            0 => Ok(()),
            left => Err(DecodeError::Trailing(left)),
        }
    }
}
