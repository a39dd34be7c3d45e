//! Decodes a file's bytes as UTF-8, or as UTF-16 if a byte-order mark declares it.
//!
//! No encoding is guessed: a legacy code page, or UTF-16 without a mark, is rejected.

use std::borrow::Cow;

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};
use thiserror::Error;

/// The length of the longest byte-order mark, which is that of UTF-32.
pub(crate) const BOM_MAX_BYTES: usize = 4;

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
    /// A zero byte in a file without a byte-order mark. ASCII text in UTF-16 is valid UTF-8, and would be misread.
    #[error(
        "the file has zero bytes: it is UTF-16 without a byte-order mark, or is not text; \
         save it as UTF-8"
    )]
    ZeroByte,
}

/// The encoding that the byte-order mark at the start of a file declares, and the mark's length in bytes.
/// Without a mark, they are UTF-8 and 0.
pub(crate) fn declared_encoding(start: &[u8]) -> Result<(&'static Encoding, usize), TextError> {
    match start {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => Err(TextError::Utf32),
        _ => Ok(Encoding::for_bom(start).unwrap_or((UTF_8, 0))),
    }
}

/// Decodes the next part of a file. Invalid input is not replaced: `Err` holds the text before it.
pub(crate) fn decode(decoder: &mut Decoder, bytes: &[u8], is_last: bool) -> Result<String, String> {
    let max_bytes = decoder.max_utf8_buffer_length_without_replacement(bytes.len());
    let mut text = String::with_capacity(max_bytes.expect("the input is in memory"));
    let (result, _) = decoder.decode_to_string_without_replacement(bytes, &mut text, is_last);
    if result == DecoderResult::InputEmpty { Ok(text) } else { Err(text) }
}

/// Decodes a file's bytes, dropping any byte-order mark.
///
/// # Errors
///
/// [`TextError`], with the position of an invalid character.
pub fn text_of(bytes: &[u8]) -> Result<Cow<'_, str>, TextError> {
    let (encoding, bom_len) = declared_encoding(bytes)?;
    let bytes = &bytes[bom_len..];
    if bom_len == 0 && bytes.contains(&0) {
        return Err(TextError::ZeroByte);
    }
    if encoding == UTF_8 {
        let text = std::str::from_utf8(bytes);
        return text.map(Cow::Borrowed).map_err(|error| not_utf8(bytes, error.valid_up_to()));
    }
    let text = decode(&mut encoding.new_decoder_without_bom_handling(), bytes, true);
    text.map(Cow::Owned).map_err(|before| {
        let (line, column) = position_after(&before);
        TextError::NotUtf16 { line, column }
    })
}

/// Like [`text_of`], but returns an owned text.
///
/// # Errors
///
/// [`TextError`], with the position of an invalid character.
pub fn into_text(bytes: Vec<u8>) -> Result<String, TextError> {
    text_of(&bytes).map(Cow::into_owned)
}

fn not_utf8(bytes: &[u8], at: usize) -> TextError {
    let (line, column) = position_after(&String::from_utf8_lossy(&bytes[..at]));
    let byte = bytes.get(at).copied().unwrap_or_default();
    TextError::NotUtf8 { line, column, byte }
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
        for text in ["", "1", "{}", "a: \"\u{e9}\u{1f600}\u{fffd}\"\r\nb: 1\r"] {
            let marked = format!("\u{feff}{text}");
            check(text.as_bytes(), Ok(text));
            check(marked.as_bytes(), Ok(text));
            check(&utf_16_of(&marked, u16::to_le_bytes), Ok(text));
            check(&utf_16_of(&marked, u16::to_be_bytes), Ok(text));
        }
    }

    #[test]
    fn utf_16_needs_a_byte_order_mark() {
        for text in ["1", "a: 1\n", "\u{e9}", "\u{416}: 1\n"] {
            check(&utf_16_of(text, u16::to_le_bytes), Err("UTF-16 without a byte-order mark"));
            check(&utf_16_of(text, u16::to_be_bytes), Err("UTF-16 without a byte-order mark"));
        }
        // After a mark, a zero byte is a character.
        check("\u{feff}a\0b".as_bytes(), Ok("a\0b"));
    }

    #[test]
    fn other_encodings_are_rejected_with_a_position() {
        check(b"a: 1\nb: caf\xe9\n", Err("line 2, column 7: the byte 0xE9"));
        check(b"a: \xc3\xa9 \xe9", Err("line 1, column 6: the byte 0xE9"));
        check(b"a\xc3", Err("line 1, column 2: the byte 0xC3"));
        check(b"\xff\xfea\0\n\0b", Err("line 2, column 1: invalid UTF-16"));
        check(b"\xff\xfea\0\x00\xd8b\0", Err("line 1, column 2: invalid"));
        check(b"\xff\xfe\0\0a\0\0\0", Err("UTF-32"));
        check(b"\xfe\xff\0a\xdc\x00\0b", Err("line 1, column 2: invalid UTF-16"));
        check(b"\xff\xfea\0b\0\x3d\xd8", Err("line 1, column 3: invalid UTF-16"));
    }
}
