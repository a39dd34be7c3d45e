//! Maps errors of the eventual store to error codes, reasons and metadata.
//!
//! The parent module builds the two wire formats from these.

use quorate_eventual::EventualError;
use quorate_storage::log::LogError;
use quorate_types::Reason;
use quorate_types::causal::WriteError;
use tonic::Code;

use crate::request::errors::range::is_disk_failure;
use crate::request::errors::text::{format_ids, truncate_message};

/// The code and reason of an error of the eventual store.
pub(crate) fn eventual_code_and_reason(error: &EventualError) -> (Code, Reason) {
    match error {
        EventualError::NoRange(_) => (Code::Unavailable, Reason::RangeMoved),
        EventualError::TooManyCopies(_) => (Code::InvalidArgument, Reason::FieldInvalid),
        EventualError::Unreachable { .. }
        | EventualError::TooFewResponses { .. }
        | EventualError::AbsenceUnknown { .. }
        | EventualError::Filling(_)
        | EventualError::PeerFailed(_) => (Code::Unavailable, Reason::HoldersMissing),
        EventualError::SessionBehind { .. } => (Code::Unavailable, Reason::NotCaughtUp),
        EventualError::TooFewAcks { .. }
        | EventualError::CoordinatorLost
        | EventualError::NotCommitted { .. } => (Code::DeadlineExceeded, Reason::HoldersMissing),
        EventualError::TimedOut => (Code::DeadlineExceeded, Reason::TimedOut),
        EventualError::RetryUnknown => (Code::FailedPrecondition, Reason::BelowWindow),
        EventualError::RequestIdReused => (Code::FailedPrecondition, Reason::RequestIdReused),
        EventualError::ClockSkew { .. } => (Code::FailedPrecondition, Reason::ClockSkew),
        EventualError::Context(_) => (Code::InvalidArgument, Reason::ContextInvalid),
        EventualError::Write(error) => write_code_and_reason(error),
        EventualError::Evaluate(_) => (Code::OutOfRange, Reason::CounterOverflow),
        EventualError::KeyTooLarge { .. } => (Code::FailedPrecondition, Reason::TooManySiblings),
        EventualError::HintsFull { .. } => (Code::ResourceExhausted, Reason::Overloaded),
        EventualError::StaleDisk | EventualError::NotAdmitted => {
            (Code::Unavailable, Reason::NodeStopping)
        }
        EventualError::Corrupt(_) | EventualError::CorruptRow(_) => {
            (Code::DataLoss, Reason::DataLoss)
        }
        EventualError::Engine(error) if error.is_corruption() => (Code::DataLoss, Reason::DataLoss),
        EventualError::Engine(error) if is_disk_failure(error) => {
            (Code::Unavailable, Reason::NodeStopping)
        }
        EventualError::Log(error) => match **error {
            LogError::Disk { .. } | LogError::Closed => (Code::Unavailable, Reason::NodeStopping),
            LogError::Corrupt { .. } => (Code::DataLoss, Reason::DataLoss),
            _ => (Code::Internal, Reason::Internal),
        },
        EventualError::Engine(_) | EventualError::Peer(_) => (Code::Internal, Reason::Internal),
    }
}

fn write_code_and_reason(error: &WriteError) -> (Code, Reason) {
    match error {
        WriteError::PolicyMismatch { .. } => (Code::FailedPrecondition, Reason::PolicyMismatch),
        WriteError::Siblings { .. } | WriteError::LeasedSibling | WriteError::KeyBytes { .. } => {
            (Code::FailedPrecondition, Reason::TooManySiblings)
        }
        WriteError::Overflow(_) => (Code::OutOfRange, Reason::CounterOverflow),
        WriteError::ContextBytes { .. } => (Code::ResourceExhausted, Reason::Overloaded),
        WriteError::Parts { .. } => (Code::FailedPrecondition, Reason::FieldInvalid),
        WriteError::Empty(_)
        | WriteError::DuplicateField
        | WriteError::TooManyChanges
        | WriteError::ElementBytes { .. }
        | WriteError::Depth => (Code::InvalidArgument, Reason::FieldInvalid),
    }
}

/// Passes each metadata field of the error to `put`.
pub(crate) fn eventual_metadata(error: &EventualError, mut put: impl FnMut(&str, String)) {
    match error {
        EventualError::Unreachable { range, required: wanted, reachable, missing } => {
            put("range", range.to_string());
            put("wanted", wanted.to_string());
            put("reachable", reachable.to_string());
            put("missing", format_ids(missing));
            if *reachable > 0 {
                put("levels", format!("eventual:{reachable}"));
            }
        }
        EventualError::SessionBehind { range, missing, queried: asked } => {
            put("range", range.to_string());
            put("missing", truncate_message(&missing.to_string()));
            put("asked", format_ids(asked));
        }
        EventualError::TooFewAcks { required: wanted, stored } => {
            put("wanted", wanted.to_string());
            put("stored", stored.to_string());
        }
        // Not even one replica has acknowledged it.
        EventualError::CoordinatorLost => {
            put("wanted", "1".to_owned());
            put("stored", "0".to_owned());
        }
        EventualError::TooManyCopies(too_many) => {
            put("field", "consistency.rungs".to_owned());
            put("problem", too_many.to_string());
        }
        EventualError::ClockSkew { cluster_time } => {
            put("cluster_time", cluster_time.0.to_string())
        }
        EventualError::Context(_) => put("field", "context".to_owned()),
        _ => {}
    }
}
