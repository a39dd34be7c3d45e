//! Finds the transactions that a recovery may keep only in part: other ranges have applied them, and the survivor of a
//! lost range may lack its part. Each replica remembers its latest cross-range transactions.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_cluster::catalog::{CatalogView, KeyspaceView};
use quorate_proto::{internal as wire, v1};
use quorate_raft::{LostRange, RaftNode};
use quorate_types::{Mode, RangeId};

/// Maximum size of the keys that one response names.
const KEYS_BYTES_MAX: usize = 1 << 20;

/// What the replicas remember about the transactions of the lost ranges.
#[derive(Default)]
pub(super) struct TransactionSurvey {
    /// For each lost range, the encoded keys of its transactions by revision.
    transactions: BTreeMap<RangeId, BTreeMap<u64, BTreeSet<Bytes>>>,
    /// For each lost range, the revision up to which transactions may be missing, if there is one.
    unknown_through: BTreeMap<RangeId, u64>,
    named_bytes: usize,
}

/// The writes that a range may lose, if it can share transactions with others.
fn lost_writes<'a>(
    view: &'a CatalogView,
    lost: &LostRange,
) -> Option<(&'a KeyspaceView, wire::LostWrites)> {
    let (keyspace, range) = view.range(lost.range)?;
    let (start, end) = (range.interval.start.clone(), range.interval.end.clone());
    let writes = wire::LostWrites { start, end, after: lost.survivor?.complete.0 };
    let has_transactions = keyspace.ranges.len() > 1 && keyspace.options.mode != Mode::Eventual;
    has_transactions.then_some((keyspace, writes))
}

impl TransactionSurvey {
    /// Asks all nodes.
    pub(super) async fn run(node: &RaftNode, view: &CatalogView, lost: &[LostRange]) -> Self {
        let losses = lost.iter().filter_map(|it| Some((it.range, lost_writes(view, it)?)));
        let losses = BTreeMap::from_iter(losses);
        let mut survey = TransactionSurvey::default();
        if losses.is_empty() {
            return survey;
        }
        let lost_writes = losses.values().map(|(_, writes)| writes.clone()).collect();
        let request = wire::StatusRequest { lost_writes, ..wire::StatusRequest::default() };
        let reports = node.reports(&request).await.into_iter().filter_map(|(_, report)| report);
        let mut known_after = BTreeMap::new();
        for replica in reports.flat_map(|report| report.replicas) {
            let Some(revision) = replica.transactions_known_after else { continue };
            let earliest = known_after.entry(RangeId(replica.range)).or_insert(revision);
            *earliest = revision.min(*earliest);
            let Some((keyspace, _)) = view.range(RangeId(replica.range)) else { continue };
            for v1::CrossRangeTransaction { revision, keys } in replica.transactions {
                for range in keys.iter().map(|key| keyspace.route_encoded(key).id) {
                    let is_lost = losses.get(&range).is_some_and(|(_, it)| revision > it.after);
                    if is_lost && range.0 != replica.range {
                        let listed = survey.transactions.entry(range).or_default();
                        listed.entry(revision).or_default().extend(keys.iter().cloned());
                    }
                }
            }
        }
        let now = node.now().0;
        for (range, (keyspace, writes)) in losses {
            let others = keyspace.ranges.iter().filter(|other| other.id != range);
            let newest =
                others.map(|other| known_after.get(&other.id).copied().unwrap_or(now)).max();
            survey
                .unknown_through
                .extend(newest.filter(|it| *it > writes.after).map(|it| (range, it)));
        }
        survey
    }

    /// Adds the transactions of a range to its description, as far as the response has room for them.
    pub(super) fn describe(&mut self, keyspace: &KeyspaceView, lost: &mut v1::LostRange) {
        let (range, prefix_bytes) =
            (RangeId(lost.range), keyspace.options.partitioning.prefix_bytes());
        lost.transactions_unknown_through = self.unknown_through.remove(&range).unwrap_or(0);
        for (revision, keys) in
            self.transactions.remove(&range).unwrap_or_default().into_iter().rev()
        {
            self.named_bytes += keys.iter().map(Bytes::len).sum::<usize>();
            if self.named_bytes > KEYS_BYTES_MAX {
                lost.transactions_unknown_through = lost.transactions_unknown_through.max(revision);
                break;
            }
            let mut keys = Vec::from_iter(keys.iter().map(|key| key.slice(prefix_bytes..)));
            keys.sort();
            lost.partial_transactions.push(v1::CrossRangeTransaction { revision, keys });
        }
        lost.partial_transactions.reverse();
    }
}
