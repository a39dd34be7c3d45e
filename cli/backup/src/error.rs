//! Errors of backup, restore, salvage and import.

use std::error::Error;

use quorate_client::ClientError;
use quorate_types::Reason;

/// An operation failed or completed only in part. It is always safe to rerun the same command.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the fields")]
pub enum BackupError {
    /// Accessing a file, an object store or etcd failed.
    #[error("cannot {action}")]
    External {
        action: String,
        #[source]
        source: Box<dyn Error + Send + Sync>,
    },
    /// A request to the cluster failed.
    #[error("cannot {action}")]
    Client {
        action: String,
        #[source]
        source: ClientError,
    },
    /// An object or file is corrupt. None of its data was used.
    #[error("{name} is corrupt: {problem}")]
    Corrupt { name: String, problem: String },
    /// A backup, keyspace or restore point does not exist.
    #[error("{problem}")]
    NotFound { problem: String, hint: String },
    /// The operation cannot be performed as requested.
    #[error("{problem}")]
    Refused { problem: String, hint: &'static str },
    /// A restore never writes to a keyspace that has keys.
    #[error("keyspace {name} already exists and is not empty")]
    Exists { name: String },
    /// Another process wrote the object first.
    #[error("a concurrent backup has already written {name}")]
    ConcurrentWrite { name: String },
}

impl BackupError {
    /// Returns a `map_err` adapter for failures outside the cluster.
    pub fn external<E: Into<Box<dyn Error + Send + Sync>>>(
        action: impl Into<String>,
    ) -> impl FnOnce(E) -> Self {
        move |source| Self::External { action: action.into(), source: source.into() }
    }

    pub(crate) fn corrupt(name: impl ToString, problem: impl ToString) -> Self {
        Self::Corrupt { name: name.to_string(), problem: problem.to_string() }
    }

    pub(crate) fn refused(problem: impl Into<String>, hint: &'static str) -> Self {
        Self::Refused { problem: problem.into(), hint }
    }

    /// The reason that the cluster gave for rejecting the request, if any.
    pub(crate) fn reason(&self) -> Option<Reason> {
        let Self::Client { source, .. } = self else {
            return None;
        };
        source.reason()
    }

    /// A suggestion for fixing the problem.
    pub fn hint(&self) -> Option<String> {
        Some(match self {
            Self::ConcurrentWrite { .. } => {
                "while a continuous backup is running, use `quorate backup create --full` to start a separate one".to_owned()
            }
            Self::NotFound { hint, .. } => hint.clone(),
            Self::Refused { hint, .. } => (*hint).to_owned(),
            Self::Exists { name } => format!(
                "use another name (for a restore: `--keyspace {name}=NEW`), or drop it permanently with `quorate keyspace drop {name}`"
            ),
            Self::Client { source, .. } if source.is_retryable() => {
                "check `quorate status`, then run the same command again".to_owned()
            }
            Self::Client { .. } | Self::External { .. } | Self::Corrupt { .. } => return None,
        })
    }
}
