//! The types of the state that the gateway's components own.

pub(crate) mod attempts;
pub(crate) mod audit_policy;
pub(crate) mod jwt;
pub(crate) mod limits;
pub(crate) mod passwords;
pub(crate) mod recent_latencies;
pub(crate) mod slow_requests;
pub(crate) mod snapshot_queues;
pub mod watch;
