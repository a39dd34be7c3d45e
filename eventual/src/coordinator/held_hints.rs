//! The hints that are not delivered yet, because they are the deltas of ladders that wait for the log.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use quorate_types::causal::Dot;
use tracing_mutex::parkinglot::Mutex;

/// The dots of the hints that must not be delivered yet, each with the number of its holds.
#[derive(Default)]
pub(crate) struct HeldHints(Mutex<BTreeMap<Dot, usize>>);

impl HeldHints {
    /// Starts a hold without dots.
    pub(crate) fn hold(&self) -> Hold<'_> {
        Hold {
            held: self,
            dots: Vec::new(),
        }
    }

    /// Removes the dots that are held. Call it after reading them from the replica.
    pub(crate) fn retain_released(&self, dots: &mut Vec<Dot>) {
        let held = self.0.lock();
        dots.retain(|dot| !held.contains_key(dot));
    }
}

/// Keeps the hints of one write from being delivered, until it is dropped.
pub(crate) struct Hold<'a> {
    held: &'a HeldHints,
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
            *held.entry(dot).or_default() += 1;
            self.dots.push(dot);
        }
    }
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        let mut held = self.held.0.lock();
        for dot in &self.dots {
            if let Entry::Occupied(mut holds) = held.entry(*dot) {
                *holds.get_mut() -= 1;
                if *holds.get() == 0 {
                    holds.remove();
                }
            }
        }
    }
}
