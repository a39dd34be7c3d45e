//! Leader-side steps of a split that the catalog has started, from ending the range to the first entry of its
//! successors. [`quorate_cluster::splits`] describes the catalog's part.
//!
//! The current leader takes each step. A new leader recovers the progress from the catalog and the log.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use quorate_cluster::catalog::{CatalogView, RangeView};
use quorate_cluster::replica_ids::node_of;
use quorate_cluster::splits::with_successor_started;
use quorate_cluster::version::SKIPPED_SPLITS_VERSION;
use quorate_proto::internal as wire;
use quorate_proto::internal::{Command, End, command};
use quorate_types::{NodeId, RangeId, boxed_future};
use tokio::time::Instant;

use crate::consensus::state_machine::EndHook;
use crate::consensus::types::log_id_term;
use crate::group::Group;
use crate::node::{Inner, RaftNode, StartError};

const END_TIMEOUT: Duration = Duration::from_secs(2);
/// Time allowed per election in a successor range, plus two round trips. The next attempt discards its votes.
const CAMPAIGN_PAUSE: Duration = Duration::from_millis(100);
/// How long a request waits for a successor's leader before trying other nodes. This node may be the last to
/// open the successor.
const LEADER_WAIT_MAX: Duration = Duration::from_millis(50);
/// How long a message from another replica waits for a successor to open on this node.
const MESSAGE_WAIT_MAX: Duration = Duration::from_millis(200);
/// How long an ended range stays open so that its successors can be created.
const SUCCESSOR_CREATION_WAIT_MAX: Duration = Duration::from_secs(2);
/// Polling interval while waiting for a successor.
const SUCCESSOR_POLL_INTERVAL: Duration = Duration::from_millis(2);
const CAMPAIGN_MAX: Duration = Duration::from_secs(2);

impl RaftNode {
    /// Records another node's report that a range has ended. Its successors serve its keys from now on, if
    /// this node knows them.
    pub fn record_ended(&self, range: RangeId) {
        let view = self.inner.catalog.borrow().clone();
        let successors = view.range(range).into_iter();
        let mut successors = successors.flat_map(|(_, known)| &known.lineage.successors);
        // In a merge, both ranges have ended.
        let parents = successors.find_map(|successor| view.merge_parents(*successor));
        for ended in parents.into_iter().flatten().chain([range]) {
            self.inner.record_ended(ended);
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
            poll_until(after(LEADER_WAIT_MAX), has_leader).await;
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
        let until = Instant::now() + MESSAGE_WAIT_MAX;
        poll_until(until, || self.group(range).is_some()).await;
    }

    /// Before a replica that has reached a split is closed, lets it transfer its keys to the successors if
    /// all of them are `wanted` on this node. Otherwise they would need snapshots from another node.
    pub(crate) async fn await_successors_created(&self, group: &Group, wanted: &BTreeSet<RangeId>) {
        let end = group.shared.machine.lock().ended().cloned();
        let Some(End {
            heirs: successors, ..
        }) = end.filter(|end| end.joined.is_empty())
        else {
            return;
        };
        let is_missing = |successor: &wire::Heir| {
            wanted.contains(&RangeId(successor.range))
                && matches!(self.engine.has_range(successor.range), Ok(false))
        };
        poll_until(Instant::now() + SUCCESSOR_CREATION_WAIT_MAX, || {
            !successors.iter().all(is_missing)
        })
        .await;
    }

    pub(crate) fn record_ended(&self, range: RangeId) {
        let mut ended = self.ended.lock();
        if !ended.insert(range) {
            return;
        }
        let ended = ended.clone();
        self.catalog.send_if_modified(|known| {
            if known.range(range).is_none() {
                return false;
            }
            match CatalogView::with_ended(known.wire().clone(), &ended) {
                Ok(view) => *known = Arc::new(view),
                Err(error) => tracing::error!(%error, "ignoring invalid catalog"),
            }
            true
        });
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
        self.record_ended(range);
        let view = {
            let _opening = self.opening.lock().await;
            let view = self.catalog.borrow().clone();
            if let Err(error) = self.open_successors(&view).await {
                // The next reconciliation opens them.
                tracing::warn!(%range, %error, "failed to open successor ranges");
            }
            view
        };
        let if_leader = |range: RangeId| self.group(range).filter(|parent| parent.is_leader());
        if let Some(parent) = if_leader(range) {
            // Followers must learn that the end is committed. Losing the heartbeat only causes a short delay.
            parent.replication.commit_demand.raise();
            let _ = parent.raft.trigger().heartbeat().await;
        }
        let successors = view.range(range).into_iter();
        for successor in successors.flat_map(|(_, parent)| parent.lineage.successors.clone()) {
            let parents = view
                .range(successor)
                .map(|(_, successor)| &successor.lineage.parents);
            // After a merge, the left range's leader campaigns.
            let first = parents.and_then(|parents| parents.first().copied());
            if let (Some(parent), Some(successor)) =
                (first.and_then(if_leader), self.group(successor))
            {
                tokio::spawn(campaign(successor, parent.pace.majority_round_trip()));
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
                self.open_group(view, range, &successor.interval, &[])
                    .await?;
            }
        }
        Ok(())
    }

    /// Takes the next step for ranges that this node leads and that are about to end or have just started.
    pub(crate) fn advance_splits(self: &Arc<Self>, view: &CatalogView) {
        for range in view.splitting() {
            let (Some(group), Some((_, known))) = (self.group(*range), view.range(*range)) else {
                continue;
            };
            // Wake the group: an idle range may have no leader.
            group.wake_by_leader();
            if !known.lineage.successors.is_empty() {
                group.flush_ahead();
            }
            if group.leader_term().is_none() || group.move_state.is_busy.load(Ordering::Relaxed) {
                continue;
            }
            if let Some(merge) = &known.lineage.merge {
                self.prepare_merge(&group, view, (known, merge));
            } else if !known.lineage.successors.is_empty() {
                self.end_range(&group, view, known);
            } else if !known.lineage.has_started
                && group.has_own_entry()
                // The eventual store must take over the parents' data before they are removed.
                && self.eventual.get().is_none_or(|it| it.has_inherited(*range))
                && !self.awaits_follower(&group, view)
            {
                let range = *range;
                let mark_started = move |base: &wire::Catalog| with_successor_started(base, range);
                self.update_catalog_in_background(&group, Box::new(mark_started));
            }
        }
    }

    /// Whether a healthy follower may still be applying the log of `successor`'s parent. If the catalog dropped
    /// the parent now, that follower would delete its data and need a snapshot. The successor serves meanwhile.
    fn awaits_follower(&self, successor: &Group, view: &CatalogView) -> bool {
        let mut missing: Vec<NodeId> = successor.raft.voter_ids().map(node_of).collect();
        missing.retain(|node| *node != self.node && !successor.replication.has_responded(*node));
        let is_any_healthy = missing.iter().any(|node| self.is_healthy(*node));
        // In earlier versions, a follower that cannot reach the end itself waits for the parent to be dropped.
        view.cluster_version() >= SKIPPED_SPLITS_VERSION
            && !missing.is_empty()
            && successor.split_state.should_await_followers(is_any_healthy)
    }

    /// Proposes the range's end, once the other nodes expect it and the membership is stable.
    fn end_range(self: &Arc<Self>, group: &Arc<Group>, view: &CatalogView, range: &RangeView) {
        let peers = self.peers();
        let knows = |epoch: u64, peer: NodeId| {
            let peers = self.inbound.peers.lock();
            let known = peers.get(&peer).map_or(0, |peer| peer.catalog_epoch);
            known >= epoch || !self.inbound.is_alive(peer)
        };
        let all_know = |epoch| peers.iter().all(|peer| knows(epoch, *peer));
        let (voters, _) = group.next_voters();
        let is_due = group.split_state.is_due(view.epoch(), all_know);
        let is_drained = self.eventual.get().is_none_or(|it| it.is_drained(range.id));
        if group.has_ended() || !is_due || !is_drained || !group.has_voters(&voters) {
            return;
        }
        let successors = range.lineage.successors.iter();
        let parents = successors
            .clone()
            .find_map(|successor| view.merge_parents(*successor));
        let successors = successors.filter_map(|successor| view.range(*successor));
        let successors = successors.map(|(_, successor)| wire::Heir {
            range: successor.id.0,
            start: successor.interval.start.clone(),
            end: successor.interval.end.clone(),
        });
        let end = End {
            heirs: successors.collect(),
            members: parents.iter().flat_map(|_| voters.clone()).collect(),
            joined: parents.iter().flatten().map(|parent| parent.0).collect(),
        };
        self.spawn_step(group, |inner, group| async move {
            let nodes = voters.iter().copied().map(node_of);
            let followers = nodes.filter(|node| *node != inner.node);
            let followers: Vec<_> = followers.collect();
            group
                .await_flushed(&followers, |node| inner.inbound.is_alive(node))
                .await;
            let command = Command {
                operation: Some(command::Operation::End(end)),
                ..Command::default()
            };
            if let Err(error) = group.propose(command, Instant::now() + END_TIMEOUT).await {
                tracing::debug!(range = %group.range, %error, "failed to propose the end of the range");
            }
        });
    }
}

fn pending_successors(view: &CatalogView) -> impl Iterator<Item = (RangeId, &RangeView)> {
    let found = view
        .splitting()
        .iter()
        .filter_map(|range| view.range(*range));
    let successors = found.filter(|(_, range)| !range.lineage.parents.is_empty());
    successors.map(|(_, range)| (range.id, range))
}

/// Campaigns until the successor has a leader. It runs on the parent's leader, where clients will look first.
/// `round_trip` is the time to the nearest majority.
async fn campaign(successor: Arc<Group>, round_trip: Duration) {
    let until = Instant::now() + CAMPAIGN_MAX;
    while successor.leader().is_none() && Instant::now() < until {
        if successor.raft.trigger().elect(false).await.is_err() {
            return;
        }
        tokio::time::sleep(CAMPAIGN_PAUSE + 2 * round_trip).await;
    }
}

async fn poll_until(until: Instant, predicate: impl Fn() -> bool) {
    while !predicate() && Instant::now() < until {
        tokio::time::sleep_until(until.min(Instant::now() + SUCCESSOR_POLL_INTERVAL)).await;
    }
}

impl Group {
    /// If the range has ended in a merge, returns its neighbour and the merged range.
    pub fn merge_result(&self) -> Option<(RangeId, RangeId)> {
        let machine = self.shared.machine.lock();
        let end = machine.ended()?;
        let neighbour = end.joined.iter().find(|id| **id != self.range.0)?;
        Some((RangeId(*neighbour), RangeId(end.heirs.first()?.range)))
    }

    /// Whether this leader has committed an entry in its own term, which proves that a majority has the
    /// range.
    fn has_own_entry(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let applied = metrics.last_applied.as_ref();
        applied.is_some_and(|id| log_id_term(id) == metrics.current_term && id.index > 0)
    }
}
