//! Admits writes that add data only while the disks of their replicas have space for them.
//!
//! A node whose free space has reached its reserve is *full*. Its ranges then take no new data, but it still applies
//! everything, so it keeps up and benefits from deletes. A node that has lost most of its reserve too, usually to
//! another program, is *exhausted*. It declines new data itself, so a majority can continue without it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_cluster::replica_ids::node_of;
use quorate_proto::internal::SpaceReport;
use quorate_types::{NodeId, probe};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::group::backpressure::RELEASE_INTERVAL;
use crate::group::{Group, ProposeError};

/// With less headroom than this, writes are paced, so that those in flight cannot use up the reserve.
const PACED_BELOW_BYTES: u64 = 2 << 30;
/// Paced writes take at least this many seconds to fill the headroom.
const FILL_SECONDS_MIN: u64 = 3;
const PACED_BYTES_PER_SECOND_MIN: u64 = 1 << 20;
/// The longest pause that one write imposes on the next.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// A replica has no space for a write. The write had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the disk of node {node} is full; delete keys, drop a keyspace or enlarge the disk, and writes resume"
)]
pub struct DiskFull {
    /// The node that lacks space.
    pub node: NodeId,
}

/// The latest reports of this node and its connected peers.
#[derive(Debug, Default)]
pub(crate) struct SpaceGate {
    /// Whether any node has so little headroom that writes must consult `state`.
    is_active: AtomicBool,
    /// Whether this node has no [spare bytes](Self::spare_bytes). Snapshot senders read it.
    pub(crate) is_short_of_space: Arc<AtomicBool>,
    state: Mutex<GateState>,
}

#[derive(Debug, Default)]
struct GateState {
    /// `None` for a node that does not report its space.
    reports: BTreeMap<NodeId, Option<SpaceReport>>,
    /// When the admitted writes are paid for, for each node that has limited some.
    paid_until: BTreeMap<NodeId, Instant>,
}

impl GateState {
    fn report(&self, node: NodeId) -> Option<SpaceReport> {
        *self.reports.get(&node)?
    }

    fn can_bypass_exhausted(&self, replicas: &[NodeId]) -> bool {
        let connected = replicas.iter().filter_map(|node| self.reports.get(node));
        connected.filter(|report| report.is_none_or(|it| !it.is_exhausted)).count() * 2
            > replicas.len()
    }

    /// The headroom and ID of the replica that has the least, among those that must store a write by `local`.
    fn tightest(&self, local: NodeId, replicas: &[NodeId]) -> Option<(u64, NodeId)> {
        let can_bypass = self.can_bypass_exhausted(replicas);
        let headrooms = replicas.iter().filter_map(|node| {
            let report = self.report(*node)?;
            let is_bypassed = report.is_exhausted && can_bypass && *node != local;
            (!is_bypassed).then_some((report.headroom_bytes, *node))
        });
        headrooms.min()
    }
}

impl SpaceGate {
    pub(crate) fn update(&self, reports: BTreeMap<NodeId, Option<SpaceReport>>) {
        let is_active = reports.values().flatten().any(|it| it.headroom_bytes < PACED_BELOW_BYTES);
        self.state.lock().reports = reports;
        self.is_active.store(is_active, Ordering::Relaxed);
    }

    /// If this is false, every write is admitted at once.
    pub(crate) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    /// A node's report, if it is connected and has sent one.
    pub(crate) fn report(&self, node: NodeId) -> Option<SpaceReport> {
        self.state.lock().report(node)
    }

    /// Whether `node` is exhausted, and a majority of `replicas` is connected and is not.
    pub(crate) fn bypasses(&self, node: NodeId, replicas: &[NodeId]) -> bool {
        let state = self.state.lock();
        state.report(node).is_some_and(|it| it.is_exhausted) && state.can_bypass_exhausted(replicas)
    }

    /// Waits until the node `local` may write `bytes` bytes to `replicas`.
    ///
    /// # Errors
    /// A replica is full, or so nearly full that the write is not due before `deadline`.
    pub(crate) async fn admit(
        &self,
        local: NodeId,
        replicas: &[NodeId],
        bytes: usize,
        deadline: Instant,
    ) -> Result<(), DiskFull> {
        loop {
            let due = {
                let mut state = self.state.lock();
                let Some((headroom, node)) = state.tightest(local, replicas) else {
                    return Ok(());
                };
                let now = Instant::now();
                let paid_until = state.paid_until.entry(node).or_insert(now);
                if headroom > 0 && *paid_until <= now + RELEASE_INTERVAL {
                    let rate = (headroom / FILL_SECONDS_MIN).max(PACED_BYTES_PER_SECOND_MIN);
                    let cost = Duration::from_secs_f64(bytes as f64 / rate as f64);
                    *paid_until = now.max(*paid_until) + cost.min(PAUSE_MAX);
                    return Ok(());
                }
                if headroom == 0 || *paid_until >= deadline {
                    probe!("disk: write refused for space");
                    return Err(DiskFull { node });
                }
                *paid_until
            };
            tokio::time::sleep_until(due).await;
        }
    }

    /// See [`crate::RaftNode::headroom_bytes`].
    pub(crate) fn headroom_bytes(&self, node: NodeId) -> u64 {
        let report = self.report(node);
        report.map_or(u64::MAX, |it| it.headroom_bytes)
    }

    /// The space that a node has for new replicas, if it is known.
    pub(crate) fn spare_bytes(&self, node: NodeId) -> Option<u64> {
        self.report(node).map(|it| it.headroom_bytes.saturating_sub(it.margin_bytes))
    }

    /// See [`crate::RaftNode::is_disk_full`].
    pub(crate) fn is_disk_full(&self, node: NodeId) -> bool {
        self.headroom_bytes(node) == 0
    }
}

impl Group {
    pub(crate) fn voter_nodes(&self) -> Vec<NodeId> {
        self.raft.voter_ids().map(node_of).collect()
    }

    /// Waits until a command that adds `bytes` bytes may be proposed.
    pub(super) async fn admit_data(
        &self,
        bytes: usize,
        deadline: Instant,
    ) -> Result<(), ProposeError> {
        let (gate, voters) = (&self.backlog.space, self.voter_nodes());
        // A bypassed leader is about to transfer its leadership.
        if !self.is_leader() || gate.bypasses(self.node, &voters) {
            if self.is_leader() {
                probe!("disk: leader with a full disk bypassed");
            }
            let hint = self.leader().filter(|leader| *leader != self.node);
            return Err(ProposeError::NotLeader { hint });
        }
        Ok(gate.admit(self.node, &voters, bytes, deadline).await?)
    }
}
