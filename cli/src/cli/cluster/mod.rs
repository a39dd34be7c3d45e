//! Commands that run, inspect and administer a cluster: its nodes, ranges, keyspaces and backups.

pub(super) mod advise;
pub(super) mod backup;
pub(super) mod dev;
mod dev_faults;
mod dev_test;
pub(super) mod explain;
mod explain_outage;
pub(super) mod keyspace;
pub(super) mod link;
pub(super) mod metrics;
pub(super) mod node;
pub(super) mod range;
mod range_recovery;
pub(super) mod ranges;
pub(super) mod repair;
pub(super) mod ring;
pub(super) mod server;
pub(super) mod status;
pub(super) mod storage;
pub(super) mod top;
pub(super) mod upgrade;
