//! Finds the ranges that have no majority, from the reports of all nodes, and takes the survivor's step of a recovery.
//! [`quorate_cluster::recovery`] describes the whole procedure.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use quorate_cluster::catalog::{CatalogView, KeyspaceView};
use quorate_cluster::quorum::Quorum;
use quorate_cluster::recovery::{Recovery, Survivor};
use quorate_cluster::replica_ids::{node_of, with_disk_count};
use quorate_proto::internal as wire;
use quorate_proto::internal::{Command, command::Operation};
use quorate_storage::engine::Position;
use quorate_storage::log::{self, GroupLog, LogEntry};
use quorate_types::{Api, Mode, NodeId, RangeId, Revision, boxed_future};

use crate::consensus::log_store::wait_synced;
use crate::consensus::types::{CommandBytes, Entry, Membership, encode_payload, log_id};
use crate::machine::Machine;
use crate::node::RaftNode;

/// A range that has no majority.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostRange {
    /// The range's ID.
    pub range: RangeId,
    /// The nodes whose replicas are unreachable or unusable.
    pub missing: Vec<NodeId>,
    /// The usable replica with the most complete log. Failing that, the best old copy, unless none is left.
    pub survivor: Option<Survivor>,
}

/// The reports of all nodes that respond.
pub(super) struct ReplicaSurvey<'a> {
    view: &'a CatalogView,
    nodes: BTreeMap<NodeId, wire::StatusResponse>,
    /// The replicas that the catalog lists.
    replicas: BTreeMap<RangeId, Replicas>,
    /// The same, in data directories that are old copies.
    old_replicas: BTreeMap<RangeId, Replicas>,
}

type Replicas = BTreeMap<NodeId, wire::ReplicaReport>;

/// The replica with the most complete log, of those on the nodes for which `counts` is true.
fn best_replica(
    replicas: Option<&Replicas>,
    counts: impl Fn(NodeId) -> bool,
) -> Option<(NodeId, &wire::ReplicaReport)> {
    let replicas = replicas?.iter().filter(|(node, _)| counts(**node));
    let ends = replicas.filter_map(|(node, report)| Some((report.last?, *node, report)));
    ends.max_by_key(|(last, ..)| (last.term, last.index)).map(|(_, node, report)| (node, report))
}

impl ReplicaSurvey<'_> {
    /// The replica IDs of each set of voters that needs a majority. There are two during a membership change.
    fn voter_sets(&self, range: RangeId) -> Vec<Vec<u64>> {
        let best = best_replica(self.replicas.get(&range), |_| true);
        let membership = best.and_then(|(_, report)| report.membership.as_ref());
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

    fn quorum(&self, range: RangeId, can_vote: impl Fn(u64) -> bool) -> Quorum {
        let voters =
            |set: Vec<u64>| set.into_iter().map(|id| (node_of(id), can_vote(id))).collect();
        Quorum::joint(self.voter_sets(range).into_iter().map(voters).collect())
    }

    /// Whether a majority of a range's voters has reported its replica, and lacks no eventual data.
    pub(super) fn has_complete_majority(&self, range: RangeId) -> bool {
        let quorum = self.quorum(range, |replica| {
            let node = node_of(replica);
            let report = self.replicas.get(&range).and_then(|all| all.get(&node));
            // Another range of the node may be unable to fill until the asking node has started over.
            let is_filled = report.is_some_and(|it| it.is_filled)
                || self.nodes.get(&node).is_some_and(|it| it.filling == 0);
            self.may_vote(range, replica)
                && report.and_then(|it| it.replica.as_ref()).is_some_and(|it| it.role != "learner")
                && is_filled
        });
        quorum.has_majority()
    }

    fn lost_range(&self, range: RangeId) -> Option<LostRange> {
        let quorum = self.quorum(range, |replica| self.may_vote(range, replica));
        if quorum.has_majority() {
            return None;
        }
        let to_survivor = |(node, report): (NodeId, &wire::ReplicaReport), is_old_copy| Survivor {
            node,
            term: report.replica.as_ref().map_or(0, |it| it.term),
            revision: Revision(report.revision),
            complete: Revision(report.closed),
            is_old_copy,
        };
        // An old copy may have as long a log, but its node may have forgotten writes that this log lacks.
        let serves = |node| self.nodes.get(&node).is_some_and(|it| !it.is_barred);
        let healthy =
            best_replica(self.replicas.get(&range), serves).map(|it| to_survivor(it, false));
        let old =
            best_replica(self.old_replicas.get(&range), |_| true).map(|it| to_survivor(it, true));
        let missing = quorum.missing().into_iter().collect();
        Some(LostRange { range, missing, survivor: healthy.or(old) })
    }
}

impl RaftNode {
    pub(super) async fn survey_replicas<'a>(&self, view: &'a CatalogView) -> ReplicaSurvey<'a> {
        let (nodes, replicas, old_replicas) = Default::default();
        let mut survey = ReplicaSurvey { view, nodes, replicas, old_replicas };
        for (node, report) in self.reports(&wire::StatusRequest::default()).await {
            let Some(mut report) = report else { continue };
            for (reported, listed) in [
                (&mut report.replicas, &mut survey.replicas),
                (&mut report.old_replicas, &mut survey.old_replicas),
            ] {
                for replica in reported.drain(..) {
                    let range = RangeId(replica.range);
                    if view.replica_role(range, node).is_some() {
                        listed.entry(range).or_default().insert(node, replica);
                    }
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

/// The command that advances a range to the start of its keyspace's history, unless `machine` is known to be there.
pub(super) fn history_start_command(
    keyspace: &KeyspaceView,
    machine: Option<&Machine>,
) -> Option<Command> {
    let start = keyspace.recovered_at();
    let (operation, reached) = if keyspace.options.api == Api::Etcd {
        let revisions = machine.and_then(Machine::etcd);
        (Operation::SkipEtcdRevisions(start.0), revisions.map(|it| it.log_revision()))
    } else {
        (Operation::Ceiling(start.0), machine.map(Machine::last_revision))
    };
    let is_due = keyspace.options.mode != Mode::Eventual && reached.unwrap_or_default() < start;
    is_due.then(|| Command { proposed: start.0, operation: Some(operation), ..Command::default() })
}

/// Makes a closed replica the only voter of its range, unless that has been done. `durable` is its table's position.
/// `first_command` follows in the same batch, so that no request is served before it.
pub(super) async fn force_membership(
    log: &GroupLog,
    durable: Option<Position>,
    recovery: Recovery,
    first_command: Option<Command>,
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
    let command = first_command.map(|it| EntryPayload::Normal(CommandBytes::encode(&it)));
    let payloads = [EntryPayload::Membership(voters)].into_iter().chain(command);
    let entries = (index..).zip(payloads).map(|(index, payload)| LogEntry {
        term,
        index,
        payload: encode_payload(&Entry::new(log_id(term, index), payload)),
    });
    log.append(entries.collect(), Box::new(|_| {}));
    wait_synced(log).await
}
