//! How the states of keys are divided into log entries. A large key gets entries of its own, and a
//! key that exceeds one entry is absorbed in parts.
//!
//! A join ignores the payload of a dot that the log already knows, and the log never forgets a dot.
//! So the first parts carry only values, and the last part carries the whole state with empty
//! payloads for all values that the log knows by then. Only the last part removes anything: until
//! it is applied, the log shows the new values next to those they replace.

use bytes::Bytes;
use quorate_types::causal::{Dot, Dots, KeyState, Value};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{RangeId, invariant};

use crate::error::EventualError;
use crate::mixed::RaftLogs;

/// Bytes of the states in one entry; the key that crosses it is the last. A key of this size is
/// large.
const ENTRY_BYTES_MAX: usize = 512 << 10;
/// Maximum encoded size of a value in a state, excluding its payload.
const VALUE_OVERHEAD_BYTES: usize = 64;

/// The keys of one entry, each with its encoded state.
pub(crate) type Items = Vec<(Bytes, Bytes)>;

impl RaftLogs {
    /// Most bytes of one key's state in an entry. A key within the limit of client writes fits.
    fn part_max_bytes(&self) -> usize {
        self.host.options.message_max_bytes / 8 * 7
    }

    /// Whether an encoded state gets entries of its own.
    pub(crate) fn is_large(&self, state: &Bytes) -> bool {
        state.len() >= ENTRY_BYTES_MAX.min(self.part_max_bytes())
            && !is_planted(Bug::AbsorbWholeKeys)
    }

    /// Divides keys into entries, the large keys last. An entry must not be proposed unless all
    /// before it are committed.
    pub(crate) fn split_into_entries(
        &self,
        range: RangeId,
        items: Items,
    ) -> Result<Vec<Items>, EventualError> {
        let (large, small): (Items, Items) = items.into_iter().partition(|it| self.is_large(&it.1));
        let (mut entries, mut bytes) = (Vec::<Items>::new(), 0);
        for item in small {
            let item_bytes = item.0.len() + item.1.len();
            match entries.last_mut() {
                Some(last)
                    if bytes < ENTRY_BYTES_MAX
                        && last.len() < self.host.options.absorb_keys_max =>
                {
                    bytes += item_bytes;
                    last.push(item);
                }
                Some(_) | None => {
                    bytes = item_bytes;
                    entries.push(vec![item]);
                }
            }
        }
        for (key, state) in large {
            let committed = self.host.committed_state.committed(range, &key)?;
            let (committed, _) = committed.unwrap_or_default();
            let state = KeyState::decode(&state)?;
            for part in parts(&state, committed.context(), self.part_max_bytes()) {
                entries.push(vec![(key.clone(), part.encode())]);
            }
        }
        Ok(entries)
    }
}

/// States that, joined in order by a log that knows `known`, have the effect of `state`. Each takes
/// at most about `max_bytes`, or holds a single payload.
fn parts(state: &KeyState, known: &Dots, max_bytes: usize) -> Vec<KeyState> {
    let mut last: Vec<(Dot, Value)> = state.live().cloned().collect();
    let mut last_bytes = 0;
    for (dot, value) in &mut last {
        if known.contains(*dot) {
            value.payload = Bytes::new();
        }
        last_bytes += value.payload.len() + VALUE_OVERHEAD_BYTES;
    }
    let (mut earlier, mut part_bytes) = (Vec::<Vec<(Dot, Value)>>::new(), 0);
    for (dot, value) in last.iter_mut().filter(|it| !it.1.payload.is_empty()) {
        if last_bytes <= max_bytes {
            break;
        }
        let bytes = value.payload.len() + VALUE_OVERHEAD_BYTES;
        match earlier.last_mut() {
            Some(part) if part_bytes + bytes <= max_bytes => {
                part_bytes += bytes;
                part.push((*dot, value.clone()));
            }
            Some(_) | None => {
                part_bytes = bytes;
                earlier.push(vec![(*dot, value.clone())]);
            }
        }
        last_bytes -= std::mem::take(&mut value.payload).len();
    }
    invariant!(
        last.iter().zip(state.live()).all(|((dot, sent), (_, whole))| {
            let is_in =
                |part: &Vec<(Dot, Value)>| part.binary_search_by_key(dot, |it| it.0).is_ok();
            sent.payload.len() == whole.payload.len()
                || known.contains(*dot)
                || earlier.iter().any(is_in)
        }),
        "an absorbed state omits only payloads that the log knows"
    );
    let earlier = earlier.into_iter().map(|it| KeyState::new(it, Dots::new()));
    let last = KeyState::new(last, state.context().clone());
    earlier.chain([last]).collect()
}

#[cfg(test)]
mod tests {
    use quorate_types::causal::{Actor, CommittedState};
    use quorate_types::{Author, Revision, Timestamp};

    use super::*;

    const ACTOR: Actor = Actor { disk: 1, start: 1 };

    fn state(live: std::ops::RangeInclusive<u8>) -> KeyState {
        let context = Dots::up_to(ACTOR, u64::from(*live.end()));
        let values = live.map(|counter| {
            let value = Value {
                payload: vec![counter; 1_000].into(),
                timestamp: Timestamp(1),
                expiry: None,
                author: Author::NONE,
                attempt: None,
                amendments: Default::default(),
            };
            (Dot::new(ACTOR, u64::from(counter)), value)
        });
        KeyState::new(values, context)
    }

    #[test]
    fn joining_the_parts_equals_joining_the_whole_state() {
        let (key, at) = (Bytes::from_static(b"key"), Revision(9));
        let (before, after) = (state(1..=3), state(3..=12));
        let mut log = CommittedState::default();
        let mut live = log.join(at, &key, Vec::new(), &before).unwrap_or_default();
        let parts = parts(&after, before.context(), 3_000);
        assert_eq!(parts.len(), 5);
        for part in parts {
            assert!(part.encode().len() <= 3_000);
            live = log.join(at, &key, live.clone(), &part).unwrap_or(live);
        }
        assert!(live.iter().eq(after.live()));
    }
}
