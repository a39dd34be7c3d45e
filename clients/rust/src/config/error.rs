//! Errors from reading or changing configuration.

use quorate_types::{Effect, FieldError, Reason};
use thiserror::Error;

use crate::error::ClientError;

/// Why configuration could not be read or changed. Except with [`ConfigError::Client`], the
/// configuration is unchanged.
#[derive(Debug, Error)]
#[allow(missing_docs, reason = "the messages describe the fields")]
pub enum ConfigError {
    /// A request to the cluster failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The prefix or a key is invalid.
    #[error(transparent)]
    Invalid(#[from] FieldError),
    /// The cluster rejected the new value of one key, or a map of keys that violates a document schema.
    #[error("{key}")]
    Key {
        key: String,
        #[source]
        source: ClientError,
    },
    /// The keyspace is hash-partitioned into several ranges, which configuration does not support.
    #[error(
        "keyspace `{keyspace}` is {partitioning}: its keys cannot be changed in one atomic step"
    )]
    Spread {
        /// The keyspace's name.
        keyspace: String,
        /// The keyspace's partitioning.
        partitioning: String,
    },
    /// A size limit of one step was exceeded.
    #[error("{what}: {found} exceeds the limit of {limit} for one step")]
    TooLarge {
        /// The quantity that is too large: keys or bytes.
        what: &'static str,
        /// The actual amount.
        found: usize,
        /// The maximum allowed.
        limit: usize,
    },
    /// A concurrent write has invalidated the plan.
    #[error("changed since the plan was made: {}", moved.join(", "))]
    Moved {
        /// The keys or steps that changed, as far as is known.
        moved: Vec<String>,
    },
    /// The step does not exist.
    #[error("no step {number} of {prefix:?}; {there}")]
    NoStep {
        /// The requested step number.
        number: u64,
        /// The configuration prefix.
        prefix: String,
        /// Describes which steps exist.
        there: String,
    },
    /// A step's record, or a content that it references, is missing or corrupt.
    #[error("the record of {what} is corrupt: {problem}")]
    Damaged {
        /// The affected step or content.
        what: String,
        /// Describes the corruption.
        problem: String,
    },
}

impl ConfigError {
    pub(super) fn is_over_quota(&self) -> bool {
        matches!(self, Self::Client(error) | Self::Key { source: error, .. }
            if error.reason() == Some(Reason::QuotaExceeded) && error.effect() == Effect::None)
    }

    pub(super) fn is_key_missing(&self) -> bool {
        matches!(self, Self::Client(error) if is_key_missing(error))
    }
}

/// Whether a read failed because the nodes lack the encryption key of a value.
pub(super) fn is_key_missing(error: &ClientError) -> bool {
    error.metadata(quorate_types::sealed::MISSING_KEY_METADATA).is_some()
}
