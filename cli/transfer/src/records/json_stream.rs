//! Splits a JSON document into values without holding all of it in memory. `serde_json` validates each value.

use std::io::{self, BufRead};

use serde::de::DeserializeOwned;

use crate::jsonl::LINE_MAX_BYTES;

/// A position in a JSON document.
pub(super) struct JsonStream<R> {
    reader: R,
    /// Whether the last token opened an array or object, so that no comma precedes the next item.
    is_at_first_item: bool,
}

/// Creates the error for a document with invalid content.
pub(super) fn malformed(problem: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem.into())
}

fn truncated() -> io::Error {
    malformed("the file is truncated")
}

impl<R: BufRead> JsonStream<R> {
    pub(super) const fn new(reader: R) -> Self {
        Self { reader, is_at_first_item: false }
    }

    /// Skips whitespace and returns the next byte without consuming it, or `None` at the end.
    pub(super) fn peek(&mut self) -> io::Result<Option<u8>> {
        loop {
            match self.reader.fill_buf()?.first().copied() {
                Some(byte) if byte.is_ascii_whitespace() => self.reader.consume(1),
                other => return Ok(other),
            }
        }
    }

    /// Consumes a bracket, colon or comma, which must be next.
    pub(super) fn expect(&mut self, token: u8) -> io::Result<()> {
        if self.peek()?.ok_or_else(truncated)? != token {
            return Err(malformed(format!("invalid JSON: expected `{}`", char::from(token))));
        }
        self.reader.consume(1);
        self.is_at_first_item = matches!(token, b'[' | b'{');
        Ok(())
    }

    /// Moves to the next item of an array or object. If there is none, consumes the `closing` bracket.
    pub(super) fn has_item(&mut self, closing: u8) -> io::Result<bool> {
        if self.peek()? == Some(closing) {
            return self.expect(closing).map(|()| false);
        }
        if !std::mem::take(&mut self.is_at_first_item) {
            self.expect(b',')?;
        }
        Ok(true)
    }

    /// Moves to the value of an object's next member, and returns its name. `None` after the last one.
    pub(super) fn next_member(&mut self) -> io::Result<Option<String>> {
        if !self.has_item(b'}')? {
            return Ok(None);
        }
        let name = self.value()?;
        self.expect(b':')?;
        Ok(Some(name))
    }

    /// Parses the next value inside an array or object. Its text may have at most `LINE_MAX_BYTES`.
    pub(super) fn value<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let (mut text, mut extent) = (Vec::new(), ValueExtent::default());
        loop {
            let buffer = self.reader.fill_buf()?;
            if buffer.is_empty() {
                return Err(truncated());
            }
            let end = buffer.iter().position(|byte| extent.ends_before(*byte));
            let length = end.unwrap_or(buffer.len());
            if (text.len() + length) as u64 > LINE_MAX_BYTES {
                return Err(malformed(format!("it is longer than {LINE_MAX_BYTES} bytes")));
            }
            text.extend_from_slice(&buffer[..length]);
            self.reader.consume(length);
            if end.is_some() {
                break;
            }
        }
        if text.trim_ascii().is_empty() {
            return Err(malformed("invalid JSON: a value is missing, or a comma is misplaced"));
        }
        serde_json::from_slice(&text).map_err(|error| {
            // The position is relative to the value, so it would mislead.
            let problem = error.to_string();
            malformed(problem.rsplit_once(" at line ").map_or(&*problem, |(problem, _)| problem))
        })
    }
}

/// Finds the separator or closing bracket that follows a value.
#[derive(Default)]
struct ValueExtent {
    depth: u64,
    is_in_string: bool,
    is_escaped: bool,
}

impl ValueExtent {
    const fn ends_before(&mut self, byte: u8) -> bool {
        match byte {
            _ if self.is_escaped => self.is_escaped = false,
            b'"' => self.is_in_string = !self.is_in_string,
            _ if self.is_in_string => self.is_escaped = byte == b'\\',
            b',' | b':' | b']' | b'}' if self.depth == 0 => return true,
            b'[' | b'{' => self.depth += 1,
            b']' | b'}' => self.depth -= 1,
            _ => {}
        }
        false
    }
}
