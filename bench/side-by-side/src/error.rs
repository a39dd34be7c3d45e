//! Errors that abort a comparison.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use quorate_bench::BenchError;
use quorate_client::ClientError;
use thiserror::Error;

/// An error that aborts a comparison.
#[derive(Debug, Error)]
#[allow(missing_docs, reason = "the error messages describe the fields")]
pub enum CompareError {
    /// A program did not start.
    #[error("failed to start {}", program.display())]
    Start { program: PathBuf, source: io::Error },
    /// A store exited unexpectedly.
    #[error("{store} exited unexpectedly; see {}", log.display())]
    Ended {
        store: &'static str,
        /// Its log file, which is removed with the run's directory unless that is kept.
        log: PathBuf,
    },
    /// A store was not ready in time.
    #[error("{store} is not ready after {waited:?}")]
    NotReady {
        store: &'static str,
        /// The time spent waiting.
        waited: Duration,
    },
    /// A store was not ready in time, and its client reported an error.
    #[error("{store} is not ready after {waited:?}: {problem}")]
    Refused {
        store: &'static str,
        /// The time spent waiting.
        waited: Duration,
        /// The client's last error.
        problem: String,
    },
    /// All ports that were tried are in use.
    #[error("failed to find two ports that are free on all node addresses")]
    NoPorts,
    /// A required jar is missing.
    #[error("no {name}*.jar in {}", folder.display())]
    NoJar {
        /// The prefix of its file name.
        name: String,
        /// The directory that was searched.
        folder: PathBuf,
    },
    /// A file, a port, or a process could not be used.
    #[error("failed to {action}")]
    Io {
        /// The attempted action.
        action: &'static str,
        /// The underlying error.
        source: io::Error,
    },
    /// The ready file is invalid.
    #[error("the ready file of `quorate dev` lacks `{field}`")]
    ReadyFile {
        /// The missing field.
        field: &'static str,
    },
    /// Quorate rejected a setup request.
    #[error("failed to create a Quorate keyspace")]
    Quorate(#[from] ClientError),
    /// A load could not be run.
    #[error("the load failed: {cell}")]
    Load { cell: String, source: BenchError },
    /// A read of all keys failed.
    #[error("{store}: failed to read all keys")]
    Range {
        store: &'static str,
        source: Box<tonic::Status>,
    },
    /// Interrupted by a signal.
    #[error("interrupted")]
    Stopped,
}

impl CompareError {
    /// Returns a `map_err` adapter that adds the attempted action to an I/O error.
    pub fn io(action: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { action, source }
    }
}
