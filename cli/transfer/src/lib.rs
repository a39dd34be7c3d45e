//! Imports and exports keys as directory trees or JSON lines, and imports records from CSV, TSV and NDJSON,
//! and the dumps of Consul and etcd.
//!
//! Each file of a directory becomes one key, named by its relative path, byte for byte. Stored content is not
//! rewritten, so an import can be stopped at any point and repeated. The command line displays progress and
//! warnings through `Observer`.

mod batch;
mod commands;
mod configurations;
mod content;
mod error;
mod export;
mod fields;
mod import;
mod input;
mod jsonl;
pub mod marks;
mod parts;
mod path;
mod pipelined;
mod records;
mod rows;
mod source;
mod target;
mod zip;

pub use commands::{export_keyspace, import_keyspace};
pub use content::{Content, StoredValue, Write};
pub use error::TransferError;
pub use export::{ExportSummary, Row, Sink, export};
pub use fields::{ParsedLine, parse};
pub use import::{ImportSummary, KeyOutcome, Store, import, import_key};
pub use input::Input;
pub use jsonl::{Line, LineError, field, object, read_line};
pub use parts::{Leaf, Part};
pub use path::{KeyPathError, display_key, is_jsonl};
pub use pipelined::{Levels, PipelinedStore};
pub use records::{Quoting, RecordOptions, ValueEncoding};
pub use rows::{content, rows};
pub use source::{ImportOptions, SkipKind, count_items};
pub use target::Target;
pub use zip::{is_zip, unzip_snapshot};

/// Receives events for individual files and keys during a transfer.
pub trait Observer {
    /// An item was skipped.
    fn skipped(&mut self, kind: SkipKind, name: &str);
    /// A key was transferred without some of its content.
    fn left_out(&mut self, name: &str, detail: &str);
    /// Reports how the input was interpreted.
    fn notice(&mut self, _text: &str) {}
    /// A file or key failed, and the transfer continues.
    fn failed(&mut self, name: &str, problem: &str);
    /// Reports the keys and bytes processed since the last call.
    fn on_progress(&mut self, keys: u64, bytes: u64);
}
