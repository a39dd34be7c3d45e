//! The workloads of the lab and the simulator: the clients' operations, and the model that their history is
//! checked against.
//!
//! A [`Workload`] makes one call at a time for each [`Caller`], through the client library. A [`Harness`]
//! connects callers to a cluster and records their calls. Values are unique within a run. Keys are replaced
//! regularly, so that each key's history stays short.
//!
//! A seed must determine a simulation: use only tokio's clock, the caller's RNG and ordered collections.

pub mod append;
pub mod bank;
pub mod batch;
pub mod bounded;
mod caller;
pub mod claims;
pub mod counter;
pub mod expiring;
pub mod fence;
pub mod index;
mod keys;
pub mod ladders;
pub mod lease_lock;
pub mod lock;
pub mod mixed;
mod random;
pub mod register;
mod requests;
pub mod sessions;
pub mod set;
pub mod siblings;
pub mod watch;

use async_trait::async_trait;
use quorate_client::{Client, ClientError};
use quorate_jepsen::{Model, Options};

pub use caller::{CallOutcome, Caller, Event, Harness, LastRead, Response};
pub use keys::{Keys, name};
pub use random::Random;
pub use requests::{EventualLevels, number, numbers, problem};

/// The operations that clients run.
#[async_trait]
pub trait Workload: Send + Sync {
    /// Writes the initial data before the first call.
    async fn prepare(&self, _client: &Client) -> Result<(), ClientError> {
        Ok(())
    }

    /// Whether unanswered attempts may be retried. Must be false if a retry could duplicate a write.
    fn retries(&self) -> bool {
        true
    }

    /// Makes one call.
    async fn step(&self, caller: &mut Caller);

    /// Closes the streams that a caller keeps open between steps, so that the cluster can become idle.
    fn disconnect(&self, _caller: &Caller) {}

    /// Makes one caller's final reads at its node, after the cluster has recovered.
    async fn finish(&self, _caller: &mut Caller) {}

    /// Why the workload's own checks prove too little, if they do.
    fn evidence_gap(&self) -> Option<String> {
        None
    }

    /// The model and options that the history is checked against.
    fn model(&self) -> (Model, Options);
}
