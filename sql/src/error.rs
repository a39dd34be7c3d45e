//! Why a statement failed. None of these has changed any data.

use quorate_client::ClientError;
use thiserror::Error;

/// Why a statement failed.
#[derive(Clone, Debug, Error)]
pub enum SqlError {
    /// The statement is wrong: its syntax, a setting, or what it computes.
    #[error("{0}")]
    Invalid(String),
    /// It names a table that is not there.
    #[error("no such table: {0}")]
    NoTable(String),
    /// It names a column that is not there.
    #[error("no such column: {0}")]
    NoColumn(String),
    /// It asks for something that is not offered.
    #[error("{what} is not supported")]
    Unsupported {
        /// What was asked for.
        what: String,
        /// What to do instead.
        hint: &'static str,
    },
    /// It needs more memory than all queries of this process may take together.
    #[error("the query needs more memory than it may take")]
    Memory,
    /// This machine failed it: no room for temporary files, for instance.
    #[error("{0}")]
    Local(String),
    /// What the replicas have summed cannot stand for the rows. The query is then run on those.
    #[error("the query needs the rows themselves")]
    NeedsRows,
    /// Its caller ended it.
    #[error("the query was cancelled")]
    Cancelled,
    /// The cluster refused a read, or did not answer.
    #[error(transparent)]
    Client(#[from] ClientError),
}

impl SqlError {
    pub(crate) fn unsupported(what: impl Into<String>, hint: &'static str) -> Self {
        let what = what.into();
        Self::Unsupported { what, hint }
    }

    /// What to do about it, if there is something to say.
    pub fn hint(&self) -> Option<&'static str> {
        match self {
            Self::NoTable(_) => Some(
                "each keyspace is a table, and SHOW TABLES lists them; a name with - or . needs \
                 double quotes",
            ),
            Self::NoColumn(_) => Some(
                "DESCRIBE TABLE lists the columns, value->>'name' reads any other field, and text \
                 stands in single quotes",
            ),
            Self::Unsupported { hint, .. } => Some(hint),
            Self::Memory => Some("ask for less, or raise `quorate sql --memory-max-bytes`"),
            Self::Local(_) => Some("large sorts need room in the folder that $TMPDIR names"),
            Self::Invalid(_) | Self::NeedsRows | Self::Cancelled | Self::Client(_) => None,
        }
    }
}

impl From<rusqlite::Error> for SqlError {
    fn from(error: rusqlite::Error) -> Self {
        use rusqlite::ErrorCode::{
            CannotOpen, DiskFull, OperationInterrupted, OutOfMemory, SystemIoFailure, TooBig,
        };
        let code = error.sqlite_error_code();
        let text = match error {
            // Its own text repeats the statement as it was rewritten.
            rusqlite::Error::SqlInputError { msg, .. } => msg,
            other => other.to_string(),
        };
        if let Some(name) = text.strip_prefix("no such table: ") {
            return Self::NoTable(name.trim_start_matches("main.").to_owned());
        }
        if let Some(name) = text.strip_prefix("no such column: ") {
            return Self::NoColumn(name.split(" - should").next().unwrap_or(name).to_owned());
        }
        match code {
            Some(OutOfMemory | TooBig) => Self::Memory,
            Some(OperationInterrupted) => Self::Cancelled,
            Some(CannotOpen | DiskFull | SystemIoFailure) => Self::Local(text),
            _ => Self::Invalid(text),
        }
    }
}
