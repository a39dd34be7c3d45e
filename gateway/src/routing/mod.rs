//! Routing: chooses the local or remote replica that serves a request, and retries on others.

pub mod attempt;
pub(crate) mod coordinator;
pub(crate) mod coordinator_choice;
pub mod leader;
pub(crate) mod newer_ranges;
pub(crate) mod newest_catalog;
pub(crate) mod peer;
pub(crate) mod replica_order;
pub(crate) mod successors;
