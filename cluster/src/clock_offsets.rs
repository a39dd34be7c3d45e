//! What time it is, by the clocks of all nodes together: one that is wrong decides nothing. Plain
//! code over offsets, in microseconds; reading clocks is in `node_clock`.
//!
//! A beat's delay makes a peer's clock look behind, never ahead. So of a peer's last beats the one
//! that looks farthest ahead is nearest to the truth. A peer that is silent is remembered as it was:
//! clocks go on while their nodes are away.

use std::collections::{BTreeMap, VecDeque};

use quorate_types::NodeId;
use quorate_types::limits::CLOCK_OFFSET_MAX;

/// Beats of each peer that are remembered.
const BEATS_KEPT: usize = 10;

/// What the nodes' clocks say of this node's: spans to add to it. Zero where they are near enough.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// To the time that most clocks agree on. Zero also where none can be told to be right: of two
    /// that differ, each goes by its own.
    pub correction: i64,
    /// To a time that at least half of the clocks have reached: for what must not come too early.
    pub cautious: i64,
    /// How far apart the clocks are between which nobody can choose.
    pub undecided: i64,
}

/// The peers' clocks, as their beats tell them.
#[derive(Debug, Default)]
pub struct Clocks(BTreeMap<NodeId, VecDeque<i64>>);

impl Clocks {
    /// A peer's clock less this node's.
    pub fn hear(&mut self, peer: NodeId, offset: i64) {
        let beats = self.0.entry(peer).or_default();
        beats.push_back(offset);
        if beats.len() > BEATS_KEPT {
            beats.pop_front();
        }
    }

    /// Forgets who is no peer any more.
    pub fn keep(&mut self, peers: &[NodeId]) {
        self.0.retain(|peer, _| peers.contains(peer));
    }

    /// This node's own clock has jumped ahead by so much; back, if that is negative.
    pub fn own_jumped(&mut self, by: i64) {
        for offset in self.0.values_mut().flatten() {
            *offset = offset.saturating_sub(by);
        }
    }

    /// Whether any peer's clock is known.
    pub fn are_known(&self) -> bool {
        !self.0.is_empty()
    }

    /// How far the own clock surely is from those of a majority, microseconds. A beat tells a peer's clock
    /// to within the `round_trip` to it.
    pub fn apart(&self, round_trip: impl Fn(NodeId) -> i64) -> u64 {
        let surely = self.0.iter().filter_map(|(peer, beats)| {
            let least = *beats.iter().max()?;
            Some(
                0.clamp(least, least.saturating_add(round_trip(*peer)))
                    .unsigned_abs(),
            )
        });
        let mut offsets: Vec<u64> = surely.chain([0]).collect();
        offsets.sort_unstable();
        offsets[offsets.len() / 2]
    }

    /// What the clocks that were heard lately say of the own one.
    pub fn verdict(&self) -> Verdict {
        let nearest = self.0.values().filter_map(|beats| beats.iter().max());
        let mut offsets: Vec<i64> = nearest.copied().chain([0]).collect();
        offsets.sort_unstable();
        let (lower, upper) = (offsets[(offsets.len() - 1) / 2], offsets[offsets.len() / 2]);
        Verdict {
            correction: beyond_bounds(0.clamp(lower, upper)),
            cautious: beyond_bounds(lower),
            undecided: beyond_bounds(upper.saturating_sub(lower)),
        }
    }
}

fn beyond_bounds(offset: i64) -> i64 {
    if is_far(offset) { offset } else { 0 }
}

/// Whether clocks are farther apart than they may be.
pub fn is_far(offset: i64) -> bool {
    u128::from(offset.unsigned_abs()) > CLOCK_OFFSET_MAX.as_micros()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000_000;

    fn verdict(offsets: &[i64]) -> (i64, i64, i64) {
        let mut clocks = Clocks::default();
        for (peer, offset) in (1..).map(NodeId).zip(offsets) {
            clocks.hear(peer, *offset);
        }
        let Verdict {
            correction,
            cautious,
            undecided,
        } = clocks.verdict();
        (correction, cautious, undecided)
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
    fn the_way_of_a_beat_is_not_held_against_a_clock() {
        let apart = |offsets: [i64; 2]| {
            let mut clocks = Clocks::default();
            clocks.hear(NodeId(2), offsets[0]);
            clocks.hear(NodeId(3), offsets[1]);
            clocks.apart(|_| 150)
        };
        assert_eq!(apart([-75, -75]), 0);
        assert_eq!(apart([HOUR, -75]), 0, "another one is wrong");
        assert_eq!(apart([200, 210]), 200);
        assert_eq!(apart([-400, -400]), 250);
    }

    #[test]
    fn late_beats_and_own_jumps_change_no_verdict() {
        let mut clocks = Clocks::default();
        for delay in [-5, -900_000, -2_000_000] {
            clocks.hear(NodeId(2), delay);
            clocks.hear(NodeId(3), delay);
        }
        assert_eq!(clocks.verdict(), Verdict::default());
        clocks.own_jumped(HOUR);
        assert_eq!(clocks.verdict().correction, -HOUR - 5);
        clocks.own_jumped(-HOUR);
        assert_eq!(clocks.verdict(), Verdict::default());
    }
}
