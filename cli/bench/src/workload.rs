//! Workloads: the request mix and its keys and values, reproducible from a seed.
//!
//! This module uses no clock and no sockets.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use quorate_types::rng::SeededRng;
use thiserror::Error;

use super::distribution::Distribution;
use super::target::Operation;

/// Size of the pool of incompressible random bytes that values are sliced from.
const VALUE_POOL_BYTES: usize = 1 << 20;

/// A mix of requests.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Workload {
    /// A workload of only puts.
    Put,
    /// A workload of only gets.
    Get,
    /// This fraction of gets, from 0 to 1. The rest are puts.
    Mixed(f64),
    /// A workload of only scans.
    Scan,
    /// Transactions that each put this many keys.
    Txn(u8),
}

/// An invalid workload name.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "unknown workload `{0}`; allowed: put, get, scan, mixed:SHARE_OF_GETS as in mixed:0.9, txn:KEYS as in txn:2"
)]
pub struct WorkloadError(String);

impl Workload {
    /// Whether the workload needs existing keys.
    pub const fn reads(&self) -> bool {
        !matches!(self, Self::Put | Self::Txn(_))
    }
}

impl FromStr for Workload {
    type Err = WorkloadError;

    fn from_str(text: &str) -> Result<Self, WorkloadError> {
        let invalid = || WorkloadError(text.chars().take(80).collect());
        match text.split_once(':') {
            None if text == "put" => Ok(Self::Put),
            None if text == "get" => Ok(Self::Get),
            None if text == "scan" => Ok(Self::Scan),
            Some(("mixed", share)) => share
                .parse()
                .ok()
                .filter(|share| (0.0..=1.0).contains(share))
                .map(Self::Mixed)
                .ok_or_else(invalid),
            Some(("txn", keys)) => {
                keys.parse().ok().filter(|keys| *keys > 0).map(Self::Txn).ok_or_else(invalid)
            }
            _ => Err(invalid()),
        }
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Put => f.write_str("put"),
            Self::Get => f.write_str("get"),
            Self::Scan => f.write_str("scan"),
            Self::Mixed(share) => write!(f, "mixed:{share}"),
            Self::Txn(keys) => write!(f, "txn:{keys}"),
        }
    }
}

/// The key with the given number. All keys have the same length and sort in numeric order.
pub fn key(number: u64) -> Bytes {
    Bytes::from(format!("bench/{number:012}"))
}

/// Generates random requests.
#[derive(Clone, Debug)]
pub(super) struct RequestGenerator {
    workload: Workload,
    keys: u64,
    distribution: Distribution,
    scan_rows: u32,
    value_bytes: usize,
    pool: Bytes,
}

impl RequestGenerator {
    pub(super) fn new(workload: Workload, keys: u64, value_bytes: usize, scan_rows: u32) -> Self {
        let mut random = SeededRng::new(0);
        let words = (VALUE_POOL_BYTES + value_bytes).div_ceil(8);
        let pool: Vec<u8> = (0..words).flat_map(|_| random.next_u64().to_le_bytes()).collect();
        Self {
            workload,
            keys,
            distribution: Distribution::Uniform,
            scan_rows,
            value_bytes,
            pool: Bytes::from(pool),
        }
    }

    pub(super) fn with_distribution(self, distribution: Distribution) -> Self {
        Self { distribution, ..self }
    }

    fn key(&self, fixed: u64, random: &mut SeededRng) -> Bytes {
        key(self.distribution.sample(self.keys, fixed, random))
    }

    pub(super) fn value(&self, random: &mut SeededRng) -> Bytes {
        let start = random.below(VALUE_POOL_BYTES as u64) as usize;
        self.pool.slice(start..start + self.value_bytes)
    }

    /// The next request of the slot with this number.
    pub(super) fn operation(&self, slot: u64, random: &mut SeededRng) -> Operation {
        let key = self.key(slot, random);
        let get = match self.workload {
            Workload::Put => false,
            Workload::Get => true,
            Workload::Mixed(share) => random.unit() < share,
            Workload::Scan => {
                return Operation::Scan { start: key, rows: self.scan_rows };
            }
            Workload::Txn(keys) => {
                let count = u64::from(keys);
                let put = |at| (self.key(slot * count + at, random), self.value(random));
                return Operation::Txn { puts: (0..count).map(put).collect() };
            }
        };
        if get {
            return Operation::Get { key };
        }
        Operation::Put { key, value: self.value(random) }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn workloads_round_trip_and_wrong_ones_say_what_is_allowed() {
        for text in ["put", "get", "scan", "mixed:0.9", "mixed:0", "mixed:1", "txn:2"] {
            assert_eq!(text.parse::<Workload>().unwrap().to_string(), text);
        }
        for text in ["", "puts", "mixed", "mixed:1.1", "mixed:-1", "mixed:NaN", "txn:0"] {
            let error = text.parse::<Workload>().unwrap_err().to_string();
            assert!(error.contains("allowed: put"), "{error}");
        }
    }

    #[test]
    fn a_mix_has_its_share_of_gets_and_keys_in_bounds() {
        let generator = RequestGenerator::new(Workload::Mixed(0.9), 10, 16, 0);
        let mut random = SeededRng::new(7);
        let operations: Vec<Operation> =
            (0..10_000).map(|_| generator.operation(0, &mut random)).collect();
        let gets = operations.iter().filter(|it| matches!(it, Operation::Get { .. })).count();
        assert!((8_800..=9_200).contains(&gets), "{gets}");
        for operation in operations {
            match operation {
                Operation::Get { key } => assert!(key < self::key(10)),
                Operation::Put { key, value } => {
                    assert!(key < self::key(10));
                    assert_eq!(value.len(), 16);
                }
                Operation::Scan { .. } | Operation::Txn { .. } => panic!("not in this mix"),
            }
        }
    }

    #[test]
    fn a_slot_repeats_its_fixed_keys() {
        let mut random = SeededRng::new(1);
        let mut keys = |workload, slot| {
            let generator = RequestGenerator::new(workload, 10, 8, 0);
            let generator = generator.with_distribution(Distribution::Fixed);
            match generator.operation(slot, &mut random) {
                Operation::Put { key, .. } => vec![key],
                Operation::Txn { puts } => puts.into_iter().map(|(key, _)| key).collect(),
                other => panic!("{other:?}"),
            }
        };
        for slot in [3, 3, 13] {
            assert_eq!(keys(Workload::Put, slot), [key(3)]);
            assert_eq!(keys(Workload::Txn(2), slot), [key(6), key(7)]);
        }
    }

    #[test]
    fn same_seed_generates_same_requests() {
        let generator = RequestGenerator::new(Workload::Put, 1000, 8, 0);
        let (mut one, mut other) = (SeededRng::new(3), SeededRng::new(3));
        for _ in 0..100 {
            assert_eq!(generator.operation(0, &mut one), generator.operation(0, &mut other));
        }
    }
}
