//! Reads a file in any format as a stream of events or operations.

use std::fmt;
use std::io::{self, Chain, Read};
use std::iter::FusedIterator;
use std::path::Path;

use super::cursor::Cursor;
use super::edn::Item;
use super::error::{Problem, ReadError};
use super::event::Builder;
use super::format::binary_format_advice;
use super::pairing::{Pairing, PendingOperations};
use super::{Event, Format, Operation, edn, json, log};
use crate::value::Value;

/// Iterates over a file's events in order. Ends after the first error.
pub struct Events<R> {
    cursor: Cursor<R>,
    format: Format,
    builder: Builder,
    state: ReaderState,
    has_events: bool,
    /// The number of log lines without an event, and the first such line.
    other_lines: u64,
    first_other: u64,
}

/// The reader's position in the file's structure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReaderState {
    Start,
    /// In a sequence of events with no enclosing collection.
    Bare,
    /// Within a collection that this byte closes.
    Inside(u8),
    Ended,
}

impl<R: Read> Events<R> {
    /// Creates a reader for `source` in the given format.
    pub fn new(source: R, format: Format) -> Self {
        Self {
            cursor: Cursor::new(source, 1),
            format,
            builder: Builder::default(),
            state: ReaderState::Start,
            has_events: false,
            other_lines: 0,
            first_other: 0,
        }
    }

    fn next_event(&mut self) -> Result<Option<Event>, ReadError> {
        let event = match self.format {
            Format::Log => self.next_logged(),
            Format::Edn | Format::Json => self.next_map(),
        }?;
        if event.is_none() && !self.has_events {
            return Err(match self.other_lines {
                0 => ReadError::new(self.cursor.line(), Problem::Empty),
                _ => ReadError::syntax(self.first_other, log::EXPECTED_FORMAT),
            });
        }
        self.has_events = true;
        Ok(event)
    }

    fn next_logged(&mut self) -> Result<Option<Event>, ReadError> {
        loop {
            let number = self.cursor.line();
            let Some(text) = self.cursor.next_line()? else {
                return Ok(None);
            };
            if let Some(event) = self.parse_log_line(&text, number)? {
                return Ok(Some(event));
            }
        }
    }

    /// Parses the event of a log line. Counts the line if it has none.
    fn parse_log_line(&mut self, text: &str, number: u64) -> Result<Option<Event>, ReadError> {
        if let Some(line) = log::line(text, number)? {
            return self.builder.logged(line, number).map(Some);
        }
        if !text.trim().is_empty() {
            if self.other_lines == 0 {
                self.first_other = number;
            }
            self.other_lines += 1;
        }
        Ok(None)
    }

    fn next_map(&mut self) -> Result<Option<Event>, ReadError> {
        if self.state == ReaderState::Start {
            self.open()?;
        }
        loop {
            let Some((value, line)) = self.next_value()? else {
                return Ok(None);
            };
            let Some(message) = json_log_message(&value) else {
                return self.builder.event(value, line).map(Some);
            };
            if let Some(event) = self.parse_log_line(message, line)? {
                return Ok(Some(event));
            }
        }
    }

    /// Parses the next value of the file or its enclosing collection, with its line number.
    fn next_value(&mut self) -> Result<Option<(Value, u64)>, ReadError> {
        let close = match self.state {
            ReaderState::Inside(close) => Some(close),
            ReaderState::Start | ReaderState::Bare | ReaderState::Ended => None,
        };
        let item = match self.format {
            Format::Edn => edn::item(&mut self.cursor, close, edn::NESTING_MAX_LEVELS)?,
            Format::Json | Format::Log => self.json_item(close)?,
        };
        match (item, close) {
            (Item::Value(value, line), _) => Ok(Some((value, line))),
            (Item::Closed, _) => self.end().map(|()| None),
            (Item::End, None) => Ok(None),
            (Item::End, Some(_)) => {
                let problem = Problem::Truncated("the history's list");
                Err(ReadError::new(self.cursor.line(), problem))
            }
        }
    }

    fn json_item(&mut self, close: Option<u8>) -> Result<Item, ReadError> {
        if let Some(close) = close {
            if json::consume_if(&mut self.cursor, close)? {
                return Ok(Item::Closed);
            }
            let next = self.has_events || self.other_lines > 0;
            if next && !json::consume_if(&mut self.cursor, b',')? {
                return Err(json::unexpected(&mut self.cursor)?);
            }
        }
        json::skip_whitespace(&mut self.cursor)?;
        let line = self.cursor.line();
        let value = json::value(&mut self.cursor, edn::NESTING_MAX_LEVELS)?;
        Ok(value.map_or(Item::End, |value| Item::Value(value, line)))
    }

    /// Detects whether one collection encloses all events.
    fn open(&mut self) -> Result<(), ReadError> {
        self.skip_whitespace()?;
        self.state = match (self.cursor.peek()?, self.format) {
            (Some(b'['), _) => ReaderState::Inside(b']'),
            (Some(b'('), Format::Edn) => ReaderState::Inside(b')'),
            _ => ReaderState::Bare,
        };
        if self.state != ReaderState::Bare {
            self.cursor.skip();
        }
        Ok(())
    }

    /// Checks that nothing follows the enclosing collection.
    fn end(&mut self) -> Result<(), ReadError> {
        self.skip_whitespace()?;
        match self.cursor.peek()? {
            None => Ok(()),
            Some(_) => Err(ReadError::syntax(
                self.cursor.line(),
                "unexpected data after the end of the history's list",
            )),
        }
    }

    fn skip_whitespace(&mut self) -> Result<(), ReadError> {
        match self.format {
            Format::Edn => edn::skip_whitespace(&mut self.cursor),
            Format::Json | Format::Log => json::skip_whitespace(&mut self.cursor),
        }
    }
}

/// The message of a line that Jepsen logged as JSON.
fn json_log_message(value: &Value) -> Option<&str> {
    value.field("logger_name")?;
    value.field("message")?.as_text()
}

impl<R: Read> Iterator for Events<R> {
    type Item = Result<Event, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.state == ReaderState::Ended {
            return None;
        }
        let next = self.next_event().transpose();
        if !matches!(next, Some(Ok(_))) {
            self.state = ReaderState::Ended;
        }
        next
    }
}

impl<R: Read> FusedIterator for Events<R> {}

/// Counts of the events read and the lines skipped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadStats {
    /// All events, from clients and nemeses.
    pub events: u64,
    /// Nemesis events, which checkers ignore.
    pub nemesis_events: u64,
    /// Client operations without a completion. Their outcome is unknown.
    pub open_operations: u64,
    /// Log lines that contain no event.
    pub other_lines: u64,
}

impl fmt::Display for ReadStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "read: {} events", self.events)?;
        for (text, count) in [
            ("operations never completed", self.open_operations),
            ("nemesis events skipped", self.nemesis_events),
            ("non-event lines skipped", self.other_lines),
        ] {
            if count > 0 {
                write!(f, "; {text}: {count}")?;
            }
        }
        if self.events == self.nemesis_events {
            f.write_str("; no client operations to check")?;
        }
        Ok(())
    }
}

/// How much of a file is inspected to detect its format.
const DETECTION_BYTES: u64 = 4 << 10;

/// Iterates over a file's operations in completion order, followed by those that never completed.
pub struct Operations<R> {
    initial_error: Option<ReadError>,
    events: Events<Chain<io::Cursor<Vec<u8>>, R>>,
    pairing: Option<Pairing>,
    open: PendingOperations,
    stats: ReadStats,
}

/// Reads a file's operations. `source` must yield UTF-8 without a byte-order mark.
///
/// # Errors
///
/// The iterator yields I/O errors, syntax errors and errors for invalid events. It ends after the first one.
pub fn operations<R: Read>(mut source: R, path: &Path) -> Operations<R> {
    let mut prefix = Vec::new();
    let read = source.by_ref().take(DETECTION_BYTES).read_to_end(&mut prefix);
    let initial_error = match read {
        Ok(_) => binary_format_advice(&prefix).map(|text| ReadError::syntax(1, text)),
        Err(error) => Some(ReadError::new(1, Problem::Io(error))),
    };
    let format = Format::detect(path, &prefix);
    let source = io::Cursor::new(prefix).chain(source);
    Operations {
        pairing: initial_error.is_none().then(Pairing::default),
        initial_error,
        events: Events::new(source, format),
        open: PendingOperations::default(),
        stats: ReadStats::default(),
    }
}

impl<R: Read> Operations<R> {
    /// The counts so far.
    pub fn stats(&self) -> ReadStats {
        ReadStats { other_lines: self.events.other_lines, ..self.stats }
    }

    fn count(&mut self, event: &Event) {
        self.stats.events += 1;
        self.stats.nemesis_events += u64::from(event.process.is_nemesis());
    }

    /// Collects the operations that are still pending at the end of the file.
    fn finish(&mut self) {
        self.open = self.pairing.take().map(Pairing::finish).unwrap_or_default();
        self.stats.open_operations = self.open.len() as u64;
    }
}

impl<R: Read> Iterator for Operations<R> {
    type Item = Result<Operation, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(error) = self.initial_error.take() {
            return Some(Err(error));
        }
        while self.pairing.is_some() {
            let step = match self.events.next() {
                Some(Ok(event)) => {
                    self.count(&event);
                    self.pairing.as_mut()?.event(event)
                }
                Some(Err(error)) => Err(error),
                None => {
                    self.finish();
                    break;
                }
            };
            match step {
                Ok(Some(operation)) => return Some(Ok(operation)),
                Ok(None) => {}
                Err(error) => {
                    self.pairing = None;
                    return Some(Err(error));
                }
            }
        }
        self.open.next().map(Ok)
    }
}
