//! The queue of overlay keys that wait for absorption, ordered by their first change, so that a hot key
//! cannot starve the others. Not here: proposing them.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use tokio::time::Instant;

/// The keys that changed since this node last proposed them, each once.
#[derive(Default)]
pub(super) struct Fresh {
    turns: BTreeMap<Turn, Bytes>,
    turn_of: HashMap<Bytes, Turn>,
    next: u64,
}

/// A position in the queue: when the key was queued, and a sequence number that breaks ties.
pub(super) type Turn = (Instant, u64);

impl Fresh {
    /// Queues a key that just changed. A key that is already queued keeps its position.
    pub(super) fn insert(&mut self, key: Bytes) {
        self.insert_since(key, Instant::now());
    }

    /// Like `insert`, for a key that changed at `since`.
    pub(super) fn insert_since(&mut self, key: Bytes, since: Instant) {
        if self.turn_of.contains_key(&key) {
            return;
        }
        // Copy the key: it may be a slice of a large message, and may wait for as long as a partition lasts.
        let key = Bytes::copy_from_slice(&key);
        let turn = (since, self.next);
        self.next += 1;
        self.turn_of.insert(key.clone(), turn);
        self.turns.insert(turn, key);
    }

    /// Removes a key that no longer needs absorption.
    pub(super) fn remove(&mut self, key: &Bytes) {
        if let Some(turn) = self.turn_of.remove(key) {
            self.turns.remove(&turn);
        }
    }

    /// A position after all keys queued so far, and before all keys that change from now on.
    pub(super) fn turn(&self) -> Turn {
        (Instant::now(), self.next)
    }

    /// Removes the oldest key and returns it with its queue time, if its position is before `until`.
    pub(super) fn take_before(&mut self, until: Turn) -> Option<(Bytes, Instant)> {
        let first = self.turns.first_entry()?;
        if *first.key() >= until {
            return None;
        }
        let ((since, _), key) = first.remove_entry();
        self.turn_of.remove(&key);
        Some((key, since))
    }

    /// Whether no key is queued before `until`.
    pub(super) fn is_empty_before(&self, until: Turn) -> bool {
        let first = self.turns.first_key_value();
        first.is_none_or(|(turn, _)| *turn >= until)
    }

    /// When the oldest key was queued.
    pub(super) fn oldest(&self) -> Option<Instant> {
        self.turns.first_key_value().map(|((since, _), _)| *since)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.turns.is_empty()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use crate::replica::absorb_queue::*;

    #[test]
    fn a_key_that_waits_keeps_no_message_in_memory() {
        let (mut fresh, message) = (Fresh::default(), Bytes::from(vec![7; 1 << 20]));
        fresh.insert(message.slice(..8));
        assert!(message.is_unique() && !fresh.is_empty());
    }

    #[test]
    fn keys_have_their_turn_in_the_order_of_their_first_change() {
        let mut fresh = Fresh::default();
        for key in ["z", "a", "m", "z"] {
            fresh.insert(Bytes::from_static(key.as_bytes()));
        }
        fresh.remove(&Bytes::from_static(b"a"));
        let began = fresh.oldest().unwrap();
        let round = fresh.turn();
        let first = fresh.take_before(round).unwrap();
        assert_eq!(first, (Bytes::from_static(b"z"), began));
        // Queued again, it belongs to the next round.
        fresh.insert(Bytes::from_static(b"z"));
        assert!(!fresh.is_empty_before(round));
        assert_eq!(fresh.take_before(round).unwrap().0, "m");
        assert!(fresh.is_empty_before(round) && fresh.take_before(round).is_none());
        let round = fresh.turn();
        assert_eq!(fresh.take_before(round).unwrap().0, "z");
        assert!(fresh.is_empty() && fresh.oldest().is_none());
    }
}
