//! The `levels` workload: every operation at every consistency level on the same few keys, through the
//! client library with retries on. It also loses responses, and splits, merges and moves its ranges.
//!
//! The simulator and the lab each provide a [`Harness`], and run several [`Worker`]s on one [`Workload`].
//! `steps` chooses the requests, `request` sends them, and `worker` records them for the checker,
//! `quorate_jepsen::levels`.

mod keys;
mod races;
mod ranges;
mod request;
mod retries;
mod steps;
mod worker;
mod workload;

pub use keys::Keyspace;
pub use worker::{ClientFaults, Harness, PendingCall, Worker};
pub use workload::{HISTORY, Workload};
