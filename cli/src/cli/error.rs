//! Command errors: what failed, its effect on the data, and how to fix it.
//!
//! Exit codes are defined in `exit`. Each error is printed once, here, to standard error.

use std::io;
use std::path::{Path, PathBuf};

use quorate_backup::BackupError;
use quorate_bench::BenchError;
use quorate_client::ClientError;
use quorate_server::server::ServerError;
use quorate_sql::SqlError;
use quorate_tls::{CertsError, Problem};
use quorate_transfer::TransferError;
use quorate_types::{Effect, Reason, chain};
use thiserror::Error;

use super::exit::Exit;
use super::output::terminal::write_stderr;
use crate::dev::DevError;

/// Hint for a listen address that is reachable from other machines without TLS.
pub(super) const EXPOSED_HINT: &str = "without TLS, any client that reaches the port can read and write \
                                       everything: create certificates with `quorate cert create-ca` and pass \
                                       --certs-dir DIR; on a trusted network, pass --insecure";

/// The reason a command failed.
#[derive(Debug, Error)]
pub enum CliError {
    /// The request was rejected or a condition was not met; `exit` tells which. It had no effect.
    #[error("{message}")]
    Refused {
        /// The exit code to return.
        exit: Exit,
        /// The error message.
        message: String,
        /// How to fix the problem; empty if there is no advice.
        hint: String,
    },
    /// An operation on a local file or directory failed.
    #[error("cannot {operation} {}", path.display())]
    File {
        /// The failed operation, as a verb.
        operation: &'static str,
        /// The affected path.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// An error from the cluster or the connection to it.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The server failed to start or run.
    #[error(transparent)]
    Server(#[from] ServerError),
    /// The local development cluster failed.
    #[error(transparent)]
    Dev(#[from] DevError),
    /// The load generator failed.
    #[error(transparent)]
    Bench(#[from] BenchError),
    /// An import or export failed.
    #[error(transparent)]
    Transfer(#[from] TransferError),
    /// A backup operation failed.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// A certificate or key is unusable.
    #[error(transparent)]
    Certs(#[from] CertsError),
    /// Writing to standard output failed.
    #[error("cannot write the results")]
    Output(#[source] io::Error),
    /// The failure has already been reported; only the exit code remains.
    #[error("some items failed")]
    Reported(Exit),
    /// A step failed after the command had changed the cluster.
    #[error(transparent)]
    AfterChange(Box<CliError>),
}

impl CliError {
    /// Creates a usage error.
    pub fn usage(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::refused(Exit::Usage, message, hint)
    }

    /// Creates an error with an exit code, a message and a hint.
    pub fn refused(exit: Exit, message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::Refused { exit, message: message.into(), hint: hint.into() }
    }

    /// Creates an error for a failed file or directory operation.
    pub fn file(operation: &'static str, path: &Path, source: io::Error) -> Self {
        Self::File { operation, path: path.to_owned(), source }
    }

    /// The process exit code for this error.
    pub fn exit(&self) -> Exit {
        match self {
            Self::Refused { exit, .. } | Self::Reported(exit) => *exit,
            Self::AfterChange(_) => Exit::Unknown,
            Self::File { source, .. } if source.kind() == io::ErrorKind::NotFound => Exit::NotFound,
            Self::Certs(error) => certs_error_exit(error),
            Self::Server(ServerError::Certificates(error)) => certs_error_exit(error),
            Self::Client(error) => Exit::from(error),
            Self::Bench(error) => Exit::from(error),
            Self::Dev(error) => Exit::from(error),
            Self::Transfer(error) => Exit::from(error),
            Self::Backup(error) => Exit::from(error),
            // A reader that closes the pipe early, such as `head`, is not a failure.
            Self::Output(source) if source.kind() == io::ErrorKind::BrokenPipe => Exit::Done,
            Self::Server(ServerError::Exposed { .. }) => Exit::Usage,
            Self::Server(error) if error.is_data_loss() => Exit::DataLoss,
            Self::File { .. } | Self::Server(_) | Self::Output(_) => Exit::Failed,
        }
    }

    /// Advice on how to fix the error, if any.
    pub fn hint(&self) -> Option<String> {
        match self {
            Self::Refused { hint, .. } => Some(hint.clone()).filter(|hint| !hint.is_empty()),
            Self::Certs(error) | Self::Server(ServerError::Certificates(error)) => {
                Some(error.hint())
            }
            Self::Client(error) => client_hint(error),
            Self::Dev(error) => error.hint(),
            Self::AfterChange(error) => error.hint(),
            Self::Transfer(error) => error.hint(),
            Self::Backup(error) => error.hint(),
            Self::Server(ServerError::Exposed { .. }) => Some(EXPOSED_HINT.to_owned()),
            Self::File { .. }
            | Self::Server(_)
            | Self::Bench(_)
            | Self::Output(_)
            | Self::Reported(_) => None,
        }
    }

    /// Prints the error to standard error.
    pub fn report(&self) {
        self.report_for(true);
    }

    /// Like [`CliError::report`], but advises another `--level` only if the command `takes_level`.
    pub fn report_for(&self, takes_level: bool) {
        if matches!(self, Self::Reported(_)) || self.exit() == Exit::Done {
            return;
        }
        let mut text = format!("error: {}\n", chain(self));
        if let Self::Client(error) = self {
            text.push_str(&describe_effect(error));
        }
        if let Self::AfterChange(_) = self {
            text.push_str("effect: the command may have changed data before this error\n");
        }
        if let Some(hint) = self.hint() {
            let hint = if takes_level { hint } else { without_level_advice(&hint) };
            text.push_str(&format!("hint: {hint}\n"));
        }
        write_stderr(&text);
    }
}

impl From<SqlError> for CliError {
    fn from(error: SqlError) -> Self {
        let exit = match error {
            SqlError::Client(error) => return Self::Client(error),
            SqlError::Invalid(_)
            | SqlError::Data(_)
            | SqlError::NoColumn(_)
            | SqlError::Unsupported { .. } => Exit::Usage,
            SqlError::NoTable(_) => Exit::NotFound,
            SqlError::Memory
            | SqlError::Local(_)
            | SqlError::NeedsRows
            | SqlError::Cancelled
            | SqlError::TimedOut => Exit::Failed,
        };
        Self::refused(exit, error.to_string(), error.hint().unwrap_or_default())
    }
}

fn certs_error_exit(error: &CertsError) -> Exit {
    match error.problem {
        Problem::Missing | Problem::NoUser { .. } => Exit::NotFound,
        Problem::SeveralUsers { .. } => Exit::Usage,
        _ => Exit::Failed,
    }
}

/// Describes the effect and request ID of a failed write.
fn describe_effect(error: &ClientError) -> String {
    let id = match (error.handle(), error.request()) {
        (Some(handle), _) => handle.to_string(),
        (None, Some(request)) => request.to_string(),
        (None, None) => "none".to_owned(),
    };
    match error.effect() {
        Effect::None => String::new(),
        Effect::Applied if error.missing_nodes().is_some() => "effect: applied\n".to_owned(),
        Effect::Applied => format!("effect: applied\nrequest id: {id}\n"),
        Effect::Unknown => format!("effect: unknown\nrequest id: {id}\n"),
    }
}

/// Removes the clauses of [`client_hint`] that advise another level.
fn without_level_advice(hint: &str) -> String {
    let is_advice =
        |it: &&str| it.contains("available now: --level") || it.starts_with("`--level`");
    Vec::from_iter(hint.split("; ").filter(|clause| !is_advice(clause))).join("; ")
}

fn client_hint(error: &ClientError) -> Option<String> {
    if error.missing_nodes().is_some() {
        return Some(
            "reconnect or stop each such node; `quorate status` shows which respond, and --no-wait skips this check"
                .to_owned(),
        );
    }
    if error.effect() == Effect::Unknown {
        return Some(match error.handle() {
            Some(handle) => format!("`quorate outcome {handle}` shows whether it was applied"),
            None => "read the key before writing again: the write may have been applied".to_owned(),
        });
    }
    if let ClientError::Lost(lost) = error {
        // Certificate errors already include their own advice.
        if lost.is_tls_failure {
            return None;
        }
        return Some(
            "check that a majority of the nodes is running at these addresses; `quorate status` shows which \
             respond (`--endpoints HOST:PORT,…`; `quorate dev` starts a local cluster); a slow link needs a longer --timeout"
                .to_owned(),
        );
    }
    if error.metadata("field") == Some("consistency.session_token") {
        return Some(
            "`--token FILE` keeps a session between commands; a new file starts one".to_owned(),
        );
    }
    // After a restore or a recovery, a longer history would not have helped.
    if error.metadata("history_start").is_some() {
        return None;
    }
    let after = error.retry_after().map(|delay| {
        let after = format!("try again in {} ms", delay.as_millis());
        match error.metadata("levels") {
            Some("stale") => format!("{after}; for reads, available now: --level stale"),
            Some(level) => format!("{after}; available now: --level {level}"),
            None => after,
        }
    });
    after.or_else(|| error.reason().and_then(reason_hint).map(str::to_owned))
}

const fn reason_hint(reason: Reason) -> Option<&'static str> {
    match reason {
        Reason::KeyspaceExists => Some("`quorate keyspace show NAME` shows its options"),
        Reason::LevelNotServed => {
            Some("`quorate keyspace show NAME` shows the mode; `--level` selects another level")
        }
        Reason::KeyTooLong => {
            Some("`quorate keyspace alter NAME --key-max-bytes N` sets the limit, up to 4 KiB")
        }
        Reason::ValueTooLong => {
            Some("`quorate keyspace alter NAME --value-max-bytes N` sets the limit, up to 16 MiB")
        }
        Reason::RevisionCollected => {
            Some("`quorate keyspace alter NAME --history 1h` keeps versions longer from now on")
        }
        Reason::CompareFailed => Some("read the key again and retry based on its current state"),
        Reason::TokenInvalid => Some("delete the token file to start a new session"),
        Reason::TimedOut => Some("`--timeout 30s` gives it more time"),
        Reason::NoLeader | Reason::NoMajority | Reason::NodeStopping | Reason::HoldersMissing => {
            Some("`quorate status` shows which nodes are reachable")
        }
        Reason::NotCaughtUp | Reason::StalenessExceeded => {
            Some("another level may be available: `--level 'LEVEL > LEVEL'` tries them in turn")
        }
        Reason::NotConverged => {
            Some("replicas catch up automatically once reachable; wait longer with `--timeout 1m`")
        }
        Reason::ContextInvalid => Some(
            "not a context of this key: `quorate get KEY --context-file FILE` writes a new one",
        ),
        Reason::PolicyMismatch => Some(
            "use `quorate incr` for counters, `set-add` and `set-remove` for sets, `map-put` for maps, each with the \
                 `--keyspace` of its type; `quorate keyspace create NAME --mode eventual --conflict counter` (or `set`, \
                 `map`) creates one, and `quorate keyspace show NAME` shows the conflict policy",
        ),
        Reason::TooManySiblings => Some(
            "`quorate resolve KEY` shows the values and replaces them with one; a write on the condition of a \
                 revision replaces them with --replace-siblings",
        ),
        Reason::SchemaViolated => Some("`quorate config schema show PREFIX` shows the schema"),
        Reason::DiskFull => Some(
            "`quorate ranges` shows the sizes; deleted keys keep their space for the keyspace's --history",
        ),
        Reason::QuotaExceeded => Some(
            "delete data, or raise the quota: for a prefix with `quorate config quota set`, for a keyspace with \
                 `quorate keyspace alter --quota`",
        ),
        Reason::DataLoss => {
            Some("`quorate node replace ID` replaces a corrupt replica with a healthy one")
        }
        // For the remaining reasons, the message is sufficient.
        Reason::KeyEmpty
        | Reason::Unauthenticated
        | Reason::PermissionDenied
        | Reason::KeyspaceNotFound
        | Reason::IndexNotFound
        | Reason::IndexBuilding
        | Reason::AlreadyExists
        | Reason::FieldInvalid
        | Reason::RevisionFuture
        | Reason::PageTokenMismatch
        | Reason::Overloaded
        | Reason::BelowWindow
        | Reason::RequestIdReused
        | Reason::ClockOffset
        | Reason::ClockSkew
        | Reason::RangeMoved
        | Reason::RangesSpanned
        | Reason::CounterOverflow
        | Reason::KeyNotFound
        | Reason::LeaseNotFound
        | Reason::LeaseLimit
        | Reason::ResponseTooLarge
        | Reason::Internal
        | Reason::NotImplemented => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_chain_is_one_line_without_repetition() {
        let source = io::Error::new(io::ErrorKind::PermissionDenied, "permission denied");
        let error = CliError::file("open", Path::new("secret"), source);
        assert_eq!(chain(&error), "cannot open secret: permission denied");
        assert_eq!(error.exit(), Exit::Failed);
    }

    #[test]
    fn broken_pipe_is_not_a_failure() {
        let error = CliError::Output(io::Error::from(io::ErrorKind::BrokenPipe));
        assert_eq!(error.exit(), Exit::Done);
    }
}
