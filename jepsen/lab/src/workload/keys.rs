//! Generates keys and unique values. Only a few keys are active at a time, and they are replaced regularly.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use crate::random::Random;

/// A rotating set of keys.
pub(super) struct Keys {
    at_once: u64,
    calls_each: u64,
    calls: AtomicU64,
    values: AtomicI64,
}

impl Keys {
    /// Uses `at_once` keys at a time, each for about `calls_each` calls.
    pub(super) fn new(at_once: u64, calls_each: u64) -> Self {
        Self {
            at_once,
            calls_each,
            calls: AtomicU64::new(0),
            values: AtomicI64::new(0),
        }
    }

    /// A key for the next call.
    pub(super) fn key(&self, random: &mut Random) -> i64 {
        let call = self.calls.fetch_add(1, Ordering::Relaxed);
        let generation = call / (self.at_once * self.calls_each);
        let key = generation * self.at_once + random.next() % self.at_once;
        i64::try_from(key).expect("the key number fits in an i64")
    }

    /// All keys that may have been used so far.
    pub(super) fn used(&self) -> Vec<i64> {
        let calls = self.calls.load(Ordering::Relaxed);
        let generations = calls.div_ceil(self.at_once * self.calls_each);
        let end = i64::try_from(generations * self.at_once).expect("the key number fits in an i64");
        (0..end).collect()
    }

    /// Returns a new, unique value.
    pub(super) fn value(&self) -> i64 {
        self.values.fetch_add(1, Ordering::Relaxed) + 1
    }
}

/// Per-key version counters that start at 1. Only one process writes each key.
#[derive(Default)]
pub(super) struct Versions(Mutex<BTreeMap<i64, i64>>);

impl Versions {
    /// Returns the key's next version.
    pub(super) fn next(&self, key: i64) -> i64 {
        let mut last = self.0.lock().expect("lock is not poisoned");
        let last = last.entry(key).or_default();
        *last += 1;
        *last
    }

    /// Returns a random key that has a version.
    pub(super) fn any(&self, random: &mut Random) -> Option<i64> {
        let last = self.0.lock().expect("lock is not poisoned");
        let keys: Vec<i64> = last.keys().copied().collect();
        (!keys.is_empty()).then(|| *random.pick(&keys))
    }
}

/// The name of a key in the store.
pub(super) fn name(key: i64) -> String {
    format!("key/{key}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_left_for_new_ones() {
        let keys = Keys::new(2, 3);
        let mut random = Random::of(1, 0);
        let given: Vec<i64> = (0..12).map(|_| keys.key(&mut random)).collect();
        assert!(given[..6].iter().all(|key| *key < 2), "{given:?}");
        assert!(
            given[6..].iter().all(|key| (2..4).contains(key)),
            "{given:?}"
        );
        assert_eq!(keys.used(), [0, 1, 2, 3]);
    }
}
