//! Chooses key numbers: uniformly, with the skew of YCSB's scrambled Zipfian distribution, or fixed per slot.

use std::fmt;
use std::str::FromStr;

use quorate_types::rng::SeededRng;

/// YCSB's Zipfian constant: the key of rank `r` has the weight `r^-SKEW`.
const SKEW: f64 = 0.99;
/// A prime above any key count, so that multiplying by it permutes the key numbers.
const SCRAMBLE_PRIME: u128 = 11_400_714_819_323_198_549;

/// How often each key is chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Distribution {
    /// All keys are equally likely.
    Uniform,
    /// A few keys, spread over the whole key interval, get most requests.
    Zipfian,
    /// Each slot, which has one request in flight, always uses the same keys.
    Fixed,
}

impl Distribution {
    /// Returns a key number below `keys`, which must be at least 1. Only [`Self::Fixed`] uses `fixed`.
    pub(crate) fn sample(self, keys: u64, fixed: u64, random: &mut SeededRng) -> u64 {
        match self {
            Self::Uniform => random.below(keys),
            Self::Fixed => fixed % keys,
            Self::Zipfian => {
                (u128::from(zipfian_rank(keys, random)) * SCRAMBLE_PRIME % u128::from(keys)) as u64
            }
        }
    }
}

/// Returns a rank from 1 to `keys`, by rejection sampling under the curve `min(1, x^-SKEW)`. This needs no
/// table, and accepts at least eight of ten candidates.
fn zipfian_rank(keys: u64, random: &mut SeededRng) -> u64 {
    let power = 1.0 - SKEW;
    let tail_area = ((keys as f64).powf(power) - 1.0) / power;
    loop {
        let area = random.unit() * (1.0 + tail_area) - 1.0;
        if area < 0.0 {
            return 1;
        }
        let x = (1.0 + area * power).powf(power.recip());
        if random.unit() < (x / x.ceil()).powf(SKEW) {
            return (x.ceil() as u64).min(keys);
        }
    }
}

impl FromStr for Distribution {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "uniform" => Ok(Self::Uniform),
            "zipfian" => Ok(Self::Zipfian),
            "fixed" => Ok(Self::Fixed),
            _ => Err("expected uniform, zipfian or fixed"),
        }
    }
}

impl fmt::Display for Distribution {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Uniform => "uniform",
            Self::Zipfian => "zipfian",
            Self::Fixed => "fixed",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_frequencies_follow_zipfs_law() {
        const SAMPLES: u32 = 200_000;
        for keys in [1, 2, 64, 100] {
            let (mut counts, mut random) = (vec![0_u32; keys], SeededRng::new(5));
            for _ in 0..SAMPLES {
                counts[Distribution::Zipfian.sample(keys as u64, 0, &mut random) as usize] += 1;
            }
            counts.sort_unstable();
            let weights = (1..=keys).map(|rank| (rank as f64).powf(-0.99));
            let total: f64 = weights.clone().sum();
            for (count, weight) in counts.into_iter().rev().zip(weights) {
                let expected = f64::from(SAMPLES) * weight / total;
                let deviations = (f64::from(count) - expected).abs() / expected.sqrt();
                assert!(deviations < 4.0, "{keys} keys: {count}, not {expected}");
            }
        }
    }

    #[test]
    fn hot_keys_are_spread_over_the_interval() {
        for keys in [10_000, 100_000, 1_000_000_000_000] {
            let mut random = SeededRng::new(5);
            let numbers = (0..1000).map(|_| Distribution::Zipfian.sample(keys, 0, &mut random));
            let lower = numbers.filter(|number| *number < keys / 2).count();
            assert!((300..700).contains(&lower), "{keys} keys: {lower}");
        }
    }
}
