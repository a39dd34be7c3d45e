//! A command's standard output: text, JSON or raw bytes.
//!
//! Only results go here. Errors, hints and notices go to standard error (see `error`), so that a pipe carries
//! nothing else.

pub(super) mod colour;
pub(super) mod json;
pub(super) mod progress;
pub(super) mod table;
pub(super) mod typed;

use std::fmt::Display;
use std::io::{BufWriter, IsTerminal, Stdout, Write};
use std::path::Path;

use clap::ValueEnum;
use quorate_client::Receipt;
use quorate_client::atomic_file;
use quorate_proto::v1::AdminReceipt;
use serde_json::{Map, Value};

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
    writer: BufWriter<Box<dyn Write + Send>>,
    terminal: bool,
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
            writer: BufWriter::with_capacity(OUTPUT_BUFFER_BYTES, writer),
            terminal,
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
        writeln!(self.writer, "{text}").map_err(CliError::Output)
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
        if self.is_json() {
            self.json(object)
        } else {
            self.line(text)
        }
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
        let Some(AdminReceipt {
            node,
            catalog_epoch,
            catalog_age_ms,
        }) = receipt
        else {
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
        // A failure to write to standard error cannot be reported.
        let _ = writeln!(std::io::stderr().lock(), "{text}");
    }

    /// Writes bytes exactly as they are.
    ///
    /// # Errors
    ///
    /// As [`Output::line`].
    pub fn bytes(&mut self, bytes: &[u8]) -> Result<(), CliError> {
        self.writer.write_all(bytes).map_err(CliError::Output)
    }

    /// Flushes buffered output.
    ///
    /// # Errors
    ///
    /// As [`Output::line`].
    pub fn flush(&mut self) -> Result<(), CliError> {
        self.writer.flush().map_err(CliError::Output)
    }
}
