//! Deduplicates retried writes: maps request IDs to the dots that this coordinator assigned, so that a retry
//! reuses them. The map is kept in memory and lost on restart.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use quorate_types::causal::Dot;
use quorate_types::{RangeId, RequestId, Timestamp};

use crate::coordinator::removal::Removal;

/// Most writes that a coordinator remembers for retries.
const REMEMBERED_WRITES_MAX: usize = 65_536;

/// The local result of an earlier attempt of a write.
#[derive(Clone, Debug)]
pub(crate) struct Remembered {
    pub(crate) dot: Dot,
    pub(crate) deltas: Vec<Bytes>,
    /// Deltas that the log must apply first; see `coordinator`.
    pub(crate) beside: Vec<Bytes>,
    /// What a delete removed.
    pub(crate) removal: Option<Removal>,
}

/// The result of looking up a request ID.
#[derive(Debug)]
pub(crate) enum Begun {
    /// The ID is unknown. The caller assigns dots and must then call `end`.
    New,
    /// The write was already applied.
    Known(Remembered),
    /// Another attempt is applying the write.
    Busy,
    /// The ID belongs to a different write.
    Reused,
}

/// A request ID within a range.
type Name = (RangeId, RequestId);

/// The write that a request ID belongs to.
#[derive(Debug)]
struct Known {
    /// Digest of its request; 0: unknown.
    digest: u32,
    /// `None`: its first attempt is in flight.
    written: Option<Remembered>,
}

/// The writes that this incarnation has coordinated, for retries. The oldest are evicted first.
#[derive(Debug, Default)]
pub(crate) struct Names {
    known: HashMap<Name, Known>,
    /// Eviction order, with the time of each write's first attempt.
    order: VecDeque<(Name, Timestamp)>,
    /// Writes first tried at or before this time may have been evicted.
    floor: Option<Timestamp>,
}

impl Names {
    /// The range under which a request ID is recorded: the one that had the key at the first attempt.
    pub(crate) fn range_of(&self, range: RangeId, before: &[RangeId], id: RequestId) -> RangeId {
        let former = before.iter().rev().copied();
        let mut former = former.filter(|former| self.known.contains_key(&(*former, id)));
        former.next().unwrap_or(range)
    }

    /// Begins an attempt of a write. After [`Begun::New`] the caller must call `end`.
    pub(crate) fn begin(&mut self, range: RangeId, id: RequestId, digest: u32) -> Begun {
        let differs = |known: &Known| known.digest != digest && known.digest != 0 && digest != 0;
        match self.known.entry((range, id)) {
            Entry::Occupied(known) if differs(known.get()) => Begun::Reused,
            Entry::Occupied(known) => match &known.get().written {
                Some(remembered) => Begun::Known(remembered.clone()),
                None => Begun::Busy,
            },
            Entry::Vacant(vacant) => {
                vacant.insert(Known {
                    digest,
                    written: None,
                });
                Begun::New
            }
        }
    }

    /// Whether a write first tried at that time would still be remembered.
    pub(crate) fn would_know(&self, first_tried: Timestamp) -> bool {
        self.floor.is_none_or(|floor| first_tried > floor)
    }

    /// Records the result of an attempt; `None` if the write was rejected.
    pub(crate) fn end(&mut self, name: Name, first_tried: Timestamp, written: Option<Remembered>) {
        if written.is_none() {
            self.known.remove(&name);
            return;
        }
        if self.order.len() == REMEMBERED_WRITES_MAX
            && let Some((oldest, tried)) = self.order.pop_front()
        {
            self.known.remove(&oldest);
            self.floor = self.floor.max(Some(tried));
        }
        if let Some(known) = self.known.get_mut(&name) {
            known.written = written;
        }
        self.order.push_back((name, first_tried));
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::ClientId;
    use quorate_types::causal::Actor;

    use crate::coordinator::dedup::*;

    #[test]
    fn a_forgotten_name_raises_the_floor() {
        let mut names = Names::default();
        let remembered = Remembered {
            dot: Dot::new(Actor { disk: 1, start: 1 }, 1),
            deltas: Vec::new(),
            beside: Vec::new(),
            removal: None,
        };
        for sequence in 0..=REMEMBERED_WRITES_MAX as u64 {
            assert!(names.would_know(Timestamp(sequence)));
            let id = RequestId {
                client: ClientId(1),
                sequence,
            };
            let name = (RangeId(1), id);
            assert!(matches!(names.begin(name.0, name.1, 0), Begun::New));
            names.end(name, Timestamp(sequence), Some(remembered.clone()));
        }
        assert!(!names.would_know(Timestamp(0)));
        assert!(names.would_know(Timestamp(1)));
    }
}
