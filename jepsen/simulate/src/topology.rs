//! Topology changes. Each starts with an operator's request to any running node, as in a real cluster. Every
//! started change must complete once the cluster is healed.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1;
use quorate_types::{NodeId, RangeId};
use tokio::time::Instant;

use crate::ask::name;
use crate::node::{Process, id_of};
use crate::work::Work;
use crate::world::World;

/// Split keys are chosen below this number, among the keys that most runs use.
const SPLIT_KEYS: u64 = 30;
/// Length of the keyspace ID at the start of an encoded key.
const KEYSPACE_BYTES: usize = 4;
/// Timeout of an operator's request.
const ASK_MAX: Duration = Duration::from_secs(2);

impl World {
    fn any_process(&self) -> Option<Process> {
        self.all().find_map(|at| self.process(at))
    }

    /// Starts a replica move, if some node has no replica of the range. Does nothing once a disk is corrupt:
    /// that node no longer participates, and a move that waits for it would require replacing it.
    pub(crate) async fn begin_move(&self, range: u64, from: u64, to: u64) {
        let Some(process) = self.any_process().filter(|_| !self.is_damaged()) else {
            return;
        };
        let catalog = process.raft.catalog();
        let mut ranges: Vec<RangeId> = self.ranges().into_iter().map(|(id, _)| id).collect();
        ranges.push(RangeId::META);
        let range = ranges[(range % ranges.len() as u64) as usize];
        let holders = catalog.replicas(range);
        let nodes = self.all().map(id_of);
        let free: Vec<NodeId> = nodes.filter(|node| !holders.contains(node)).collect();
        if holders.is_empty() || free.is_empty() {
            return;
        }
        let request = v1::MoveRangeRequest {
            range: range.0,
            from: holders[(from % holders.len() as u64) as usize].0,
            to: free[(to % free.len() as u64) as usize].0,
        };
        let deadline = Instant::now() + ASK_MAX;
        let told = match process.gateway.boxed().move_range(&request, deadline).await {
            Ok(answer) => answer.step,
            Err(refused) => refused.to_string(),
        };
        let v1::MoveRangeRequest { range, from, to } = request;
        self.trace
            .line(|| format!("move range {range} from node {from} to node {to}: {told}"));
    }

    /// Chooses a keyspace whose ranges can be split, among the workloads that satisfy `wanted`.
    fn divisible(&self, choice: u64, wanted: impl Fn(Work) -> bool) -> Option<&'static str> {
        // A batch is atomic only within one range.
        let splits = |work: &&Work| work.mode() != "eventual" && **work != Work::Batches;
        let found = self.plan.work.iter().filter(splits);
        let found: Vec<Work> = found.copied().filter(|work| wanted(*work)).collect();
        let place = choice.checked_rem(found.len() as u64)?;
        found.get(place as usize).map(|work| work.keyspace())
    }

    /// Starts merging two adjacent ranges, if some keyspace has more than one.
    pub(crate) async fn begin_merge(&self, keyspace: u64, border: u64) {
        let Some(process) = self.any_process().filter(|_| !self.is_damaged()) else {
            return;
        };
        let catalog = process.raft.catalog();
        let has_border = |work: Work| {
            let keyspace = catalog.keyspace(work.keyspace());
            keyspace.is_some_and(|keyspace| keyspace.ranges.len() > 1)
        };
        let name = self.divisible(keyspace, has_border);
        let Some(keyspace) = name.and_then(|name| catalog.keyspace(name)) else {
            return;
        };
        let mut starts: Vec<&Bytes> = keyspace
            .ranges
            .iter()
            .map(|range| &range.interval.start)
            .collect();
        starts.sort_unstable();
        let Some(border) = border.checked_rem(starts.len().saturating_sub(1) as u64) else {
            return;
        };
        let request = v1::MergeRangeRequest {
            keyspace: keyspace.name.clone(),
            key: starts[border as usize + 1].slice(KEYSPACE_BYTES..),
        };
        let deadline = Instant::now() + ASK_MAX;
        let told = match process
            .gateway
            .boxed()
            .merge_range(&request, deadline)
            .await
        {
            Ok(answer) => answer.step,
            Err(refused) => refused.to_string(),
        };
        let v1::MergeRangeRequest { keyspace, key } = request;
        self.trace
            .line(|| format!("merge keyspace {keyspace} at {key:?}: {told}"));
    }

    /// Starts splitting a range at one of the keys that clients use.
    pub(crate) async fn begin_split(&self, keyspace: u64, key: u64) {
        let Some(process) = self.any_process().filter(|_| !self.is_damaged()) else {
            return;
        };
        let Some(keyspace) = self.divisible(keyspace, |_| true) else {
            return;
        };
        let key = name((key % SPLIT_KEYS) as i64);
        let request = v1::SplitRangeRequest {
            keyspace: keyspace.to_owned(),
            key: key.clone(),
        };
        let deadline = Instant::now() + ASK_MAX;
        let told = match process
            .gateway
            .boxed()
            .split_range(&request, deadline)
            .await
        {
            Ok(answer) => answer.step,
            Err(refused) => refused.to_string(),
        };
        self.trace
            .line(|| format!("split keyspace {keyspace} at {key:?}: {told}"));
    }

    /// Starts draining a node, or cancels the drain.
    pub(crate) async fn drain(&self, at: usize, begin: bool) {
        let Some(process) = self.any_process().filter(|_| !self.is_damaged()) else {
            return;
        };
        let request = v1::DrainNodeRequest {
            node: id_of(at).0,
            cancel: !begin,
        };
        let deadline = Instant::now() + ASK_MAX;
        // The request is rejected if no other node can take over.
        let _ = process.gateway.boxed().drain_node(&request, deadline).await;
    }

    pub(crate) fn is_damaged(&self) -> bool {
        self.sound().count() < self.len()
    }

    /// Checks that all started moves, splits and merges have completed.
    pub(crate) fn moves_are_over(&self) -> Result<(), String> {
        let Some(process) = self.any_process().filter(|_| !self.is_damaged()) else {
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
            if let Some(node) = moves.leaving.first() {
                return Err(format!("node {node} has not handed off range {range}"));
            }
        }
        Ok(())
    }

    /// The numbers of completed moves, splits and merges.
    pub(crate) fn changes(&self) -> [u64; 3] {
        let Some(process) = self.any_process() else {
            return [0; 3];
        };
        let catalog = process.raft.catalog();
        let ranges = self.ranges().into_iter().map(|(range, _)| range);
        let counts = ranges.chain([RangeId::META]).map(|range| {
            let moves = catalog.moves(range);
            u64::from(moves.count) - u64::from(moves.current.is_some())
        });
        // A split allocates two range IDs and adds one range. A merge allocates one and removes one.
        let keyspaces = catalog.keyspaces();
        let made = keyspaces.iter().map(|keyspace| {
            let partitioning = &keyspace.options.partitioning;
            partitioning.intervals(keyspace.id).len() as u64
        });
        let made: u64 = made.sum();
        let there: usize = keyspaces.iter().map(|keyspace| keyspace.ranges.len()).sum();
        let taken = catalog
            .wire()
            .next_range
            .saturating_sub(1 + RangeId::META.0 + made);
        let splits = (taken + there as u64).saturating_sub(made) / 3;
        [counts.sum(), splits, taken.saturating_sub(2 * splits)]
    }
}
