//! Splits delimited text into rows (RFC 4180, with any line ending). Unlike the `csv` crate, it bounds a row's
//! size and rejects unbalanced quotes, which would silently merge rows.

use std::io::{BufRead, Bytes};

use quorate_types::limits::VALUE_MAX_BYTES_CAP;

use super::{Quoting, read_error};
use crate::jsonl::{LineError, utf8};

/// Maximum number of cells in a row, as in a spreadsheet.
const COLUMNS_MAX: usize = 16_384;

const ESCAPES: &str =
    "the quotes are unbalanced; if the file escapes them as \\\", pass --quoting backslash";

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// At most spaces have been read.
    Start,
    Unquoted,
    Quoted,
    /// After a quote that either ends the cell or is the first of a pair.
    Closed,
}

pub(super) struct Rows<R> {
    bytes: Bytes<R>,
    delimiter: u8,
    quoting: Quoting,
    previous: u8,
    lines_read: u64,
    /// The line on which the last row started, counted from 1.
    pub line: u64,
}

impl<R: BufRead> Rows<R> {
    pub fn new(reader: R, delimiter: u8, quoting: Quoting) -> Self {
        Self { bytes: reader.bytes(), delimiter, quoting, previous: 0, lines_read: 0, line: 0 }
    }

    /// Returns the next row that is not blank, or `None` at the end.
    pub fn next_row(&mut self) -> Result<Option<Vec<String>>, LineError> {
        loop {
            match self.read_row()? {
                Some(row) if row.iter().all(|cell| cell.trim_matches(is_blank).is_empty()) => {}
                row => return Ok(row),
            }
        }
    }

    fn read_row(&mut self) -> Result<Option<Vec<String>>, LineError> {
        let fail = |problem: &str| Err(LineError::Field(problem.to_owned()));
        let (mut row, mut cell, mut state) = (Vec::new(), Vec::new(), State::Start);
        // Whether the previous byte is a backslash that may escape this one.
        let mut is_after_backslash = false;
        let mut has_escaped_quote = false;
        self.line = self.lines_read + 1;
        for size_bytes in 0..VALUE_MAX_BYTES_CAP {
            let byte = match self.bytes.next() {
                Some(byte) => byte.map_err(read_error)?,
                None if state == State::Quoted && has_escaped_quote => return fail(ESCAPES),
                None if state == State::Quoted => {
                    return fail("a quote is not closed; if quotes are text, pass --quoting off");
                }
                None if size_bytes == 0 => return Ok(None),
                None => b'\n',
            };
            let previous = std::mem::replace(&mut self.previous, byte);
            self.lines_read += u64::from(byte == b'\r' || (byte == b'\n' && previous != b'\r'));
            let is_escaped = is_after_backslash
                && (matches!(byte, b'"' | b'\\')
                    || byte == self.delimiter && state != State::Quoted);
            is_after_backslash = byte == b'\\' && !is_escaped && self.quoting == Quoting::Backslash;
            has_escaped_quote |= (previous, byte, self.quoting) == (b'\\', b'"', Quoting::On);
            match (state, byte) {
                _ if is_escaped => {
                    cell.pop();
                    cell.push(byte);
                }
                (State::Quoted, b'"') => state = State::Closed,
                // A line break within a cell does not depend on the file's line endings.
                (State::Quoted, b'\n') if previous == b'\r' => {}
                (State::Quoted, b'\r') => cell.push(b'\n'),
                (State::Quoted, _) | (State::Start, b' ') => cell.push(byte),
                _ if byte == self.delimiter || matches!(byte, b'\r' | b'\n') => {
                    row.push(utf8(&cell)?.to_owned());
                    if byte != self.delimiter {
                        return Ok(Some(row));
                    }
                    if row.len() == COLUMNS_MAX {
                        return fail(&format!("the row has more than {COLUMNS_MAX} cells"));
                    }
                    cell.clear();
                    state = State::Start;
                }
                (State::Start, b'"') if self.quoting != Quoting::Off => {
                    (cell, state) = (Vec::new(), State::Quoted)
                }
                (State::Closed, b'"') if previous == b'"' => {
                    cell.push(byte);
                    state = State::Quoted;
                }
                (State::Closed, b' ') => {}
                (State::Closed, _) if has_escaped_quote => return fail(ESCAPES),
                (State::Closed, _) => {
                    return fail(
                        "text follows a closing quote; within quotes, write \" as \"\", or pass --quoting off",
                    );
                }
                (State::Start | State::Unquoted, _) => {
                    cell.push(byte);
                    state = State::Unquoted;
                }
            }
        }
        fail(&format!("the row is longer than {VALUE_MAX_BYTES_CAP} bytes; check its quotes"))
    }
}

/// Whitespace, a zero-width space, a stray byte-order mark, or the end-of-file mark of DOS.
pub(super) fn is_blank(c: char) -> bool {
    c.is_whitespace() || matches!(c, '\u{200b}' | '\u{feff}' | '\u{1a}')
}
