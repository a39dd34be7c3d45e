//! Selects the earliest events, up to a limit, from events that arrive in any order. Pure logic.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_raft::{Event, EventPosition};
use quorate_types::Revision;

/// Holds the earliest events that were offered.
#[derive(Debug)]
pub(super) struct EarliestEvents {
    events: BTreeMap<(Revision, Bytes), Event>,
    bytes: usize,
    events_max: usize,
    bytes_max: usize,
    /// Whether events after the last one held were dropped.
    is_truncated: bool,
}

impl EarliestEvents {
    /// Holds up to `events_max` events and `bytes_max` of keys and values, but always at least one event.
    pub(super) fn new(events_max: usize, bytes_max: usize) -> EarliestEvents {
        EarliestEvents {
            events: BTreeMap::new(),
            bytes: 0,
            events_max,
            bytes_max,
            is_truncated: false,
        }
    }

    /// Whether an event would be held.
    pub(super) fn accepts(&self, revision: Revision, key: &[u8]) -> bool {
        if !self.is_truncated {
            return true;
        }
        let last = self.events.last_key_value();
        last.is_none_or(|((last, last_key), _)| (revision, key) < (*last, last_key.as_ref()))
    }

    /// Adds an event, and evicts the latest ones if a limit is exceeded.
    pub(super) fn insert(&mut self, event: Event) {
        self.bytes += event.bytes();
        let position = (event.revision, event.key.clone());
        if let Some(duplicate) = self.events.insert(position, event) {
            self.bytes -= duplicate.bytes();
        }
        while self.events.len() > 1
            && (self.events.len() > self.events_max || self.bytes > self.bytes_max)
        {
            let Some((_, last)) = self.events.pop_last() else {
                return;
            };
            self.bytes -= last.bytes();
            self.is_truncated = true;
        }
    }

    /// Returns the events in order, and the position after them. If none was dropped, that is the position
    /// after `through`, up to which all events were offered.
    pub(super) fn finish(self, through: Revision) -> (Vec<Event>, EventPosition) {
        let last = self.events.last_key_value().map(|(_, event)| event.position());
        let position = match last.filter(|_| self.is_truncated) {
            Some(last) => last,
            None => EventPosition::after(through),
        };
        (self.events.into_values().collect(), position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(revision: u64, key: &'static str) -> Event {
        Event {
            author: quorate_types::Author::NONE,
            key: Bytes::from_static(key.as_bytes()),
            revision: Revision(revision),
            version: None,
        }
    }

    fn labels(events: &[Event]) -> Vec<String> {
        let name = |e: &Event| format!("{}{}", e.revision, String::from_utf8_lossy(&e.key));
        events.iter().map(name).collect()
    }

    /// Reads all events in pages, offering them in a different order for each page.
    fn paged(all: &[Event], events_max: usize, bytes_max: usize) -> Vec<String> {
        let mut position = EventPosition::default();
        let mut read = Vec::new();
        for round in 0.. {
            let mut earliest = EarliestEvents::new(events_max, bytes_max);
            for at in 0..all.len() {
                let event = &all[(at * 7 + round) % all.len()];
                if position.is_before(event.revision, &event.key)
                    && earliest.accepts(event.revision, &event.key)
                {
                    earliest.insert(event.clone());
                }
            }
            let (events, next) = earliest.finish(Revision(99));
            read.extend(labels(&events));
            if next == EventPosition::after(Revision(99)) {
                return read;
            }
            assert!(!events.is_empty(), "the page made no progress");
            position = next;
        }
        read
    }

    #[test]
    fn pages_of_any_size_show_each_event_once_and_in_order() {
        let mut all = vec![event(1, "b"), event(1, "a"), event(1, "c")];
        all.extend((2..12).map(|revision| event(revision, "k")));
        all.extend([event(5, "a"), event(7, "zz")]);
        assert_eq!(all.len() % 7, 1, "each order must be a permutation");
        let mut wanted = all.clone();
        wanted.sort_by(|a, b| (a.revision, &a.key).cmp(&(b.revision, &b.key)));
        for size in 1..20 {
            assert_eq!(paged(&all, size, usize::MAX), labels(&wanted), "{size}");
            assert_eq!(paged(&all, usize::MAX, size), labels(&wanted), "{size} B");
        }
    }
}
