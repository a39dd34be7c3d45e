//! A seeded RNG for workloads and nemeses.
//!
//! In the lab, a seed reproduces the random choices but not the timing of races, which depends on the machine.

use std::time::Duration;

use quorate_types::rng::SeededRng;

/// A multiplier that separates the random streams for different purposes.
const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;

/// One stream of random numbers.
#[derive(Clone, Debug)]
pub struct Random {
    rng: SeededRng,
    draws: u64,
}

impl Random {
    /// Creates the stream for one `purpose` under a seed.
    pub fn new(seed: u64, purpose: u64) -> Self {
        // The generator's state advances by `SPREAD`, so without mixing one stream would be another's continuation.
        let mixed = SeededRng::new(seed ^ purpose.wrapping_mul(SPREAD)).next_u64();
        Self { rng: SeededRng::new(mixed), draws: 0 }
    }

    /// How many numbers have been drawn.
    pub fn draws(&self) -> u64 {
        self.draws
    }

    /// Skips numbers until `draws` have been drawn.
    pub fn advanced_to(mut self, draws: u64) -> Self {
        while self.draws < draws {
            self.next();
        }
        self
    }

    /// A uniformly distributed number.
    #[expect(clippy::should_implement_trait, reason = "the stream never ends")]
    pub fn next(&mut self) -> u64 {
        self.draws += 1;
        self.rng.next_u64()
    }

    /// A random number below `bound`, which must not be 0.
    pub fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.next() % bound as u64).expect("the value is below `bound`")
    }

    /// Returns true with a probability of `share` percent.
    pub fn percent(&mut self, share: usize) -> bool {
        self.below(100) < share
    }

    /// A random element of a non-empty slice.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[self.below(items.len())]
    }

    /// A random duration between `min` and `max`.
    pub fn between(&mut self, min: Duration, max: Duration) -> Duration {
        let span = u64::try_from((max - min).as_micros()).unwrap_or(u64::MAX);
        min + Duration::from_micros(self.next() % span.max(1))
    }

    /// Returns the elements in random order.
    pub fn shuffled<T>(&mut self, mut items: Vec<T>) -> Vec<T> {
        for end in (1..items.len()).rev() {
            let other = self.below(end + 1);
            items.swap(end, other);
        }
        items
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_depend_on_seed_and_purpose() {
        let draws = |seed, purpose| {
            let mut random = Random::new(seed, purpose);
            (0..4).map(|_| random.next()).collect::<Vec<_>>()
        };
        assert_eq!(draws(1, 2), draws(1, 2));
        assert_ne!(draws(1, 2), draws(1, 3));
        assert_ne!(draws(1, 2), draws(2, 2));
    }

    #[test]
    fn shuffle_keeps_all_elements() {
        let mut shuffled = Random::new(7, 0).shuffled((0..20).collect::<Vec<_>>());
        shuffled.sort_unstable();
        assert_eq!(shuffled, (0..20).collect::<Vec<_>>());
    }
}
