//! A range's way to its end, and its heirs' to their first entry: what leaders do about splits that the
//! catalog has begun. The catalog's part is in [`quorate_cluster::splits`].
//!
//! Whoever leads a range takes its next step; who leads after this node finds in the catalog and in the
//! log how far it is.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use quorate_cluster::catalog::{CatalogView, RangeView};
use quorate_cluster::splits::with_heir_begun;
use quorate_proto::internal as wire;
use quorate_proto::internal::{Command, End, command};
use quorate_types::{NodeId, RangeId};
use tokio::time::Instant;

use crate::consensus::state_machine::EndHook;
use crate::consensus::types::log_id_term;
use crate::group::Group;
use crate::node::{Inner, RaftNode, StartError};

/// A range ends so long after all nodes in reach know that it will: requests that were under way
/// before are over by then, and all others find its heirs by themselves.
const NOTICE: Duration = Duration::from_millis(300);
/// Nodes that do not learn of it are not waited for any longer.
const NOTICE_MAX: Duration = Duration::from_secs(3);
/// A range that has more in memory flushes before it ends, for so long at the most.
const FLUSH_AHEAD_BYTES: usize = 128 << 10;
const FLUSH_AHEAD_MAX: Duration = Duration::from_secs(2);
const FLUSH_AHEAD_PAUSE: Duration = Duration::from_millis(25);
const END_TIMEOUT: Duration = Duration::from_secs(2);
/// An attempt to lead an heir is given so long, and two round trips. The next one voids its votes.
const CAMPAIGN_PAUSE: Duration = Duration::from_millis(100);
/// How long a request waits for an heir's leader before it asks others: this node may be the last to begin it.
const LEADER_WAIT_MAX: Duration = Duration::from_millis(50);
/// How long a message of another replica waits for an heir to begin here.
const MESSAGE_WAIT_MAX: Duration = Duration::from_millis(200);
/// How long a range that has ended is kept open for its heirs to begin.
const BEGIN_MAX: Duration = Duration::from_secs(2);
/// How often those who wait for an heir look at it.
const HEIR_LOOK: Duration = Duration::from_millis(2);
const CAMPAIGN_MAX: Duration = Duration::from_secs(2);

/// What a leader remembers of its range's end.
#[derive(Default)]
pub(crate) struct SplitState {
    /// The catalog by which it was first known, since when, and since when all nodes know.
    noticed: Mutex<Option<Notice>>,
}

#[derive(Clone, Copy)]
struct Notice {
    epoch: u64,
    since: Instant,
    all_since: Option<Instant>,
}

impl SplitState {
    /// Whether the others have had time to hear of it. `all_know`: those in reach have a catalog of this
    /// epoch.
    fn is_due(&self, epoch: u64, all_know: impl Fn(u64) -> bool) -> bool {
        let mut noticed = self.noticed.lock();
        let now = Instant::now();
        let notice = noticed.get_or_insert(Notice {
            epoch,
            since: now,
            all_since: None,
        });
        if notice.all_since.is_none() && all_know(notice.epoch) {
            notice.all_since = Some(now);
        }
        notice
            .all_since
            .is_some_and(|since| since.elapsed() >= NOTICE)
            || notice.since.elapsed() >= NOTICE_MAX
    }
}

impl RaftNode {
    /// Takes note that a range has ended, as another node says: the ranges that have its keys serve
    /// them from now on, as far as they are known here.
    pub fn note_ended(&self, range: RangeId) {
        let view = self.inner.catalog.borrow().clone();
        let heirs = view.range(range).into_iter();
        let mut heirs = heirs.flat_map(|(_, known)| &known.lineage.heirs);
        // Of two that are joined both have.
        let joined = heirs.find_map(|heir| view.joins(*heir));
        for ended in joined.into_iter().flatten().chain([range]) {
            self.inner.note_ended(ended);
        }
    }

    /// A request's pause between two rounds over a range's replicas, which ends by `deadline`. Where the
    /// range is about to begin here, it lasts until that has a leader, or a moment at the most: asking
    /// around would only take processors from those who begin it.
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
        let is_led = || self.group(range).is_some_and(|it| it.leader().is_some());
        if !is_led() && self.inner.expects_heir(range) {
            look_until(after(LEADER_WAIT_MAX), is_led).await;
        } else {
            tokio::time::sleep_until(after(pause)).await;
        }
    }
}

impl Inner {
    /// Whether a range is an heir whose split or merge is not over, with a replica here.
    pub(crate) fn expects_heir(&self, range: RangeId) -> bool {
        let view = self.catalog.borrow();
        heirs_in(&view).any(|(heir, _)| heir == range) && view.part_of(range, self.node).is_some()
    }

    /// Waits a moment for the replica of an heir to open.
    pub(crate) async fn await_heir(&self, range: RangeId) {
        let until = Instant::now() + MESSAGE_WAIT_MAX;
        look_until(until, || self.group(range).is_some()).await;
    }

    /// Lets a replica that has come to a split give its keys to the heirs before it is closed, if all of
    /// them are `wanted` here: they would have to be copied from another node.
    pub(crate) async fn await_handed_down(&self, group: &Group, wanted: &BTreeSet<RangeId>) {
        let end = group.shared.machine.lock().ended().cloned();
        let Some(End { heirs, .. }) = end.filter(|end| end.joined.is_empty()) else {
            return;
        };
        let is_missing = |heir: &wire::Heir| {
            wanted.contains(&RangeId(heir.range))
                && matches!(self.engine.has_range(heir.range), Ok(false))
        };
        look_until(Instant::now() + BEGIN_MAX, || !heirs.iter().all(is_missing)).await;
    }

    pub(crate) fn note_ended(&self, range: RangeId) {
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
                Err(error) => tracing::error!(%error, "a catalog that cannot be used"),
            }
            true
        });
    }

    /// What follows on this node once a range has ended here.
    pub(crate) fn end_hook(self: &Arc<Self>, range: RangeId) -> EndHook {
        let weak = Arc::downgrade(self);
        Box::new(move || {
            if let Some(inner) = weak.upgrade() {
                tokio::spawn(inner.go_on_in_heirs(range));
            }
        })
    }

    async fn go_on_in_heirs(self: Arc<Self>, range: RangeId) {
        tracing::info!(%range, "a range has ended here, and others have its keys");
        self.note_ended(range);
        let view = {
            let _opening = self.opening.lock().await;
            let view = self.catalog.borrow().clone();
            if let Err(error) = self.open_heirs(&view).await {
                // The next look at the catalog opens them.
                tracing::warn!(%range, %error, "heirs are not open yet");
            }
            view
        };
        let leads = |range: RangeId| self.group(range).filter(|parent| parent.is_leader());
        if let Some(parent) = leads(range) {
            // The others come to the end with what they hear next. If it is lost, so is a moment.
            let _ = parent.raft.trigger().heartbeat().await;
        }
        let heirs = view.range(range).into_iter();
        for heir in heirs.flat_map(|(_, parent)| parent.lineage.heirs.clone()) {
            let parents = view.range(heir).map(|(_, heir)| &heir.lineage.parents);
            // Of two that are joined the left one's leader goes on.
            let first = parents.and_then(|parents| parents.first().copied());
            if let (Some(parent), Some(heir)) = (first.and_then(leads), self.group(heir)) {
                tokio::spawn(campaign(heir, parent.pace.majority()));
            }
        }
    }

    /// Opens the heirs that have begun here, while others may still come to their parents' end.
    pub(crate) async fn open_heirs(self: &Arc<Self>, view: &CatalogView) -> Result<(), StartError> {
        for (range, heir) in heirs_in(view) {
            if let Some(parents) = view.joins(range) {
                self.join_ranges(heir, parents).await?;
            }
            let stored = self.engine.has_range(range.0);
            let has_begun = stored.map_err(|source| StartError::Engine { range, source })?;
            if has_begun && view.part_of(range, self.node).is_some() {
                self.open_group(view, range, &heir.interval, &[]).await?;
            }
        }
        Ok(())
    }

    /// The next steps of ranges that are led here, and are to end or have just begun.
    pub(crate) fn carry_on_splits(self: &Arc<Self>, view: &CatalogView) {
        for range in view.splitting() {
            let (Some(group), Some((_, known))) = (self.group(*range), view.range(*range)) else {
                continue;
            };
            // Nobody may use the range otherwise, and then nobody may lead it.
            group.wake_by_leader();
            if !known.lineage.heirs.is_empty() {
                group.flush_ahead();
            }
            if group.leads_in().is_none() || group.moving.is_busy.load(Ordering::Relaxed) {
                continue;
            }
            if let Some(merge) = &known.lineage.merge {
                self.prepare_merge(&group, view, (known, merge));
            } else if !known.lineage.heirs.is_empty() {
                self.end_range(&group, view, known);
            } else if !known.lineage.has_begun
                && group.has_own_entry()
                // Once the parents are gone, no eventual store can vouch for theirs.
                && self.eventual.get().is_none_or(|it| it.has_inherited(*range))
            {
                let range = *range;
                let begun = move |base: &wire::Catalog| with_heir_begun(base, range);
                self.change_in_background(&group, Box::new(begun));
            }
        }
    }

    /// Has the log end a range, once all others expect it and its voters are settled.
    fn end_range(self: &Arc<Self>, group: &Arc<Group>, view: &CatalogView, range: &RangeView) {
        let peers = self.peers();
        let knows = |epoch: u64, peer: NodeId| {
            let peers = self.inbound.peers.lock();
            let known = peers.get(&peer).map_or(0, |peer| peer.catalog_epoch);
            known >= epoch || !self.inbound.heard_lately(peer)
        };
        let all_know = |epoch| peers.iter().all(|peer| knows(epoch, *peer));
        let (voters, _) = group.next_voters();
        let is_due = group.splitting.is_due(view.epoch(), all_know);
        let is_drained = self.eventual.get().is_none_or(|it| it.is_drained(range.id));
        if group.has_ended() || !is_due || !is_drained || !group.has_voters(&voters) {
            return;
        }
        let heirs = range.lineage.heirs.iter();
        let joined = heirs.clone().find_map(|heir| view.joins(*heir));
        let heirs = heirs.filter_map(|heir| view.range(*heir));
        let heirs = heirs.map(|(_, heir)| wire::Heir {
            range: heir.id.0,
            start: heir.interval.start.clone(),
            end: heir.interval.end.clone(),
        });
        let end = End {
            heirs: heirs.collect(),
            members: joined.iter().flat_map(|_| voters.clone()).collect(),
            joined: joined.iter().flatten().map(|parent| parent.0).collect(),
        };
        self.step(group, |_, group| async move {
            group.await_flushed().await;
            let command = Command {
                operation: Some(command::Operation::End(end)),
                ..Command::default()
            };
            if let Err(error) = group.propose(command, Instant::now() + END_TIMEOUT).await {
                tracing::debug!(range = %group.range, %error, "the range has not ended yet");
            }
        });
    }
}

fn heirs_in(view: &CatalogView) -> impl Iterator<Item = (RangeId, &RangeView)> {
    let found = view
        .splitting()
        .iter()
        .filter_map(|range| view.range(*range));
    let heirs = found.filter(|(_, range)| !range.lineage.parents.is_empty());
    heirs.map(|(_, range)| (range.id, range))
}

/// Has the replica here lead, if nobody does: whoever led the parent, so that clients find it.
/// `round_trip`: to the nearest majority.
async fn campaign(heir: Arc<Group>, round_trip: Duration) {
    let until = Instant::now() + CAMPAIGN_MAX;
    while heir.leader().is_none() && Instant::now() < until {
        if heir.raft.trigger().elect(false).await.is_err() {
            return;
        }
        tokio::time::sleep(CAMPAIGN_PAUSE + 2 * round_trip).await;
    }
}

async fn look_until(until: Instant, is_so: impl Fn() -> bool) {
    while !is_so() && Instant::now() < until {
        tokio::time::sleep_until(until.min(Instant::now() + HEIR_LOOK)).await;
    }
}

impl Group {
    /// Whether little is in memory that the range's end has to wait for: its keys serve nobody meanwhile.
    fn is_flushed_enough(&self) -> bool {
        self.has_ended() || self.table().memory_bytes() < FLUSH_AHEAD_BYTES
    }

    /// Brings to the disk what has come in, while the range still serves.
    fn flush_ahead(self: &Arc<Self>) {
        if !self.is_flushed_enough() {
            let group = self.clone();
            tokio::spawn(async move { group.flush().await });
        }
    }

    /// Waits for that, but not for writers that are faster than the disk.
    async fn await_flushed(&self) {
        let until = Instant::now() + FLUSH_AHEAD_MAX;
        while !self.is_flushed_enough() && Instant::now() < until {
            self.flush().await;
            tokio::time::sleep(FLUSH_AHEAD_PAUSE).await;
        }
    }

    /// Where the log has ended the range to be joined: its neighbour, and their heir.
    pub fn joined(&self) -> Option<(RangeId, RangeId)> {
        let machine = self.shared.machine.lock();
        let end = machine.ended()?;
        let neighbour = end.joined.iter().find(|id| **id != self.range.0)?;
        Some((RangeId(*neighbour), RangeId(end.heirs.first()?.range)))
    }

    /// Whether this leader has committed an entry of its own: then a majority has the range.
    fn has_own_entry(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let applied = metrics.last_applied.as_ref();
        applied.is_some_and(|id| log_id_term(id) == metrics.current_term && id.index > 0)
    }
}
