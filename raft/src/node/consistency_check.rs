//! A continuous, slow consistency check of each range's replicas. Replicas at the same log position have the
//! same state, so a difference reveals data loss or corruption that would otherwise go unnoticed.
//!
//! The leader hashes a slice of its keys at a revision and asks the other voters to hash the same slice.
//! Concurrent writes do not matter, because MVCC keeps the revision readable until it is garbage collected. A
//! range that keeps no history can be compared only while it is idle.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::replica_ids::node_of;
use quorate_proto::internal as wire;
use quorate_storage::engine::{EngineError, RangeTable, ScanRequest, StateHash};
use quorate_types::{NodeId, RangeId, Revision};
use tokio::time::Instant;

use crate::group::Group;
use crate::node::Inner;
use crate::node::alarms::AlarmSubject;

/// Interval between comparisons. Each covers one slice of one range.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Delay between full passes over a range.
const PASS_PAUSE: Duration = Duration::from_secs(10);
/// A slice ends with the page that brings it to this size.
const SLICE_BYTES_MAX: usize = 1 << 20;
/// Maximum pages per slice, however small they are.
const SLICE_PAGES_MAX: usize = 64;
const PAGE_ROWS: usize = 250;
const PAGE_BYTES: usize = 128 << 10;

/// Progress of one pass over a range.
#[derive(Debug)]
struct Pass {
    next: Bytes,
    /// The earliest time for the next slice.
    due: Instant,
    /// The slice at `next` differed once. It is compared again before an alarm is raised.
    is_suspected: bool,
    found_divergence: bool,
}

impl Pass {
    fn new(due: Instant) -> Pass {
        Pass { next: Bytes::new(), due, is_suspected: false, found_divergence: false }
    }
}

/// Hashes the rows in `start..end` at a revision. If the slice reaches its size limit first, also returns the
/// start of the next slice.
async fn hash(
    table: &RangeTable,
    (start, end): (Bytes, Bytes),
    at: Revision,
    bytes_max: usize,
) -> Result<(Bytes, Option<Bytes>), EngineError> {
    let (mut hash, mut rows, mut bytes, mut pages) = (StateHash::new(), 0, 0, 0);
    let mut next = Some(start);
    while let Some(start) = next.take() {
        if bytes >= bytes_max || pages >= SLICE_PAGES_MAX && bytes_max < usize::MAX {
            next = Some(start);
            break;
        }
        let page = table.maintenance_scan(&ScanRequest {
            start,
            end: end.clone(),
            reverse: false,
            at: Some(at.0),
            rows_max: PAGE_ROWS,
            bytes_max: PAGE_BYTES,
            keys_only: false,
        })?;
        for (key, version) in &page.rows {
            hash.row(key, version);
            bytes += key.len() + version.value.len();
        }
        rows += page.rows.len() as u64;
        pages += 1;
        next = page.resume;
        // Let other tasks on this thread run.
        tokio::task::yield_now().await;
    }
    Ok((Bytes::copy_from_slice(&hash.finish(rows)), next))
}

impl Inner {
    /// Endlessly compares the ranges that this node leads, one slice at a time.
    pub(crate) async fn compare_replicas(self: Arc<Self>) {
        let mut passes: BTreeMap<RangeId, Pass> = BTreeMap::new();
        let mut last = RangeId(0);
        loop {
            quorate_timers::next_round(CHECK_INTERVAL).await;
            let led = self.groups.all().into_iter().filter(|g| g.is_leader());
            let led: BTreeMap<RangeId, Arc<Group>> = led.map(|g| (g.range, g)).collect();
            // Drop the state of ranges that are no longer led here. Their new leaders run their own checks.
            passes.retain(|range, _| led.contains_key(range));
            self.alarms.retain(|subject| match subject {
                AlarmSubject::Diverged(range) => led.contains_key(&range),
                _ => true,
            });
            let now = Instant::now();
            for range in led.keys() {
                passes.entry(*range).or_insert_with(|| Pass::new(now));
            }
            let is_due = |(_, pass): &(&RangeId, &mut Pass)| pass.due <= now;
            let mut due: Vec<_> = passes.iter_mut().filter(is_due).collect();
            // Round robin: the first range after `last`, wrapping around.
            due.sort_by_key(|(range, _)| (**range <= last, **range));
            let Some((range, pass)) = due.into_iter().next() else {
                tokio::time::sleep(CHECK_INTERVAL * (self.stride() - 1)).await;
                continue;
            };
            last = *range;
            // A restore in progress still writes to past revisions.
            let view = self.catalog.current();
            let is_closed = view.range(*range).is_some_and(|(keyspace, _)| keyspace.is_closed());
            if let Some(group) = led.get(range)
                && !is_closed
            {
                self.compare_slice(group, pass).await;
            }
        }
    }

    async fn compare_slice(&self, group: &Group, pass: &mut Pass) {
        // Above the closed timestamp, a cross-range transaction may have been applied on only some replicas.
        let at = group.applied_revision().min(group.closed());
        let bounds = (pass.next.clone(), Bytes::new());
        let Ok((own_hash, resume)) = hash(group.table(), bounds, at, SLICE_BYTES_MAX).await else {
            // The range keeps no history and was just written.
            return;
        };
        let slice = wire::Slice {
            range: group.range.0,
            start: pass.next.clone(),
            end: resume.clone().unwrap_or_default(),
            revision: at.0,
        };
        let others = group.raft.voter_ids().map(node_of);
        let others = others.filter(|node| *node != self.node && self.peers.is_alive(*node));
        let requests = others.map(|node| self.request_hash(node, slice.clone()));
        let responses = futures::future::join_all(requests).await;
        let mut hashes: Vec<(NodeId, Bytes)> = responses.into_iter().flatten().collect();
        let differ = hashes.iter().any(|(_, hash)| *hash != own_hash);
        hashes.push((self.node, own_hash));
        if differ && !pass.is_suspected {
            pass.is_suspected = true;
            return;
        }
        pass.is_suspected = false;
        metrics::counter!("quorate_slices_compared_total").increment(1);
        if differ {
            pass.found_divergence = true;
            let text = describe(group.range, hashes);
            self.alarms.raise(AlarmSubject::Diverged(group.range), text);
        }
        match resume {
            Some(next) => pass.next = next,
            None => {
                if !pass.found_divergence {
                    self.alarms.clear(AlarmSubject::Diverged(group.range));
                }
                *pass = Pass::new(Instant::now() + PASS_PAUSE);
            }
        }
    }

    /// Returns `None` if the node does not respond, is lagging, or does not support the request.
    async fn request_hash(&self, node: NodeId, slice: wire::Slice) -> Option<(NodeId, Bytes)> {
        let request = wire::StatusRequest { slice: Some(slice), ..wire::StatusRequest::default() };
        let hash = self.peers.request_status(node, request).await?.slice_hash;
        (!hash.is_empty()).then_some((node, hash))
    }

    /// Hashes a slice on this replica. Returns an empty hash if that is not possible now.
    pub(crate) async fn serve_hash(&self, slice: &wire::Slice) -> Bytes {
        let Some(group) = self.groups.get(RangeId(slice.range)) else {
            return Bytes::new();
        };
        let at = Revision(slice.revision);
        let caught_up =
            group.wait_applied_until(|it| it.revision.min(it.closed) >= at, group.step_deadline());
        if caught_up.await.is_err() {
            return Bytes::new();
        }
        let bounds = (slice.start.clone(), slice.end.clone());
        let hashed = hash(group.table(), bounds, at, usize::MAX).await;
        hashed.map_or(Bytes::new(), |(hash, _)| hash)
    }
}

/// Describes which replicas differ, and names the minority if a majority agrees.
fn describe(range: RangeId, hashes: Vec<(NodeId, Bytes)>) -> String {
    let count = hashes.len();
    let mut states: BTreeMap<Bytes, Vec<NodeId>> = BTreeMap::new();
    for (node, hash) in hashes {
        states.entry(hash).or_default().push(node);
    }
    let mut states: Vec<Vec<NodeId>> = states.into_values().collect();
    for nodes in &mut states {
        nodes.sort_unstable();
    }
    states.sort_by_key(|nodes| (std::cmp::Reverse(nodes.len()), nodes.clone()));
    let names = |nodes: &[NodeId]| {
        let names: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
        names.join(", ")
    };
    match states.split_first() {
        Some((majority, others)) if majority.len() * 2 > count => format!(
            "the replicas of range {range} differ: node {} has diverged from nodes {}",
            names(&others.concat()),
            names(majority)
        ),
        _ => format!(
            "the replicas of range {range} differ: no majority agrees among nodes {}",
            names(&states.concat())
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn described(hashes: &[&'static str]) -> String {
        let nodes = (1..).map(NodeId);
        let hashes = hashes.iter().map(|hash| Bytes::from_static(hash.as_bytes()));
        describe(RangeId(7), nodes.zip(hashes).collect())
    }

    #[test]
    fn alarm_names_the_minority_replica() {
        assert_eq!(
            described(&["a", "b", "a"]),
            "the replicas of range 7 differ: node 2 has diverged from nodes 1, 3"
        );
        assert_eq!(
            described(&["a", "b"]),
            "the replicas of range 7 differ: no majority agrees among nodes 1, 2"
        );
        assert_eq!(
            described(&["c", "b", "a"]),
            "the replicas of range 7 differ: no majority agrees among nodes 1, 2, 3"
        );
    }
}
