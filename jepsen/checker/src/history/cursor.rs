//! A format-independent byte reader that tracks line numbers.

use std::io::{ErrorKind, Read};

use super::error::{Problem, ReadError};

/// Size of the read buffer.
const BUFFER_BYTES: usize = 64 << 10;

/// A buffered read position in a file.
pub(super) struct Cursor<R> {
    source: R,
    buffer: Vec<u8>,
    offset: usize,
    end: usize,
    line: u64,
}

impl<R: Read> Cursor<R> {
    pub(super) fn new(source: R, line: u64) -> Self {
        Self { source, buffer: vec![0; BUFFER_BYTES], offset: 0, end: 0, line }
    }

    /// The 1-based line number of the next byte.
    pub(super) fn line(&self) -> u64 {
        self.line
    }

    /// Returns the next byte without consuming it, or `None` at the end of the file.
    pub(super) fn peek(&mut self) -> Result<Option<u8>, ReadError> {
        if self.offset == self.end && !self.fill()? {
            return Ok(None);
        }
        Ok(Some(self.buffer[self.offset]))
    }

    /// Consumes the byte that `peek` returned.
    pub(super) fn skip(&mut self) {
        debug_assert!(self.offset < self.end, "skip must follow a successful peek");
        if self.buffer[self.offset] == b'\n' {
            self.line += 1;
        }
        self.offset += 1;
    }

    /// Consumes and returns the next byte.
    pub(super) fn next(&mut self) -> Result<Option<u8>, ReadError> {
        let byte = self.peek()?;
        if byte.is_some() {
            self.skip();
        }
        Ok(byte)
    }

    /// Reads the next line without its terminator, or `None` at the end of the file. A carriage return
    /// also ends a line, so each CRLF line is followed by an empty one.
    pub(super) fn next_line(&mut self) -> Result<Option<String>, ReadError> {
        if self.peek()?.is_none() {
            return Ok(None);
        }
        let line = self.line;
        let mut bytes = Vec::new();
        while let Some(byte) = self.next()? {
            if matches!(byte, b'\n' | b'\r') {
                break;
            }
            bytes.push(byte);
        }
        decode_utf8(bytes, line).map(Some)
    }

    /// Refills the buffer. Returns false at the end of the file.
    fn fill(&mut self) -> Result<bool, ReadError> {
        loop {
            match self.source.read(&mut self.buffer) {
                Ok(count) => {
                    self.offset = 0;
                    self.end = count;
                    return Ok(count > 0);
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(ReadError::new(self.line, Problem::Io(error))),
            }
        }
    }
}

/// Decodes `bytes` as UTF-8; `line` is used for the error.
pub(super) fn decode_utf8(bytes: Vec<u8>, line: u64) -> Result<String, ReadError> {
    String::from_utf8(bytes).map_err(|_| ReadError::new(line, Problem::NotUtf8))
}
