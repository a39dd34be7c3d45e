//! Parses Jepsen's console output, `jepsen.log` and `history.txt`. An event is printed as four fields,
//! `3 :invoke :write 4`, optionally followed by an error. The logger's prefix differs between Jepsen
//! versions, so any prefix is accepted. Lines without an event are skipped.

use super::cursor::Cursor;
use super::error::ReadError;
use super::event::parse_kind;
use super::{Kind, edn};
use crate::value::Value;

/// The error message that describes the expected line format.
pub(super) const EXPECTED_FORMAT: &str = "expected: INFO jepsen.util - PROCESS :KIND :F VALUE";
/// Separators that end the logger's prefix.
const SEPARATORS: [&str; 2] = [": ", " - "];

/// The process name of the nemesis.
const NEMESIS: &str = ":nemesis";

/// The fields of an event's line.
pub(super) struct Line {
    pub(super) process: Value,
    pub(super) kind: Kind,
    pub(super) f: Value,
    pub(super) value: Value,
}

/// Parses a line. Returns `None` if it contains no event.
pub(super) fn line(text: &str, number: u64) -> Result<Option<Line>, ReadError> {
    let Some((at, kind)) = kind(text) else {
        return Ok(None);
    };
    let kind = parse_kind(&Value::Name(kind.into()), number)?;
    let process = process(text[..at].trim_end());
    let after = text[at..].split_once(char::is_whitespace);
    let mut cursor = Cursor::new(after.map_or("", |(_, rest)| rest).as_bytes(), number);
    let syntax_error = || ReadError::syntax(number, EXPECTED_FORMAT);
    let f = edn::value(&mut cursor)?.ok_or_else(syntax_error)?;
    let value = edn::value(&mut cursor);
    let value = match kind {
        // An error may be printed instead of the value; the invocation still has the argument.
        Kind::Fail | Kind::Info => value.ok().flatten().unwrap_or_default(),
        Kind::Invoke | Kind::Ok => {
            let value = value?.ok_or_else(syntax_error)?;
            expect_line_end(&mut cursor, number)?;
            value
        }
    };
    Ok(Some(Line { process, kind, f, value }))
}

/// Finds the keyword that gives the event's type, and its byte offset.
fn kind(text: &str) -> Option<(usize, &str)> {
    let mut before = None;
    let mut malformed = None;
    let words = text.split_whitespace();
    let mut words = words.map(|word| (word.as_ptr() as usize - text.as_ptr() as usize, word));
    while let Some((at, word)) = words.next() {
        if let Some(process) = before
            && word.starts_with(':')
            && word != NEMESIS
        {
            let tab_separated = text[..at].ends_with('\t');
            let is_process = process == NEMESIS || is_number(process);
            let is_kind = [":invoke", ":ok", ":fail", ":info"].contains(&word);
            let is_name = !process.starts_with(['{', '[', '(', ':', '#']);
            let is_event =
                is_process || (is_name && (tab_separated || !has_logger_prefix(&text[..at])));
            let f = words.clone().next().map(|(_, next)| next);
            if is_kind && is_event && f.is_some_and(|f| f.starts_with([':', '"']) || f == "nil") {
                return malformed.or(Some((at, word)));
            }
            if is_process {
                malformed = malformed.or(Some((at, word)));
            }
        }
        before = Some(word);
    }
    // Jepsen separates its fields with tabs, so this line is a malformed event.
    malformed.filter(|(at, _)| text[..*at].ends_with('\t'))
}

fn is_number(word: &str) -> bool {
    word.bytes().all(|byte| byte.is_ascii_digit())
}

/// Whether the text before an event contains a logger prefix.
fn has_logger_prefix(prefix: &str) -> bool {
    SEPARATORS.iter().any(|separator| prefix.contains(separator))
}

/// Parses the process: the last word of `prefix`, or all of it if there is no logger prefix.
fn process(prefix: &str) -> Value {
    let last = prefix.split_whitespace().next_back().unwrap_or_default();
    let name = if has_logger_prefix(prefix) { last } else { prefix.trim_start() };
    let name = name.trim_matches('"');
    name.parse().map_or_else(|_| Value::text(name), Value::Int)
}

/// Checks that the value ends the line, or is followed by a tab-separated error field.
fn expect_line_end(cursor: &mut Cursor<&[u8]>, number: u64) -> Result<(), ReadError> {
    while let Some(b' ' | b'\r') = cursor.peek()? {
        cursor.skip();
    }
    match cursor.peek()? {
        None | Some(b'\t') => Ok(()),
        Some(_) => {
            let message = "unexpected text after the value: were two lines joined?";
            Err(ReadError::syntax(number, message))
        }
    }
}
