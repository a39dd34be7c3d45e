//! A command's standard output: text, JSON or raw bytes.
//!
//! Only results go here. Errors, hints and notices go to standard error (see `error`), so that a pipe carries
//! nothing else. On a terminal, control characters are escaped (see `terminal`).

pub(super) mod colour;
pub(super) mod json;
pub(super) mod progress;
pub(super) mod table;
pub(super) mod terminal;
pub(super) mod typed;

use std::fmt::Display;
use std::fs::Permissions;
use std::io::{BufWriter, ErrorKind, IsTerminal, Stdout, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use clap::ValueEnum;
use quorate_client::atomic_file;
use quorate_client::{Entry, Receipt};
use quorate_proto::v1::AdminReceipt;
use serde_json::{Map, Value};

use self::colour::Painted;
use super::error::CliError;

/// Size of the output buffer, in bytes.
const OUTPUT_BUFFER_BYTES: usize = 64 << 10;

/// A node whose catalog is older than this may have missed changes.
const CATALOG_AGE_MAX_MILLISECONDS: u64 = 5_000;

/// Atomically replaces a file's contents with `bytes`.
///
/// # Errors
///
/// [`CliError::File`] if the write fails. The old file is left unchanged.
pub(super) fn write_file(path: &Path, bytes: &[u8]) -> Result<(), CliError> {
    let written = atomic_file::replace(path, bytes, None);
    written.map_err(|error| CliError::file("write", path, error))
}

/// Like [`write_file`], for content that can hold a secret: a new file is private to its owner, whatever the
/// umask. An existing file keeps its mode.
///
/// # Errors
///
/// [`CliError::File`] if the write fails. The old file is left unchanged.
pub(super) fn write_private_file(path: &Path, bytes: &[u8]) -> Result<(), CliError> {
    let written = atomic_file::replace(path, bytes, Some(Permissions::from_mode(0o600)));
    written.map_err(|error| CliError::file("write", path, error))
}

/// The output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON value per line.
    Json,
    /// CSV, for spreadsheets (`quorate sql` only).
    Csv,
    /// Parquet, for DuckDB, Spark and others (`quorate sql` only).
    Parquet,
}

/// The destination of a command's results.
pub struct Output {
    /// The output format.
    pub format: Format,
    /// Whether to print receipts.
    pub receipt: bool,
    /// Whether CSV keeps text that a spreadsheet would evaluate as a formula.
    pub raw_csv: bool,
    writer: BufWriter<Box<dyn Write + Send>>,
    terminal: bool,
    /// See [`Output::outlive_reader`].
    outlives_reader: bool,
    /// Attached to the next JSON object.
    admin_receipt: Option<Value>,
}

impl Output {
    /// Creates an output that writes to standard output.
    pub fn stdout(format: Format, receipt: bool) -> Self {
        let stdout: Stdout = std::io::stdout();
        let terminal = stdout.is_terminal();
        Self::with_writer(Box::new(stdout), terminal, format, receipt)
    }

    fn with_writer(
        writer: Box<dyn Write + Send>,
        terminal: bool,
        format: Format,
        receipt: bool,
    ) -> Self {
        Self {
            format,
            receipt,
            raw_csv: false,
            writer: BufWriter::with_capacity(OUTPUT_BUFFER_BYTES, writer),
            terminal,
            outlives_reader: false,
            admin_receipt: None,
        }
    }

    /// Whether the output format is JSON.
    pub fn is_json(&self) -> bool {
        self.format == Format::Json
    }

    /// Whether the output is a terminal.
    pub fn is_terminal(&self) -> bool {
        self.terminal
    }

    /// Writes one line of text.
    ///
    /// # Errors
    ///
    /// [`CliError::Output`] if the write fails.
    pub fn line(&mut self, text: impl Display) -> Result<(), CliError> {
        if self.terminal {
            return self.bytes(format!("{text}\n").as_bytes());
        }
        let result = writeln!(self.writer, "{text}");
        self.checked(result)
    }

    /// Writes one line of coloured text.
    pub(super) fn painted_line(&mut self, line: Painted) -> Result<(), CliError> {
        let Some(code) = line.code else {
            return self.line(line.text);
        };
        self.raw_bytes(format!("\x1b[{code}m").as_bytes())?;
        self.bytes(line.text.as_bytes())?;
        self.raw_bytes(b"\x1b[0m\n")
    }

    /// Writes one JSON value and a newline.
    ///
    /// # Errors
    ///
    /// As [`Output::line`].
    pub fn json(&mut self, value: &Value) -> Result<(), CliError> {
        let Some(receipt) = self.admin_receipt.take() else {
            return self.line(value);
        };
        let mut object = value.clone();
        object["receipt"] = receipt;
        self.line(object)
    }

    /// Writes `object` in JSON format, and `text` otherwise.
    ///
    /// # Errors
    ///
    /// As [`Output::line`].
    pub fn text_or_json(&mut self, text: impl Display, object: &Value) -> Result<(), CliError> {
        if self.is_json() { self.json(object) } else { self.line(text) }
    }

    /// Writes a JSON object, including the receipt if receipts are enabled.
    ///
    /// # Errors
    ///
    /// As [`Output::line`].
    pub fn object(
        &mut self,
        mut object: Map<String, Value>,
        receipt: &Receipt,
    ) -> Result<(), CliError> {
        if self.receipt {
            object.insert("receipt".to_owned(), json::receipt(receipt));
        }
        self.line(Value::Object(object))
    }

    /// Prints the receipt to standard error, if receipts are enabled and the format is not JSON.
    pub fn print_receipt(&self, receipt: &Receipt) {
        if self.receipt && !self.is_json() {
            self.notice(&json::receipt_line(receipt));
        }
    }

    /// Reports the catalog version behind the next result, if receipts are enabled or the catalog is stale.
    pub fn admin_receipt(&mut self, receipt: Option<AdminReceipt>) {
        let Some(AdminReceipt { node, catalog_epoch, catalog_age_ms }) = receipt else {
            return;
        };
        if self.receipt && self.is_json() {
            self.admin_receipt = Some(serde_json::json!({
                "node": node,
                "catalog_epoch": catalog_epoch,
                "catalog_age_ms": catalog_age_ms,
            }));
        } else if self.receipt {
            self.notice(&format!(
                "by node {node}, catalog epoch {catalog_epoch}, {catalog_age_ms} ms old"
            ));
        } else if catalog_age_ms > CATALOG_AGE_MAX_MILLISECONDS {
            let seconds = catalog_age_ms / 1000;
            self.notice(&format!(
                "warning: node {node} has not reached a majority for {seconds} s: this may be outdated"
            ));
        }
    }

    /// Prints a notice to standard error.
    pub fn notice(&self, text: &str) {
        terminal::write_stderr(&format!("{text}\n"));
    }

    /// Warns that measurements of a debug build say little, if this is one.
    pub(super) fn warn_about_debug_build(&self) {
        if cfg!(debug_assertions) {
            self.notice(
                "warning: this is a debug build, which is several times slower than a release; \
                 measure with `cargo run --release --`",
            );
        }
    }

    /// Writes bytes: exactly as they are to a file or a pipe, and escaped to a terminal.
    ///
    /// # Errors
    ///
    /// As [`Output::line`].
    pub fn bytes(&mut self, bytes: &[u8]) -> Result<(), CliError> {
        if self.terminal {
            return self.raw_bytes(terminal::escape(bytes).as_bytes());
        }
        self.raw_bytes(bytes)
    }

    /// Writes the last columns of a row: the entry's value, set or map, and the number of its siblings if it has any.
    ///
    /// # Errors
    ///
    /// As [`Output::line`].
    pub fn contents(&mut self, entry: &Entry) -> Result<(), CliError> {
        self.bytes(&entry.flat_value())?;
        match entry.siblings {
            0 => Ok(()),
            count => self.bytes(format!("\t(+{count} concurrent, see `get`)").as_bytes()),
        }
    }

    /// Writes bytes exactly as they are, even to a terminal.
    ///
    /// # Errors
    ///
    /// As [`Output::line`].
    pub fn raw_bytes(&mut self, bytes: &[u8]) -> Result<(), CliError> {
        let result = self.writer.write_all(bytes);
        self.checked(result)
    }

    /// Flushes buffered output.
    ///
    /// # Errors
    ///
    /// As [`Output::line`].
    pub fn flush(&mut self) -> Result<(), CliError> {
        let result = self.writer.flush();
        self.checked(result)
    }

    /// Discards the output once its reader has gone, instead of ending the command with success. For a command that
    /// prints before it makes its change or knows its verdict.
    pub fn outlive_reader(&mut self) {
        self.outlives_reader = true;
    }

    fn checked(&self, result: std::io::Result<()>) -> Result<(), CliError> {
        match result {
            Err(error) if self.outlives_reader && error.kind() == ErrorKind::BrokenPipe => Ok(()),
            other => other.map_err(CliError::Output),
        }
    }

    /// Flushes buffered output, and returns a command's result. A closed output counts as success, so it must not
    /// hide a failure.
    ///
    /// # Errors
    ///
    /// The error of `result`, or else as [`Output::line`].
    pub fn finish<T>(&mut self, result: Result<T, CliError>) -> Result<T, CliError> {
        let flushed = self.flush();
        result.and_then(|value| flushed.map(|()| value))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn written(terminal: bool) -> String {
        let file = tempfile::NamedTempFile::new().unwrap();
        let writer = Box::new(file.reopen().unwrap());
        let mut output = Output::with_writer(writer, terminal, Format::Text, false);
        output.line("\x1b[1").unwrap();
        output.bytes(b"\x1b[2").unwrap();
        output.raw_bytes(b"\x1b[3").unwrap();
        let (code, text) = (terminal.then_some(32), "\x1b[4".to_owned());
        output.painted_line(Painted { code, text }).unwrap();
        output.flush().unwrap();
        std::fs::read_to_string(file.path()).unwrap()
    }

    #[test]
    fn text_is_escaped_only_for_a_terminal() {
        assert_eq!(written(false), "\x1b[1\n\x1b[2\x1b[3\x1b[4\n");
        assert_eq!(written(true), "\\x1b[1\n\\x1b[2\x1b[3\x1b[32m\\x1b[4\x1b[0m\n");
    }
}
