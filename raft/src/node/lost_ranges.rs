//! Finds the ranges that have no majority, from the reports of all nodes, and takes the survivor's step of a recovery.
//! [`quorate_cluster::recovery`] describes the whole procedure.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use quorate_cluster::catalog::CatalogView;
use quorate_cluster::recovery::Recovery;
use quorate_cluster::replica_ids::{node_of, with_disk_count};
use quorate_proto::internal as wire;
use quorate_storage::engine::Position;
use quorate_storage::log::{self, GroupLog, LogEntry};
use quorate_types::{NodeId, RangeId, Revision, boxed_future};

use crate::consensus::log_store::wait_synced;
use crate::consensus::types::{Entry, Membership, encode_payload, log_id};
use crate::node::RaftNode;

/// A range that has no majority.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostRange {
    /// The range's ID.
    pub range: RangeId,
    /// The nodes whose replicas are unreachable or unusable.
    pub missing: Vec<NodeId>,
    /// The usable replica with the most complete log, unless none is left.
    pub survivor: Option<Survivor>,
}

/// A replica from which a range can continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Survivor {
    /// Its node.
    pub node: NodeId,
    /// Its Raft term.
    pub term: u64,
    /// The last revision that it has applied.
    pub revision: Revision,
}

/// The reports of all nodes that respond.
pub(super) struct ReplicaSurvey<'a> {
    view: &'a CatalogView,
    nodes: BTreeMap<NodeId, wire::StatusResponse>,
    /// The replicas that the catalog lists.
    replicas: BTreeMap<RangeId, BTreeMap<NodeId, wire::ReplicaReport>>,
}

impl ReplicaSurvey<'_> {
    /// The replica with the most complete log, of those on the nodes for which `counts` is true.
    fn best_replica(
        &self,
        range: RangeId,
        counts: impl Fn(NodeId) -> bool,
    ) -> Option<(NodeId, &wire::ReplicaReport)> {
        let replicas = self.replicas.get(&range)?.iter().filter(|(node, _)| counts(**node));
        let ends = replicas.filter_map(|(node, report)| Some((report.last?, *node, report)));
        ends.max_by_key(|(last, ..)| (last.term, last.index))
            .map(|(_, node, report)| (node, report))
    }

    /// The replica IDs of each set of voters that needs a majority. There are two during a membership change.
    fn voter_sets(&self, range: RangeId) -> Vec<Vec<u64>> {
        let membership =
            self.best_replica(range, |_| true).and_then(|(_, report)| report.membership.as_ref());
        match membership.filter(|it| !it.voters.is_empty()) {
            Some(membership) => membership.voters.iter().map(|set| set.nodes.clone()).collect(),
            None => {
                let nodes = self.view.replicas(range).iter();
                vec![nodes.map(|node| self.view.replica_id(range, *node)).collect()]
            }
        }
    }

    /// Whether a replica may still vote. Its node may be out of reach from here, but not from all others.
    fn may_vote(&self, range: RangeId, replica: u64) -> bool {
        let node = node_of(replica);
        let disks = self.view.disk_of(node).map_or(0, |disk| disk.added);
        let is_up = match self.nodes.get(&node) {
            Some(report) => !report.is_barred && !report.stopped_ranges.contains(&range.0),
            None => {
                let mut views =
                    self.nodes.values().flat_map(|it| &it.node).flat_map(|it| &it.peers);
                views.any(|peer| peer.node == node.0 && peer.reachable)
            }
        };
        is_up && with_disk_count(replica, disks) == replica
    }

    fn has_majority(&self, range: RangeId, counts: impl Fn(u64) -> bool) -> bool {
        self.voter_sets(range)
            .iter()
            .all(|set| set.iter().filter(|id| counts(**id)).count() * 2 > set.len())
    }

    /// Whether a majority of a range's voters has reported its replica, and lacks no eventual data.
    pub(super) fn has_complete_majority(&self, range: RangeId) -> bool {
        self.has_majority(range, |replica| {
            let node = node_of(replica);
            let report = self.replicas.get(&range).and_then(|all| all.get(&node));
            // Another range of the node may be unable to fill until the asking node has started over.
            let is_filled = report.is_some_and(|it| it.is_filled)
                || self.nodes.get(&node).is_some_and(|it| it.filling == 0);
            self.may_vote(range, replica)
                && report.and_then(|it| it.replica.as_ref()).is_some_and(|it| it.role != "learner")
                && is_filled
        })
    }

    fn lost_range(&self, range: RangeId) -> Option<LostRange> {
        if self.has_majority(range, |replica| self.may_vote(range, replica)) {
            return None;
        }
        let voters = self.voter_sets(range).into_iter().flatten();
        let missing: BTreeSet<NodeId> =
            voters.filter(|id| !self.may_vote(range, *id)).map(node_of).collect();
        // An old copy of a node may have as long a log, but never serves again.
        let serves = |node| self.nodes.get(&node).is_some_and(|it| !it.is_barred);
        let survivor = self.best_replica(range, serves).map(|(node, report)| Survivor {
            node,
            term: report.replica.as_ref().map_or(0, |it| it.term),
            revision: Revision(report.revision),
        });
        Some(LostRange { range, missing: missing.into_iter().collect(), survivor })
    }
}

impl RaftNode {
    pub(super) async fn survey_replicas<'a>(&self, view: &'a CatalogView) -> ReplicaSurvey<'a> {
        let mut survey = ReplicaSurvey { view, nodes: BTreeMap::new(), replicas: BTreeMap::new() };
        for (node, report) in self.reports(&wire::StatusRequest::default()).await {
            let Some(mut report) = report else { continue };
            for replica in report.replicas.drain(..) {
                let range = RangeId(replica.range);
                if view.replica_role(range, node).is_some() {
                    survey.replicas.entry(range).or_default().insert(node, replica);
                }
            }
            survey.nodes.insert(node, report);
        }
        survey
    }

    /// Asks all nodes for their replicas, and returns the ranges of keyspaces that have no majority.
    #[boxed_future]
    pub async fn find_lost_ranges(&self, view: &CatalogView) -> Vec<LostRange> {
        let survey = self.survey_replicas(view).await;
        let ranges = view.keyspaces().iter().flat_map(|keyspace| &keyspace.ranges);
        ranges.filter_map(|range| survey.lost_range(range.id)).collect()
    }
}

/// Makes a closed replica the only voter of its range, unless that has been done. `durable` is its table's position.
pub(super) async fn force_membership(
    log: &GroupLog,
    durable: Option<Position>,
    recovery: Recovery,
) -> io::Result<()> {
    let Recovery { replica, term } = recovery;
    let durable = durable.map(|it| log::LogId { term: it.term, index: it.index });
    let last = log.last().into_iter().chain(durable).max_by_key(|id| id.index);
    if last.is_some_and(|last| last.term >= term) {
        return Ok(());
    }
    // The log performs its requests in order, and the final sync reports any failure.
    if let Some(last) = last.filter(|_| last != log.last()) {
        log.purge(last, Box::new(|_| {}));
    }
    log.save_vote(log::Vote { term, node: replica, committed: false }, Box::new(|_| {}));
    let index = last.map_or(0, |last| last.index + 1);
    let voters = Membership::new_with_defaults(vec![BTreeSet::from([replica])], []);
    let payload =
        encode_payload(&Entry::new(log_id(term, index), EntryPayload::Membership(voters)));
    log.append(vec![LogEntry { term, index, payload }], Box::new(|_| {}));
    wait_synced(log).await
}
