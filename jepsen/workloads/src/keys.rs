//! Generates keys and unique values. Only a few keys are active at a time, and they are replaced regularly.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::random::Random;

/// The start of every key's name.
pub(crate) const PREFIX: &str = "key-";

/// A rotating set of keys. Clones share their state.
#[derive(Clone)]
pub struct Keys {
    active_keys: u64,
    calls_per_key: u64,
    calls: Arc<AtomicU64>,
    values: Arc<AtomicI64>,
}

impl Keys {
    /// Uses `active_keys` keys at a time, each for about `calls_per_key` calls.
    pub fn new(active_keys: u64, calls_per_key: u64) -> Self {
        Self { active_keys, calls_per_key, calls: Arc::default(), values: Arc::default() }
    }

    /// A key for the next call.
    pub fn key(&self, random: &mut Random) -> i64 {
        let call = self.calls.fetch_add(1, Ordering::Relaxed);
        let generation = call / (self.active_keys * self.calls_per_key);
        let key = generation * self.active_keys + random.next() % self.active_keys;
        i64::try_from(key).expect("the key number fits in an i64")
    }

    /// All keys that may have been used so far.
    pub fn used(&self) -> Vec<i64> {
        let calls = self.calls.load(Ordering::Relaxed);
        let generations = calls.div_ceil(self.active_keys * self.calls_per_key);
        let end =
            i64::try_from(generations * self.active_keys).expect("the key number fits in an i64");
        (0..end).collect()
    }

    /// Returns a new, unique value.
    pub fn value(&self) -> i64 {
        self.values.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// The most recently issued value.
    pub fn newest(&self) -> i64 {
        self.values.load(Ordering::Relaxed)
    }
}

/// Per-key version counters that start at 1. Only one process writes each key.
#[derive(Default)]
pub(crate) struct Versions(Mutex<BTreeMap<i64, i64>>);

impl Versions {
    /// Returns the key's next version.
    pub(crate) fn next(&self, key: i64) -> i64 {
        let mut last = self.0.lock();
        let last = last.entry(key).or_default();
        *last += 1;
        *last
    }

    /// Returns a random key that has a version.
    pub(crate) fn random_key(&self, random: &mut Random) -> Option<i64> {
        let last = self.0.lock();
        let keys: Vec<i64> = last.keys().copied().collect();
        (!keys.is_empty()).then(|| *random.pick(&keys))
    }
}

/// The name of a key in the store.
pub fn name(key: i64) -> String {
    format!("{PREFIX}{key}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_rotate() {
        let keys = Keys::new(2, 3);
        let mut random = Random::new(1, 0);
        let generated: Vec<i64> = (0..12).map(|_| keys.key(&mut random)).collect();
        assert!(generated[..6].iter().all(|key| *key < 2), "{generated:?}");
        assert!(generated[6..].iter().all(|key| (2..4).contains(key)), "{generated:?}");
        assert_eq!(keys.used(), [0, 1, 2, 3]);
    }
}
