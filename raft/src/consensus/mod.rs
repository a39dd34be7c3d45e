//! The openraft integration: its log, network, state machine and runtime traits, implemented on the node's
//! log, engine and transport.

pub(crate) mod append_batching;
mod congestion;
mod election_backoff;
pub(crate) mod key_counts;
pub(crate) mod lease_wait;
pub(crate) mod log_conflict;
pub(crate) mod log_store;
mod mpsc;
pub(crate) mod network;
pub(crate) mod overlay_link;
pub(crate) mod pace;
mod pre_vote_tiebreak;
mod probes;
pub(crate) mod recent_events;
pub(crate) mod runtime;
pub(crate) mod snapshot;
pub(crate) mod snapshot_delegation;
pub(crate) mod snapshot_transfer;
mod staged;
pub(crate) mod state_machine;
pub(crate) mod sync_times;
pub(crate) mod types;
mod watch;
