//! Errors that abort a comparison.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use quorate::bench::BenchError;
use quorate_client::ClientError;
use thiserror::Error;

/// An error that aborts a comparison.
#[derive(Debug, Error)]
#[allow(missing_docs, reason = "the error messages describe the fields")]
pub enum CompareError {
    /// A program did not start.
    #[error("cannot start {}", program.display())]
    Start {
        program: PathBuf,
        source: io::Error,
    },
    /// A store exited unexpectedly.
    #[error("{store} ended while it was needed; its log: {}", log.display())]
    Ended {
        store: &'static str,
        /// Its log file, which is removed with the run's directory unless that is kept.
        log: PathBuf,
    },
    /// A store did not serve in time.
    #[error("{store} does not serve after {waited:?}")]
    NotReady {
        store: &'static str,
        /// The time spent waiting.
        waited: Duration,
    },
    /// A store was not ready in time, and its client reported an error.
    #[error("{store} does not serve after {waited:?}: {problem}")]
    Refused {
        store: &'static str,
        /// The time spent waiting.
        waited: Duration,
        /// The client's last error.
        problem: String,
    },
    /// All ports that were tried are in use.
    #[error("no two ports are free at all addresses of the nodes")]
    NoPorts,
    /// A required jar is missing.
    #[error("no {name}*.jar in {}", folder.display())]
    NoJar {
        /// The prefix of its file name.
        name: String,
        /// Where it should be.
        folder: PathBuf,
    },
    /// A file, a port, or a process could not be used.
    #[error("cannot {action}")]
    Io {
        /// What was tried.
        action: &'static str,
        /// The underlying error.
        source: io::Error,
    },
    /// The ready file is not what it should be.
    #[error("the ready file of `quorate dev` lacks `{field}`")]
    ReadyFile {
        /// What is missing.
        field: &'static str,
    },
    /// Quorate refused a request of the setup.
    #[error("Quorate refused to set up a keyspace")]
    Quorate(#[from] ClientError),
    /// A load could not be run.
    #[error("the load failed: {cell}")]
    Load {
        cell: String,
        source: BenchError,
    },
    /// A read of many keys went wrong.
    #[error("{store}: the read of all keys failed")]
    Range {
        store: &'static str,
        source: Box<tonic::Status>,
    },
    /// Interrupted by a signal.
    #[error("stopped before the end")]
    Stopped,
}

impl CompareError {
    /// Returns a `map_err` adapter that adds the attempted action to an I/O error.
    pub fn io(action: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { action, source }
    }
}
