//! A seeded RNG for these tests.

use quorate_types::rng::SeededRng;

pub struct Random(pub SeededRng);

impl Random {
    pub const fn new(seed: u64) -> Self {
        Self(SeededRng::new(seed.wrapping_mul(0xd1b5_4a32_d192_ed03)))
    }

    /// A number in `[0, 1)`.
    pub fn unit(&mut self) -> f64 {
        self.0.unit()
    }

    pub const fn below(&mut self, bound: usize) -> usize {
        self.0.below(bound as u64) as usize
    }

    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        for at in (1..items.len()).rev() {
            items.swap(at, self.below(at + 1));
        }
    }
}
