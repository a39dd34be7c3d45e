//! Errors that prevent or abort a run.

use std::io;
use std::path::PathBuf;

use quorate_client::ClientError;
use thiserror::Error;

/// An error in the lab itself. Misbehavior of the store under test is a verdict, not an error.
#[derive(Debug, Error)]
#[allow(missing_docs, reason = "the error messages describe the fields")]
pub enum LabError {
    /// The plan is invalid or unsupported; nothing was started.
    #[error("{message}")]
    Refused {
        /// The problem and its cause.
        message: String,
        /// What to do instead.
        hint: String,
    },
    /// An external command failed.
    #[error("`{command}` failed: {problem}")]
    Command {
        /// The command line.
        command: String,
        /// Its error output.
        problem: String,
    },
    /// A file cannot be used.
    #[error("cannot use {path}")]
    File {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// A node's process cannot be started, signalled or waited for.
    #[error("node {node}: {message}")]
    Process {
        node: usize,
        /// What failed.
        message: &'static str,
        #[source]
        source: io::Error,
    },
    /// No address is left to listen on.
    #[error("no address to listen on")]
    Listen(#[source] io::Error),
    /// The cluster did not come up.
    #[error("the cluster is not ready after {waited_seconds} s: {problem}")]
    NotReady {
        /// How long the lab waited.
        waited_seconds: u64,
        /// The last error seen.
        problem: String,
    },
    /// A node that has lost its data was not replaced.
    #[error("node {node} lost its data and was not replaced within {waited_seconds} s: {problem}")]
    NotReplaced {
        node: usize,
        /// How long the lab waited.
        waited_seconds: u64,
        /// The last error seen.
        problem: String,
    },
    /// Preparing the keyspace failed.
    #[error("failed to prepare the workload")]
    Prepare(#[source] ClientError),
    /// The recorded history cannot be checked.
    #[error("failed to check the history: {0}")]
    Check(String),
}

/// Runs `work` until `stop` completes. Dropping `work` kills its processes and removes its hosts.
pub(crate) async fn unless_stopped<T>(
    work: impl Future<Output = Result<T, LabError>>,
    stop: impl Future<Output = ()>,
) -> Result<T, LabError> {
    tokio::select! {
        biased;
        () = stop => Err(LabError::refused("the run was interrupted", "")),
        result = work => result,
    }
}

impl LabError {
    /// Creates an error that rejects a plan.
    pub(crate) fn refused(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::Refused { message: message.into(), hint: hint.into() }
    }

    /// Creates an error for a failed file operation.
    pub(crate) fn file(path: impl Into<PathBuf>, source: io::Error) -> Self {
        Self::File { path: path.into(), source }
    }

    /// What to do instead; empty if there is no advice.
    pub fn hint(&self) -> &str {
        match self {
            Self::Refused { hint, .. } => hint,
            Self::Command { .. }
            | Self::File { .. }
            | Self::Process { .. }
            | Self::Listen(_)
            | Self::NotReady { .. }
            | Self::NotReplaced { .. }
            | Self::Prepare(_)
            | Self::Check(_) => "",
        }
    }
}
