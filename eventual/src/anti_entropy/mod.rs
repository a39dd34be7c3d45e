//! Background work that makes replicas converge: hinted handoff, Merkle tree repair, filling the replicas of
//! a moved range, and retiring finished incarnations.

pub(crate) mod backlog;
mod foreign_dots;
pub(crate) mod hinted_handoff;
mod inherited_dots;
pub(crate) mod merging;
pub(crate) mod repair;
mod repair_history;
pub(crate) mod replica_moves;
pub(crate) mod retire_incarnations;
pub(crate) mod takeover;

use std::time::Duration;

use quorate_types::NodeId;

pub(crate) use self::repair_history::RepairHistory;
use crate::node::Inner;

/// Keeps background traffic within its budget.
async fn throttle(inner: &Inner, node: NodeId, bytes: usize) {
    inner.peers.pace(node, bytes).await;
    let budget = inner.options.background_bytes_per_second.max(1) as f64;
    tokio::time::sleep(Duration::from_secs_f64(bytes as f64 / budget)).await;
}
