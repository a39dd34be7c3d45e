//! The node's clock: the local [`Clock`], corrected by the other nodes' clocks if it is far off,
//! and made strictly increasing.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use quorate_types::limits::CLOCK_OFFSET_MAX;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{HybridClock, NodeId, Timestamp};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::clock_offsets::{ClockEstimate, Offset, PeerClocks, Sample, exceeds_max_offset};
use crate::environment::Clock;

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
    conservative: AtomicI64,
    has_estimate: AtomicBool,
    /// See [`PeerClocks::max_offset`].
    max_offset: AtomicU64,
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
            conservative: AtomicI64::new(0),
            has_estimate: AtomicBool::new(false),
            max_offset: AtomicU64::new(0),
        }
    }

    /// This node's uncorrected time, which other nodes compare with theirs.
    pub fn local_now(&self) -> Timestamp {
        let (now, base) = self.read_clock();
        if exceeds_max_offset(base - self.base.load(Ordering::Relaxed)) {
            self.handle_jump(base);
        }
        now
    }

    /// The time that most nodes agree on.
    pub fn now(&self) -> Timestamp {
        let local_now = self.local_now();
        Timestamp(
            local_now
                .0
                .saturating_add_signed(self.correction.load(Ordering::Relaxed)),
        )
    }

    /// A time that at least half of the nodes have reached, for actions that must not happen early.
    /// `None` if the node has peers but knows none of their clocks yet.
    pub fn conservative_now(&self, has_peers: bool) -> Option<Timestamp> {
        let local_now = self.local_now();
        let has_estimate = !has_peers || self.has_estimate.load(Ordering::Relaxed);
        let conservative = self.conservative.load(Ordering::Relaxed);
        has_estimate.then(|| Timestamp(local_now.0.saturating_add_signed(conservative)))
    }

    /// A timestamp greater than all earlier ones of this node, except those issued while its clock
    /// was far ahead and not yet corrected.
    pub fn tick(&self) -> Timestamp {
        let now = self.now();
        let mut hybrid = self.hybrid.lock();
        if hybrid.last() > now.saturating_add(CLOCK_OFFSET_MAX) {
            *hybrid = HybridClock::resume(now, CLOCK_OFFSET_MAX);
        }
        hybrid.tick(now)
    }

    /// Records the clock in a peer's heartbeat. The peer read it no earlier than `not_before`, if the
    /// heartbeat completed a round trip.
    pub fn record_heartbeat(&self, peer: NodeId, clock: Timestamp, not_before: Option<Instant>) {
        // In this order, a pause between the two readings only widens the interval.
        let difference = clock.0.wrapping_sub(self.local_now().0).cast_signed();
        let sample = Sample {
            difference,
            round_trip: not_before.map(|at| at.elapsed()),
            received: self.origin.elapsed(),
        };
        let mut peers = self.peers.lock();
        peers.record(peer, sample);
        self.cache_estimate(&peers);
    }

    /// Call frequently. Tracks gradual adjustments of the local clock, forgets former peers, and
    /// returns the current verdict on this clock.
    pub fn refresh(&self, peers: &[NodeId]) -> ClockEstimate {
        self.local_now();
        let mut peer_clocks = self.peers.lock();
        self.base.store(self.read_clock().1, Ordering::Relaxed);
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

    fn read_clock(&self) -> (Timestamp, i64) {
        let now = self.clock.now();
        let elapsed_micros = self.origin.elapsed().as_micros() as u64;
        (now, now.0.wrapping_sub(elapsed_micros).cast_signed())
    }

    /// Compensates a clock jump, using the peers' earlier offsets until new heartbeats arrive.
    fn handle_jump(&self, base: i64) {
        let mut peers = self.peers.lock();
        let jump_micros = base - self.base.swap(base, Ordering::Relaxed);
        if exceeds_max_offset(jump_micros) {
            tracing::warn!(by_ms = jump_micros / 1_000, "this node's clock has jumped");
            peers.on_local_jump(jump_micros, self.origin.elapsed());
            self.cache_estimate(&peers);
        }
    }

    fn cache_estimate(&self, peers: &PeerClocks) -> ClockEstimate {
        let estimate = peers.clock_estimate();
        self.correction
            .store(estimate.correction, Ordering::Relaxed);
        self.conservative
            .store(estimate.conservative, Ordering::Relaxed);
        self.max_offset.store(peers.max_offset(), Ordering::Relaxed);
        self.has_estimate
            .store(peers.has_samples(), Ordering::Relaxed);
        estimate
    }
}
