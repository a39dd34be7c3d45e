//! The load generator, which keeps a number of requests in flight and measures their latency.
//!
//! It accesses stores only through [`Target`], so the same code can measure other stores. Latency is measured
//! from when a request is due, not from when it is sent: at a fixed rate, waiting for an earlier slow
//! response counts as latency (no coordinated omission).

mod distribution;
mod load;
mod quorate;
mod report;
mod target;
mod workload;

use thiserror::Error;

pub use distribution::Distribution;
pub use load::{LoadOptions, preload, run};
pub use quorate::QuorateTarget;
pub use report::{Recorder, Report};
pub use target::{Connection, Operation, Target};
pub use workload::{Workload, WorkloadError, key};

/// An error that prevents a measurement.
#[derive(Debug, Error)]
#[allow(missing_docs, reason = "the messages describe the fields")]
pub enum BenchError {
    /// A connection could not be set up.
    #[error("client {client} cannot connect: {problem}")]
    Connect {
        /// The client's index, starting at 0.
        client: usize,
        problem: String,
    },
    /// Preloading the keys failed.
    #[error("cannot load the keys: {problem}")]
    Load {
        /// The error of the first failed put.
        problem: String,
    },
    /// No request succeeded.
    #[error("no request succeeded, {errors} failed: {problem}")]
    NothingServed {
        /// The number of failed requests.
        errors: u64,
        /// The most frequent error message.
        problem: String,
    },
}
