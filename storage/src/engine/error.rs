//! Engine errors.
//!
//! No error changes a range's contents: a failed flush or import leaves the file unchanged, and
//! applied data stays in memory. Retrying helps only if the variant says so.

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::pages::PageCorruption;

/// An engine error. Cheap to clone, because one failure is delivered to every waiter.
#[derive(Clone, Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages describe the fields")]
pub enum EngineError {
    /// A disk operation failed. Fatal, whether it was a read or a write.
    #[error("the storage engine failed to {action}")]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The underlying I/O error.
        #[source]
        source: Arc<io::Error>,
    },
    /// redb returned an error. Fatal.
    #[error("storage engine database error")]
    Database(#[source] Arc<redb::Error>),
    /// A block of a file does not match its checksum. Fatal: the file can no longer be trusted, and
    /// the replicas in it must be replaced.
    #[error("file {file} is corrupt at block {block}")]
    CorruptBlock {
        /// Name of the file.
        file: Arc<str>,
        /// Number of the 4096-byte block, counted from the file's start.
        block: u64,
    },
    /// A stored record does not match its checksum, or cannot be decoded. The record is never
    /// returned as data, and other keys are still served.
    #[error("the record of key {key:02x?} is corrupt: {what}")]
    Corrupt {
        /// The encoded key, or the key of the metadata record.
        key: Bytes,
        /// A description of the corruption.
        what: &'static str,
    },
    /// A read requested a revision older than the retained history.
    #[error("revision {asked} has been garbage-collected; the oldest readable revision is {floor}")]
    BelowFloor {
        /// The requested revision.
        asked: u64,
        /// The oldest revision that can be read.
        floor: u64,
    },
    /// A file, record or chunk has a format that this build does not support.
    #[error("{what} has unsupported format version {found}; this build supports {known}")]
    Version {
        /// The kind of object that was read.
        what: &'static str,
        /// The version found.
        found: u32,
        /// The newest supported version.
        known: u32,
    },
    /// The files in the directory do not belong together, or one is missing.
    #[error("the engine directory is inconsistent: {what}")]
    Dir {
        /// A description of the mismatch.
        what: String,
    },
    /// Another process has the directory open. Retry after it has exited.
    #[error("the engine directory is in use by another process")]
    InUse,
    /// A range was opened with an interval that differs from the stored one.
    #[error("range {range} is stored with a different key interval")]
    IntervalDiffers { range: u64 },
    /// The interval of the range being opened overlaps another range.
    #[error("range {range} overlaps range {other}")]
    Overlap {
        /// The range being opened.
        range: u64,
        /// The range that already owns the keys.
        other: u64,
    },
    /// The chunks to import are corrupt, incomplete or for a different interval. The range is
    /// unchanged; fetch them again.
    #[error("failed to import range: {what}")]
    Import {
        /// A description of the problem.
        what: &'static str,
    },
    /// The range was dropped, so this handle is no longer usable.
    #[error("range {range} was dropped")]
    Dropped { range: u64 },
    /// The range has been split or merged. Read its keys from the successor ranges.
    #[error("range {range} has been split or merged")]
    Ended { range: u64 },
    /// A range cannot end yet, because some applied data has not been frozen or flushed.
    #[error("range {range} cannot be split or merged until its writes are flushed")]
    Unflushed { range: u64 },
    /// The index does not cover the range's rows: it is still being built, or is being dropped.
    #[error("index {index} is not built on this node")]
    IndexNotBuilt { index: u64 },
    /// The engine was closed.
    #[error("the engine is closed")]
    Closed,
    /// A background worker panicked. Fatal.
    #[error("a storage engine worker panicked")]
    Panicked,
}

impl EngineError {
    /// Whether the error is fatal, so that the engine can no longer write.
    pub fn is_fatal(&self) -> bool {
        match self {
            Self::Io { .. } | Self::Database(_) | Self::CorruptBlock { .. } | Self::Panicked => {
                true
            }
            Self::Corrupt { .. }
            | Self::BelowFloor { .. }
            | Self::Version { .. }
            | Self::Dir { .. }
            | Self::InUse
            | Self::IntervalDiffers { .. }
            | Self::Overlap { .. }
            | Self::Import { .. }
            | Self::Dropped { .. }
            | Self::Ended { .. }
            | Self::Unflushed { .. }
            | Self::IndexNotBuilt { .. }
            | Self::Closed => false,
        }
    }

    pub(super) fn io(action: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| match PageCorruption::from_io_error(&source) {
            Some(corruption) => corruption.into(),
            None => Self::Io {
                action,
                source: Arc::new(source),
            },
        }
    }

    /// Creates an [`EngineError::Corrupt`] for the record stored under `key`.
    pub fn corrupt(key: &[u8], what: &'static str) -> Self {
        Self::Corrupt {
            key: Bytes::copy_from_slice(key),
            what,
        }
    }
}

impl From<PageCorruption> for EngineError {
    fn from(corruption: PageCorruption) -> Self {
        Self::CorruptBlock {
            file: corruption.file,
            block: corruption.block,
        }
    }
}

impl From<redb::Error> for EngineError {
    fn from(error: redb::Error) -> Self {
        if let redb::Error::Io(source) = &error
            && let Some(corruption) = PageCorruption::from_io_error(source)
        {
            return corruption.into();
        }
        Self::Database(Arc::new(error))
    }
}

macro_rules! impl_from_redb {
    ($($error:ty),+) => {
        $(impl From<$error> for EngineError {
            fn from(error: $error) -> Self {
                redb::Error::from(error).into()
            }
        })+
    };
}

impl_from_redb!(
    redb::StorageError,
    redb::TableError,
    redb::TransactionError,
    redb::CommitError,
    redb::DatabaseError,
    redb::SetDurabilityError
);
