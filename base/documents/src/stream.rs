//! Streaming text decoder, for files that do not fit in memory.

use std::io::{self, Read};

use crate::text::{Encoding, TextError};

/// Size of each read from a UTF-16 file.
const CHUNK_BYTES: usize = 8 << 10;

/// Reads a UTF-8 or UTF-16 file as UTF-8 without a byte-order mark.
///
/// UTF-8 input passes through unvalidated: the caller checks each line with [`text_of`](crate::text_of), and
/// can thus report its line number. Invalid UTF-16 yields an `InvalidData` error that wraps a [`TextError`].
#[derive(Debug)]
pub struct TextReader<R> {
    source: R,
    /// `None` until the first read.
    encoding: Option<Encoding>,
    /// Buffered UTF-8 output. The bytes from `consumed` on have not been returned yet.
    ready: Vec<u8>,
    consumed: usize,
    /// UTF-16 bytes not decoded yet, such as an incomplete character.
    undecoded: Vec<u8>,
    line: u64,
    column: u64,
}

impl<R: Read> TextReader<R> {
    /// Wraps a reader that is positioned at the start of the file.
    pub const fn new(source: R) -> Self {
        Self {
            source,
            encoding: None,
            ready: Vec::new(),
            consumed: 0,
            undecoded: Vec::new(),
            line: 1,
            column: 1,
        }
    }

    fn detect_encoding(&mut self) -> io::Result<Encoding> {
        let mut start = Vec::new();
        self.source.by_ref().take(4).read_to_end(&mut start)?;
        let (encoding, bom_len) = Encoding::detect(&start).map_err(invalid)?;
        start.drain(..bom_len);
        match encoding {
            Encoding::Utf8 => self.ready = start,
            Encoding::Utf16Little | Encoding::Utf16Big => self.undecoded = start,
        }
        self.encoding = Some(encoding);
        Ok(encoding)
    }

    /// Decodes more UTF-16 into `ready`, which stays empty only at the end of the file.
    fn decode(&mut self, encoding: Encoding) -> io::Result<()> {
        self.ready.clear();
        self.consumed = 0;
        while self.ready.is_empty() {
            let limit = CHUNK_BYTES as u64;
            let read = self.source.by_ref().take(limit).read_to_end(&mut self.undecoded)?;
            let is_end = read < CHUNK_BYTES;
            self.decode_rest(encoding, is_end)?;
            if is_end {
                break;
            }
        }
        Ok(())
    }

    fn decode_rest(&mut self, encoding: Encoding, is_end: bool) -> io::Result<()> {
        let (pairs, odd) = self.undecoded.as_chunks::<2>();
        let mut units: Vec<u16> = pairs.iter().map(|pair| encoding.unit(*pair)).collect();
        let mut kept = odd.len();
        // Keep a trailing high surrogate until its low surrogate arrives.
        if !is_end && units.last().is_some_and(|last| (0xd800..0xdc00).contains(last)) {
            units.pop();
            kept += 2;
        }
        for character in char::decode_utf16(units) {
            let character = character.map_err(|_| self.invalid_utf16())?;
            let mut bytes = [0; 4];
            let text = character.encode_utf8(&mut bytes);
            self.ready.extend_from_slice(text.as_bytes());
            if character == '\n' {
                (self.line, self.column) = (self.line + 1, 1);
            } else {
                self.column += 1;
            }
        }
        if is_end && kept > 0 {
            return Err(self.invalid_utf16());
        }
        let used = self.undecoded.len() - kept;
        self.undecoded.drain(..used);
        Ok(())
    }

    fn invalid_utf16(&self) -> io::Error {
        invalid(TextError::NotUtf16 { line: self.line, column: self.column })
    }
}

fn invalid(error: TextError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

impl<R: Read> Read for TextReader<R> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        if to.is_empty() {
            return Ok(0);
        }
        let encoding = match self.encoding {
            Some(encoding) => encoding,
            None => self.detect_encoding()?,
        };
        if self.consumed == self.ready.len() {
            match encoding {
                Encoding::Utf8 => return self.source.read(to),
                Encoding::Utf16Little | Encoding::Utf16Big => self.decode(encoding)?,
            }
        }
        let ready = &self.ready[self.consumed..];
        let count = ready.len().min(to.len());
        to[..count].copy_from_slice(&ready[..count]);
        self.consumed += count;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::text_of;

    /// A reader that returns one byte at a time, like a slow pipe.
    struct OneByteReader<'a>(&'a [u8]);

    impl Read for OneByteReader<'_> {
        fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
            let count = to.len().min(1);
            self.0.read(&mut to[..count])
        }
    }

    #[track_caller]
    fn check(bytes: &[u8]) {
        let expected = text_of(bytes).map_err(|error| error.to_string());
        let readers: [Box<dyn Read + '_>; 2] = [Box::new(bytes), Box::new(OneByteReader(bytes))];
        for source in readers {
            let mut found = String::new();
            let read = TextReader::new(source).read_to_string(&mut found);
            match &expected {
                Ok(text) => assert_eq!(&found, text),
                Err(words) => assert_eq!(&read.unwrap_err().to_string(), words),
            }
        }
    }

    #[test]
    fn streaming_matches_whole_file_decoding() {
        let lines = "{\"key\":\"\u{e9}\u{1f600}\"}\r\n".repeat(3000);
        for text in ["", "a", "ab", "abc", "a\nb: \u{1f600}", &lines] {
            let utf_16 = |bytes_of: fn(u16) -> [u8; 2]| -> Vec<u8> {
                text.encode_utf16().flat_map(bytes_of).collect()
            };
            let (little, big) = (utf_16(u16::to_le_bytes), utf_16(u16::to_be_bytes));
            check(text.as_bytes());
            check(&[b"\xef\xbb\xbf", text.as_bytes()].concat());
            check(&[b"\xff\xfe", &little[..]].concat());
            check(&[b"\xfe\xff", &big[..]].concat());
            check(&little);
            check(&big);
        }
        check(b"\xff\xfea\0\n\0b");
        check(b"\xff\xfea\0\n\0\x00\xd8b\0");
        check(b"\xff\xfe\0\0a\0\0\0");
    }
}
