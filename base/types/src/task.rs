//! The background tasks whose failures a node reports in its alarms.

use std::fmt;

use crate::NodeId;

/// A task that a node repeats for each range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Task {
    /// Commits eventual writes to the Raft log.
    Absorption,
    /// Merkle repair with one peer.
    Repair(NodeId),
    /// Delivers hints to one primary.
    HintedHandoff(NodeId),
    /// Flushes and trims the eventual store.
    EventualMaintenance,
    /// Removes expired values from the eventual store.
    Expiry,
    /// Proposes expiry, lease revocation and MVCC garbage collection.
    LogMaintenance,
    /// Evicts keys from a keyspace that exceeds its size.
    Eviction,
    /// Commits or aborts abandoned transactions.
    TransactionRecovery,
    /// Runs the link with this ID. Only failures that need an operator count.
    Link(u64),
}

impl fmt::Display for Task {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Task::Absorption => "absorption",
            Task::Repair(peer) => return write!(formatter, "repair with node {peer}"),
            Task::HintedHandoff(peer) => return write!(formatter, "hinted handoff to node {peer}"),
            Task::EventualMaintenance => "maintenance of the eventual store",
            Task::Expiry => "expiry",
            Task::LogMaintenance => "expiry or garbage collection",
            Task::Eviction => "eviction",
            Task::TransactionRecovery => "transaction recovery",
            Task::Link(_) => "a link",
        })
    }
}
