//! Engine errors.
//!
//! No error changes a range's contents: a failed flush or import leaves the file unchanged, and
//! applied data stays in memory. Retrying helps only if the variant says so.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

/// The part of an engine file that failed verification.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FileDamage {
    /// A block of 4,096 bytes, by its number.
    #[error("block {0} does not match its checksum")]
    Block(u64),
    /// The first sector.
    #[error("its header is invalid")]
    Header,
    /// A checksum table is damaged, outdated or cut off.
    #[error("its checksum tables do not match its header")]
    ChecksumTables,
    /// The journal that the header refers to.
    #[error("the .journal file of its interrupted conversion is missing or damaged")]
    Journal,
    /// redb rejected the file, although the blocks that it read matched their checksums.
    #[error("it is truncated or inconsistent")]
    Structure,
}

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
    /// A file failed verification. Fatal: the file can no longer be trusted, and the replicas in it
    /// must be replaced.
    #[error("file {file} is corrupt: {damage}")]
    CorruptFile { file: Arc<str>, damage: FileDamage },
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
    /// A range cannot end or be exported yet, because some applied data has not been frozen or flushed.
    #[error("range {range} cannot be split, merged or exported until its writes are flushed")]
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
    /// Whether a stored record or file is damaged.
    pub fn is_corruption(&self) -> bool {
        matches!(self, Self::Corrupt { .. } | Self::CorruptFile { .. })
    }

    /// Whether the error is fatal, so that the engine can no longer write.
    pub fn is_fatal(&self) -> bool {
        match self {
            Self::Io { .. } | Self::Database(_) | Self::CorruptFile { .. } | Self::Panicked => true,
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

    pub(super) fn corrupt_file(path: &Path, damage: FileDamage) -> Self {
        let file = path.file_name().unwrap_or_default().to_string_lossy().into();
        Self::CorruptFile { file, damage }
    }

    /// Extracts the corruption that the block layer has reported through an I/O error.
    pub(super) fn wrapped_in(error: &io::Error) -> Option<Self> {
        error.get_ref()?.downcast_ref::<Self>().cloned()
    }

    pub(super) fn io(action: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| match Self::wrapped_in(&source) {
            Some(corruption) => corruption,
            None => Self::Io { action, source: Arc::new(source) },
        }
    }

    /// Creates an [`EngineError::Corrupt`] for the record stored under `key`.
    pub fn corrupt(key: &[u8], what: &'static str) -> Self {
        Self::Corrupt { key: Bytes::copy_from_slice(key), what }
    }
}

impl From<redb::Error> for EngineError {
    fn from(error: redb::Error) -> Self {
        if let redb::Error::Io(source) = &error
            && let Some(corruption) = Self::wrapped_in(source)
        {
            return corruption;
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
    redb::CursorError,
    redb::DatabaseError,
    redb::SetDurabilityError
);
