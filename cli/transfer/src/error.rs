//! Errors that end an import or export early, or leave it incomplete.

use std::io;
use std::path::PathBuf;

use quorate_client::ClientError;
use quorate_types::Effect;
use thiserror::Error;

/// A transfer did not complete. Completed work is kept, and retrying is safe.
#[derive(Debug, Error)]
#[allow(missing_docs, reason = "the messages describe the fields")]
pub enum TransferError {
    /// An operation on a local file or directory failed.
    #[error("cannot {action} {}", path.display())]
    File {
        /// The operation, as a verb.
        action: &'static str,
        /// The path that the operation failed on.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// The source is neither a directory nor a file of a known format.
    #[error("{} is neither a directory nor a file of a known format", path.display())]
    NotImportable {
        /// The path to import.
        path: PathBuf,
    },
    /// The file cannot be read as records with the given options.
    #[error("nothing was imported from {}: {problem}", path.display())]
    InvalidRecords { path: PathBuf, problem: String },
    /// The export's destination already exists.
    #[error("{} already exists", path.display())]
    TargetExists {
        /// The path of the destination.
        path: PathBuf,
    },
    /// Some keys are not valid file paths, so nothing was exported.
    #[error("{count} key(s) cannot be written as files; nothing was exported")]
    KeysNotExportable { count: u64 },
    /// Files cannot hold the siblings or expiries of some keys, so nothing was exported.
    #[error(
        "{count} key(s) have concurrent values, a TTL or a lease, which a file cannot hold; nothing was exported"
    )]
    ContentNotExportable { count: u64 },
    /// Some files or lines failed.
    #[error("{failed} file(s) or line(s) failed; {imported} key(s) were imported")]
    Incomplete { failed: u64, imported: u64 },
    /// A cluster error stopped the transfer.
    #[error("stopped at {name}")]
    Stopped {
        /// The key or file at which the error occurred.
        name: String,
        /// The error from the cluster or the connection.
        #[source]
        source: ClientError,
    },
    /// Stopped by the user.
    #[error("interrupted")]
    Interrupted,
}

impl TransferError {
    /// Creates the error for a failed file operation.
    pub fn file(action: &'static str, path: impl Into<PathBuf>, source: io::Error) -> Self {
        Self::File { action, path: path.into(), source }
    }

    /// Advice on how to fix the error.
    pub fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::NotImportable { .. } => {
                "use a directory, or a file whose name ends in .jsonl with \
                 {\"key\":…,\"value\":…} on each line; records in CSV, TSV or JSON lines need --key-field; \
                 etcd snapshots (also in a .zip) and the output of `consul kv export` and `etcdctl get -w json` \
                 are recognized"
            }
            Self::TargetExists { .. } => "export to a path that does not exist yet",
            Self::KeysNotExportable { .. } => "export to a .jsonl file, which supports all keys",
            Self::ContentNotExportable { .. } => {
                "export to a .jsonl file, or add --allow-incomplete to write only one value of each key"
            }
            Self::Stopped { source, .. } if is_final(source) => return None,
            Self::Stopped { .. } | Self::Interrupted => {
                "run the same command again, with a longer --timeout on a slow link; an import skips the keys that are \
                 already stored"
            }
            Self::File { .. } | Self::InvalidRecords { .. } | Self::Incomplete { .. } => {
                return None;
            }
        };
        Some(hint.to_owned())
    }
}

/// Whether a retry would fail in the same way.
pub(super) fn is_final(source: &ClientError) -> bool {
    source.effect() == Effect::None && !source.is_retryable()
}
