//! The node's clock: the local [`Clock`], corrected by the other nodes' clocks if it is far off,
//! and made strictly increasing.
//!
//! Revisions never decrease, so they stay ahead of a clock that was set back. The *revision time* then
//! continues from the highest revision on the monotonic clock, and heartbeats spread it to all nodes. It is not
//! stored, so its lead ends as soon as the wall clock passes it, as after a boot in 1970.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use quorate_types::expiry_clock::LEAD_DECAY_DIVISOR;
use quorate_types::limits::CLOCK_OFFSET_MAX;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{ExpiryClock, HybridClock, NodeId, Timestamp, probe};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::clock_offsets::{ClockEstimate, Offset, PeerClocks, Sample, exceeds_max_offset};
use crate::environment::Clock;

/// Higher revisions are ignored, so that sums cannot overflow.
const FLOOR_MAX: Timestamp = Timestamp(1 << 62);

/// One clock for all groups of a node.
#[derive(Debug)]
pub struct NodeClock {
    clock: Arc<dyn Clock>,
    hybrid: Mutex<HybridClock>,
    origin: Instant,
    /// The local clock's time at `origin`, derived from its last reading. Used to detect jumps
    /// immediately.
    base: AtomicI64,
    peers: Mutex<PeerClocks>,
    /// Cached from the last [`ClockEstimate`].
    correction: AtomicI64,
    cautious: AtomicI64,
    /// `base` plus `cautious`. It shows whether a clock reading and `cautious` are from the same side of a jump.
    cautious_base: AtomicI64,
    disagreement: AtomicU64,
    has_estimate: AtomicBool,
    has_peers: AtomicBool,
    /// See [`PeerClocks::max_offset`].
    max_offset: AtomicU64,
    /// [`NodeClock::revision_floor`], extrapolated back to `origin`; 0: no revision is known.
    floor_at_origin: AtomicU64,
}

impl NodeClock {
    /// Wraps `clock`, which is used uncorrected until peers' heartbeats arrive.
    pub fn new(clock: Arc<dyn Clock>) -> NodeClock {
        let base = clock.now().0.cast_signed();
        NodeClock {
            clock,
            hybrid: Mutex::new(HybridClock::new(CLOCK_OFFSET_MAX)),
            origin: Instant::now(),
            base: AtomicI64::new(base),
            peers: Mutex::default(),
            correction: AtomicI64::new(0),
            cautious: AtomicI64::new(0),
            cautious_base: AtomicI64::new(base),
            disagreement: AtomicU64::new(0),
            has_estimate: AtomicBool::new(false),
            has_peers: AtomicBool::new(true),
            max_offset: AtomicU64::new(0),
            floor_at_origin: AtomicU64::new(0),
        }
    }

    /// This node's uncorrected time, which other nodes compare with theirs.
    pub fn local_now(&self) -> Timestamp {
        let (now, base) = self.read_clock();
        if exceeds_max_offset(base - self.base.load(Ordering::Relaxed)) {
            return self.read_and_handle_jump(&mut self.peers.lock()).0;
        }
        now
    }

    /// The revision time: the time that most nodes agree on, unless revisions are ahead of it.
    pub fn now(&self) -> Timestamp {
        self.expiry_clock().now
    }

    /// The revision time and its lead over the wall clock.
    pub fn expiry_clock(&self) -> ExpiryClock {
        let (wall, now) = self.wall_and_revision_time();
        if now == wall || is_planted(Bug::IgnoreFutureRevisions) {
            return wall.into();
        }
        let lead = now.saturating_duration_since(wall);
        ExpiryClock { now, lead }
    }

    /// How far revisions are ahead of the wall clock.
    pub fn revision_lead(&self) -> Duration {
        let (wall, now) = self.wall_and_revision_time();
        now.saturating_duration_since(wall)
    }

    fn wall_and_revision_time(&self) -> (Timestamp, Timestamp) {
        let (mut local_now, mut base) = self.read_clock();
        let mut correction = self.cautious.load(Ordering::Relaxed);
        let expected = self.cautious_base.load(Ordering::Relaxed);
        if exceeds_max_offset(base.saturating_add(correction).saturating_sub(expected)) {
            let mut peers = self.peers.lock();
            (local_now, base) = self.read_and_handle_jump(&mut peers);
            correction = peers.clock_estimate().cautious_correction();
        }
        let elapsed_micros = local_now.0.wrapping_sub(base.cast_unsigned());
        let wall = Timestamp(local_now.0.saturating_add_signed(correction));
        // A read may close a revision that is this far ahead, and must not advance the time by doing so.
        let floor = self.floor_after(elapsed_micros).saturating_sub(CLOCK_OFFSET_MAX);
        (wall, wall.max(floor))
    }

    /// The highest observed revision, plus the time since. Zero if none was observed.
    pub fn revision_floor(&self) -> Timestamp {
        self.floor_after(self.elapsed_micros())
    }

    fn floor_after(&self, elapsed_micros: u64) -> Timestamp {
        match self.floor_at_origin.load(Ordering::Relaxed) {
            0 => Timestamp::ZERO,
            floor => Timestamp(floor + decayed(elapsed_micros)),
        }
    }

    /// Records a committed revision, or a peer's [`NodeClock::revision_floor`]. An unchecked reading
    /// of one wrong clock would move all revisions.
    pub fn observe_revision(&self, revision: Timestamp) {
        let at_origin = revision.0.saturating_sub(decayed(self.elapsed_micros()));
        if revision <= FLOOR_MAX {
            self.floor_at_origin.fetch_max(at_origin, Ordering::Relaxed);
        }
    }

    /// The distance between two halves of the known clocks if it is out of bounds; otherwise zero.
    pub fn disagreement(&self) -> Duration {
        Duration::from_micros(self.disagreement.load(Ordering::Relaxed))
    }

    /// Whether any peer's clock is known.
    pub fn has_estimate(&self) -> bool {
        self.has_estimate.load(Ordering::Acquire)
    }

    /// Whether this clock was compared with a peer's, if there is any peer. It applies only to later readings.
    fn is_compared(&self) -> bool {
        self.has_estimate() || !self.has_peers.load(Ordering::Relaxed)
    }

    /// How long ago `revision` was assigned, apart from [`NodeClock::uncertainty`]. `None` if clocks disagree
    /// or revisions have a lead, because revision time stands still while nodes are stopped.
    pub fn age_of(&self, revision: Timestamp) -> Option<Duration> {
        let (wall, now) = self.wall_and_revision_time();
        let is_known = (now == wall || now <= wall.saturating_add(self.uncertainty(None)))
            && self.disagreement().is_zero();
        is_known.then(|| now.saturating_duration_since(revision))
    }

    /// The wall-clock time that most nodes agree on, or this node's if there is no majority.
    pub fn wall_clock(&self) -> Timestamp {
        let local_now = self.local_now();
        Timestamp(local_now.0.saturating_add_signed(self.correction.load(Ordering::Relaxed)))
    }

    /// A time that at least half of the nodes have reached, for actions that must not happen early.
    /// `None` if the node has peers but knows none of their clocks yet.
    pub fn conservative_now(&self) -> Option<ExpiryClock> {
        let clock = self.is_compared().then(|| self.expiry_clock())?;
        let estimate = self.peers.lock().clock_estimate();
        let shift = estimate.conservative.saturating_sub(estimate.cautious_correction());
        let now = Timestamp(clock.now.0.saturating_add_signed(shift.min(0)));
        Some(ExpiryClock { now, ..clock })
    }

    /// A timestamp greater than all earlier ones of this node, except those issued while its clock
    /// was far ahead and not yet corrected.
    pub fn tick(&self) -> Timestamp {
        let now = self.now();
        let mut hybrid = self.hybrid.lock();
        if hybrid.last() > now.saturating_add(CLOCK_OFFSET_MAX) {
            probe!("clock: hybrid clock set back");
            *hybrid = HybridClock::resume(now, CLOCK_OFFSET_MAX);
        }
        hybrid.tick(now)
    }

    /// Like [`NodeClock::tick`], for a value that no log orders. Its timestamp counts as a revision, so that
    /// it expires on time and later values are newer, even if the clock is set back.
    pub fn tick_for_value(&self) -> Timestamp {
        let is_compared = self.is_compared();
        let timestamp = self.tick();
        if is_compared {
            self.observe_revision(timestamp);
        }
        timestamp
    }

    /// Records the clock in a peer's heartbeat. The peer read it no earlier than `not_before`, if the
    /// heartbeat completed a round trip.
    pub fn record_heartbeat(&self, peer: NodeId, clock: Timestamp, not_before: Option<Instant>) {
        let mut peers = self.peers.lock();
        // In this order, a pause between the two readings only widens the interval.
        let (local_now, _) = self.read_and_handle_jump(&mut peers);
        let difference = clock.0.wrapping_sub(local_now.0).cast_signed();
        let sample = Sample {
            difference,
            round_trip: not_before.map(|at| at.elapsed()),
            received: self.origin.elapsed(),
        };
        peers.record(peer, sample);
        self.cache_estimate(&peers);
    }

    /// Call frequently. Tracks gradual adjustments of the local clock, forgets former peers, and
    /// returns the current verdict on this clock.
    pub fn refresh(&self, peers: &[NodeId]) -> ClockEstimate {
        let mut peer_clocks = self.peers.lock();
        let (_, base) = self.read_and_handle_jump(&mut peer_clocks);
        self.base.store(base, Ordering::Relaxed);
        self.has_peers.store(!peers.is_empty(), Ordering::Relaxed);
        peer_clocks.refresh(peers, self.origin.elapsed());
        self.cache_estimate(&peer_clocks)
    }

    /// Bounds on a peer's clock minus this node's own; `None` if no heartbeat of it has arrived.
    pub fn offset_of(&self, peer: NodeId) -> Option<Offset> {
        self.peers.lock().offset(peer)
    }

    /// Whether the clock of one of `nodes` is certainly more than `bound` from this node's own. `nodes`
    /// is called only if that holds for some peer.
    pub fn is_any_beyond(&self, bound: Duration, nodes: impl FnOnce() -> Vec<NodeId>) -> bool {
        let is_beyond = |micros| Duration::from_micros(micros) > bound;
        if !is_beyond(self.max_offset.load(Ordering::Relaxed))
            || is_planted(Bug::LeaseDespiteWrongClock)
        {
            return false;
        }
        let mut offsets = nodes().into_iter().filter_map(|node| self.offset_of(node));
        offsets.any(|offset| is_beyond(offset.min_magnitude().unsigned_abs()))
    }

    /// How far the clock that assigns a range's revisions may be ahead of [`NodeClock::now`]:
    /// [`CLOCK_OFFSET_MAX`], or more if the measured offsets do not rule that out. `leader` leads the range.
    pub fn uncertainty(&self, leader: Option<NodeId>) -> Duration {
        let peers = self.peers.lock();
        let estimate = peers.clock_estimate();
        let latest = leader.map_or(estimate.latest, |leader| peers.latest_for_leader(leader));
        let ahead = u64::try_from(latest.saturating_sub(estimate.correction)).unwrap_or(0);
        Duration::from_micros(ahead).max(CLOCK_OFFSET_MAX)
    }

    /// A time that the own clock of every known node has reached.
    pub fn earliest(&self) -> Timestamp {
        let local_now = self.local_now();
        let earliest = self.peers.lock().clock_estimate().earliest;
        Timestamp(local_now.0.saturating_add_signed(earliest))
    }

    fn elapsed_micros(&self) -> u64 {
        self.origin.elapsed().as_micros() as u64
    }

    fn read_clock(&self) -> (Timestamp, i64) {
        let now = self.clock.now();
        (now, now.0.wrapping_sub(self.elapsed_micros()).cast_signed())
    }

    /// Like `read_clock`. Compensates a jump, using the peers' earlier offsets until new heartbeats arrive.
    fn read_and_handle_jump(&self, peers: &mut PeerClocks) -> (Timestamp, i64) {
        let (now, base) = self.read_clock();
        let jump_micros = base - self.base.load(Ordering::Relaxed);
        if exceeds_max_offset(jump_micros) {
            probe!("clock: jump detected");
            tracing::warn!(by_ms = jump_micros / 1_000, "this node's clock has jumped");
            peers.on_local_jump(jump_micros, self.origin.elapsed());
            self.base.store(base, Ordering::Relaxed);
            self.cache_estimate(peers);
        }
        (now, base)
    }

    fn cache_estimate(&self, peers: &PeerClocks) -> ClockEstimate {
        let estimate = peers.clock_estimate();
        self.correction.store(estimate.correction, Ordering::Relaxed);
        let cautious = estimate.cautious_correction();
        let cautious_base = self.base.load(Ordering::Relaxed).saturating_add(cautious);
        self.cautious.store(cautious, Ordering::Relaxed);
        self.cautious_base.store(cautious_base, Ordering::Relaxed);
        self.disagreement.store(estimate.disagreement.unsigned_abs(), Ordering::Relaxed);
        self.max_offset.store(peers.max_offset(), Ordering::Relaxed);
        self.has_estimate.store(peers.has_samples(), Ordering::Release);
        estimate
    }
}

/// The revision time that passes in `micros` while revisions have a lead.
fn decayed(micros: u64) -> u64 {
    micros - micros / u64::from(LEAD_DECAY_DIVISOR)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::environment::{OffsetClock, SystemClock};

    #[test]
    fn no_thread_sees_a_jump_before_its_compensation() {
        const DAY_MICROSECONDS: i64 = 86_400_000_000;
        let local = OffsetClock::default();
        let offset = local.offset_micros();
        let clock = NodeClock::new(Arc::new(local));
        for peer in [NodeId(2), NodeId(3)] {
            clock.record_heartbeat(peer, SystemClock.now(), Some(Instant::now()));
        }
        let latest = SystemClock.now().saturating_add(Duration::from_secs(3_600));
        std::thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    for round in 0..20_000_i64 {
                        offset.store(round % 2 * DAY_MICROSECONDS, Ordering::Relaxed);
                        assert!(clock.now() < latest);
                    }
                });
            }
        });
    }
}
