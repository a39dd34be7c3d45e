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

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_proto::internal::{
    StartsAsked, StartsHeld, eventual_request::Request, eventual_response::Response, starts_held,
};
use quorate_types::causal::{Actor, Clock, Dot, Dots};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{ExpiryClock, NodeId, RangeId, invariant, probe};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::anti_entropy::merging::hinted_dots;
use crate::anti_entropy::repair::Repairer;
use crate::dependencies::{PeerFailure, Proposal, RangePlacement};
use crate::error::EventualError;
use crate::host::Host;
use crate::registry::Replicas;
use crate::replica::hints::Hints;
use crate::replica::log_entry::Step;
use crate::replica::{Phase, Replica};
use crate::timing::BACKGROUND_COMMIT_TIMEOUT;

/// After this many rounds of repair between one primary and all others, each has every write that any had.
const REPAIR_ROUNDS: usize = 2;

/// For each disk, the lowest incarnation that must stay open.
type OpenIncarnations = BTreeMap<u64, u32>;

/// Closes dots that no write will use: those of finished incarnations, those of other ranges after a split
/// (`foreign_dots`), and the old dots of a merge (`merging`). Each begins with a query of all nodes.
pub(crate) struct DotCloser {
    pub(super) host: Arc<Host>,
    pub(super) replicas: Arc<Replicas>,
    repairer: Arc<Repairer>,
    /// The ranges whose foreign dots this incarnation has closed.
    pub(super) without_gaps: Mutex<BTreeSet<RangeId>>,
    /// See [`DotCloser::inherited_dots`].
    pub(super) inherited_dots: Mutex<BTreeMap<RangeId, Dots>>,
    /// The horizon of each `eventual` range that has one; see `tombstones`.
    pub(super) horizons: Mutex<BTreeMap<RangeId, ExpiryClock>>,
    /// How many times incarnations were closed since the node started.
    pub(crate) incarnations_closed: AtomicU64,
}

impl DotCloser {
    pub(crate) fn new(repairer: Arc<Repairer>) -> DotCloser {
        DotCloser {
            host: repairer.host.clone(),
            replicas: repairer.replicas.clone(),
            repairer,
            without_gaps: Mutex::default(),
            inherited_dots: Mutex::default(),
            horizons: Mutex::default(),
            incarnations_closed: AtomicU64::new(0),
        }
    }

    /// Forgets a range that has ended.
    pub(crate) fn forget(&self, range: RangeId) {
        self.without_gaps.lock().remove(&range);
        self.inherited_dots.lock().remove(&range);
        self.horizons.lock().remove(&range);
    }

    /// Closes finished incarnations in all ranges for which this node is responsible.
    pub(crate) async fn close_all(&self) {
        for (replica, placement) in self.replicas.placed() {
            if replica.permits(&placement).leads
                && self.is_responsible(&replica, &placement)
                && has_closable_dots(&self.received_dots(&replica))
                && let Err(error) = self.close_incarnations(&replica, &placement).await
            {
                tracing::debug!(range = %replica.range, %error, "failed to close incarnations");
            }
        }
    }

    /// Brings the clocks of this node's overlays up to their logs. Writes that only the log has carried leave gaps.
    pub(crate) async fn close_overlay_gaps(&self, round: u64) {
        for (replica, placement) in self.replicas.place(self.replicas.due(round)) {
            if replica.permits(&placement).stores_rows
                && let Err(error) = self.close_rows(&replica).await
            {
                tracing::debug!(range = %replica.range, %error, "failed to close overlay dots");
            }
        }
    }

    /// Whether this node is the one that closes dots in a range.
    pub(crate) fn is_responsible(&self, replica: &Replica, placement: &RangePlacement) -> bool {
        if replica.has_log() {
            self.host.committed_state.leader(replica.range) == Some(self.host.node)
        } else {
            placement.holders.primaries.iter().min() == Some(&self.host.node)
        }
    }

    /// The union of the dots that this replica and its log have received.
    pub(crate) fn received_dots(&self, replica: &Replica) -> Dots {
        let mut dots = replica.clock().dots().clone();
        if let Some((committed, _)) = self.host.committed_state.taken_in(replica.range) {
            dots.union(&committed);
        }
        dots
    }

    /// Closes in the overlay's clock the dots that the log has closed.
    async fn close_rows(&self, replica: &Replica) -> Result<(), EventualError> {
        let Some((committed, index)) = self.host.committed_state.taken_in(replica.range) else {
            return Ok(());
        };
        let clock = replica.clock();
        let mut closed_dots = Clock::default();
        for (disk, start) in committed.closed() {
            closed_dots.close(disk, start);
        }
        for (actor, _) in clock.gaps().filter(|(actor, _)| *actor != Actor::LOG) {
            closed_dots.merge_base(&committed.for_actor(actor));
        }
        let is_known = closed_dots.dots().is_subset(clock.dots());
        // The closing must be on disk first: after a crash, rows are seeded from the durable committed state.
        if is_known || !self.repairer.logs.wait_for_durable_log(replica, index).await {
            return Ok(());
        }
        replica.close_overlay_dots(&closed_dots)?.wait().await?;
        replica.settle_all().await
    }

    async fn close_incarnations(
        &self,
        replica: &Arc<Replica>,
        placement: &RangePlacement,
    ) -> Result<(), EventualError> {
        let reports = self.query_incarnations(replica, placement, StartsAsked::default()).await?;
        self.compare_with_all(replica, placement).await?;
        let received_dots = self.received_dots(replica);
        let is_old = |(disk, start): &(u64, u32)| {
            let mut actors = received_dots.actors();
            actors.any(|(actor, _)| actor.disk == *disk && actor.start < *start)
        };
        let open = open_incarnations(&reports, placement).into_iter();
        let incarnations: Vec<_> = open.filter(is_old).collect();
        invariant!(
            reports.len() == placement.holders.members().count(),
            "retiring an incarnation is the last step: every node must have reported its hints"
        );
        invariant!(
            hinted_dots(&reports).all(|Dot { actor, .. }| {
                incarnations.iter().all(|(disk, open)| *disk != actor.disk || *open <= actor.start)
            }),
            "retiring an incarnation is the last step: no node may hold a hint from it"
        );
        if !incarnations.is_empty() {
            probe!("repair: incarnation retired");
            self.incarnations_closed.fetch_add(1, Ordering::Relaxed);
        }
        if !replica.has_log() {
            if incarnations.is_empty() {
                return Ok(());
            }
            return replica.submit_step(&Step::Close { incarnations })?.wait().await;
        }
        let mut closed_dots = Clock::from_dots(unused_dots(&reports, &received_dots));
        for (disk, start) in incarnations {
            closed_dots.close(disk, start);
        }
        if closed_dots.dots().is_empty() {
            return Ok(());
        }
        self.close_through_log(replica, closed_dots.dots()).await
    }

    /// Repairs with all other primaries, so that this replica has every write that any had when this was
    /// called.
    pub(crate) async fn compare_with_all(
        &self,
        replica: &Arc<Replica>,
        placement: &RangePlacement,
    ) -> Result<(), EventualError> {
        let others = self.repairer.other_primaries(replica.range, placement);
        for _ in 0..REPAIR_ROUNDS {
            for node in &others {
                if !is_planted(Bug::CloseBeforeRepair) {
                    self.repairer.repair_with(replica, *node).await?;
                }
            }
        }
        if self.host.placement(replica.range)?.holders != placement.holders {
            return Err(EventualError::Peer("the primaries have changed".to_owned()));
        }
        Ok(())
    }

    /// Absorbs all rows of this replica, which must have been repaired with all primaries, and then commits
    /// an entry that closes `closed_dots`.
    pub(crate) async fn close_through_log(
        &self,
        replica: &Replica,
        closed_dots: &Dots,
    ) -> Result<(), EventualError> {
        invariant!(
            closed_dots.actors().all(|(actor, _)| !actor.is_link()),
            "no clock covers a link's dot before the write has arrived: its actor is never closed"
        );
        if !is_planted(Bug::CloseUnabsorbed) {
            self.absorb_all(replica).await?;
        }
        let (items, base) = (Vec::new(), Some(closed_dots.to_bytes()));
        self.commit_proposal(replica, Proposal::Absorb { items, base }).await
    }

    /// Commits all rows of this replica that the log lacks.
    pub(super) async fn absorb_all(&self, replica: &Replica) -> Result<(), EventualError> {
        for items in self.repairer.logs.split_into_entries(replica.range, replica.unabsorbed()?)? {
            self.commit_proposal(replica, Proposal::Absorb { items, base: None }).await?;
        }
        Ok(())
    }

    pub(super) async fn commit_proposal(
        &self,
        replica: &Replica,
        proposal: Proposal,
    ) -> Result<(), EventualError> {
        let deadline = Instant::now() + BACKGROUND_COMMIT_TIMEOUT;
        let committed = self.host.committed_state.decide(replica.range, proposal, deadline);
        committed.await.map(drop)
    }

    /// Asks every node for its incarnation, its counter, and its lowest hinted dots.
    pub(crate) async fn query_incarnations(
        &self,
        replica: &Replica,
        placement: &RangePlacement,
        request: StartsAsked,
    ) -> Result<Vec<(NodeId, StartsHeld)>, EventualError> {
        if let Some(node) = placement.change.absent.first() {
            return Err(EventualError::Peer(format!("{node} has not finished its handoff")));
        }
        let mut all = Vec::new();
        for node in placement.holders.members().copied() {
            let mut report = if node == self.host.node {
                self.incarnation_report(replica, placement, request)?
            } else {
                let request = Request::StartsAsked(request);
                match self.repairer.transport.call(node, replica.range, request).await? {
                    Response::StartsHeld(report) => report,
                    _ => return Err(PeerFailure::NoResponse(node).into()),
                }
            };
            if is_planted(Bug::CloseDespiteHints) {
                report.hinted.clear();
            }
            if report.is_leaving {
                return Err(EventualError::Peer(format!("{node} has not finished its handoff")));
            }
            all.push((node, report));
        }
        Ok(all)
    }

    /// This node's response to `query_incarnations`.
    pub(crate) fn incarnation_report(
        &self,
        replica: &Replica,
        placement: &RangePlacement,
        request: StartsAsked,
    ) -> Result<StartsHeld, EventualError> {
        // Read the counter before the hints: every dot issued by then is in a hint or on the primaries.
        let mut count = if request.merge == 0 {
            let merging = || EventualError::Peer("the range is being merged".to_owned());
            replica.unshared_counter().ok_or_else(merging)?
        } else {
            self.replicas.share_counter_for_merge(replica, request.merge)?
        };
        // A write leaves transit for the overlay, the log or a hint, so this is read before the hints too.
        let in_transit = replica.lowest_in_transit();
        let mut hinted = replica.with_hints(Hints::lowest);
        match in_transit {
            // A busy node always has some, which must not keep the dots below them open.
            Some(lowest) if request.merge == 0 => {
                count = count.min(lowest.counter - 1);
                hinted.retain(|dot| dot.actor != lowest.actor || *dot < lowest);
            }
            Some(lowest) => hinted.push(lowest),
            None => {}
        }
        let hinted = hinted.into_iter().map(|dot| starts_held::Hinted {
            disk: dot.actor.disk,
            start: dot.actor.start,
            count: dot.counter,
        });
        let dots = request.wants_dots.then(|| {
            let mut dots = replica.with_hints(Hints::dots);
            dots.union(&self.received_dots(replica));
            dots.to_bytes()
        });
        Ok(StartsHeld {
            dots,
            start: self.host.actor().start,
            count,
            hinted: hinted.collect(),
            // The leftovers of an ended range may still contain writes of this one.
            is_leaving: matches!(replica.phase(placement), Phase::Leaving | Phase::Ended)
                || self.replicas.has_ended_replicas(),
        })
    }
}

/// The lowest incarnation of each disk that is running or has hints.
fn open_incarnations(
    reports: &[(NodeId, StartsHeld)],
    placement: &RangePlacement,
) -> OpenIncarnations {
    let own = reports.iter().map(|(node, reports)| (node.0, reports.start));
    let hinted = hinted_dots(reports).map(|dot| (dot.actor.disk, dot.actor.start));
    let mut open = OpenIncarnations::new();
    for (disk, start) in hinted.chain(own) {
        let lowest = open.entry(disk).or_insert(start);
        *lowest = start.min(*lowest);
    }
    // If a hinted disk's node has left the cluster, its last incarnation is unknown.
    open.retain(|disk, _| placement.holders.is_member(NodeId(*disk)));
    open
}

/// All issued dots of the running incarnations that still have gaps after a full repair, provided that no
/// hint can fill those gaps.
fn unused_dots(reports: &[(NodeId, StartsHeld)], received_dots: &Dots) -> Dots {
    let mut closed_dots = Dots::new();
    for (node, report) in reports {
        let (disk, start) = (node.0, report.start);
        let last = Dot::new(Actor { disk, start }, report.count);
        let counters = received_dots.counters(last.actor);
        let has_gaps = counters.is_some_and(|all| all.gapless() < all.top().min(last.counter));
        if has_gaps && !hinted_dots(reports).any(|dot| dot.actor.disk == disk && dot <= last) {
            closed_dots.union(&Dots::up_to(last.actor, last.counter));
        }
    }
    closed_dots
}

/// Whether there may be anything to close: two incarnations of one disk, or one with gaps.
fn has_closable_dots(received_dots: &Dots) -> bool {
    let disks: Vec<u64> = received_dots.actors().map(|(actor, _)| actor.disk).collect();
    let mut counters = received_dots.actors().map(|(_, counters)| counters);
    // Actors are sorted by disk.
    disks.windows(2).any(|pair| pair[0] == pair[1])
        || counters.any(|counters| counters.gapless() != counters.top())
}
