//! SQL errors. A failed statement never changes data.

use quorate_client::ClientError;
use thiserror::Error;

/// Starts the error of a SQL function, of which SQLite propagates only the text.
pub(crate) const DATA_MARK: &str = "invalid data: ";

/// Why a statement failed.
#[derive(Clone, Debug, Error)]
pub enum SqlError {
    /// The statement has a syntax error, an invalid setting, or an invalid use of a function.
    #[error("{0}")]
    Invalid(String),
    /// A value is not valid for its type, or a result is out of range.
    #[error("{0}")]
    Data(String),
    /// The statement refers to an unknown table.
    #[error("no such table: {0}")]
    NoTable(String),
    /// The statement refers to an unknown column.
    #[error("no such column: {0}")]
    NoColumn(String),
    /// The statement uses an unsupported feature.
    #[error("{feature} is not supported")]
    Unsupported {
        /// The unsupported feature.
        feature: String,
        /// A suggested alternative.
        hint: &'static str,
    },
    /// The query exceeded the memory limit that all queries of this process share.
    #[error("the query exceeded the memory limit")]
    Memory,
    /// A local failure, such as no disk space for temporary files.
    #[error("{0}")]
    Local(String),
    /// The replicas' partial aggregates cannot replace the rows. The query is then rerun on the rows.
    #[error("the query cannot be computed from partial aggregates")]
    NeedsRows,
    /// The caller cancelled the query.
    #[error("the query was cancelled")]
    Cancelled,
    /// The query ran for longer than the session's `statement_timeout`.
    #[error("the query exceeded the statement timeout")]
    TimedOut,
    /// The cluster rejected a read or did not respond.
    #[error(transparent)]
    Client(#[from] ClientError),
}

impl SqlError {
    pub(crate) fn unsupported(feature: impl Into<String>, hint: &'static str) -> Self {
        let feature = feature.into();
        Self::Unsupported { feature, hint }
    }

    /// A suggestion for fixing the error, if there is one.
    pub fn hint(&self) -> Option<&'static str> {
        match self {
            Self::NoTable(_) => Some(
                "each keyspace is a table, and SHOW TABLES lists them; a name with - or . needs \
                 double quotes",
            ),
            Self::NoColumn(_) => Some(
                "DESCRIBE TABLE lists the columns, value->>'name' reads any other field, and text \
                 literals need single quotes",
            ),
            Self::Unsupported { hint, .. } => Some(hint),
            Self::Memory => Some("select less data, or raise `quorate sql --memory-max-bytes`"),
            Self::TimedOut => Some("select less data, or raise it with SET statement_timeout"),
            Self::Local(_) => Some("large sorts need free disk space in $TMPDIR"),
            Self::Invalid(_)
            | Self::Data(_)
            | Self::NeedsRows
            | Self::Cancelled
            | Self::Client(_) => None,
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
            // Use only the message: the full error text quotes the rewritten statement.
            rusqlite::Error::SqlInputError { msg, .. } => msg,
            other => other.to_string(),
        };
        if let Some(name) = text.strip_prefix("no such table: ") {
            return Self::NoTable(name.trim_start_matches("main.").to_owned());
        }
        if let Some(name) = text.strip_prefix("no such column: ") {
            return Self::NoColumn(name.split(" - should").next().unwrap_or(name).to_owned());
        }
        if let Some(problem) = text.strip_prefix(DATA_MARK) {
            return Self::Data(problem.to_owned());
        }
        match code {
            Some(OutOfMemory | TooBig) => Self::Memory,
            Some(OperationInterrupted) => Self::Cancelled,
            Some(CannotOpen | DiskFull | SystemIoFailure) => Self::Local(text),
            _ => Self::Invalid(text),
        }
    }
}
