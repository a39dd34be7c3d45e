//! The types of the state that a gateway shares among its operations. They do not use `Gateway`.

pub(crate) mod attempts;
pub(crate) mod audit_policy;
pub(crate) mod jwt;
pub(crate) mod limits;
pub(crate) mod passwords;
pub(crate) mod recent_latencies;
pub(crate) mod slow_requests;
pub(crate) mod snapshot_queues;
pub mod watch;
