//! The strong path: reads and writes that a range's Raft log serves, and the conditions that reads wait for.

pub(crate) mod batch;
pub(crate) mod delete_prefix;
pub(crate) mod lease;
mod lease_keys;
pub(crate) mod linearizable_snapshot;
pub(crate) mod operations;
pub(crate) mod outcome;
pub(crate) mod range_page;
pub(crate) mod read;
pub(crate) mod read_point;
mod shared_quota;
pub(crate) mod step;
mod touch;
pub(crate) mod txn;
pub(crate) mod unique;
mod update;
pub(crate) mod write;

use std::sync::Arc;

use quorate_eventual::EventualNode;
use quorate_raft::RaftNode;

use crate::cache_scan::CacheScanner;
use crate::causality::Causality;
use crate::lifecycle::Lifecycle;
use crate::request::admission::Admission;
use crate::request::opaque::ClusterTag;
use crate::routing::Router;
use crate::state::attempts::CoordinatedAttempts;
use crate::strong::read_point::ReadPoints;

/// Reads and writes through the ranges' Raft logs.
pub struct StrongPath {
    pub(crate) node: RaftNode,
    pub(crate) eventual_store: EventualNode,
    pub(crate) cluster: ClusterTag,
    pub(crate) admission: Admission,
    pub(crate) attempts: Arc<CoordinatedAttempts>,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) router: Arc<Router>,
    pub(crate) causality: Arc<Causality>,
    pub(crate) cache_scanner: Arc<CacheScanner>,
    pub(crate) read_points: Arc<ReadPoints>,
}

quorate_types::send_and_sync!(
    StrongPath: node, eventual_store, cluster, admission, attempts, lifecycle, router, causality,
    cache_scanner, read_points,
);

impl StrongPath {
    /// The cross-range transactions that this node is running.
    pub(crate) fn attempts(&self) -> &Arc<CoordinatedAttempts> {
        &self.attempts
    }

    /// This node's Raft groups and catalog.
    pub(crate) fn node(&self) -> &RaftNode {
        &self.node
    }
}
