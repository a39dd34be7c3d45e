//! The node's clock: the local [`Clock`], corrected by the other nodes' clocks if it is far off,
//! and made strictly increasing.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_types::limits::CLOCK_OFFSET_MAX;
use quorate_types::{HybridClock, NodeId, Timestamp};
use tokio::time::Instant;

use crate::clock_offsets::{Clocks, Offset, Sample, Verdict, is_far};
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
    peers: Mutex<Clocks>,
    /// Cached from the last [`Verdict`].
    correction: AtomicI64,
    cautious: AtomicI64,
    is_judged: AtomicBool,
    /// See [`Clocks::farthest`].
    farthest: AtomicU64,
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
            is_judged: AtomicBool::new(false),
            farthest: AtomicU64::new(0),
        }
    }

    /// This node's uncorrected time, which other nodes compare with theirs.
    pub fn own(&self) -> Timestamp {
        let (now, base) = self.look();
        if is_far(base - self.base.load(Ordering::Relaxed)) {
            self.take_jump(base);
        }
        now
    }

    /// The time that most nodes agree on.
    pub fn now(&self) -> Timestamp {
        let own = self.own();
        Timestamp(
            own.0
                .saturating_add_signed(self.correction.load(Ordering::Relaxed)),
        )
    }

    /// A time that at least half of the nodes have reached, for actions that must not happen early.
    /// `None` if the node has peers but knows none of their clocks yet.
    pub fn surely(&self, has_peers: bool) -> Option<Timestamp> {
        let own = self.own();
        let is_judged = !has_peers || self.is_judged.load(Ordering::Relaxed);
        let cautious = self.cautious.load(Ordering::Relaxed);
        is_judged.then(|| Timestamp(own.0.saturating_add_signed(cautious)))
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
    pub fn hear(&self, peer: NodeId, clock: Timestamp, not_before: Option<Instant>) {
        // In this order, a pause between the two readings only widens the interval.
        let difference = clock.0.wrapping_sub(self.own().0).cast_signed();
        let sample = Sample {
            difference,
            round_trip: not_before.map(|at| at.elapsed()),
            received: self.origin.elapsed(),
        };
        let mut peers = self.peers.lock();
        peers.hear(peer, sample);
        self.judge(&peers);
    }

    /// Call frequently. Tracks gradual adjustments of the local clock, forgets former peers, and
    /// returns the current verdict on this clock.
    pub fn tend(&self, peers: &[NodeId]) -> Verdict {
        self.own();
        let mut known = self.peers.lock();
        self.base.store(self.look().1, Ordering::Relaxed);
        known.refresh(peers, self.origin.elapsed());
        self.judge(&known)
    }

    /// Bounds on a peer's clock minus this node's own; `None` if no heartbeat of it has arrived.
    pub fn offset_of(&self, peer: NodeId) -> Option<Offset> {
        self.peers.lock().offset(peer)
    }

    /// Whether the clock of one of `nodes` is certainly more than `bound` from this node's own. `nodes`
    /// is called only if that holds for some peer.
    pub fn is_any_beyond(&self, bound: Duration, nodes: impl FnOnce() -> Vec<NodeId>) -> bool {
        let is_beyond = |micros| Duration::from_micros(micros) > bound;
        if !is_beyond(self.farthest.load(Ordering::Relaxed)) {
            return false;
        }
        let mut offsets = nodes().into_iter().filter_map(|node| self.offset_of(node));
        offsets.any(|offset| is_beyond(offset.certain().unsigned_abs()))
    }

    /// How far the clock that assigns a range's revisions may be ahead of [`NodeClock::now`]:
    /// [`CLOCK_OFFSET_MAX`], or more if the measured offsets do not rule that out. `leader` leads the range.
    pub fn uncertainty(&self, leader: Option<NodeId>) -> Duration {
        let peers = self.peers.lock();
        let verdict = peers.verdict();
        let latest = leader.map_or(verdict.latest, |leader| peers.latest_with(leader));
        let ahead = u64::try_from(latest.saturating_sub(verdict.correction)).unwrap_or(0);
        Duration::from_micros(ahead).max(CLOCK_OFFSET_MAX)
    }

    /// A time that the own clock of every known node has reached.
    pub fn earliest(&self) -> Timestamp {
        let own = self.own();
        let earliest = self.peers.lock().verdict().earliest;
        Timestamp(own.0.saturating_add_signed(earliest))
    }

    fn look(&self) -> (Timestamp, i64) {
        let now = self.clock.now();
        let passed = self.origin.elapsed().as_micros() as u64;
        (now, now.0.wrapping_sub(passed).cast_signed())
    }

    /// Compensates a clock jump, using the peers' earlier offsets until new heartbeats arrive.
    fn take_jump(&self, base: i64) {
        let mut peers = self.peers.lock();
        let by = base - self.base.swap(base, Ordering::Relaxed);
        if is_far(by) {
            tracing::warn!(by_ms = by / 1_000, "this node's clock has jumped");
            peers.own_jumped(by, self.origin.elapsed());
            self.judge(&peers);
        }
    }

    fn judge(&self, peers: &Clocks) -> Verdict {
        let verdict = peers.verdict();
        self.correction.store(verdict.correction, Ordering::Relaxed);
        self.cautious.store(verdict.cautious, Ordering::Relaxed);
        self.farthest.store(peers.farthest(), Ordering::Relaxed);
        self.is_judged.store(peers.are_known(), Ordering::Relaxed);
        verdict
    }
}
