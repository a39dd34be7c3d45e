//! Decodes a file's bytes as UTF-8, with or without a byte-order mark, or as UTF-16.
//!
//! Legacy code pages have no mark and are never guessed: such text is rejected with a line and column.

use std::borrow::Cow;

use thiserror::Error;

/// The byte-order mark that some editors write at the start of a UTF-8 file.
const UTF_8_BOM: &[u8] = b"\xef\xbb\xbf";

/// Why bytes could not be decoded as text. Lines and columns start at 1; columns count characters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[allow(missing_docs, reason = "the messages describe the fields")]
pub enum TextError {
    /// A byte that is invalid at this position in UTF-8.
    #[error(
        "line {line}, column {column}: the byte 0x{byte:02X} is not UTF-8: the file is in another \
         encoding, such as Windows-1252, or is not text; save it as UTF-8"
    )]
    NotUtf8 { line: u64, column: u64, byte: u8 },
    /// An unpaired surrogate, or an odd number of bytes.
    #[error("line {line}, column {column}: invalid UTF-16; save the file as UTF-8")]
    NotUtf16 { line: u64, column: u64 },
    /// UTF-32, which no editor writes by default.
    #[error("the file is UTF-32; save it as UTF-8")]
    Utf32,
}

/// A supported text encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    /// UTF-8, which includes ASCII.
    Utf8,
    /// Little-endian UTF-16, as used on Windows.
    Utf16Little,
    /// Big-endian UTF-16.
    Utf16Big,
}

impl Encoding {
    /// Detects a file's encoding and the length of its byte-order mark. `start` is the file's first four
    /// bytes, or the whole file if it is shorter.
    pub(crate) fn detect(start: &[u8]) -> Result<(Self, usize), TextError> {
        match start {
            [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => Err(TextError::Utf32),
            [0xff, 0xfe, ..] => Ok((Self::Utf16Little, 2)),
            [0xfe, 0xff, ..] => Ok((Self::Utf16Big, 2)),
            // No mark: detect UTF-16 by the zero byte of an ASCII character. UTF-8 text does not start so.
            [1..=0x7f, 0, _, 0] | [1..=0x7f, 0] => Ok((Self::Utf16Little, 0)),
            [0, 1..=0x7f, 0, _] | [0, 1..=0x7f] => Ok((Self::Utf16Big, 0)),
            start if start.starts_with(UTF_8_BOM) => Ok((Self::Utf8, UTF_8_BOM.len())),
            _ => Ok((Self::Utf8, 0)),
        }
    }

    /// Combines two bytes into a UTF-16 code unit.
    pub(crate) const fn unit(self, pair: [u8; 2]) -> u16 {
        match self {
            Self::Utf16Big => u16::from_be_bytes(pair),
            Self::Utf8 | Self::Utf16Little => u16::from_le_bytes(pair),
        }
    }
}

/// Decodes a file's bytes, dropping any byte-order mark.
///
/// # Errors
///
/// [`TextError`], with the position.
pub fn text_of(bytes: &[u8]) -> Result<Cow<'_, str>, TextError> {
    let (encoding, bom_len) = Encoding::detect(&bytes[..bytes.len().min(4)])?;
    let bytes = &bytes[bom_len..];
    match encoding {
        Encoding::Utf8 => match std::str::from_utf8(bytes) {
            Ok(text) => Ok(Cow::Borrowed(text)),
            Err(error) => Err(not_utf8(bytes, error.valid_up_to())),
        },
        Encoding::Utf16Little | Encoding::Utf16Big => utf_16(bytes, encoding).map(Cow::Owned),
    }
}

/// Like [`text_of`], but reuses the buffer if it is UTF-8 without a mark.
///
/// # Errors
///
/// [`TextError`], with the position.
pub fn into_text(bytes: Vec<u8>) -> Result<String, TextError> {
    let (encoding, bom_len) = Encoding::detect(&bytes[..bytes.len().min(4)])?;
    if encoding != Encoding::Utf8 || bom_len > 0 {
        return text_of(&bytes).map(Cow::into_owned);
    }
    String::from_utf8(bytes).map_err(|error| {
        let at = error.utf8_error().valid_up_to();
        not_utf8(error.as_bytes(), at)
    })
}

fn not_utf8(bytes: &[u8], at: usize) -> TextError {
    let (line, column) = position_after(&String::from_utf8_lossy(&bytes[..at]));
    let byte = bytes.get(at).copied().unwrap_or_default();
    TextError::NotUtf8 { line, column, byte }
}

fn utf_16(bytes: &[u8], encoding: Encoding) -> Result<String, TextError> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let units = pairs.iter().map(|pair| encoding.unit(*pair));
    let mut text = String::with_capacity(pairs.len());
    for character in char::decode_utf16(units) {
        match character {
            Ok(character) => text.push(character),
            Err(_) => return Err(not_utf16(&text)),
        }
    }
    if !rest.is_empty() {
        return Err(not_utf16(&text));
    }
    Ok(text)
}

fn not_utf16(before: &str) -> TextError {
    let (line, column) = position_after(before);
    TextError::NotUtf16 { line, column }
}

/// The one-based line and column of the position just after `text`.
pub(crate) fn position_after(text: &str) -> (u64, u64) {
    let line_start = text.rfind('\n').map_or(0, |newline| newline + 1);
    let line = text.matches('\n').count() as u64 + 1;
    (line, text[line_start..].chars().count() as u64 + 1)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn utf_16_of(text: &str, bytes_of: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes_of).collect()
    }

    #[track_caller]
    fn check(bytes: &[u8], expected: Result<&str, &str>) {
        let found = text_of(bytes).map_err(|error| error.to_string());
        assert_eq!(into_text(bytes.to_vec()).ok().as_deref(), found.as_deref().ok());
        match expected {
            Ok(text) => assert_eq!(found.as_deref(), Ok(text)),
            Err(words) => {
                let error = found.unwrap_err();
                assert!(error.contains(words), "`{error}` lacks `{words}`");
            }
        }
    }

    #[test]
    fn a_text_is_the_same_in_all_encodings_that_editors_write() {
        let text = "a: \"\u{e9}\u{1f600}\"\r\nb: 1\n";
        check(text.as_bytes(), Ok(text));
        check(&[UTF_8_BOM, text.as_bytes()].concat(), Ok(text));
        let (little, big) = (utf_16_of(text, u16::to_le_bytes), utf_16_of(text, u16::to_be_bytes));
        check(&[b"\xff\xfe", &little[..]].concat(), Ok(text));
        check(&[b"\xfe\xff", &big[..]].concat(), Ok(text));
        check(&little, Ok(text));
        check(&big, Ok(text));
        for short in ["", "1", "{}", "\"\u{e9}\""] {
            check(short.as_bytes(), Ok(short));
            check(&utf_16_of(short, u16::to_le_bytes), Ok(short));
        }
    }

    #[test]
    fn other_encodings_are_rejected_with_a_position() {
        check(b"a: 1\nb: caf\xe9\n", Err("line 2, column 7: the byte 0xE9"));
        check(b"a: \xc3\xa9 \xe9", Err("line 1, column 6: the byte 0xE9"));
        check(b"a\xc3", Err("line 1, column 2: the byte 0xC3"));
        check(b"\xff\xfea\0\n\0b", Err("line 2, column 1: invalid UTF-16"));
        check(b"\xff\xfea\0\x00\xd8b\0", Err("line 1, column 2: invalid"));
        check(b"\xff\xfe\0\0a\0\0\0", Err("UTF-32"));
        // A zero byte inside this text is a character, not a sign of UTF-16.
        check(b"a\0b", Ok("a\0b"));
    }
}
