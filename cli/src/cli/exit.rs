//! Process exit codes.
//!
//! This is the only place that maps error reasons to exit codes. Error messages are in `error`.

use std::io::ErrorKind;
use std::process::ExitCode;

use quorate_backup::BackupError;
use quorate_bench::BenchError;
use quorate_client::ClientError;
use quorate_transfer::TransferError;
use quorate_types::{Effect, Reason};
use tonic::Code;

use crate::dev::DevError;

/// The exit status of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// The command succeeded.
    Done,
    /// The command failed and had no effect.
    Failed,
    /// A usage error, or a level that the keyspace's mode does not support.
    Usage,
    /// No such key, keyspace or file.
    NotFound,
    /// A condition was not met.
    Condition,
    /// Temporarily unavailable; the command had no effect.
    Unavailable,
    /// The outcome is unknown, or the command failed after it had changed data.
    Unknown,
    /// A checksum failed, and no good copy was found.
    DataLoss,
    /// The exit code of a child process.
    Command(u8),
}

impl Exit {
    /// The process's exit code.
    pub const fn code(self) -> u8 {
        match self {
            Self::Done => 0,
            Self::Failed => 1,
            Self::Usage => 2,
            Self::NotFound => 3,
            Self::Condition => 4,
            Self::Unavailable => 5,
            Self::Unknown => 6,
            Self::DataLoss => 7,
            Self::Command(code) => code,
        }
    }

    /// The exit status for an error returned by the cluster, or raised by the client without a response.
    ///
    /// The effect on the data takes precedence over the reason: a write that may have been applied is never
    /// reported as having had no effect.
    pub const fn from_error(effect: Effect, reason: Option<Reason>, code: Code) -> Self {
        match (effect, reason) {
            (Effect::Unknown | Effect::Applied, _) => Self::Unknown,
            (Effect::None, Some(reason)) => Self::from_reason(reason),
            (Effect::None, None) => Self::from_code(code),
        }
    }

    const fn from_reason(reason: Reason) -> Self {
        match reason {
            Reason::KeyEmpty
            | Reason::KeyTooLong
            | Reason::ValueTooLong
            | Reason::ResponseTooLarge
            | Reason::SchemaViolated
            | Reason::FieldInvalid
            | Reason::LevelNotServed
            | Reason::PageTokenMismatch
            | Reason::TokenInvalid
            | Reason::ContextInvalid
            | Reason::PolicyMismatch
            | Reason::NotImplemented => Self::Usage,
            Reason::KeyspaceNotFound
            | Reason::IndexNotFound
            | Reason::KeyNotFound
            | Reason::LeaseNotFound => Self::NotFound,
            Reason::KeyspaceExists
            | Reason::CompareFailed
            | Reason::AlreadyExists
            | Reason::TooManySiblings => Self::Condition,
            Reason::NoLeader
            | Reason::NoMajority
            | Reason::NotCaughtUp
            | Reason::NotConverged
            | Reason::StalenessExceeded
            | Reason::TimedOut
            | Reason::Overloaded
            | Reason::ClockOffset
            | Reason::ClockSkew
            | Reason::NodeStopping
            | Reason::HoldersMissing
            | Reason::IndexBuilding
            | Reason::RangeMoved => Self::Unavailable,
            Reason::RangesSpanned
            | Reason::RevisionCollected
            | Reason::RevisionFuture
            | Reason::QuotaExceeded
            | Reason::DiskFull
            | Reason::BelowWindow
            | Reason::RequestIdReused
            | Reason::CounterOverflow
            | Reason::LeaseLimit
            | Reason::Unauthenticated
            | Reason::PermissionDenied
            | Reason::Internal => Self::Failed,
            Reason::DataLoss => Self::DataLoss,
        }
    }

    /// For errors without a reason: those from a gRPC intermediary, or when there was no response.
    const fn from_code(code: Code) -> Self {
        match code {
            Code::Ok => Self::Done,
            Code::InvalidArgument => Self::Usage,
            Code::NotFound => Self::NotFound,
            Code::AlreadyExists => Self::Condition,
            Code::Unavailable
            | Code::DeadlineExceeded
            | Code::ResourceExhausted
            | Code::Aborted
            | Code::Cancelled => Self::Unavailable,
            Code::DataLoss => Self::DataLoss,
            Code::Unknown
            | Code::PermissionDenied
            | Code::FailedPrecondition
            | Code::OutOfRange
            | Code::Unimplemented
            | Code::Internal
            | Code::Unauthenticated => Self::Failed,
        }
    }
}

impl From<&ClientError> for Exit {
    fn from(error: &ClientError) -> Self {
        Self::from_error(error.effect(), error.reason(), error.code())
    }
}

impl From<&TransferError> for Exit {
    fn from(error: &TransferError) -> Self {
        match error {
            TransferError::File { source, .. } if source.kind() == ErrorKind::NotFound => {
                Self::NotFound
            }
            TransferError::NotImportable { .. }
            | TransferError::InvalidRecords { .. }
            | TransferError::TargetExists { .. } => Self::Usage,
            TransferError::Stopped { source, .. } => Self::from(source),
            TransferError::File { .. }
            | TransferError::KeysNotExportable { .. }
            | TransferError::ContentNotExportable { .. }
            | TransferError::Incomplete { .. }
            | TransferError::Interrupted => Self::Failed,
        }
    }
}

impl From<&BackupError> for Exit {
    fn from(error: &BackupError) -> Self {
        match error {
            BackupError::Client { source, .. } => Self::from(source),
            BackupError::Corrupt { .. } => Self::DataLoss,
            BackupError::NotFound { .. } => Self::NotFound,
            BackupError::Exists { .. } => Self::Condition,
            BackupError::Refused { .. } => Self::Usage,
            BackupError::External { .. } | BackupError::ConcurrentWrite { .. } => Self::Failed,
        }
    }
}

impl From<&DevError> for Exit {
    fn from(error: &DevError) -> Self {
        match error {
            DevError::NodeCount { .. } | DevError::PortsOutOfRange { .. } => Self::Usage,
            DevError::PortInUse { .. }
            | DevError::DirInUse { .. }
            | DevError::NodeStillRunning { .. }
            | DevError::NodeCountMismatch { .. }
            | DevError::BadDescription { .. }
            | DevError::File { .. }
            | DevError::Certificates(_)
            | DevError::Start { .. }
            | DevError::NotReady { .. }
            | DevError::AllStopped => Self::Failed,
        }
    }
}

impl From<&BenchError> for Exit {
    fn from(error: &BenchError) -> Self {
        match error {
            BenchError::Connect { .. } => Self::Usage,
            BenchError::Load { .. } | BenchError::NothingServed { .. } => Self::Unavailable,
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit.code())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(effect: Effect, reason: Option<Reason>, code: Code, expected: u8) {
        let exit = Exit::from_error(effect, reason, code);
        assert_eq!(exit.code(), expected, "{effect} {reason:?} {code:?}");
    }

    #[test]
    fn every_reason_without_effect_has_its_exit_code() {
        let table: &[(u8, &[Reason])] = &[
            (
                1,
                &[
                    Reason::RangesSpanned,
                    Reason::RevisionCollected,
                    Reason::RevisionFuture,
                    Reason::QuotaExceeded,
                    Reason::DiskFull,
                    Reason::BelowWindow,
                    Reason::RequestIdReused,
                    Reason::CounterOverflow,
                    Reason::LeaseLimit,
                    Reason::Unauthenticated,
                    Reason::PermissionDenied,
                    Reason::Internal,
                ],
            ),
            (
                2,
                &[
                    Reason::KeyEmpty,
                    Reason::KeyTooLong,
                    Reason::ValueTooLong,
                    Reason::ResponseTooLarge,
                    Reason::SchemaViolated,
                    Reason::FieldInvalid,
                    Reason::LevelNotServed,
                    Reason::PageTokenMismatch,
                    Reason::TokenInvalid,
                    Reason::ContextInvalid,
                    Reason::PolicyMismatch,
                    Reason::NotImplemented,
                ],
            ),
            (
                3,
                &[
                    Reason::KeyspaceNotFound,
                    Reason::IndexNotFound,
                    Reason::KeyNotFound,
                    Reason::LeaseNotFound,
                ],
            ),
            (
                4,
                &[
                    Reason::KeyspaceExists,
                    Reason::CompareFailed,
                    Reason::AlreadyExists,
                    Reason::TooManySiblings,
                ],
            ),
            (
                5,
                &[
                    Reason::NoLeader,
                    Reason::NoMajority,
                    Reason::NotCaughtUp,
                    Reason::NotConverged,
                    Reason::StalenessExceeded,
                    Reason::TimedOut,
                    Reason::Overloaded,
                    Reason::ClockOffset,
                    Reason::ClockSkew,
                    Reason::NodeStopping,
                    Reason::HoldersMissing,
                    Reason::IndexBuilding,
                    Reason::RangeMoved,
                ],
            ),
            (7, &[Reason::DataLoss]),
        ];
        for (expected, reasons) in table {
            for reason in *reasons {
                check(Effect::None, Some(*reason), Code::Internal, *expected);
            }
        }
        let listed: usize = table.iter().map(|(_, reasons)| reasons.len()).sum();
        assert_eq!(listed, Reason::ALL.len(), "a reason is missing in this table");
    }

    #[test]
    fn possible_effect_takes_precedence_over_reason() {
        for reason in Reason::ALL {
            check(Effect::Unknown, Some(*reason), Code::Unavailable, 6);
            check(Effect::Applied, Some(*reason), Code::Internal, 6);
        }
        check(Effect::Unknown, None, Code::DeadlineExceeded, 6);
    }

    #[test]
    fn errors_without_a_reason_map_by_grpc_code() {
        for (code, expected) in [
            (Code::InvalidArgument, 2),
            (Code::NotFound, 3),
            (Code::AlreadyExists, 4),
            (Code::Unavailable, 5),
            (Code::DeadlineExceeded, 5),
            (Code::ResourceExhausted, 5),
            (Code::DataLoss, 7),
            (Code::Unimplemented, 1),
            (Code::FailedPrecondition, 1),
        ] {
            check(Effect::None, None, code, expected);
        }
    }
}
