//! Opens the ranges that succeed a split or merged range. Every replica does this; the leader's steps are in
//! `rebalance`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::catalog::{CatalogView, RangeView};
use quorate_proto::internal::{Heir, KeySpan};
use quorate_types::{RangeId, boxed_future, probe};
use tokio::time::Instant;

use crate::consensus::state_machine::{EndHook, members_record};
use crate::consensus::types::Membership;
use crate::group::Group;
use crate::machine::merged_meta;
use crate::node::{Inner, RaftNode, StartError};

/// Time allowed per election in a successor range, plus two round trips and the time for the disks. The next
/// attempt discards its votes.
const CAMPAIGN_PAUSE: Duration = Duration::from_millis(100);
/// How long a request waits for a successor's leader before trying other nodes. This node may be the last to
/// open the successor.
const LEADER_WAIT_MAX: Duration = Duration::from_millis(50);
/// How long a message from another replica waits for a successor to open on this node.
const MESSAGE_WAIT_MAX: Duration = Duration::from_millis(200);

impl RaftNode {
    /// Records another node's report that a range has ended. Its successors serve its keys from now on, if
    /// this node knows them.
    pub fn record_ended(&self, range: RangeId) {
        let view = self.inner.catalog.current();
        let successors = view.range(range).into_iter();
        let mut successors = successors.flat_map(|(_, known)| &known.lineage.successors);
        // In a merge, both ranges have ended.
        let parents = successors.find_map(|successor| view.merge_parents(*successor));
        for ended in parents.into_iter().flatten().chain([range]) {
            self.inner.catalog.record_ended(ended);
        }
    }

    /// A request's backoff between two rounds over a range's replicas, limited by `deadline`. If the range is
    /// about to open on this node, it instead waits briefly for a leader, because polling other nodes would
    /// only take CPU time from opening the range.
    #[boxed_future]
    pub async fn pause_for_leader(
        &self,
        range: RangeId,
        pause: Duration,
        deadline: Option<Instant>,
    ) {
        let after = |pause| {
            let end = Instant::now() + pause;
            deadline.map_or(end, |deadline| end.min(deadline))
        };
        let has_leader = || self.group(range).is_some_and(|it| it.leader().is_some());
        if !has_leader() && self.inner.expects_successor(range) {
            let elected = async {
                let group = self.inner.groups.await_open(range).await;
                group.until(|| group.leader().is_some()).await
            };
            // Either outcome ends the pause.
            let _ = tokio::time::timeout_at(after(LEADER_WAIT_MAX), elected).await;
        } else {
            tokio::time::sleep_until(after(pause)).await;
        }
    }
}

impl Inner {
    /// Whether a range is the successor in an unfinished split or merge, with a replica on this node.
    pub(crate) fn expects_successor(&self, range: RangeId) -> bool {
        let view = self.catalog.borrow();
        pending_successors(&view).any(|(successor, _)| successor == range)
            && view.replica_role(range, self.node).is_some()
    }

    /// Waits briefly for a successor's replica to open.
    pub(crate) async fn await_successor(&self, range: RangeId) {
        let _ = tokio::time::timeout(MESSAGE_WAIT_MAX, self.groups.await_open(range)).await;
    }

    /// Before a replica that has reached a split is closed, lets it transfer its keys to the successors if
    /// all of them are `wanted` on this node. Otherwise they would need snapshots from another node.
    pub(crate) async fn await_successors_created(&self, group: &Group, wanted: &BTreeSet<RangeId>) {
        let is_missing = |successor: &Heir| {
            wanted.contains(&RangeId(successor.range))
                && matches!(self.engine.has_range(successor.range), Ok(false))
        };
        let end = group.shared.machine.lock().ended().cloned();
        if end.is_some_and(|end| end.joined.is_empty() && end.heirs.iter().all(is_missing)) {
            // The apply task creates them before it takes its next command.
            let created = group.raft.with_state_machine(|_| Box::pin(async {}));
            let _ = tokio::time::timeout_at(group.step_deadline(), created).await;
        }
    }

    /// Returns the hook that runs once a range has ended on this node.
    pub(crate) fn end_hook(self: &Arc<Self>, range: RangeId) -> EndHook {
        let weak = Arc::downgrade(self);
        Box::new(move || {
            if let Some(inner) = weak.upgrade() {
                tokio::spawn(inner.switch_to_successors(range));
            }
        })
    }

    async fn switch_to_successors(self: Arc<Self>, range: RangeId) {
        tracing::info!(%range, "range was split or merged; its successors now own its keys");
        self.catalog.record_ended(range);
        let view = {
            let _opening = self.opening.lock().await;
            let view = self.catalog.current();
            if let Err(error) = self.open_successors(&view).await {
                // The next reconciliation opens them.
                tracing::warn!(%range, %error, "failed to open successor ranges");
            }
            view
        };
        let if_leader = |range: RangeId| self.groups.get(range).filter(|parent| parent.is_leader());
        if let Some(parent) = if_leader(range) {
            // Followers must learn that the end is committed. Losing the heartbeat only causes a short delay.
            parent.replication.commit_demand.raise();
            let _ = parent.raft.trigger().heartbeat().await;
        }
        let successors = view.range(range).into_iter();
        for successor in successors.flat_map(|(_, parent)| parent.lineage.successors.clone()) {
            let parents = view.range(successor).map(|(_, successor)| &successor.lineage.parents);
            // After a merge, the left range's leader campaigns.
            let first = parents.and_then(|parents| parents.first().copied());
            if let (Some(parent), Some(successor)) =
                (first.and_then(if_leader), self.groups.get(successor))
            {
                let disks = self.peers.disk_margin(&parent.voter_nodes());
                let pause = CAMPAIGN_PAUSE + 2 * parent.pace.majority_round_trip() + disks;
                tokio::spawn(campaign(successor, pause));
            }
        }
    }

    /// Opens the successors that exist on this node, even if other nodes have not reached the parents' end.
    pub(crate) async fn open_successors(
        self: &Arc<Self>,
        view: &CatalogView,
    ) -> Result<(), StartError> {
        for (range, successor) in pending_successors(view) {
            if let Some(parents) = view.merge_parents(range) {
                self.merge_ranges(successor, parents).await?;
            }
            let stored = self.engine.has_range(range.0);
            let exists = stored.map_err(|source| StartError::Engine { range, source })?;
            let is_dropped = |parent: &RangeId| self.has_dropped_skipped(*parent);
            let may_open = exists || successor.lineage.parents.iter().all(is_dropped);
            if may_open && view.replica_role(range, self.node).is_some() {
                self.open_group(view, range, &successor.interval, &[]).await?;
            }
        }
        Ok(())
    }

    /// Creates the merged range once both ranges have ended on this node.
    pub(crate) async fn merge_ranges(
        &self,
        successor: &RangeView,
        parents: [RangeId; 2],
    ) -> Result<(), StartError> {
        let [Some(left), Some(right)] = parents.map(|parent| self.groups.get(parent)) else {
            return Ok(());
        };
        if ![&left, &right].iter().all(|one| one.table().is_awaiting_merge()) {
            return Ok(());
        }
        probe!("merge: successor created");
        let range = successor.id;
        let engine = |source| StartError::Engine { range, source };
        let restore = |source| StartError::Restore { range, source };
        let stored = |group: &Group| {
            let (start, end) = group.table().interval();
            let records = group.table().meta_scan(b"").map_err(engine)?;
            Ok((KeySpan { start, end }, records))
        };
        let both = [stored(&left)?, stored(&right)?];
        // The `End` entry is the same on all nodes, whatever follows it in either log.
        let ended = left.shared.machine.lock().ended().cloned().unwrap_or_default();
        let (start, end) = (successor.interval.start.clone(), successor.interval.end.clone());
        let span = Heir { range: range.0, start, end };
        let meta = merged_meta(both, &span);
        let mut meta = meta.map_err(|error| restore(std::io::Error::other(error)))?;
        let members: BTreeSet<u64> = ended.members.into_iter().collect();
        meta.push(members_record(Membership::new_with_defaults(vec![members], [])));
        let merged_range = quorate_storage::engine::Successor {
            range: range.0,
            interval: (span.start, span.end),
            meta,
        };
        let merged = self.engine.merge(merged_range, left.table(), right.table());
        merged.await.map_err(engine)
    }
}

fn pending_successors(view: &CatalogView) -> impl Iterator<Item = (RangeId, &RangeView)> {
    let found = view.splitting().iter().filter_map(|range| view.range(*range));
    let successors = found.filter(|(_, range)| !range.lineage.parents.is_empty());
    successors.map(|(_, range)| (range.id, range))
}

/// Campaigns until the successor has a leader. It runs on the parent's leader, where clients will look first.
/// `pause` is the time allowed per election.
async fn campaign(successor: Arc<Group>, pause: Duration) {
    let until = successor.step_deadline();
    while successor.leader().is_none() && Instant::now() < until {
        if successor.raft.trigger().elect(false).await.is_err() {
            return;
        }
        tokio::time::sleep(pause).await;
    }
}
