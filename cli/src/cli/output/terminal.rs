//! Escapes the characters that a terminal would interpret as commands. Keys, values and names come from other
//! users, and could otherwise rewrite the screen, set the title or fill the clipboard.

use std::fmt::Write as _;
use std::io::{self, IsTerminal, Write};

/// Escapes control characters, bidirectional overrides and invalid UTF-8. Tabs and line breaks are kept. JSON
/// keeps its meaning, because it can contain only characters that are escaped as `\uXXXX`.
pub(super) fn escape(bytes: &[u8]) -> String {
    let mut escaped = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        let mut characters = chunk.valid().chars().peekable();
        while let Some(character) = characters.next() {
            let code = u32::from(character);
            // Writing to a string cannot fail.
            let _ = match character {
                '\t' | '\n' => escaped.write_char(character),
                '\r' if characters.peek() == Some(&'\n') => escaped.write_char(character),
                '\0'..='\x1f' => write!(escaped, "\\x{code:02x}"),
                '\x7f'..='\u{9f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => {
                    write!(escaped, "\\u{code:04x}")
                }
                _ => escaped.write_char(character),
            };
        }
        escaped.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    escaped
}

/// Writes text to standard error, escaped if that is a terminal. A failure cannot be reported.
pub(in crate::cli) fn write_stderr(text: &str) {
    let mut stderr = io::stderr().lock();
    let _ = if stderr.is_terminal() {
        stderr.write_all(escape(text.as_bytes()).as_bytes())
    } else {
        stderr.write_all(text.as_bytes())
    };
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use serde_json::Value;

    use super::*;

    #[test]
    fn only_text_remains() {
        assert_eq!(escape("é\tx\r\ny\n".as_bytes()), "é\tx\r\ny\n");
        assert_eq!(escape(b"\x1b]0;t\x07\rx\x9b"), r"\x1b]0;t\x07\x0dx\x9b");
        assert_eq!(escape("\u{9b}2J\u{202e}".as_bytes()), r"\u009b2J\u202e");
    }

    #[test]
    fn json_keeps_its_meaning() {
        let value = Value::from("\x1b\x7f\\\u{9b}\u{202e}\r");
        let escaped = escape(value.to_string().as_bytes());
        assert!(escaped.bytes().all(|byte| byte.is_ascii_graphic()));
        assert_eq!(serde_json::from_str::<Value>(&escaped).unwrap(), value);
    }
}
