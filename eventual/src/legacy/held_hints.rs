//! The hints that are not delivered yet, because they are the deltas of ladders that wait for the log in cluster
//! version 10.
//! Reads and other writes do not see them either: only the log orders them.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use quorate_types::causal::Dot;
use quorate_types::stable_hash;
use tracing_mutex::parkinglot::Mutex;

/// The number of holds of each hint, by its dot and the hash of its key. Other ranges use the same dots.
#[derive(Default)]
pub(crate) struct HeldHints(Mutex<BTreeMap<(Dot, u64), usize>>);

impl HeldHints {
    /// Starts a hold without dots.
    pub(crate) fn hold(&self, key: &[u8]) -> Hold<'_> {
        Hold { held: self, key: stable_hash(key), dots: Vec::new() }
    }

    /// Removes the dots that are held for any key. Call it after reading them from the replica.
    pub(crate) fn retain_released(&self, dots: &mut Vec<Dot>) {
        let held = self.0.lock();
        dots.retain(|dot| held.range((*dot, 0)..=(*dot, u64::MAX)).next().is_none());
    }

    /// Whether this hint of `key` may be seen.
    pub(crate) fn is_released(&self, key: &[u8], dot: Dot) -> bool {
        !self.0.lock().contains_key(&(dot, stable_hash(key)))
    }
}

/// Keeps the hints of one write from being delivered, until it is dropped.
pub(crate) struct Hold<'a> {
    held: &'a HeldHints,
    key: u64,
    dots: Vec<Dot>,
}

impl Hold<'_> {
    /// The dots that it holds, in the order of their deltas.
    pub(crate) fn dots(&self) -> &[Dot] {
        &self.dots
    }

    /// Holds these dots. Call it before their hints are stored.
    pub(crate) fn add(&mut self, dots: impl Iterator<Item = Dot>) {
        let mut held = self.held.0.lock();
        for dot in dots {
            *held.entry((dot, self.key)).or_default() += 1;
            self.dots.push(dot);
        }
    }
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        let mut held = self.held.0.lock();
        for dot in &self.dots {
            if let Entry::Occupied(mut holds) = held.entry((*dot, self.key)) {
                *holds.get_mut() -= 1;
                if *holds.get() == 0 {
                    holds.remove();
                }
            }
        }
    }
}
