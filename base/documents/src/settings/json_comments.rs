//! Converts JSON with comments (JSONC) to JSON, keeping every token on its line and at its byte offset.

/// A text whose comments and trailing commas were replaced with spaces.
pub(super) struct Stripped {
    pub json: String,
    pub had_comments: bool,
}

/// Malformed input is left for the JSON parser to report.
pub(super) fn strip(text: &str) -> Stripped {
    let mut bytes = text.as_bytes().to_vec();
    let (mut offset, mut had_comments) = (0, false);
    // The first byte of the previous token, and its offset if it is a comma after a value.
    let (mut previous, mut comma) = (b'[', None);
    while let Some(&byte) = bytes.get(offset) {
        if byte == b'/' {
            let Some(length) = comment_length(&text[offset..]) else {
                break;
            };
            let comment = bytes[offset..offset + length].iter_mut();
            comment.filter(|byte| **byte != b'\n').for_each(|byte| *byte = b' ');
            had_comments = true;
            offset += length;
            continue;
        }
        if !byte.is_ascii_whitespace() {
            if let (b']' | b'}', Some(comma)) = (byte, comma) {
                bytes[comma] = b' ';
            }
            comma = (byte == b',' && !b"[{,".contains(&previous)).then_some(offset);
            previous = byte;
        }
        offset += if byte == b'"' { string_length(&bytes[offset..]) } else { 1 };
    }
    let json = String::from_utf8(bytes).expect("only whole characters were replaced");
    Stripped { json, had_comments }
}

fn comment_length(text: &str) -> Option<usize> {
    if text.starts_with("//") {
        return Some(text.find(['\n', '\r']).unwrap_or(text.len()));
    }
    Some(text.strip_prefix("/*")?.find("*/")? + "/**/".len())
}

/// The length of the string at the start of `bytes`, including its quotes.
fn string_length(bytes: &[u8]) -> usize {
    let mut length = 1;
    loop {
        match bytes.get(length) {
            Some(b'"') | None => return length + 1,
            Some(b'\\') => length += 2,
            Some(_) => length += 1,
        }
    }
}
