//! The registry of this node's replicas. It opens them on first use, makes them inherit from their ancestors, and
//! removes them.
//!
//! Not here: a replica's state (`replica`), and anything that needs another node.

mod admission;
pub(crate) mod copying;
mod departures;
mod draining;
mod inheritance;
mod shared_counters;
pub(crate) mod takeover;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_storage::disk::DiskMutex;
use quorate_types::causal::Clock;
use quorate_types::causal::MARK_UNABSORBED;
use quorate_types::limits::RANGE_ANCESTORS_MAX;
use quorate_types::{RangeId, invariant};
use tracing_mutex::parkinglot::{Mutex, RwLock};

use crate::attempts::Attempts;
use crate::dependencies::RangePlacement;
use crate::error::EventualError;
use crate::host::Host;
use crate::registry::departures::Departures;
use crate::replica::rows::range_of_store;
use crate::replica::{OpenParams, Replica, TransitBudget};

/// This node's replicas.
pub(crate) struct Replicas {
    host: Arc<Host>,
    attempts: Arc<Attempts>,
    pub(crate) transit_budget: Arc<TransitBudget>,
    open: RwLock<BTreeMap<RangeId, Arc<Replica>>>,
    /// Held while a replica is opened, inherits, or changes its counter.
    opening: DiskMutex<()>,
    departures: Departures,
    /// The ranges that may have pages left for their successors.
    copying: Mutex<BTreeSet<RangeId>>,
    is_stale_disk: AtomicBool,
    /// Whether the hints of all replicas exceeded their limit at the last maintenance round.
    were_hints_full: AtomicBool,
}

fn is_active(replica: &Arc<Replica>) -> bool {
    replica.has_inherited() && !replica.has_ended()
}

impl Replicas {
    pub(crate) fn new(host: Arc<Host>, attempts: Arc<Attempts>) -> Replicas {
        Replicas {
            transit_budget: TransitBudget::new(host.options.memory),
            host,
            attempts,
            open: RwLock::default(),
            opening: DiskMutex::default(),
            departures: Departures::default(),
            copying: Mutex::default(),
            is_stale_disk: AtomicBool::new(false),
            were_hints_full: AtomicBool::new(false),
        }
    }

    /// Opens every replica that the WAL or the engine has data for.
    pub(crate) fn open_stored_replicas(&self) -> Result<(), EventualError> {
        if self.host.peers.former_disks().is_none() {
            return Ok(());
        }
        let stored = self.host.engine.ranges()?.into_iter().map(|(id, _)| id);
        let mut ids: Vec<u64> = stored.chain(self.host.log.groups()).collect();
        ids.sort_unstable();
        ids.dedup();
        let _guard = self.opening.lock();
        for range in ids.into_iter().filter_map(range_of_store) {
            self.get_or_open(range)?;
        }
        Ok(())
    }

    /// This node's replica of a range, opened on first use.
    pub(crate) fn get(&self, range: RangeId) -> Result<Arc<Replica>, EventualError> {
        if self.is_stale_disk.load(Ordering::Relaxed) {
            return Err(EventualError::StaleDisk);
        }
        if self.host.peers.former_disks().is_none() {
            return Err(EventualError::NotAdmitted);
        }
        self.get_on_any_disk(range)
    }

    /// Like [`Replicas::get`], also while this node's disk is barred.
    pub(crate) fn get_on_any_disk(&self, range: RangeId) -> Result<Arc<Replica>, EventualError> {
        if let Some(replica) = self.open.read().get(&range)
            && replica.has_inherited()
        {
            return Ok(replica.clone());
        }
        let _guard = self.opening.lock();
        let replica = self.get_or_open(range)?;
        if !replica.has_inherited() {
            self.complete_inheritance(&replica)?;
        }
        Ok(replica)
    }

    /// This node's replica of a range, if it is open. It may not have inherited its state yet.
    pub(crate) fn get_if_open(&self, range: RangeId) -> Option<Arc<Replica>> {
        self.open.read().get(&range).cloned()
    }

    /// The overlay mark of a range; see [`Replica::mark`]. Opens no replica.
    pub(crate) fn mark(&self, range: RangeId) -> u64 {
        if let Some(replica) = self.open.read().get(&range) {
            return replica.mark();
        }
        let is_empty = self.host.placements.place(range).is_some_and(|placement| {
            placement.ancestors.is_empty() && placement.initial_primaries.contains(&self.host.node)
        });
        if is_empty && self.host.peers.former_disks() == Some(0) { 0 } else { MARK_UNABSORBED }
    }

    /// Whether this node has an open replica of a range.
    pub(crate) fn is_open(&self, range: RangeId) -> bool {
        self.open.read().contains_key(&range)
    }

    /// Returns the replica of a range, opening it if necessary. The caller must hold `opening`.
    fn get_or_open(&self, range: RangeId) -> Result<Arc<Replica>, EventualError> {
        if let Some(replica) = self.open.read().get(&range) {
            return Ok(replica.clone());
        }
        if self.departures.is_dropping(range) {
            return Err(EventualError::Filling(range));
        }
        let served = self.host.placements.place(range);
        let has_inherited = served.as_ref().is_some_and(|placement| placement.ancestors.is_empty());
        let placement = served.or_else(|| self.host.placements.former(range));
        let is_initial_member = placement
            .as_ref()
            .is_some_and(|placement| placement.initial_primaries.contains(&self.host.node));
        // If the catalog has forgotten the range, assume a log, with which replay keeps every row.
        let has_log = placement
            .as_ref()
            .map_or_else(|| self.host.placements.was_dropped(range), |placement| placement.has_log);
        let ancestor_ids = placement.as_ref().map_or(&[][..], |placement| &placement.ancestors);
        let counter = self.last_counter(range, ancestor_ids);
        let opening = OpenParams {
            range,
            actor: self.host.actor(),
            is_initial_member,
            counter,
            committed_state: has_log.then(|| self.host.committed_state.clone()),
            attempts: self.attempts.clone(),
            transit_budget: self.transit_budget.clone(),
            signals: self.host.signals.clone(),
        };
        let replica = Arc::new(Replica::open(opening, &self.host.log, &self.host.engine)?);
        // An earlier incarnation may have promised to share the counter, so assume that it did.
        if let Some(merge) = placement.as_ref().and_then(|placement| placement.merge.as_ref()) {
            self.share_counter(&replica, merge.neighbour);
        }
        if has_inherited {
            replica.set_inherited();
            if replica.is_blank_primary() {
                // It has reported no mark while it was not open, and requests rely on that.
                replica.build_tree_step()?;
                replica.lower_mark()?;
            }
        }
        invariant!(
            replica.counter() >= counter,
            "a dot is valid only in its range: a successor's counter continues above its ancestors'"
        );
        let earlier = self.open.write().insert(range, replica.clone());
        invariant!(earlier.is_none(), "a dot is used once: a range has one replica on a node");
        Ok(replica)
    }

    /// The highest counter that this incarnation may have issued for the keys of a range.
    ///
    /// A node that missed more splits than the catalog records cannot tell which of its ended ranges
    /// was an ancestor. It continues above all of them, because a reused dot would be dropped as a
    /// duplicate.
    fn last_counter(&self, range: RangeId, ancestors: &[RangeId]) -> u64 {
        let counter_of = |range: &RangeId| {
            self.get_if_open(*range)
                .map_or(0, |it| it.counter())
                .max(self.departures.counter(*range))
        };
        let known = ancestors.iter().chain([&range]).map(counter_of).max();
        let known = known.unwrap_or(0);
        if known > 0 || ancestors.len() < RANGE_ANCESTORS_MAX {
            return known;
        }
        let mut ranges = self.departures.counted_ranges();
        ranges.extend(self.open.read().keys());
        let ended = ranges.iter().filter(|one| self.host.placements.was_dropped(**one));
        ended.map(counter_of).max().unwrap_or(0)
    }

    /// All replicas, including those of ranges that have ended.
    pub(crate) fn including_ended(&self) -> Vec<Arc<Replica>> {
        self.open.read().values().cloned().collect()
    }

    /// The replicas that are not idle.
    pub(crate) fn busy(&self) -> Vec<Arc<Replica>> {
        self.open.read().values().filter(|it| !it.is_idle()).cloned().collect()
    }

    /// The replicas that a periodic task visits in this round: those that are not idle, and some of the others.
    pub(crate) fn due(&self, round: u64) -> Vec<Arc<Replica>> {
        let open = self.open.read();
        let has_turn = quorate_timers::turns(open.len(), round);
        open.values().filter(|it| !it.is_idle() || has_turn(it.range.0)).cloned().collect()
    }

    /// The replicas that have inherited their ancestors' state and have not ended on this node.
    pub(crate) fn active(&self) -> Vec<Arc<Replica>> {
        self.including_ended().into_iter().filter(is_active).collect()
    }

    /// The active replicas with their placements. Each is read when the iteration reaches it.
    pub(crate) fn placed(&self) -> impl Iterator<Item = (Arc<Replica>, Arc<RangePlacement>)> {
        self.place(self.including_ended())
    }

    /// As [`Replicas::placed`], for some of the replicas.
    pub(crate) fn place(
        &self,
        replicas: Vec<Arc<Replica>>,
    ) -> impl Iterator<Item = (Arc<Replica>, Arc<RangePlacement>)> {
        let active = replicas.into_iter().filter(is_active);
        active.filter_map(|it| self.host.placements.place(it.range).map(|placed| (it, placed)))
    }

    /// Whether this node still has a replica of any range that has ended.
    pub(crate) fn has_ended_replicas(&self) -> bool {
        let ranges: Vec<RangeId> = self.open.read().keys().copied().collect();
        ranges.into_iter().any(|range| self.host.has_ended(range))
    }

    /// Detects a disk that was rolled back. If a peer's clock contains a later incarnation of this node, or a
    /// dot that this incarnation never issued, this disk is an old copy and must not serve.
    pub(crate) fn check_clock(
        &self,
        replica: &Replica,
        clock: &Clock,
    ) -> Result<(), EventualError> {
        // Dots are issued before they are sent, so a valid clock is never ahead of this counter.
        let last = replica.counter();
        let own = self.host.actor();
        let has_unissued_dots = clock.dots().actors().any(|(actor, counters)| {
            actor.disk == own.disk
                && (actor.start > own.start || actor == own && counters.top() > last)
        });
        let mut closed = clock.dots().closed();
        let has_unissued_dots =
            has_unissued_dots || closed.any(|(disk, start)| disk == own.disk && start > own.start);
        if has_unissued_dots {
            tracing::error!("{}", EventualError::StaleDisk);
            self.is_stale_disk.store(true, Ordering::Relaxed);
            return Err(EventualError::StaleDisk);
        }
        Ok(())
    }
}
