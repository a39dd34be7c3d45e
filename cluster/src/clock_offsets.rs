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

use quorate_types::NodeId;
use quorate_types::limits::CLOCK_OFFSET_MAX;

/// Heartbeats of each peer that are kept.
const SAMPLES_KEPT: usize = 10;
/// Two clocks drift apart by at most one part in this many (100 ppm).
const DRIFT_DIVISOR: u32 = 10_000;
/// The longest delay assumed of a heartbeat without a round trip: the first ones after a start, and all
/// heartbeats of the first release.
const UNMEASURED_DELAY_MAX: Duration = Duration::from_secs(10);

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
    pub fn certain(self) -> i64 {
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
    /// Time of arrival, counted from any fixed moment.
    pub received: Duration,
}

impl Sample {
    fn offset_at(&self, now: Duration) -> Offset {
        let drift = micros(now.saturating_sub(self.received) / DRIFT_DIVISOR);
        let delay = micros(self.round_trip.unwrap_or(UNMEASURED_DELAY_MAX));
        Offset {
            lower: self.difference.saturating_sub(drift),
            upper: self.difference.saturating_add(delay).saturating_add(drift),
        }
    }
}

/// The comparison of this node's clock with those of all nodes. All values are microseconds to add
/// to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// Gives the time that most clocks agree on. Zero unless this clock was found to be out of bounds
    /// with certainty. Zero also if two clocks differ and there is no third.
    pub correction: i64,
    /// Gives a time that at least half of the clocks have reached, for expiry and garbage collection.
    /// Zero if that is within bounds.
    pub cautious: i64,
    /// Gives a time that no node's corrected clock has passed, for the age of data.
    pub latest: i64,
    /// Gives a time that every node's clock has reached, for the end of a read lease.
    pub earliest: i64,
    /// The least distance between two halves of the clocks, if it is out of bounds; otherwise zero.
    pub undecided: i64,
}

impl Verdict {
    /// Whether a clock is known to be wrong: this one, or one of two halves.
    pub fn is_alarming(&self) -> bool {
        self.correction != 0 || self.undecided != 0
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
        self.offset = Offset {
            lower: i64::MIN,
            upper: i64::MAX,
        };
        for sample in self.samples.iter().rev() {
            let Some(narrower) = self.offset.intersect(sample.offset_at(now)) else {
                break;
            };
            self.offset = narrower;
            self.is_measured |= sample.round_trip.is_some();
        }
        debug_assert!(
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
pub struct Clocks {
    peers: BTreeMap<NodeId, Peer>,
    verdict: Verdict,
}

impl Clocks {
    /// Records a heartbeat.
    pub fn hear(&mut self, peer: NodeId, sample: Sample) {
        let peer = self.peers.entry(peer).or_default();
        peer.samples.push_back(sample);
        if peer.samples.len() > SAMPLES_KEPT {
            peer.samples.pop_front();
        }
        peer.estimate(sample.received);
        self.verdict = self.evaluate();
    }

    /// Forgets all nodes but `peers`, and widens the offsets by the drift up to `now`.
    pub fn refresh(&mut self, peers: &[NodeId], now: Duration) {
        self.peers.retain(|peer, _| peers.contains(peer));
        self.estimate_all(now);
    }

    /// This node's clock has jumped ahead by `by` microseconds; back, if that is negative.
    pub fn own_jumped(&mut self, by: i64, now: Duration) {
        for sample in self.peers.values_mut().flat_map(|peer| &mut peer.samples) {
            sample.difference = sample.difference.saturating_sub(by);
        }
        if self.verdict.correction != 0 {
            self.verdict.correction = self.verdict.correction.saturating_sub(by);
        }
        self.estimate_all(now);
    }

    /// Whether any peer's clock is known.
    pub fn are_known(&self) -> bool {
        !self.peers.is_empty()
    }

    /// The offset of a peer; `None` if no heartbeat of it has arrived.
    pub fn offset(&self, peer: NodeId) -> Option<Offset> {
        self.peers.get(&peer).map(|peer| peer.offset)
    }

    /// The largest certain distance to any peer's clock, microseconds.
    pub fn farthest(&self) -> u64 {
        let distances = self.peers.values().map(|peer| peer.offset.certain());
        distances.map(i64::unsigned_abs).max().unwrap_or(0)
    }

    /// As [`Verdict::latest`], for revisions that `leader` assigns. Delay can hide from a leader that its
    /// clock is ahead, so it counts as corrected only if it is certainly ahead of the others.
    pub fn latest_with(&self, leader: NodeId) -> i64 {
        let latest = self.verdict.latest;
        match self.peers.get(&leader) {
            Some(peer) if peer.offset.lower <= latest => latest.max(peer.latest()),
            Some(_) | None => latest,
        }
    }

    /// The current verdict.
    pub fn verdict(&self) -> Verdict {
        self.verdict
    }

    fn estimate_all(&mut self, now: Duration) {
        for peer in self.peers.values_mut() {
            peer.estimate(now);
        }
        self.verdict = self.evaluate();
    }

    /// One value of each clock, this node's included, in ascending order.
    fn sorted(&self, value: impl Fn(&Peer) -> i64) -> Vec<i64> {
        let mut values: Vec<i64> = self.peers.values().map(value).chain([0]).collect();
        values.sort_unstable();
        values
    }

    fn evaluate(&self) -> Verdict {
        let lowers = self.sorted(|peer| peer.offset.lower);
        let uppers = self.sorted(|peer| peer.offset.upper);
        let latests = self.sorted(Peer::latest);
        // An even number of clocks has two medians.
        let last = self.peers.len();
        let (low, high) = (last / 2, last.div_ceil(2));
        let median = Offset {
            lower: lowers[low],
            upper: uppers[high],
        };
        let undecided = beyond_bounds(lowers[high].saturating_sub(uppers[low]).max(0));
        let previous = self.verdict.correction;
        let correction = if is_far(median.certain()) {
            // The early end: revisions never fall, so one from the future would stay.
            0.clamp(lowers[low], lowers[high])
        } else if undecided == 0 && (median.lower..=median.upper).contains(&previous) {
            // Delay that begins later does not show that a wrong clock is right again.
            previous
        } else {
            0
        };
        let correction = beyond_bounds(correction);
        let bound = micros(CLOCK_OFFSET_MAX);
        // A clock that is more than the bound ahead of the median corrects itself.
        let observed = latests[last].min(latests[high].saturating_add(bound));
        let verdict = Verdict {
            correction,
            cautious: beyond_bounds(median.lower),
            latest: observed.max(correction.saturating_add(bound)),
            earliest: lowers[0],
            undecided,
        };
        debug_assert!(
            correction == 0 || (median.lower..=median.upper).contains(&correction),
            "one wrong clock has no effect: a correction must lead to the median"
        );
        debug_assert!(
            verdict.earliest <= verdict.latest,
            "a clock offset is an interval: read leases use its early end, ages its late end"
        );
        debug_assert!(
            verdict.cautious <= verdict.latest,
            "a clock offset is an interval: expiry uses its early end, ages its late end"
        );
        verdict
    }
}

fn micros(duration: Duration) -> i64 {
    i64::try_from(duration.as_micros()).unwrap_or(i64::MAX)
}

fn beyond_bounds(offset: i64) -> i64 {
    if is_far(offset) { offset } else { 0 }
}

/// Whether an offset exceeds the maximum allowed between clocks.
pub fn is_far(offset: i64) -> bool {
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
    fn fill(clocks: &mut Clocks, sample: Sample) -> Verdict {
        for peer in PEERS.repeat(SAMPLES_KEPT) {
            clocks.hear(peer, sample);
        }
        clocks.verdict()
    }

    fn with_offsets(offsets: &[i64]) -> Clocks {
        let mut clocks = Clocks::default();
        for (peer, offset) in (1..).map(NodeId).zip(offsets) {
            clocks.hear(peer, sample(*offset, 0, 0));
        }
        clocks
    }

    fn verdict(offsets: &[i64]) -> (i64, i64, i64) {
        let verdict = with_offsets(offsets).verdict();
        (verdict.correction, verdict.cautious, verdict.undecided)
    }

    #[test]
    fn most_clocks_are_right() {
        assert_eq!(verdict(&[]), (0, 0, 0));
        assert_eq!(verdict(&[400_000, -400_000]), (0, 0, 0));
        // One of the others is wrong, then this one.
        assert_eq!(verdict(&[HOUR, 0]), (0, 0, 0));
        assert_eq!(verdict(&[-HOUR, -HOUR]), (-HOUR, -HOUR, 0));
        assert_eq!(verdict(&[HOUR, HOUR + 9]), (HOUR, HOUR, 0));
        assert_eq!(verdict(&[-HOUR, -HOUR, 0, -HOUR]), (-HOUR, -HOUR, 0));
    }

    #[test]
    fn of_two_that_differ_none_is_right_and_the_later_one_decides_nothing() {
        assert_eq!(verdict(&[HOUR]), (0, 0, HOUR));
        assert_eq!(verdict(&[-HOUR]), (0, -HOUR, HOUR));
        assert_eq!(verdict(&[-HOUR, -HOUR, 0]), (0, -HOUR, HOUR));
    }

    #[test]
    fn delay_in_either_direction_is_not_an_offset() {
        for (inbound, outbound) in [(1_800, 0), (0, 1_800), (900, 900), (60_000, 5)] {
            let mut clocks = Clocks::default();
            let verdict = fill(&mut clocks, sample(0, inbound * MS, outbound * MS));
            assert!(!verdict.is_alarming(), "{verdict:?}");
            assert_eq!(clocks.farthest(), 0);
            assert_eq!(verdict.cautious, -beyond_bounds(inbound * MS));
            assert_eq!(verdict.earliest, -inbound * MS);
            assert_eq!(verdict.latest, outbound.max(500) * MS);
        }
    }

    #[test]
    fn a_heartbeat_without_a_round_trip_proves_only_a_large_offset() {
        let unmeasured = |difference| {
            let sample = Sample {
                round_trip: None,
                ..sample(difference, 0, 0)
            };
            let verdict = fill(&mut Clocks::default(), sample);
            (verdict.correction, verdict.latest - verdict.correction)
        };
        assert_eq!(unmeasured(-1_800 * MS), (0, 500 * MS));
        assert_eq!(unmeasured(1_800 * MS), (1_800 * MS, 500 * MS));
        assert_eq!(unmeasured(-HOUR).0, -HOUR);
    }

    #[test]
    fn a_correction_outlasts_delay_and_ends_when_the_clock_is_right() {
        let mut clocks = Clocks::default();
        let mut correction = |sample| fill(&mut clocks, sample).correction;
        assert_eq!(correction(sample(-2_000 * MS, 0, 0)), -2_000 * MS);
        assert_eq!(correction(sample(-2_000 * MS, 0, 3_000 * MS)), -2_000 * MS);
        assert_eq!(correction(sample(0, MS, MS)), 0);
    }

    #[test]
    fn one_heartbeat_shows_that_a_peers_clock_was_set() {
        let mut clocks = Clocks::default();
        fill(&mut clocks, sample(0, 75 * MS, 75 * MS));
        clocks.hear(PEERS[0], sample(-400 * MS, 75 * MS, 75 * MS));
        assert_eq!(clocks.farthest(), 325_000);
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
        assert_eq!(clocks.latest_with(PEERS[1]), 500 * MS);
        clocks = with_offsets(&[0]);
        clocks.hear(PEERS[1], sample(1_500 * MS, 1_800 * MS, 0));
        assert_eq!(clocks.latest_with(PEERS[0]), 500 * MS);
        assert_eq!(clocks.latest_with(PEERS[1]), 1_500 * MS);
    }

    #[test]
    fn late_beats_and_own_jumps_change_no_verdict() {
        let mut clocks = Clocks::default();
        for delay in [5, 900_000, 2_000_000] {
            clocks.hear(PEERS[0], sample(0, delay, 0));
            clocks.hear(PEERS[1], sample(0, delay, 0));
        }
        let before = clocks.verdict();
        assert_eq!((before.correction, before.cautious), (0, 0));
        clocks.own_jumped(HOUR, Duration::ZERO);
        assert_eq!(clocks.verdict().correction, -HOUR - 5);
        clocks.own_jumped(-HOUR, Duration::ZERO);
        assert_eq!(clocks.verdict(), before);
    }
}
