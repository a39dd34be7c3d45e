//! Staleness estimates for eventual reads, from recently measured latencies.
//!
//! The method is that of "Probabilistically Bounded Staleness for Practical Partial Quorums" (Bailis et al.,
//! VLDB 2012, section 5: the WARS model): a Monte Carlo simulation samples write and read latencies, and
//! counts how often no responding replica has the write. The model has no lost messages, so there is no
//! estimate while replication fails or is overdue. Not here: how a level uses the estimate.

pub(crate) mod replication_stats;

use std::time::Duration;

use quorate_types::NodeId;
use quorate_types::planted::{Bug, is_planted};

pub use crate::coordinator::staleness::replication_stats::Unacknowledged;

/// Simulated writes per estimate.
const TRIALS: u32 = 2_000;
/// Minimum number of latency samples per peer for an estimate.
const SAMPLES_MIN: usize = 16;
/// A write in flight is overdue once it is this much older than the estimate.
const OVERDUE_AFTER: Duration = Duration::from_millis(20);

/// Recent measurements of one primary or stand-in.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaMeasurements {
    /// The node that was measured.
    pub node: NodeId,
    /// Whether it is a primary; otherwise it is a stand-in.
    pub is_primary: bool,
    /// Whether it was heard from recently. Always true for this node.
    pub reachable: bool,
    /// Its recent read latencies; empty for this node.
    pub reads: Vec<Duration>,
    /// Its recent replication latencies; empty for this node.
    pub copies: Vec<Duration>,
    /// The copies that it has not acknowledged.
    pub unacknowledged: Unacknowledged,
}

/// Estimates the time after which 99.9 % of reads of `reads` replicas through `me` see a write that any
/// primary acknowledged with one copy. `None` if there are too few samples, or a primary is unreachable, has
/// recently missed a write, or is overdue with one.
pub fn visible_after(
    me: NodeId,
    holders: &[ReplicaMeasurements],
    reads: usize,
) -> Option<Duration> {
    let estimate = from_latencies(me, holders, reads)?;
    let primaries = holders.iter().filter(|replica| replica.is_primary);
    with_unacknowledged(estimate, primaries.map(|replica| replica.unacknowledged))
}

/// Corrects an estimate for the copies that primaries have not acknowledged. The latency of a lost or
/// overdue copy is unknown, and so is the estimate then.
pub(crate) fn with_unacknowledged(
    estimate: Duration,
    primaries: impl Iterator<Item = Unacknowledged>,
) -> Option<Duration> {
    let mut corrected = estimate;
    for primary in primaries.filter(|_| !is_planted(Bug::EstimateIgnoresLosses)) {
        if primary.has_losses || primary.oldest_in_flight > estimate + OVERDUE_AFTER {
            return None;
        }
        corrected = corrected.max(primary.oldest_in_flight);
    }
    Some(corrected)
}

/// The estimate that holds if all copies arrive as the acknowledged ones did.
pub(crate) fn from_latencies(
    me: NodeId,
    holders: &[ReplicaMeasurements],
    reads: usize,
) -> Option<Duration> {
    let primaries: Vec<&ReplicaMeasurements> =
        holders.iter().filter(|replica| replica.is_primary).collect();
    if primaries.iter().any(|replica| !replica.reachable) || reads == 0 {
        return None;
    }
    if reads >= primaries.len() {
        return Some(Duration::ZERO);
    }
    // Assume that latencies between other nodes resemble those measured from this one.
    let copies: Vec<Duration> =
        primaries.iter().flat_map(|replica| &replica.copies).copied().collect();
    let mut others = primaries.iter().filter(|replica| replica.node != me);
    let is_known = others.all(|replica| {
        replica.copies.len() >= SAMPLES_MIN && (replica.reads.len() >= SAMPLES_MIN || reads == 1)
    });
    if !is_known {
        return None;
    }
    let mut rng = Xorshift(0x9e37_79b9_7f4a_7c15);
    let mut waits: Vec<Duration> =
        (0..TRIALS).map(|_| simulate_write(me, &primaries, &copies, reads, &mut rng)).collect();
    waits.sort_unstable();
    waits.get(waits.len() * 999 / 1_000).copied()
}

/// How long a read must wait after one write's acknowledgement to see it.
fn simulate_write(
    me: NodeId,
    primaries: &[&ReplicaMeasurements],
    copies: &[Duration],
    reads: usize,
    rng: &mut Xorshift,
) -> Duration {
    let writer = rng.below(primaries.len());
    // For each primary, when it responds to a read and when it has the write. Either direction may
    // account for a whole round trip, so the write arrives as late, and the read as early, as possible.
    let mut responses: Vec<(Duration, Duration)> = primaries
        .iter()
        .enumerate()
        .map(|(at, replica)| {
            let arrived_at =
                if at == writer { Duration::ZERO } else { copies[rng.below(copies.len())] };
            let responded_at = if replica.node == me {
                Duration::ZERO
            } else if replica.reads.is_empty() {
                Duration::MAX
            } else {
                replica.reads[rng.below(replica.reads.len())]
            };
            (responded_at, arrived_at)
        })
        .collect();
    // By response time alone: a read does not prefer the replica that has the write.
    responses.sort_by_key(|(responded_at, _)| *responded_at);
    let seen = responses.iter().take(reads);
    seen.map(|(_, arrived_at)| *arrived_at).min().unwrap_or_default()
}

/// A deterministic RNG (xorshift, Marsaglia 2003).
struct Xorshift(u64);

impl Xorshift {
    fn below(&mut self, bound: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 % bound.max(1) as u64) as usize
    }
}

#[cfg(test)]
mod tests {
    use crate::coordinator::staleness::*;

    const ME: NodeId = NodeId(1);

    fn holders(copies_millis: u64) -> Vec<ReplicaMeasurements> {
        let holder = |node| ReplicaMeasurements {
            node: NodeId(node),
            is_primary: node <= 3,
            reachable: true,
            reads: vec![Duration::from_millis(1); if node == 1 { 0 } else { 20 }],
            copies: vec![Duration::from_millis(copies_millis); if node == 1 { 0 } else { 20 }],
            unacknowledged: Unacknowledged::default(),
        };
        (1..=4).map(holder).collect()
    }

    #[test]
    fn a_read_of_one_waits_for_the_copy_and_a_read_of_all_for_nothing() {
        let late = visible_after(ME, &holders(40), 1);
        assert_eq!(late, Some(Duration::from_millis(40)));
        assert!(visible_after(ME, &holders(2), 1) < late);
        // One slow copy delays a read of one replica, but not a read of two.
        let mut uneven = holders(2);
        uneven[1].copies = vec![Duration::from_millis(2); 80];
        uneven[1].copies[0] = Duration::from_millis(40);
        assert_eq!(visible_after(ME, &uneven, 1), late);
        assert!(visible_after(ME, &uneven, 2) < late);
        assert_eq!(visible_after(ME, &holders(40), 3), Some(Duration::ZERO));
    }

    #[test]
    fn a_node_that_has_only_read_locally_still_waits_for_the_copy() {
        let mut unread = holders(40);
        for holder in &mut unread {
            holder.reads.clear();
        }
        assert_eq!(visible_after(ME, &unread, 1), Some(Duration::from_millis(40)));
    }

    #[test]
    fn no_estimate_for_unreachable_or_unmeasured_primaries() {
        let mut away = holders(2);
        away[2].reachable = false;
        assert_eq!(visible_after(ME, &away, 1), None);
        let mut unknown = holders(2);
        for holder in &mut unknown {
            holder.copies.clear();
        }
        assert_eq!(visible_after(ME, &unknown, 1), None);
    }
}
