//! The node's clock: the seam's, set right by those of the other nodes where it is far off, and made
//! strictly increasing.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_types::limits::CLOCK_OFFSET_MAX;
use quorate_types::{HybridClock, NodeId, Timestamp};
use tokio::time::Instant;

use crate::clock_offsets::{Clocks, Verdict, is_far};
use crate::environment::Clock;

/// One clock for all groups of a node.
#[derive(Debug)]
pub struct NodeClock {
    clock: Arc<dyn Clock>,
    hybrid: Mutex<HybridClock>,
    origin: Instant,
    /// What the seam's clock showed at `origin`, by its last look: a jump is seen at once.
    base: AtomicI64,
    peers: Mutex<Clocks>,
    /// Of the last [`Verdict`].
    correction: AtomicI64,
    cautious: AtomicI64,
    is_judged: AtomicBool,
    /// See [`Clocks::apart`].
    apart: AtomicU64,
}

impl NodeClock {
    /// A clock over `clock`. It goes by that one alone until others are heard.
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
            apart: AtomicU64::new(0),
        }
    }

    /// The time by this node's own clock, as the seam has it: for other nodes to judge.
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

    /// A time that at least half of the nodes have reached: for what must not be done too early.
    /// `None`: there are `peers`, and no clock but this one is known yet.
    pub fn surely(&self, has_peers: bool) -> Option<Timestamp> {
        let own = self.own();
        let is_judged = !has_peers || self.is_judged.load(Ordering::Relaxed);
        let cautious = self.cautious.load(Ordering::Relaxed);
        is_judged.then(|| Timestamp(own.0.saturating_add_signed(cautious)))
    }

    /// A timestamp above all earlier ones of this node, but for those from a time when its clock was
    /// far ahead and nobody had said so yet.
    pub fn tick(&self) -> Timestamp {
        let now = self.now();
        let mut hybrid = self.hybrid.lock();
        if hybrid.last() > now.saturating_add(CLOCK_OFFSET_MAX) {
            *hybrid = HybridClock::resume(now, CLOCK_OFFSET_MAX);
        }
        hybrid.tick(now)
    }

    /// Takes what a peer's clock shows. Returns how far that is ahead of this node's, microseconds.
    pub fn hear(&self, peer: NodeId, clock: Timestamp) -> i64 {
        let offset = clock.0.wrapping_sub(self.own().0).cast_signed();
        let mut peers = self.peers.lock();
        peers.hear(peer, offset);
        self.judge(&peers);
        offset
    }

    /// To be called often: follows a clock that is being set right slowly, forgets who is no peer
    /// any more, and tells what the others say of this clock.
    pub fn tend(&self, peers: &[NodeId]) -> Verdict {
        self.own();
        let mut known = self.peers.lock();
        self.base.store(self.look().1, Ordering::Relaxed);
        known.keep(peers);
        self.judge(&known)
    }

    /// To be called often: works out anew how far this clock is from the others, by the round trips to them.
    pub fn compare(&self, round_trip: impl Fn(NodeId) -> Duration) {
        let micros = |peer| i64::try_from(round_trip(peer).as_micros()).unwrap_or(i64::MAX);
        let apart = self.peers.lock().apart(micros);
        self.apart.store(apart, Ordering::Relaxed);
    }

    /// How far this node's own clock surely is from those of a majority.
    pub fn apart(&self) -> Duration {
        Duration::from_micros(self.apart.load(Ordering::Relaxed))
    }

    fn look(&self) -> (Timestamp, i64) {
        let now = self.clock.now();
        let passed = self.origin.elapsed().as_micros() as u64;
        (now, now.0.wrapping_sub(passed).cast_signed())
    }

    /// Until the peers are heard again, time goes on as it did: by how far they were away before.
    fn take_jump(&self, base: i64) {
        let mut peers = self.peers.lock();
        let by = base - self.base.swap(base, Ordering::Relaxed);
        if is_far(by) {
            tracing::warn!(by_ms = by / 1_000, "this node's clock has jumped");
            peers.own_jumped(by);
            self.judge(&peers);
        }
    }

    fn judge(&self, peers: &Clocks) -> Verdict {
        let verdict = peers.verdict();
        self.correction.store(verdict.correction, Ordering::Relaxed);
        self.cautious.store(verdict.cautious, Ordering::Relaxed);
        self.is_judged.store(peers.are_known(), Ordering::Relaxed);
        verdict
    }
}
