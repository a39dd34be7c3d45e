//! The queue of overlay keys that wait for absorption, ordered by their first change, so that a hot key
//! cannot starve the others. Not here: proposing them.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use tokio::time::Instant;

/// The keys that changed since this node last proposed them, each once.
#[derive(Default)]
pub(super) struct AbsorbQueue {
    by_position: BTreeMap<QueuePosition, Bytes>,
    position_of: HashMap<Bytes, QueuePosition>,
    next: u64,
}

/// A position in the queue: when the key was queued, and a sequence number that breaks ties.
pub(super) type QueuePosition = (Instant, u64);

impl AbsorbQueue {
    /// Queues a key that just changed. A key that is already queued keeps its position.
    pub(super) fn insert(&mut self, key: Bytes) {
        self.insert_since(&key, Instant::now());
    }

    /// Like `insert`, for a key that changed at `since`.
    pub(super) fn insert_since(&mut self, key: &[u8], since: Instant) {
        if self.position_of.contains_key(key) {
            return;
        }
        // Copy the key: it may be a slice of a large message, and may wait for as long as a partition lasts.
        let key = Bytes::copy_from_slice(key);
        let position = (since, self.next);
        self.next += 1;
        self.position_of.insert(key.clone(), position);
        self.by_position.insert(position, key);
    }

    /// Removes a key that no longer needs absorption.
    pub(super) fn remove(&mut self, key: &Bytes) {
        if let Some(position) = self.position_of.remove(key) {
            self.by_position.remove(&position);
        }
    }

    /// A position after all keys queued so far, and before all keys that change from now on.
    pub(super) fn end_position(&self) -> QueuePosition {
        (Instant::now(), self.next)
    }

    /// Removes the oldest key and returns it with its queue time, if its position is before `until`.
    pub(super) fn take_before(&mut self, until: QueuePosition) -> Option<(Bytes, Instant)> {
        let first = self.by_position.first_entry()?;
        if *first.key() >= until {
            return None;
        }
        let ((since, _), key) = first.remove_entry();
        self.position_of.remove(&key);
        Some((key, since))
    }

    /// Whether no key is queued before `until`.
    pub(super) fn is_empty_before(&self, until: QueuePosition) -> bool {
        let first = self.by_position.first_key_value();
        first.is_none_or(|(position, _)| *position >= until)
    }

    /// When the oldest key was queued.
    pub(super) fn oldest(&self) -> Option<Instant> {
        self.by_position.first_key_value().map(|((since, _), _)| *since)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_position.is_empty()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use crate::replica::absorb_queue::*;

    #[test]
    fn queued_key_does_not_retain_its_message() {
        let (mut queue, message) = (AbsorbQueue::default(), Bytes::from(vec![7; 1 << 20]));
        queue.insert(message.slice(..8));
        assert!(message.is_unique() && !queue.is_empty());
    }

    #[test]
    fn keys_are_dequeued_in_order_of_first_change() {
        let mut queue = AbsorbQueue::default();
        for key in ["z", "a", "m", "z"] {
            queue.insert(Bytes::from_static(key.as_bytes()));
        }
        queue.remove(&Bytes::from_static(b"a"));
        let started = queue.oldest().unwrap();
        let round = queue.end_position();
        let first = queue.take_before(round).unwrap();
        assert_eq!(first, (Bytes::from_static(b"z"), started));
        // Queued again, it belongs to the next round.
        queue.insert(Bytes::from_static(b"z"));
        assert!(!queue.is_empty_before(round));
        assert_eq!(queue.take_before(round).unwrap().0, "m");
        assert!(queue.is_empty_before(round) && queue.take_before(round).is_none());
        let round = queue.end_position();
        assert_eq!(queue.take_before(round).unwrap().0, "z");
        assert!(queue.is_empty() && queue.oldest().is_none());
    }
}
