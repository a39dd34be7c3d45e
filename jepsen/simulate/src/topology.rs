//! Topology changes. Each starts with an operator's request to any running node, as in a real cluster. Every
//! started change must complete once the cluster is healed.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1;
use quorate_server::admin::Administer;

use quorate_types::{NodeId, RangeId};
use quorate_workloads::watch::watched_key;

use crate::node::{Process, node_id};
use crate::request::encode_key;
use crate::workload::Workload;
use crate::world::World;

/// Split keys are chosen below this number, among the keys that most runs use.
const SPLIT_KEYS: u64 = 30;
/// Length of the keyspace ID at the start of an encoded key.
const KEYSPACE_BYTES: usize = 4;
/// Timeout of an operator's request.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

impl World {
    pub(crate) fn any_process(&self) -> Option<Process> {
        self.all().find_map(|at| self.process(at))
    }

    /// Starts a replica move, if some node has no replica of the range. Does nothing once a disk is corrupt:
    /// that node no longer participates, and a move that waits for it would require replacing it.
    pub(crate) async fn begin_move(&self, range: u64, from: u64, to: u64) {
        let Some(process) = self.any_process().filter(|_| !self.exempt_corrupt_node()) else {
            return;
        };
        let catalog = process.raft.catalog();
        let mut ranges: Vec<RangeId> = self.ranges().into_iter().map(|(id, _)| id).collect();
        ranges.push(RangeId::META);
        let range = ranges[(range % ranges.len() as u64) as usize];
        let holders = catalog.replicas(range);
        let nodes = self.all().map(node_id);
        let free: Vec<NodeId> = nodes.filter(|node| !holders.contains(node)).collect();
        if holders.is_empty() || free.is_empty() {
            return;
        }
        let request = v1::MoveRangeRequest {
            range: range.0,
            from: holders[(from % holders.len() as u64) as usize].0,
            to: free[(to % free.len() as u64) as usize].0,
        };
        let send = |deadline| process.gateway.admin().boxed().move_range(&request, deadline);
        let status = self.administer(&process, send).await.map(|it| it.step);
        let v1::MoveRangeRequest { range, from, to } = request;
        self.trace.line(|| format!("move range {range} from node {from} to node {to}: {status:?}"));
    }

    /// Chooses a keyspace whose ranges can be split, among the workloads that satisfy `filter`.
    fn choose_splittable(
        &self,
        choice: u64,
        filter: impl Fn(Workload) -> bool,
    ) -> Option<&'static str> {
        let found = self.plan.workloads.iter().filter(|work| work.may_split());
        let found: Vec<Workload> = found.copied().filter(|work| filter(*work)).collect();
        let index = choice.checked_rem(found.len() as u64)?;
        found.get(index as usize).map(|work| work.keyspace())
    }

    /// Whether a workload's keyspace has two ranges that can merge.
    fn has_boundary(&self, work: Workload) -> bool {
        work.mode() != "eventual" && self.range_count(work.keyspace()) > 1
    }

    /// Splits a range unless some can merge, and waits at most `timeout` for that. Short runs would otherwise rarely merge.
    pub(crate) async fn prepare_boundary(&self, keyspace: u64, key: u64, timeout: Duration) {
        let can_merge = || self.choose_splittable(0, |work| self.has_boundary(work)).is_some();
        if !can_merge() {
            self.begin_split(keyspace, key).await;
            let is_split = || {
                can_merge()
                    && self.any_process().is_some_and(|it| it.raft.catalog().splitting().is_empty())
            };
            // A fault may keep the split from finishing.
            _ = self.eventually("the range is split", timeout, is_split).await;
        }
    }

    /// Starts merging two adjacent ranges, if some keyspace has more than one.
    pub(crate) async fn begin_merge(&self, keyspace: u64, boundary: u64) {
        let Some(process) = self.any_process().filter(|_| !self.exempt_corrupt_node()) else {
            return;
        };
        let catalog = process.raft.catalog();
        let name = self.choose_splittable(keyspace, |work| self.has_boundary(work));
        let Some(keyspace) = name.and_then(|name| catalog.keyspace(name)) else {
            return;
        };
        let mut starts: Vec<&Bytes> =
            keyspace.ranges.iter().map(|range| &range.interval.start).collect();
        starts.sort_unstable();
        let Some(boundary) = boundary.checked_rem(starts.len().saturating_sub(1) as u64) else {
            return;
        };
        let request = v1::MergeRangeRequest {
            keyspace: keyspace.name.clone(),
            key: starts[boundary as usize + 1].slice(KEYSPACE_BYTES..),
        };
        let send = |deadline| process.gateway.admin().boxed().merge_range(&request, deadline);
        let status = self.administer(&process, send).await.map(|it| it.step);
        let v1::MergeRangeRequest { keyspace, key } = request;
        self.trace.line(|| format!("merge keyspace {keyspace} at {key:?}: {status:?}"));
    }

    /// Starts splitting a range at one of the keys that clients use.
    pub(crate) async fn begin_split(&self, keyspace: u64, key: u64) {
        if let (Some(process), Some(keyspace)) =
            (self.any_process(), self.choose_splittable(keyspace, |_| true))
        {
            let key = (key % SPLIT_KEYS) as i64;
            let key = if keyspace == Workload::Watches.keyspace() {
                watched_key(key).into()
            } else {
                encode_key(key)
            };
            self.request_split(process, keyspace, key).await;
        }
    }

    /// Asks a node to split a keyspace at `key`. Does nothing once a disk is corrupt.
    pub(crate) async fn request_split(&self, process: Process, keyspace: &str, key: Bytes) {
        if self.exempt_corrupt_node() {
            return;
        }
        let request = v1::SplitRangeRequest { keyspace: keyspace.to_owned(), key: key.clone() };
        let send = |deadline| process.gateway.admin().boxed().split_range(&request, deadline);
        let status = self.administer(&process, send).await.map(|it| it.step);
        self.trace.line(|| format!("split keyspace {keyspace} at {key:?}: {status:?}"));
    }

    /// The number of ranges in a keyspace, according to a running node.
    pub(crate) fn range_count(&self, keyspace: &str) -> usize {
        let catalog = self.any_process().map(|it| it.raft.catalog()).unwrap_or_default();
        catalog.keyspace(keyspace).map_or(0, |it| it.ranges.len())
    }

    /// Starts draining a node, or cancels the drain.
    pub(crate) async fn drain(&self, at: usize, begin: bool) {
        let Some(process) = self.any_process().filter(|_| !self.exempt_corrupt_node()) else {
            return;
        };
        let request =
            v1::DrainNodeRequest { node: node_id(at).0, cancel: !begin, progress_only: false };
        let send = |deadline| process.gateway.admin().boxed().drain_node(&request, deadline);
        // The request is rejected if no other node can take over.
        let _ = self.administer(&process, send).await;
    }

    pub(crate) fn has_corrupt_node(&self) -> bool {
        self.healthy_nodes().count() < self.len()
    }

    /// Checks that all started moves, splits and merges have completed.
    pub(crate) fn check_changes_complete(&self) -> Result<(), String> {
        let must_complete = self.lost.get().is_some() || !self.exempt_corrupt_node();
        let Some(process) = self.any_process().filter(|_| must_complete) else {
            return Ok(());
        };
        let catalog = process.raft.catalog();
        if let Some(range) = catalog.splitting().first() {
            return Err(format!("range {range} is being split or merged"));
        }
        let ranges = self.ranges().into_iter().map(|(range, _)| range);
        for range in ranges.chain([RangeId::META]) {
            let moves = catalog.moves(range);
            if let Some(current) = moves.current {
                let (from, to) = (current.from, current.to);
                return Err(format!("range {range} is moving from node {from} to {to}"));
            }
            let (replicas, wanted) = (catalog.replicas(range), catalog.wanted_replicas(range));
            if replicas.len() != wanted || moves.filling != 0 {
                return Err(format!(
                    "range {range} should have {wanted} filled replicas: {replicas:?}, {moves:?}"
                ));
            }
            if let Some(node) = moves.leaving.first().or(moves.absent.first()) {
                return Err(format!("node {node} has not handed off range {range}"));
            }
        }
        Ok(())
    }

    /// The numbers of completed moves, splits and merges.
    pub(crate) fn change_counts(&self) -> [u64; 3] {
        let Some(process) = self.any_process() else {
            return [0; 3];
        };
        let catalog = process.raft.catalog();
        let keyspaces = catalog.keyspaces();
        let ranges = keyspaces.iter().flat_map(|it| it.all_ranges()).map(|range| range.id);
        let counts = ranges.chain([RangeId::META]).map(|range| {
            let moves = catalog.moves(range);
            u64::from(moves.count) - u64::from(moves.current.is_some())
        });
        // A split allocates two range IDs and adds one range. A merge allocates one and removes one.
        let initial = keyspaces.iter().map(|keyspace| {
            let partitioning = &keyspace.options.partitioning;
            partitioning.intervals(keyspace.id).len() as u64
        });
        let initial: u64 = initial.sum();
        let current: usize = keyspaces.iter().map(|keyspace| keyspace.ranges.len()).sum();
        let allocated = catalog.wire().next_range.saturating_sub(1 + RangeId::META.0 + initial);
        let splits = (allocated + current as u64).saturating_sub(initial) / 3;
        [counts.sum(), splits, allocated.saturating_sub(2 * splits)]
    }
}
