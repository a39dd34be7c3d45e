//! The failure detector: rates each peer's silence against its heartbeat intervals, and detects
//! peers that flap.
//!
//! It is a phi-accrual failure detector (Hayashibara, Défago, Yared, Katayama: "The φ accrual
//! failure detector", 2004): phi is the negative decimal logarithm of the probability that a live
//! peer with these intervals is silent for this long. Flapping peers are damped like BGP routes
//! (RFC 2439): each further recovery doubles the time for which they must stay healthy.
//!
//! No I/O: time is an argument, measured from any fixed moment. Sending heartbeats (`quorate-raft`)
//! and reacting to unreachable peers happen elsewhere.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_types::{NodeId, probe};

/// Interval between a node's heartbeats.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// Number of heartbeat intervals kept per peer.
const INTERVALS_MAX: usize = 64;
/// Cap on a recorded interval: an outage says little about later intervals.
const INTERVAL_MAX: Duration = Duration::from_secs(1);
/// Lower bound on the standard deviation, to allow for jitter from load and disk syncs. With
/// [`PHI_MAX_DEFAULT`], a peer with regular heartbeats is unreachable after 600 ms.
const DEVIATION_MIN: Duration = Duration::from_millis(96);
/// A peer that is silent for this long is unreachable, however irregular its heartbeats were.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(3);
/// Default phi above which a peer is unreachable: one false suspicion in 10^8 heartbeats, if
/// intervals are normally distributed.
pub const PHI_MAX_DEFAULT: f64 = 8.0;
/// The allowed values of the phi threshold.
pub const PHI_MAX_BOUNDS: std::ops::RangeInclusive<f64> = 1.0..=100.0;
/// Cap on the reported phi.
const PHI_REPORTED_MAX: f64 = 999.0;
/// Maximum number of recoveries recorded per peer.
const RECOVERIES_MAX: usize = 16;
/// How long a recovery counts as recent, and so the longest that a flapping peer must stay healthy.
const RECOVERIES_WINDOW: Duration = Duration::from_secs(60);
/// A peer with this many recoveries in the window is flapping.
const FLAPPING_RECOVERIES: usize = 3;
/// A flapping peer must stay healthy for this long. The time doubles with each further recovery.
const STEADY_AFTER: Duration = Duration::from_secs(5);
/// A gap this long in this node's own activity means that it was paused, so missed heartbeats say
/// nothing about its peers, and neither do their reports that it is silent.
const LOCAL_PAUSE_MIN: Duration = Duration::from_millis(300);

/// A peer as this node sees it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PeerLiveness {
    /// The suspicion level. It is at its cap if no heartbeat ever arrived.
    pub phi: f64,
    /// Whether the peer is considered alive.
    pub reachable: bool,
    /// Whether the peer is reachable and has not flapped recently.
    pub steady: bool,
    /// How often the peer recovered within the last minute.
    pub recoveries: usize,
}

/// All peers of one node.
#[derive(Debug)]
pub struct FailureDetector {
    /// How many standard deviations above the mean a silence may last.
    deviations_max: f64,
    /// When this node was last active.
    last_active: Duration,
    /// When its last pause ended.
    resumed_at: Option<Duration>,
    peers: BTreeMap<NodeId, Peer>,
}

#[derive(Debug)]
struct Peer {
    last_heartbeat: Duration,
    /// The peer becomes unreachable at this time unless a heartbeat arrives first.
    unreachable_at: Duration,
    intervals: VecDeque<f64>,
    /// The times of its recent recoveries.
    recoveries: VecDeque<Duration>,
    steady_at: Duration,
}

impl FailureDetector {
    /// Suspects a peer whose phi is above `phi_max`.
    pub fn new(phi_max: f64) -> FailureDetector {
        let (low, high) = (*PHI_MAX_BOUNDS.start(), *PHI_MAX_BOUNDS.end());
        FailureDetector {
            deviations_max: deviations_at(phi_max.clamp(low, high)),
            last_active: Duration::ZERO,
            resumed_at: None,
            peers: BTreeMap::new(),
        }
    }

    /// Records a heartbeat. Returns whether the peer was unreachable before.
    pub fn record_heartbeat(&mut self, node: NodeId, now: Duration) -> bool {
        self.record_activity(now);
        let deviations_max = self.deviations_max;
        let Some(peer) = self.peers.get_mut(&node) else {
            self.peers.insert(node, Peer::new(now, deviations_max));
            return false;
        };
        let was_unreachable = now >= peer.unreachable_at;
        if was_unreachable {
            peer.record_recovery(now);
        }
        peer.record_interval(now, deviations_max);
        was_unreachable
    }

    /// Records that this node is active. After a long pause, extends its peers' deadlines by that
    /// pause.
    fn record_activity(&mut self, now: Duration) {
        let idle = now.saturating_sub(self.last_active);
        self.last_active = self.last_active.max(now);
        if idle < LOCAL_PAUSE_MIN {
            return;
        }
        self.resumed_at = Some(now);
        for peer in self.peers.values_mut() {
            // A peer that was already unreachable stays unreachable.
            if peer.unreachable_at > now.saturating_sub(idle) {
                peer.last_heartbeat = (peer.last_heartbeat + idle).min(now);
                peer.unreachable_at += idle;
            }
        }
    }

    /// Whether a pause of this node has ended less than `time` ago.
    pub fn has_resumed_within(&mut self, time: Duration, now: Duration) -> bool {
        self.record_activity(now);
        self.resumed_at.is_some_and(|at| now < at + time)
    }

    /// Whether a peer is considered alive.
    pub fn is_reachable(&mut self, node: NodeId, now: Duration) -> bool {
        self.record_activity(now);
        self.peers.get(&node).is_some_and(|peer| now < peer.unreachable_at)
    }

    /// Whether a peer is reachable and not flapping.
    pub fn is_steady(&mut self, node: NodeId, now: Duration) -> bool {
        self.is_reachable(node, now) && self.peers.get(&node).is_some_and(|it| now >= it.steady_at)
    }

    /// Whether a peer is steady and has not just recovered. After a partition, other nodes may
    /// reach it seconds later than this one.
    pub fn is_stable(&mut self, node: NodeId, now: Duration) -> bool {
        let last_recovery = self.peers.get(&node).and_then(|peer| peer.recoveries.back());
        last_recovery.is_none_or(|at| now >= *at + STEADY_AFTER) && self.is_steady(node, now)
    }

    /// Returns a peer's current state.
    pub fn peer_state(&mut self, node: NodeId, now: Duration) -> PeerLiveness {
        let (reachable, steady) = (self.is_reachable(node, now), self.is_steady(node, now));
        let peer = self.peers.get(&node);
        PeerLiveness {
            phi: peer.map_or(PHI_REPORTED_MAX, |peer| peer.phi(now)),
            reachable,
            steady,
            recoveries: peer.map_or(0, |peer| peer.recent_recoveries(now)),
        }
    }
}

impl Peer {
    fn new(now: Duration, deviations_max: f64) -> Peer {
        let mut peer = Peer {
            last_heartbeat: now,
            unreachable_at: now,
            intervals: VecDeque::from([HEARTBEAT_INTERVAL.as_secs_f64()]),
            recoveries: VecDeque::new(),
            steady_at: now,
        };
        peer.update_deadline(deviations_max);
        peer
    }

    fn record_interval(&mut self, now: Duration, deviations_max: f64) {
        let interval = now.saturating_sub(self.last_heartbeat).min(INTERVAL_MAX);
        if self.intervals.len() == INTERVALS_MAX {
            self.intervals.pop_front();
        }
        self.intervals.push_back(interval.as_secs_f64());
        self.last_heartbeat = now;
        self.update_deadline(deviations_max);
    }

    /// Computes the deadline for the next heartbeat.
    fn update_deadline(&mut self, deviations_max: f64) {
        let (mean, deviation) = self.interval_stats();
        let silence = Duration::from_secs_f64(mean + deviations_max * deviation);
        self.unreachable_at = self.last_heartbeat + silence.min(SILENCE_MAX);
    }

    /// Mean and standard deviation of the heartbeat intervals, in seconds.
    fn interval_stats(&self) -> (f64, f64) {
        let count = self.intervals.len() as f64;
        let mean = self.intervals.iter().sum::<f64>() / count;
        let squares: f64 = self.intervals.iter().map(|it| (it - mean).powi(2)).sum();
        let deviation = (squares / count).sqrt();
        (mean, deviation.max(DEVIATION_MIN.as_secs_f64()))
    }

    fn phi(&self, now: Duration) -> f64 {
        let (mean, deviation) = self.interval_stats();
        let silence = now.saturating_sub(self.last_heartbeat).as_secs_f64();
        phi_at((silence - mean) / deviation).min(PHI_REPORTED_MAX)
    }

    fn record_recovery(&mut self, now: Duration) {
        if self.recoveries.len() == RECOVERIES_MAX {
            self.recoveries.pop_front();
        }
        self.recoveries.push_back(now);
        let recoveries = self.recent_recoveries(now);
        if recoveries >= FLAPPING_RECOVERIES {
            probe!("cluster: peer is flapping");
            let doublings = u32::try_from(recoveries - FLAPPING_RECOVERIES).unwrap_or(u32::MAX);
            let factor = 2_u32.saturating_pow(doublings);
            let penalty = STEADY_AFTER.saturating_mul(factor).min(RECOVERIES_WINDOW);
            self.steady_at = now + penalty;
        }
    }

    fn recent_recoveries(&self, now: Duration) -> usize {
        let since = now.saturating_sub(RECOVERIES_WINDOW);
        self.recoveries.iter().filter(|at| **at >= since).count()
    }
}

/// Phi of a silence that is `deviations` standard deviations above the mean. Uses the logistic
/// approximation of the normal distribution's tail (Bowling et al., 2009).
fn phi_at(deviations: f64) -> f64 {
    let x = deviations * (1.5976 + 0.070_56 * deviations * deviations);
    // log10(1 + e^x), which for large x is x / ln 10.
    if x > 50.0 { x / std::f64::consts::LN_10 } else { x.exp().ln_1p() / std::f64::consts::LN_10 }
}

/// The inverse of [`phi_at`].
fn deviations_at(phi: f64) -> f64 {
    let (mut low, mut high) = (-10.0, 40.0);
    // Bisection; the remaining error is far below one heartbeat interval.
    for _ in 0..50 {
        let middle = (low + high) / 2.0;
        if phi_at(middle) < phi { low = middle } else { high = middle }
    }
    high
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(2);

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    /// Sends a heartbeat every 100 ms from `from` up to, but excluding, `until`.
    fn send_heartbeats(liveness: &mut FailureDetector, from: u64, until: u64) {
        for at in (from..until).step_by(100) {
            liveness.record_heartbeat(PEER, ms(at));
        }
    }

    /// Keeps the node active without any heartbeats.
    fn silence(liveness: &mut FailureDetector, from: u64, until: u64) {
        for at in (from..until).step_by(100) {
            liveness.record_activity(ms(at));
        }
    }

    #[test]
    fn phi_matches_the_normal_distribution() {
        // From a table of the normal distribution: beyond 0, 2.326, 3.719 deviations lie 50 %,
        // 1 % and 0.01 %. The approximation is a few percent off, far out.
        for (deviations, phi) in [(0.0, 0.301), (2.326, 2.0), (3.719, 4.0)] {
            let off = (phi_at(deviations) - phi).abs();
            assert!(off < 0.01 + phi * 0.05, "{deviations}: {off}");
        }
        for phi in [1.0, 8.0, 100.0] {
            assert!((phi_at(deviations_at(phi)) - phi).abs() < 1e-6);
        }
    }

    #[test]
    fn regular_peer_is_unreachable_after_600_ms() {
        let mut liveness = FailureDetector::new(PHI_MAX_DEFAULT);
        send_heartbeats(&mut liveness, 0, 10_000);
        silence(&mut liveness, 10_000, 10_400);
        assert!(liveness.is_reachable(PEER, ms(9_900 + 590)));
        assert!(!liveness.is_reachable(PEER, ms(9_900 + 610)));
        assert!(!liveness.peer_state(PEER, ms(9_900 + 610)).steady);
        assert!(liveness.peer_state(PEER, ms(9_900 + 610)).phi > PHI_MAX_DEFAULT);
    }

    #[test]
    fn peer_without_heartbeats_is_unreachable() {
        let mut liveness = FailureDetector::new(PHI_MAX_DEFAULT);
        assert!(!liveness.is_reachable(PEER, ms(0)));
        assert_eq!(liveness.peer_state(PEER, ms(0)).phi, PHI_REPORTED_MAX);
        assert!(!liveness.record_heartbeat(PEER, ms(0)));
        assert!(liveness.is_steady(PEER, ms(0)));
    }

    #[test]
    fn recovered_peer_is_stable_after_five_seconds() {
        let mut liveness = FailureDetector::new(PHI_MAX_DEFAULT);
        send_heartbeats(&mut liveness, 0, 1_000);
        assert!(liveness.is_stable(PEER, ms(1_000)));
        silence(&mut liveness, 1_000, 3_000);
        assert!(!liveness.is_stable(PEER, ms(3_000)));
        send_heartbeats(&mut liveness, 3_000, 8_000);
        assert!(liveness.is_steady(PEER, ms(7_999)) && !liveness.is_stable(PEER, ms(7_999)));
        assert!(liveness.is_stable(PEER, ms(8_000)));
    }

    #[test]
    fn a_lower_threshold_suspects_sooner() {
        let after = |phi_max| {
            let mut liveness = FailureDetector::new(phi_max);
            send_heartbeats(&mut liveness, 0, 10_000);
            let is_alive = |at: &u64| liveness.is_reachable(PEER, ms(9_900 + at));
            (0..10_000).step_by(10).take_while(is_alive).count()
        };
        assert!(after(2.0) < after(8.0));
        assert!(after(8.0) < after(16.0));
    }

    #[test]
    fn irregular_heartbeats_extend_the_deadline_up_to_a_cap() {
        let mut liveness = FailureDetector::new(PHI_MAX_DEFAULT);
        let mut at = 0;
        for step in [100, 100, 100, 500].into_iter().cycle().take(100) {
            liveness.record_activity(ms(at + step / 2));
            at += step;
            liveness.record_heartbeat(PEER, ms(at));
        }
        silence(&mut liveness, at, at + 1_000);
        assert!(liveness.is_reachable(PEER, ms(at + 900)));
        silence(&mut liveness, at + 1_000, at + 3_000);
        assert!(!liveness.is_reachable(PEER, ms(at + 3_000)));
    }

    #[test]
    fn a_long_outage_does_not_make_the_next_one_last_longer() {
        let mut liveness = FailureDetector::new(PHI_MAX_DEFAULT);
        send_heartbeats(&mut liveness, 0, 10_000);
        silence(&mut liveness, 10_000, 70_000);
        assert!(liveness.record_heartbeat(PEER, ms(70_000)));
        send_heartbeats(&mut liveness, 70_100, 75_000);
        silence(&mut liveness, 75_000, 76_000);
        assert!(!liveness.is_reachable(PEER, ms(74_900 + 900)));
    }

    #[test]
    fn local_pause_does_not_cause_suspicion() {
        let mut liveness = FailureDetector::new(PHI_MAX_DEFAULT);
        send_heartbeats(&mut liveness, 0, 10_000);
        // The node pauses for ten seconds, and is then queried before any heartbeat arrives.
        assert!(liveness.is_reachable(PEER, ms(20_000)));
        assert!(!liveness.record_heartbeat(PEER, ms(20_010)));
        assert!(liveness.has_resumed_within(ms(20), ms(20_010)));
        assert!(!liveness.has_resumed_within(ms(10), ms(20_010)));
        assert_eq!(liveness.peer_state(PEER, ms(20_010)).recoveries, 0);
        // A peer that stays silent after the pause becomes unreachable.
        silence(&mut liveness, 20_100, 21_000);
        assert!(!liveness.is_reachable(PEER, ms(20_900)));
        // A pause does not make an unreachable peer reachable.
        assert!(!liveness.is_reachable(PEER, ms(30_000)));
    }

    #[test]
    fn flapping_penalty_doubles_with_each_recovery() {
        let mut liveness = FailureDetector::new(PHI_MAX_DEFAULT);
        let mut at = 0;
        let mut waited = Vec::new();
        for _ in 0..5 {
            send_heartbeats(&mut liveness, at, at + 1_000);
            silence(&mut liveness, at + 1_000, at + 3_000);
            at += 3_000;
            assert!(liveness.record_heartbeat(PEER, ms(at)));
            assert!(liveness.is_reachable(PEER, ms(at)));
            let steady_at = liveness.peers[&PEER].steady_at;
            waited.push(steady_at.saturating_sub(ms(at)).as_secs());
        }
        assert_eq!(waited, [0, 0, 5, 10, 20]);
        assert_eq!(liveness.peer_state(PEER, ms(at)).recoveries, 5);
        assert!(!liveness.is_steady(PEER, ms(at)));
        send_heartbeats(&mut liveness, at + 100, at + 21_000);
        assert!(liveness.is_steady(PEER, ms(at + 20_950)));
        // A minute later all is forgotten.
        send_heartbeats(&mut liveness, at + 21_000, at + 62_000);
        assert_eq!(liveness.peer_state(PEER, ms(at + 61_950)).recoveries, 0);
    }
}
