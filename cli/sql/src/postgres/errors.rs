//! Converts errors to Postgres error responses, with the SQLSTATE codes that clients act on.

use pgwire::error::{ErrorInfo, PgWireError};
use quorate_client::Code;
use quorate_types::{Reason, chain};

use crate::error::SqlError;

/// An error after which the connection is closed.
pub(super) fn fatal(state: &str, message: String) -> PgWireError {
    let info = ErrorInfo::new("FATAL".to_owned(), state.to_owned(), message);
    PgWireError::UserError(Box::new(info))
}

impl From<SqlError> for PgWireError {
    fn from(error: SqlError) -> Self {
        let state = match &error {
            SqlError::Invalid(_) => "42601",
            SqlError::Data(_) => "22000",
            SqlError::NoTable(_) => "42P01",
            SqlError::NoColumn(_) => "42703",
            SqlError::Unsupported { .. } => "0A000",
            SqlError::Memory => "53200",
            SqlError::Local(_) => "58000",
            SqlError::NeedsRows => "XX000",
            SqlError::Cancelled | SqlError::TimedOut => "57014",
            SqlError::Client(error) if error.reason() == Some(Reason::RevisionCollected) => "72000",
            SqlError::Client(error) => match error.code() {
                Code::PermissionDenied | Code::Unauthenticated => "42501",
                Code::DataLoss => "XX001",
                Code::ResourceExhausted => "53000",
                Code::Unavailable | Code::DeadlineExceeded => "58000",
                _ => "55000",
            },
        };
        let mut info = ErrorInfo::new("ERROR".to_owned(), state.to_owned(), chain(&error));
        info.hint = error.hint().map(str::to_owned);
        Self::UserError(Box::new(info))
    }
}
