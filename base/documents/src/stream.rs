//! Streaming text decoder, for files that do not fit in memory.

use std::io::{self, Cursor, Read};

use encoding_rs::{Decoder, UTF_8};

use crate::text::{BOM_MAX_BYTES, TextError, declared_encoding, decode, position_after};

/// Size of each read from a UTF-16 file.
const CHUNK_BYTES: usize = 8 << 10;

/// Reads a UTF-8 file, or a UTF-16 file with a byte-order mark, as UTF-8 without a mark.
///
/// UTF-8 input passes through unvalidated: the caller checks each line, and can thus report its number. Invalid
/// UTF-16 yields the text before it, and then always an `InvalidData` error that wraps a [`TextError`]. A zero in
/// the first two bytes, as in UTF-16 without a mark, is such an error too.
pub struct TextReader<R> {
    source: R,
    state: State,
    /// Output that has not been returned yet.
    ready: Cursor<Vec<u8>>,
    /// The position after the UTF-16 that has been decoded.
    line: u64,
    column: u64,
}

/// What follows the output in [`TextReader::ready`].
enum State {
    Start,
    Utf8,
    Utf16(Decoder),
    End,
    Failed(TextError),
}

impl<R: Read> TextReader<R> {
    /// Wraps a reader that is positioned at the start of the file.
    pub const fn new(source: R) -> Self {
        Self { source, state: State::Start, ready: Cursor::new(Vec::new()), line: 1, column: 1 }
    }

    /// Reads `length` bytes, or fewer at the end of the file.
    fn read_source(&mut self, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(length);
        self.source.by_ref().take(length as u64).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn read_mark(&mut self) -> io::Result<()> {
        let start = self.read_source(BOM_MAX_BYTES)?;
        match declared_encoding(&start) {
            Err(error) => self.state = State::Failed(error),
            Ok(_) if matches!(start[..], [0, ..] | [_, 0, ..]) => {
                self.state = State::Failed(TextError::ZeroByte);
            }
            Ok((encoding, bom_len)) if encoding == UTF_8 => {
                (self.state, self.ready) = (State::Utf8, Cursor::new(start[bom_len..].to_vec()));
            }
            Ok((encoding, bom_len)) => {
                self.state = State::Utf16(encoding.new_decoder_without_bom_handling());
                self.decode_chunk(&start[bom_len..], false);
            }
        }
        Ok(())
    }

    /// Replaces `ready` with the text of the next UTF-16 bytes.
    fn decode_chunk(&mut self, bytes: &[u8], is_last: bool) {
        let State::Utf16(decoder) = &mut self.state else { return };
        let decoded = decode(decoder, bytes, is_last);
        let is_valid = decoded.is_ok();
        let (Ok(text) | Err(text)) = decoded;
        (self.line, self.column) = match position_after(&text) {
            (1, column) => (self.line, self.column + column - 1),
            (line, column) => (self.line + line - 1, column),
        };
        self.ready = Cursor::new(text.into_bytes());
        if !is_valid {
            let (line, column) = (self.line, self.column);
            self.state = State::Failed(TextError::NotUtf16 { line, column });
        } else if is_last {
            self.state = State::End;
        }
    }
}

impl<R: Read> Read for TextReader<R> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        loop {
            let count = self.ready.read(to)?;
            if count > 0 || to.is_empty() {
                return Ok(count);
            }
            match self.state {
                State::Start => self.read_mark()?,
                State::Utf8 => return self.source.read(to),
                State::Utf16(_) => {
                    let bytes = self.read_source(CHUNK_BYTES)?;
                    self.decode_chunk(&bytes, bytes.len() < CHUNK_BYTES);
                }
                State::End => return Ok(0),
                State::Failed(error) => {
                    return Err(io::Error::new(io::ErrorKind::InvalidData, error));
                }
            }
        }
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
        check(b"\xff\xfe\x00\xdc");
        check(b"\xff\xfe\x3d\xd8");
    }

    #[test]
    fn invalid_utf_16_ends_the_text_at_its_position() {
        let text = format!("{}{}", "a\n".repeat(CHUNK_BYTES), "b".repeat(CHUNK_BYTES));
        let units = [0xfeff].into_iter().chain(text.encode_utf16()).chain([0xdc00, 0x61]);
        let bytes: Vec<u8> = units.flat_map(u16::to_le_bytes).collect();
        let (mut reader, mut found) = (TextReader::new(&bytes[..]), Vec::new());
        // A second attempt must not continue after the invalid character.
        for _ in 0..2 {
            let error = reader.read_to_end(&mut found).unwrap_err().to_string();
            assert!(error.starts_with("line 8193, column 8193: invalid UTF-16"), "{error}");
            assert!(found == text.as_bytes());
        }
    }
}
