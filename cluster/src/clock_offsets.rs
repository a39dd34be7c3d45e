//! Clock offsets between this node and its peers, and the time that the clocks agree on. Plain code
//! over microseconds; `node_clock` reads the clocks.
//!
//! A heartbeat carries its sender's clock, read at some moment of a round trip that this node measures.
//! The offset is therefore an interval as wide as that round trip, however the delay is divided between
//! the two directions. This node corrects its clock, or raises an alarm, only if the whole interval is out
//! of bounds. Every other use takes the end of the interval that is safe for it.
//!
//! The interval of a silent peer is kept, and widens with the drift that clocks may have.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_types::limits::CLOCK_OFFSET_MAX;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{NodeId, invariant, probe};

/// Heartbeats of each peer that are kept.
const SAMPLES_MAX: usize = 10;
/// Two clocks drift apart by at most one part in this many (100 ppm).
const DRIFT_DIVISOR: u32 = 10_000;
/// The delay assumed of a heartbeat without a round trip: the first ones after a start, and all heartbeats of the first
/// release. A process that has run for longer assumes that time, because a pause or a stalled connection can hold them.
const UNMEASURED_DELAY: Duration = Duration::from_secs(10);

/// Bounds on another clock minus this node's, microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Offset {
    /// The other clock is at least this far ahead.
    pub lower: i64,
    /// The other clock is at most this far ahead.
    pub upper: i64,
}

impl Offset {
    /// The value within the bounds that is nearest to zero: the part of the offset that delay cannot
    /// explain.
    pub fn min_magnitude(self) -> i64 {
        0.clamp(self.lower, self.upper)
    }

    fn intersect(self, other: Offset) -> Option<Offset> {
        let (lower, upper) = (self.lower.max(other.lower), self.upper.min(other.upper));
        (lower <= upper).then_some(Offset { lower, upper })
    }
}

/// One heartbeat's measurement of its sender's clock.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    /// The clock in the heartbeat minus this node's clock on arrival, microseconds.
    pub difference: i64,
    /// The round trip that the heartbeat completed, if it did.
    pub round_trip: Option<Duration>,
    /// Time of arrival, counted from the process's start.
    pub received: Duration,
}

impl Sample {
    fn offset_at(&self, now: Duration) -> Offset {
        let drift = micros(now.saturating_sub(self.received) / DRIFT_DIVISOR);
        let delay = if is_planted(Bug::DelayAsClockOffset) {
            0
        } else {
            micros(self.round_trip.unwrap_or(UNMEASURED_DELAY.max(self.received)))
        };
        Offset {
            lower: self.difference.saturating_sub(drift),
            upper: self.difference.saturating_add(delay).saturating_add(drift),
        }
    }
}

/// The comparison of this node's clock with those of all nodes. All values are microseconds to add
/// to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockEstimate {
    /// Gives the time that most clocks agree on. Zero unless this clock was found to be out of bounds
    /// with certainty. Zero also if two clocks differ and there is no third.
    pub correction: i64,
    /// Gives a time that at least half of the clocks have reached, for expiry and garbage collection.
    /// Zero if that is within bounds.
    pub conservative: i64,
    /// Gives a time that no node's corrected clock has passed, for the age of data.
    pub latest: i64,
    /// Gives a time that every node's clock has reached, for the end of a read lease.
    pub earliest: i64,
    /// The least distance between two halves of the clocks, if it is out of bounds; otherwise zero.
    pub disagreement: i64,
    /// Gives the median of the clocks, less what delay can explain, even within bounds. For monitoring.
    pub to_median: i64,
}

impl ClockEstimate {
    /// Gives the time for revisions and expiry. If two halves of the clocks disagree, it is that of the
    /// earlier half: neither a revision in the future nor an expiry can be undone.
    pub fn cautious_correction(&self) -> i64 {
        if self.disagreement == 0 { self.correction } else { self.conservative }
    }

    /// Whether a clock is known to be wrong: this one, or one of two halves.
    pub fn is_alarming(&self) -> bool {
        self.correction != 0 || self.disagreement != 0
    }
}

#[derive(Debug, Default)]
struct Peer {
    samples: VecDeque<Sample>,
    offset: Offset,
    /// Whether a round trip bounds `offset.upper`.
    is_measured: bool,
}

impl Peer {
    /// Intersects the samples, newest first, up to one that contradicts them: a clock was set since then.
    fn estimate(&mut self, now: Duration) {
        self.is_measured = false;
        self.offset = Offset { lower: i64::MIN, upper: i64::MAX };
        for sample in self.samples.iter().rev() {
            let Some(narrower) = self.offset.intersect(sample.offset_at(now)) else {
                break;
            };
            self.offset = narrower;
            self.is_measured |= sample.round_trip.is_some();
        }
        invariant!(
            self.offset.lower <= self.offset.upper,
            "a clock offset is an interval: it must not be empty"
        );
    }

    /// The upper bound for the age of data. Without a round trip there is only the configured bound
    /// to rely on, which the caller adds.
    fn latest(&self) -> i64 {
        if self.is_measured {
            self.offset.upper
        } else {
            self.offset.lower.max(self.offset.upper.min(0))
        }
    }
}

/// The peers' clocks, as their heartbeats show them.
#[derive(Debug, Default)]
pub struct PeerClocks {
    peers: BTreeMap<NodeId, Peer>,
    clock_estimate: ClockEstimate,
}

impl PeerClocks {
    /// Records a heartbeat.
    pub fn record(&mut self, peer: NodeId, sample: Sample) {
        let peer = self.peers.entry(peer).or_default();
        peer.samples.push_back(sample);
        if peer.samples.len() > SAMPLES_MAX {
            peer.samples.pop_front();
        }
        peer.estimate(sample.received);
        self.clock_estimate = self.evaluate();
    }

    /// Forgets all nodes but `peers`, and widens the offsets by the drift up to `now`.
    pub fn refresh(&mut self, peers: &[NodeId], now: Duration) {
        self.peers.retain(|peer, _| peers.contains(peer));
        self.estimate_all(now);
    }

    /// This node's clock has jumped ahead by `jump_micros` microseconds; back, if that is negative.
    pub fn on_local_jump(&mut self, jump_micros: i64, now: Duration) {
        for sample in self.peers.values_mut().flat_map(|peer| &mut peer.samples) {
            sample.difference = sample.difference.saturating_sub(jump_micros);
        }
        if self.clock_estimate.correction != 0 {
            self.clock_estimate.correction =
                self.clock_estimate.correction.saturating_sub(jump_micros);
        }
        self.estimate_all(now);
    }

    /// Whether any peer's clock is known.
    pub fn has_samples(&self) -> bool {
        !self.peers.is_empty()
    }

    /// The offset of a peer; `None` if no heartbeat of it has arrived.
    pub fn offset(&self, peer: NodeId) -> Option<Offset> {
        self.peers.get(&peer).map(|peer| peer.offset)
    }

    /// The largest certain distance to any peer's clock, microseconds.
    pub fn max_offset(&self) -> u64 {
        let distances = self.peers.values().map(|peer| peer.offset.min_magnitude());
        distances.map(i64::unsigned_abs).max().unwrap_or(0)
    }

    /// As [`ClockEstimate::latest`], for revisions that `leader` assigns. Delay can hide from a leader that its
    /// clock is ahead, so it counts as corrected only if it is certainly ahead of the others.
    pub fn latest_for_leader(&self, leader: NodeId) -> i64 {
        let latest = self.clock_estimate.latest;
        match self.peers.get(&leader) {
            Some(peer) if peer.offset.lower <= latest => latest.max(peer.latest()),
            Some(_) | None => latest,
        }
    }

    /// The current verdict.
    pub fn clock_estimate(&self) -> ClockEstimate {
        self.clock_estimate
    }

    fn estimate_all(&mut self, now: Duration) {
        for peer in self.peers.values_mut() {
            peer.estimate(now);
        }
        self.clock_estimate = self.evaluate();
    }

    /// One value of each clock, this node's included, in ascending order.
    fn sorted(&self, value: impl Fn(&Peer) -> i64) -> Vec<i64> {
        let mut values: Vec<i64> = self.peers.values().map(value).chain([0]).collect();
        values.sort_unstable();
        values
    }

    fn evaluate(&self) -> ClockEstimate {
        let lowers = self.sorted(|peer| peer.offset.lower);
        let uppers = self.sorted(|peer| peer.offset.upper);
        let latests = self.sorted(Peer::latest);
        // An even number of clocks has two medians.
        let last = self.peers.len();
        let (low, high) = (last / 2, last.div_ceil(2));
        let median = Offset { lower: lowers[low], upper: uppers[high] };
        let disagreement = zero_if_within_bounds(lowers[high].saturating_sub(uppers[low]).max(0));
        let previous = self.clock_estimate.correction;
        let correction = if exceeds_max_offset(median.min_magnitude()) {
            probe!("clock: corrected towards the median");
            // The early end: revisions never fall, so one from the future would stay.
            0.clamp(lowers[low], lowers[high])
        } else if disagreement == 0 && (median.lower..=median.upper).contains(&previous) {
            // Delay that begins later does not show that a wrong clock is right again.
            previous
        } else {
            0
        };
        let correction = zero_if_within_bounds(correction);
        let bound = micros(CLOCK_OFFSET_MAX);
        // A clock that is more than the bound ahead of the median corrects itself.
        let observed = latests[last].min(latests[high].saturating_add(bound));
        let clock_estimate = ClockEstimate {
            correction,
            conservative: zero_if_within_bounds(median.lower),
            latest: observed.max(correction.saturating_add(bound)),
            earliest: lowers[0],
            disagreement,
            to_median: match correction {
                0 => median.min_magnitude(),
                correction => correction,
            },
        };
        invariant!(
            correction == 0 || (median.lower..=median.upper).contains(&correction),
            "one wrong clock has no effect: a correction must lead to the median"
        );
        invariant!(
            clock_estimate.earliest <= clock_estimate.latest,
            "a clock offset is an interval: read leases use its early end, ages its late end"
        );
        invariant!(
            clock_estimate.conservative <= clock_estimate.latest,
            "a clock offset is an interval: expiry uses its early end, ages its late end"
        );
        clock_estimate
    }
}

fn micros(duration: Duration) -> i64 {
    i64::try_from(duration.as_micros()).unwrap_or(i64::MAX)
}

fn zero_if_within_bounds(offset: i64) -> i64 {
    if exceeds_max_offset(offset) { offset } else { 0 }
}

/// Whether an offset exceeds the maximum allowed between clocks.
pub fn exceeds_max_offset(offset: i64) -> bool {
    u128::from(offset.unsigned_abs()) > CLOCK_OFFSET_MAX.as_micros()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: i64 = 1_000;
    const HOUR: i64 = 3_600_000 * MS;
    const PEERS: [NodeId; 2] = [NodeId(1), NodeId(2)];

    /// A heartbeat of a peer whose clock is `offset` ahead, with these one-way delays.
    fn sample(offset: i64, inbound: i64, outbound: i64) -> Sample {
        Sample {
            difference: offset - inbound,
            round_trip: Some(Duration::from_micros((inbound + outbound).unsigned_abs())),
            received: Duration::ZERO,
        }
    }

    /// Replaces all samples of both peers.
    fn fill(clocks: &mut PeerClocks, sample: Sample) -> ClockEstimate {
        for peer in PEERS.repeat(SAMPLES_MAX) {
            clocks.record(peer, sample);
        }
        clocks.clock_estimate()
    }

    fn with_offsets(offsets: &[i64]) -> PeerClocks {
        let mut clocks = PeerClocks::default();
        for (peer, offset) in (1..).map(NodeId).zip(offsets) {
            clocks.record(peer, sample(*offset, 0, 0));
        }
        clocks
    }

    fn clock_estimate(offsets: &[i64]) -> (i64, i64, i64) {
        let clock_estimate = with_offsets(offsets).clock_estimate();
        (clock_estimate.correction, clock_estimate.conservative, clock_estimate.disagreement)
    }

    #[test]
    fn majority_of_clocks_determines_the_correction() {
        assert_eq!(clock_estimate(&[]), (0, 0, 0));
        assert_eq!(clock_estimate(&[400_000, -400_000]), (0, 0, 0));
        // One of the others is wrong, then this one.
        assert_eq!(clock_estimate(&[HOUR, 0]), (0, 0, 0));
        assert_eq!(clock_estimate(&[-HOUR, -HOUR]), (-HOUR, -HOUR, 0));
        assert_eq!(clock_estimate(&[HOUR, HOUR + 9]), (HOUR, HOUR, 0));
        assert_eq!(clock_estimate(&[-HOUR, -HOUR, 0, -HOUR]), (-HOUR, -HOUR, 0));
    }

    #[test]
    fn evenly_split_clocks_are_not_corrected() {
        assert_eq!(clock_estimate(&[HOUR]), (0, 0, HOUR));
        assert_eq!(clock_estimate(&[-HOUR]), (0, -HOUR, HOUR));
        assert_eq!(clock_estimate(&[-HOUR, -HOUR, 0]), (0, -HOUR, HOUR));
    }

    #[test]
    fn delay_in_either_direction_is_not_an_offset() {
        for (inbound, outbound) in [(1_800, 0), (0, 1_800), (900, 900), (60_000, 5)] {
            let mut clocks = PeerClocks::default();
            let clock_estimate = fill(&mut clocks, sample(0, inbound * MS, outbound * MS));
            assert!(!clock_estimate.is_alarming(), "{clock_estimate:?}");
            assert_eq!(clocks.max_offset(), 0);
            assert_eq!(clock_estimate.conservative, -zero_if_within_bounds(inbound * MS));
            assert_eq!(clock_estimate.earliest, -inbound * MS);
            assert_eq!(clock_estimate.latest, outbound.max(500) * MS);
        }
    }

    #[test]
    fn a_heartbeat_without_a_round_trip_proves_only_a_large_offset() {
        let unmeasured = |difference| {
            let sample = Sample { round_trip: None, ..sample(difference, 0, 0) };
            let clock_estimate = fill(&mut PeerClocks::default(), sample);
            (clock_estimate.correction, clock_estimate.latest - clock_estimate.correction)
        };
        assert_eq!(unmeasured(-1_800 * MS), (0, 500 * MS));
        assert_eq!(unmeasured(1_800 * MS), (1_800 * MS, 500 * MS));
        assert_eq!(unmeasured(-HOUR).0, -HOUR);
    }

    #[test]
    fn heartbeats_that_waited_during_a_long_pause_show_no_wrong_clock() {
        let received = Duration::from_secs(60);
        let late = Sample { round_trip: None, received, ..sample(0, 30_000 * MS, 0) };
        assert!(!fill(&mut PeerClocks::default(), late).is_alarming());
    }

    #[test]
    fn a_correction_outlasts_delay_and_ends_when_the_clock_is_right() {
        let mut clocks = PeerClocks::default();
        let mut correction = |sample| fill(&mut clocks, sample).correction;
        assert_eq!(correction(sample(-2_000 * MS, 0, 0)), -2_000 * MS);
        assert_eq!(correction(sample(-2_000 * MS, 0, 3_000 * MS)), -2_000 * MS);
        assert_eq!(correction(sample(0, MS, MS)), 0);
    }

    #[test]
    fn one_heartbeat_shows_that_a_peers_clock_was_set() {
        let mut clocks = PeerClocks::default();
        fill(&mut clocks, sample(0, 75 * MS, 75 * MS));
        clocks.record(PEERS[0], sample(-400 * MS, 75 * MS, 75 * MS));
        assert_eq!(clocks.max_offset(), 325_000);
    }

    #[test]
    fn the_offset_of_a_silent_peer_widens() {
        let mut clocks = with_offsets(&[100 * MS, 0]);
        clocks.refresh(&PEERS, Duration::from_secs(600));
        let (lower, upper) = (40 * MS, 160 * MS);
        assert_eq!(clocks.offset(PEERS[0]), Some(Offset { lower, upper }));
    }

    #[test]
    fn a_leader_that_may_be_ahead_makes_data_older() {
        let mut clocks = with_offsets(&[0, HOUR]);
        assert_eq!(clocks.latest_for_leader(PEERS[1]), 500 * MS);
        clocks = with_offsets(&[0]);
        clocks.record(PEERS[1], sample(1_500 * MS, 1_800 * MS, 0));
        assert_eq!(clocks.latest_for_leader(PEERS[0]), 500 * MS);
        assert_eq!(clocks.latest_for_leader(PEERS[1]), 1_500 * MS);
    }

    #[test]
    fn late_heartbeats_and_local_jumps_are_compensated() {
        let mut clocks = PeerClocks::default();
        for delay in [5, 900_000, 2_000_000] {
            clocks.record(PEERS[0], sample(0, delay, 0));
            clocks.record(PEERS[1], sample(0, delay, 0));
        }
        let before = clocks.clock_estimate();
        assert_eq!((before.correction, before.conservative), (0, 0));
        clocks.on_local_jump(HOUR, Duration::ZERO);
        assert_eq!(clocks.clock_estimate().correction, -HOUR - 5);
        clocks.on_local_jump(-HOUR, Duration::ZERO);
        assert_eq!(clocks.clock_estimate(), before);
    }
}
