//! Closes finished incarnations. A clock lists every incarnation that has written. The gaps of a finished one
//! will never be filled, and recording that ("closed below") takes a few bytes for all incarnations of a disk
//! together.
//!
//! An incarnation may be closed once no node, including those that are unreachable now, holds a hint from it,
//! and a full repair of all primaries has completed after that. All its acknowledged writes are then on all
//! primaries. The primary with the lowest ID closes it; the others learn that from its clock. An incarnation
//! of a node that has left the cluster stays open, because no node can confirm that it has ended.
//!
//! In a `mixed` range the leader closes incarnations through the log: it repairs with all other primaries,
//! absorbs all its rows, and then commits an entry that closes them. From that entry on, the committed state
//! has all their acknowledged writes. Each primary closes them in its overlay's clock independently, once the
//! committed state *on its own disk* has done so, and in the same step joins that state into all rows.
//! Otherwise a row that lacks a value would mark it as dead.
//!
//! A `mixed` range also closes the gaps of a running incarnation, up to the counter that its node reported.
//! An aborted merge leaves such gaps (`merging`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_proto::internal::{
    StartsAsked, StartsHeld, eventual_request::Request, eventual_response::Response, starts_held,
};
use quorate_types::NodeId;
use quorate_types::causal::{Actor, Clock, Dot, Dots};
use quorate_types::planted::{Bug, is_planted};
use tokio::time::Instant;

use crate::anti_entropy::repair::Repairer;
use crate::error::EventualError;
use crate::mixed::merging::hinted;
use crate::node::{Inner, settle_all};
use crate::replica::Replica;
use crate::replica::log_entry::Step;
use crate::seam::{PeerFailure, Proposal, RangePlacement};

/// Timeout for a node to report its incarnation and hints.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for committing one entry.
const DECIDE_TIMEOUT: Duration = Duration::from_secs(5);
/// After this many rounds of repair between one primary and all others, each has every write that any had.
const REPAIR_ROUNDS: usize = 2;

/// For each disk, the lowest incarnation that must stay open.
type Open = BTreeMap<u64, u32>;

impl Inner {
    /// Closes finished incarnations in all ranges for which this node is responsible.
    pub(crate) async fn close_all(&self) {
        for replica in self.all_replicas() {
            let Ok(place) = self.place(replica.range) else {
                continue;
            };
            if !place.holders.is_primary(self.node) {
                continue;
            }
            if let Err(error) = self.close_rows(&replica).await {
                tracing::debug!(range = %replica.range, %error, "failed to close overlay dots");
            }
            let closes = self.is_to_close(&replica, &place);
            if !closes || !replica.is_filled() || !has_old_starts(&self.taken_in(&replica)) {
                continue;
            }
            if let Err(error) = self.close_starts(&replica, &place).await {
                tracing::debug!(range = %replica.range, %error, "failed to close incarnations");
            }
        }
    }

    fn is_to_close(&self, replica: &Replica, place: &RangePlacement) -> bool {
        if replica.has_log() {
            self.committed_state.leader(replica.range) == Some(self.node)
        } else {
            place.holders.primaries.iter().min() == Some(&self.node)
        }
    }

    /// The union of the dots that this replica and its log have received.
    fn taken_in(&self, replica: &Replica) -> Dots {
        let mut dots = replica.clock().dots().clone();
        if let Some((committed, _)) = self.committed_state.taken_in(replica.range) {
            dots.union(&committed);
        }
        dots
    }

    /// Closes in the overlay's clock the dots that the log has closed.
    async fn close_rows(&self, replica: &Replica) -> Result<(), EventualError> {
        let Some((committed, index)) = self.committed_state.taken_in(replica.range) else {
            return Ok(());
        };
        let clock = replica.clock();
        let mut names = Clock::default();
        for (disk, start) in committed.closed() {
            names.close(disk, start);
        }
        for (actor, _) in clock.gaps().filter(|(actor, _)| *actor != Actor::LOG) {
            names.merge_base(&committed.of_actor(actor));
        }
        let is_known = names.dots().is_within(clock.dots());
        // The closing must be on disk first: after a crash, rows are seeded from the durable committed state.
        if is_known || !Repairer::new(self).knows_on_disk(replica, index).await {
            return Ok(());
        }
        replica.close_beside_log(&names)?.wait().await?;
        settle_all(replica).await
    }

    async fn close_starts(
        &self,
        replica: &Arc<Replica>,
        place: &RangePlacement,
    ) -> Result<(), EventualError> {
        let held = self.ask_all(replica, place, 0).await?;
        self.compare_with_all(replica, place).await?;
        let taken_in = self.taken_in(replica);
        let is_old = |(disk, start): &(u64, u32)| {
            let mut actors = taken_in.actors();
            actors.any(|(actor, _)| actor.disk == *disk && actor.start < *start)
        };
        let open = open_starts(&held, place).into_iter();
        let starts: Vec<_> = open.filter(is_old).collect();
        if !starts.is_empty() {
            self.counts.starts_closed.fetch_add(1, Ordering::Relaxed);
        }
        if !replica.has_log() {
            if starts.is_empty() {
                return Ok(());
            }
            return replica.do_step(&Step::Close { starts })?.wait().await;
        }
        let mut names = Clock::of(unused_names(&held, &taken_in));
        for (disk, start) in starts {
            names.close(disk, start);
        }
        if names.dots().is_empty() {
            return Ok(());
        }
        self.close_by_log(replica, names.dots()).await
    }

    /// Repairs with all other primaries, so that this replica has every write that any had when this was
    /// called.
    pub(crate) async fn compare_with_all(
        &self,
        replica: &Arc<Replica>,
        place: &RangePlacement,
    ) -> Result<(), EventualError> {
        let others = place.holders.primaries.iter();
        let others: Vec<NodeId> = others.copied().filter(|node| *node != self.node).collect();
        for _ in 0..REPAIR_ROUNDS {
            for node in &others {
                if !is_planted(Bug::CloseBeforeRepair) {
                    Repairer::new(self).repair_with(replica, *node).await?;
                }
            }
        }
        if self.place(replica.range)?.holders != place.holders {
            return Err(EventualError::Peer("the primaries have changed".to_owned()));
        }
        Ok(())
    }

    /// Absorbs all rows of this replica, which must have been repaired with all primaries, and then commits
    /// an entry that closes `names`.
    pub(crate) async fn close_by_log(
        &self,
        replica: &Replica,
        names: &Dots,
    ) -> Result<(), EventualError> {
        let mut rows = replica.unabsorbed()?;
        if is_planted(Bug::CloseUnabsorbed) {
            rows.clear();
        }
        for items in self.entries_of(replica.range, rows)? {
            self.have_committed(replica, Proposal::Absorb { items, base: None })
                .await?;
        }
        let (items, base) = (Vec::new(), Some(names.to_bytes()));
        self.have_committed(replica, Proposal::Absorb { items, base })
            .await
    }

    async fn have_committed(
        &self,
        replica: &Replica,
        proposal: Proposal,
    ) -> Result<(), EventualError> {
        let deadline = Instant::now() + DECIDE_TIMEOUT;
        let committed = self
            .committed_state
            .decide(replica.range, proposal, deadline);
        committed.await.map(drop)
    }

    /// Asks every node for its incarnation, its counter, and its lowest hinted dots. `merge`: the number of
    /// the merge being prepared, or 0.
    pub(crate) async fn ask_all(
        &self,
        replica: &Replica,
        place: &RangePlacement,
        merge: u64,
    ) -> Result<Vec<(NodeId, StartsHeld)>, EventualError> {
        let holders = &place.holders;
        let mut all = Vec::new();
        for node in holders.primaries.iter().chain(&holders.stand_ins).copied() {
            let mut held = if node == self.node {
                self.starts_held(replica, true, merge)?
            } else {
                let request = Request::StartsAsked(StartsAsked { merge });
                match self.ask(node, replica.range, request, ASK_TIMEOUT).await? {
                    Response::StartsHeld(held) => held,
                    _ => return Err(PeerFailure::NoAnswer(node).into()),
                }
            };
            if is_planted(Bug::CloseDespiteHints) {
                held.hinted.clear();
            }
            if held.is_leaving {
                return Err(EventualError::Peer(format!(
                    "{node} has not finished its handoff"
                )));
            }
            all.push((node, held));
        }
        Ok(all)
    }

    /// This node's response to `ask_all`.
    pub(crate) fn starts_held(
        &self,
        replica: &Replica,
        primary: bool,
        merge: u64,
    ) -> Result<StartsHeld, EventualError> {
        // Read the counter before the hints: every dot issued by then is in a hint or on the primaries.
        let count = if merge == 0 {
            let merging = || EventualError::Peer("the range is being merged".to_owned());
            replica.own_counter().ok_or_else(merging)?
        } else {
            self.count_together(replica, merge)?
        };
        let hinted = replica
            .with_hints(crate::replica::hints::Hints::lowest)
            .into_iter();
        let hinted = hinted.map(|dot| starts_held::Hinted {
            disk: dot.actor.disk,
            start: dot.actor.start,
            count: dot.counter,
        });
        Ok(StartsHeld {
            start: self.actor().start,
            count,
            hinted: hinted.collect(),
            // The leftovers of an ended range may still contain writes of this one.
            is_leaving: !primary && replica.is_filled() || self.has_former(),
        })
    }
}

/// The lowest incarnation of each disk that is running or has hints.
fn open_starts(held: &[(NodeId, StartsHeld)], place: &RangePlacement) -> Open {
    let own = held.iter().map(|(node, held)| (node.0, held.start));
    let hinted = hinted(held).map(|dot| (dot.actor.disk, dot.actor.start));
    let mut open = Open::new();
    for (disk, start) in hinted.chain(own) {
        let lowest = open.entry(disk).or_insert(start);
        *lowest = start.min(*lowest);
    }
    // If a hinted disk's node has left the cluster, its last incarnation is unknown.
    open.retain(|disk, _| place.holders.is_present(NodeId(*disk)));
    open
}

/// All issued dots of the running incarnations that still have gaps after a full repair, provided that no
/// hint can fill those gaps.
fn unused_names(held: &[(NodeId, StartsHeld)], taken_in: &Dots) -> Dots {
    let mut names = Dots::new();
    for (node, told) in held {
        let (disk, start) = (node.0, told.start);
        let last = Dot::new(Actor { disk, start }, told.count);
        let counters = taken_in.counters(last.actor);
        let has_gaps = counters.is_some_and(|all| all.gapless() < all.top().min(last.counter));
        if has_gaps && !hinted(held).any(|dot| dot.actor.disk == disk && dot <= last) {
            names.union(&Dots::up_to(last.actor, last.counter));
        }
    }
    names
}

/// Whether there may be anything to close: two incarnations of one disk, or one with gaps.
fn has_old_starts(taken_in: &Dots) -> bool {
    let disks: Vec<u64> = taken_in.actors().map(|(actor, _)| actor.disk).collect();
    let mut counters = taken_in.actors().map(|(_, counters)| counters);
    // Actors are sorted by disk.
    disks.windows(2).any(|pair| pair[0] == pair[1])
        || counters.any(|counters| counters.gapless() != counters.top())
}
