//! The distributions from which a seed draws its plan, and the size of its world.

use std::time::Duration;

use quorate_storage::disk::sim::SeededRng;
use quorate_types::stable_hash;

/// The duration of the workload in a [`Size::Long`] world. It exceeds the retention of retries and of the history.
const LONG_TIME: Duration = Duration::from_secs(900);
/// In longer runs, clients pause longer instead of making more calls.
const DENSE_TIME_MAX: Duration = Duration::from_secs(8);
/// Limits all clients together to 200 calls per second. Calls dominate the CPU time of a seed.
const PAUSE_PER_CLIENT_MS: u64 = 10;
/// The binary digits after the point in a logarithm.
const FRACTION_BITS: u32 = 16;

/// The RNG for one subject of a seed. Each has its own, so that a new draw changes no other.
pub(crate) fn stream(seed: u64, subject: &str) -> SeededRng {
    SeededRng::new(seed ^ stable_hash(subject.as_bytes()))
}

/// A uniformly distributed number from `min` to `max`, inclusive.
pub(crate) fn between(rng: &mut SeededRng, min: u64, max: u64) -> u64 {
    min + rng.below(max - min + 1)
}

/// A number from `min` to `max`, inclusive and below 2^47, with every order of magnitude equally likely.
///
/// It uses one random number whatever the bounds are, and no floating point, whose rounding differs between platforms.
pub(crate) fn log_uniform(rng: &mut SeededRng, min: u64, max: u64) -> u64 {
    if min == 0 {
        return log_uniform(rng, 1, max + 1) - 1;
    }
    // Mitchell's approximation, which is linear between two powers of two.
    let one = 1 << FRACTION_BITS;
    let log = |it: u64| u64::from(it.ilog2()) * one + ((it * one) >> it.ilog2()) - one;
    let drawn = between(rng, log(min), log(max + 1).saturating_sub(1).max(log(min)));
    (((one + drawn % one) << (drawn / one)) / one).clamp(min, max)
}

/// The size of a seed's world. Small worlds find most bugs, at a fraction of the cost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Size {
    /// Three or four nodes, a few clients and faults, and a few seconds.
    Small,
    /// Up to 7 nodes, 20 clients and a minute.
    Large,
    /// Like `Small`, but for [`LONG_TIME`], with sparse calls and more faults.
    Long,
}

/// What a seed chooses for its world, before any override.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Dimensions {
    pub(crate) size: Size,
    pub(crate) nodes: usize,
    pub(crate) clients: usize,
    pub(crate) time: Duration,
}

impl Dimensions {
    /// `is_scripted` is set for the scenarios that have their own duration. They are cheap with five nodes too.
    pub(crate) fn of_seed(seed: u64, is_scripted: bool) -> Dimensions {
        let rng = &mut stream(seed, "dimensions");
        let size = match rng.below(100) {
            _ if is_scripted || seed == 0 => Size::Small,
            0..75 => Size::Small,
            75..93 => Size::Large,
            _ => Size::Long,
        };
        // The fourth node has no replica of some ranges.
        let few_nodes = 3 + u64::from(rng.percent(35));
        let (nodes, clients, millis) = match size {
            _ if is_scripted => (between(rng, 3, 5), between(rng, 3, 5), 8_000),
            Size::Small => (few_nodes, between(rng, 2, 6), log_uniform(rng, 2_000, 6_000)),
            Size::Large => {
                (between(rng, 3, 7), between(rng, 2, 20), log_uniform(rng, 4_000, 60_000))
            }
            Size::Long => (few_nodes, between(rng, 2, 5), LONG_TIME.as_millis() as u64),
        };
        let time = Duration::from_millis(millis);
        Dimensions { size, nodes: nodes as usize, clients: clients as usize, time }
    }

    /// The maximum pause between two calls of a client, in milliseconds.
    pub(crate) fn pause_ms(&self, rng: &mut SeededRng) -> u64 {
        let min = PAUSE_PER_CLIENT_MS * self.clients as u64;
        match self.size {
            Size::Long => log_uniform(rng, 3_000, 30_000),
            Size::Small => log_uniform(rng, min, 150),
            Size::Large => {
                log_uniform(rng, min, 400) * self.time.as_secs().div_ceil(DENSE_TIME_MAX.as_secs())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_order_of_magnitude_is_equally_likely() {
        let (mut rng, mut counts) = (SeededRng::new(1), [0; 4]);
        for _ in 0..4_000 {
            counts[log_uniform(&mut rng, 1, 9_999).ilog10() as usize] += 1;
        }
        assert!(counts.iter().all(|it| (850..1_150).contains(it)), "{counts:?}");
        assert!([0, 5].iter().all(|it| (0..99).any(|_| log_uniform(&mut rng, 0, 5) == *it)));
    }
}
