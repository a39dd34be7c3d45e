//! Standard output of a command: text for people, JSON for programs, bytes as they are.
//!
//! Results only. Errors, hints and remarks go to standard error (see `error`), so that a
//! pipe carries nothing but the answer.

use std::fmt::Display;
use std::io::{BufWriter, IsTerminal, Stdout, Write};
use std::path::Path;

use clap::ValueEnum;
use quorate_client::Receipt;
use quorate_client::atomic_file;
use quorate_proto::v1::AdminReceipt;
use serde_json::{Map, Value};

use super::error::CliError;
use super::json;

/// Bytes of output that are gathered before they are written.
const OUTPUT_BUFFER_BYTES: usize = 64 << 10;

/// A node that has not heard of the catalog for so long may have missed changes.
const CATALOG_AGE_MAX_MILLISECONDS: u64 = 5_000;

/// Puts `bytes` in the place of a file, as a whole.
///
/// # Errors
///
/// [`CliError::File`] where the disk refuses; the old file is there as it was.
pub(super) fn write_file(path: &Path, bytes: &[u8]) -> Result<(), CliError> {
    let written = atomic_file::replace(path, bytes, None);
    written.map_err(|error| CliError::file("write", path, error))
}

/// How results are written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// For people.
    #[default]
    Text,
    /// For programs: one JSON value a line.
    Json,
    /// For spreadsheets, of `quorate sql`.
    Csv,
    /// For DuckDB, Spark and others, of `quorate sql`.
    Parquet,
}

/// Where a command's results go.
pub struct Output {
    /// How results are written.
    pub format: Format,
    /// Receipts are wanted.
    pub receipt: bool,
    writer: BufWriter<Box<dyn Write + Send>>,
    terminal: bool,
    /// Goes with the next JSON object.
    admin_receipt: Option<Value>,
}

impl Output {
    /// Results go to standard output.
    pub fn stdout(format: Format, receipt: bool) -> Self {
        let stdout: Stdout = std::io::stdout();
        let terminal = stdout.is_terminal();
        Self::to(Box::new(stdout), terminal, format, receipt)
    }

    fn to(writer: Box<dyn Write + Send>, terminal: bool, format: Format, receipt: bool) -> Self {
        Self {
            format,
            receipt,
            writer: BufWriter::with_capacity(OUTPUT_BUFFER_BYTES, writer),
            terminal,
            admin_receipt: None,
        }
    }

    /// Whether results are wanted as JSON.
    pub fn is_json(&self) -> bool {
        self.format == Format::Json
    }

    /// Whether a person looks at the results as they come.
    pub fn is_terminal(&self) -> bool {
        self.terminal
    }

    /// Writes one line of text.
    ///
    /// # Errors
    ///
    /// [`CliError::Output`] when nobody takes the output.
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

    /// Writes a result: the object for programs, or the text for people.
    ///
    /// # Errors
    ///
    /// As [`Output::line`].
    pub fn either(&mut self, text: impl Display, object: &Value) -> Result<(), CliError> {
        if self.is_json() {
            self.json(object)
        } else {
            self.line(text)
        }
    }

    /// Writes a JSON object, with the receipt if receipts are wanted.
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

    /// Tells people what was delivered, beside the results, if they want to know.
    pub fn remark_receipt(&self, receipt: &Receipt) {
        if self.receipt && !self.is_json() {
            self.remark(&json::receipt_line(receipt));
        }
    }

    /// Shows by which catalog the next result is: where receipts are wanted, or the catalog is old.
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
            self.remark(&format!(
                "by node {node}, catalog epoch {catalog_epoch}, {catalog_age_ms} ms old"
            ));
        } else if catalog_age_ms > CATALOG_AGE_MAX_MILLISECONDS {
            let seconds = catalog_age_ms / 1000;
            self.remark(&format!(
                "warning: node {node} has heard no majority for {seconds} s: this may be outdated"
            ));
        }
    }

    /// Says something beside the results, on standard error.
    pub fn remark(&self, text: &str) {
        // Without a standard error there is nobody left to tell.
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

    /// Hands over what was gathered.
    ///
    /// # Errors
    ///
    /// As [`Output::line`].
    pub fn flush(&mut self) -> Result<(), CliError> {
        self.writer.flush().map_err(CliError::Output)
    }
}
