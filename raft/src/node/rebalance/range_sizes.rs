//! Measures the ranges that this node leads, for operators and placement. Measuring is incremental and runs
//! only while sizes are being requested. A reported size is the last measurement plus the bytes flushed
//! since.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::internal as wire;
use quorate_storage::engine::{RangeTable, SPACE_FACTOR, SplitPoint};
use quorate_types::key::key_of_record;
use quorate_types::{Mode, NodeId, RangeId};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::group::Group;
use crate::group::rebalance_state::Size;
use crate::group::report::replica_report;
use crate::node::rebalance::Rebalancer;

/// Measuring stops if sizes have not been requested for this long.
const REQUEST_AGE_MAX: Duration = Duration::from_secs(15);
/// The pause after a measurement, as a multiple of its duration.
const PAUSE_FACTOR: u32 = 4;

/// When sizes were last requested, and whether a task is measuring.
#[derive(Debug, Default)]
pub(crate) struct SizeRequests {
    last: Mutex<Option<Instant>>,

    is_busy: AtomicBool,
}

impl SizeRequests {
    fn are_wanted(&self) -> bool {
        self.last.lock().is_some_and(|last| last.elapsed() < REQUEST_AGE_MAX)
    }
}

impl Rebalancer {
    /// The table and the rows that hold a range's keys. Those of an `eventual` range are not in its Raft group.
    fn stored_keys(&self, group: &Group) -> (RangeTable, (Bytes, Bytes)) {
        let records = self.eventual.get();
        let records = records.and_then(|store| store.records_table(group.range));
        records.unwrap_or_else(|| (group.table().clone(), group.table().interval()))
    }

    /// An upper bound on the growth of a range since it was opened, in bytes.
    pub(crate) fn flushed_bytes(&self, group: &Group) -> u64 {
        self.stored_keys(group).0.flushed_bytes()
    }

    /// Scans a range for its size and its middle key, and records the size. `None` if that is not possible now.
    pub(super) async fn measure_range(&self, group: &Group) -> Option<SplitPoint> {
        let view = self.catalog.current();
        let mode = view.range(group.range).map(|(it, _)| it.options.mode);
        if mode == Some(Mode::Eventual) && self.eventual.get().is_none() {
            return None;
        }
        let (table, rows) = self.stored_keys(group);
        let flushed = table.flushed_bytes();
        let log_error =
            |error| tracing::debug!(range = %group.range, %error, "failed to measure range size");
        let measured = table.split_point_within(rows).await;
        let SplitPoint { bytes, middle } = measured.map_err(log_error).ok()?;
        *group.size_estimate.0.lock() = Some(Size { bytes, flushed, is_split_attempted: false });
        let middle = middle.map(|row| row.slice_ref(key_of_record(&row).unwrap_or(&row)));
        Some(SplitPoint { bytes, middle })
    }

    /// If sizes were requested, measures the ranges that this node leads whose size is unknown or has
    /// changed.
    pub(super) fn measure_requested_sizes(self: &Arc<Self>) {
        if !self.size_requests.are_wanted() || self.size_requests.is_busy.load(Ordering::Relaxed) {
            return;
        }
        let is_due = |group: &Arc<Group>| {
            group.is_leader() && group.size_estimate.has_changed(self.flushed_bytes(group))
        };
        let due: Vec<_> = self.groups.all().into_iter().filter(is_due).collect();
        if due.is_empty() {
            return;
        }
        self.size_requests.is_busy.store(true, Ordering::Relaxed);
        let rebalancer = self.clone();
        tokio::spawn(async move {
            for group in due {
                if rebalancer.size_requests.are_wanted() && group.is_leader() {
                    let started = Instant::now();
                    rebalancer.measure_range(&group).await;
                    tokio::time::sleep(started.elapsed() * PAUSE_FACTOR).await;
                }
            }
            rebalancer.size_requests.is_busy.store(false, Ordering::Relaxed);
        });
    }

    /// Checks that each of a range's replicas has space for a second copy of it, as far as its size is known here.
    pub(super) fn check_space_for_copy(&self, range: RangeId) -> Result<(), String> {
        let size = self.groups.get(range).and_then(|it| it.size_estimate.last_bytes());
        let bytes = size.unwrap_or(0) * SPACE_FACTOR;
        let catalog = self.catalog.current();
        let mut replicas = catalog.range(range).into_iter().flat_map(|(_, range)| &range.replicas);
        match replicas.find(|node| self.throttle.space.headroom_bytes(**node) <= bytes) {
            None => Ok(()),
            Some(node) => Err(format!(
                "node {node} has no disk space for a copy of range {range}; free some, and try again"
            )),
        }
    }

    /// See [`crate::RaftNode::check_space_for_split`].
    pub(crate) async fn check_space_for_split(&self, range: RangeId) -> Result<(), String> {
        let mode = self.catalog.borrow().range(range).map(|(it, _)| it.options.mode);
        if mode != Some(Mode::Eventual) {
            return Ok(());
        }
        if let Some(group) = self.groups.get(range).filter(|_| self.throttle.space.is_active()) {
            self.measure_range(&group).await;
        }
        self.check_space_for_copy(range)
    }

    /// Records a request for sizes, which keeps the measurements running.
    pub(crate) fn request_sizes(&self) {
        *self.size_requests.last.lock() = Some(Instant::now());
    }

    /// The size and load of the replicas on `node`, which may be this node. Empty if it does not respond.
    pub(super) async fn replica_reports(
        &self,
        node: NodeId,
        request: wire::StatusRequest,
    ) -> Vec<wire::ReplicaReport> {
        if node != self.node {
            let report = self.peers.request_status(node, request).await;
            return report.map_or_else(Vec::new, |report| report.replicas);
        }
        if request.sizes {
            self.request_sizes();
        }
        let groups = self.groups.all().into_iter();
        groups.map(|group| replica_report(&group, self.flushed_bytes(&group))).collect()
    }
}
