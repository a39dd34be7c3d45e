//! The WAL entries of a replica: each records one change, so that it can be replayed after a crash.
//!
//! Each entry starts with its kind (one byte). Lengths are `u32`, big-endian.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quorate_types::causal::{Actor, Dot, ExpiryRule};
use quorate_types::{NodeId, Timestamp};

const ACCEPT: u8 = 1;
const JOIN: u8 = 2;
const MERGE: u8 = 3;
const STORE_HINTS: u8 = 4;
const HINTS_DELIVERED: u8 = 5;
const DELETE_HINTS: u8 = 6;
const FILLED: u8 = 7;
const LEFT: u8 = 9;
const CLOSE: u8 = 10;
const SEED: u8 = 11;
const TRIM: u8 = 12;
const INHERIT: u8 = 13;
/// A step that exceeds one entry: its length (`u64`), then its first bytes.
const FIRST_FRAGMENT: u8 = 15;
/// The next bytes of such a step.
const FRAGMENT: u8 = 16;
const BEGIN_COPY: u8 = 17;
/// Written by 0.4 only. The identity of the write comes first, and is not needed.
const ACCEPT_WITH_IDENTITY: u8 = 18;
/// The kinds that expire values, by `ExpiryRule::with_winner` and then by `whole_counters`.
const EXPIRE: [[u8; 2]; 2] = [[8, 14], [19, 20]];
/// Size of a write's identity.
const IDENTITY_BYTES: usize = 20;
/// Size of the kind and the length in a first fragment.
const FRAGMENT_HEADER_BYTES: usize = 9;

/// A hint as it is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hint {
    /// The encoded key.
    pub key: Bytes,
    /// The delta, encoded.
    pub delta: Bytes,
    /// How many distinct primaries must have it before it may be deleted. 0 for a best-effort hint, which
    /// counted towards no acknowledgement.
    pub required_copies: u8,
    /// Primaries known to have it on disk.
    pub holders: Vec<NodeId>,
}

/// One change of a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Applies a write.
    Accept {
        /// The encoded key.
        key: Bytes,
        /// Its deltas, encoded: one, or all parts of a typed update.
        deltas: Vec<Bytes>,
    },
    /// Joins a peer's state of a key.
    Join {
        /// The encoded key.
        key: Bytes,
        /// The state, encoded.
        state: Bytes,
    },
    /// Merges the base of a peer's clock, after a full repair.
    Merge {
        /// The encoded clock.
        clock: Bytes,
    },
    /// In an `eventual` range, marks the replica as an unfinished copy of an ancestor range, until `Inherit`.
    BeginCopy,
    /// Merges the clock of an ancestor range, after all its rows were inherited.
    Inherit {
        /// The encoded clock.
        clock: Bytes,
    },
    /// Stores hints.
    StoreHints {
        /// The hints, with the dots of their writes.
        hints: Vec<(Dot, Hint)>,
    },
    /// Records that a primary has received these hints.
    HintsDelivered {
        /// The primary that has them on disk.
        node: NodeId,
        /// The dots of the hinted writes.
        dots: Vec<Dot>,
    },
    /// Deletes hints that are no longer needed.
    DeleteHints {
        /// The dots of the hinted writes.
        dots: Vec<Dot>,
    },
    /// A new primary has been filled and may serve reads.
    Filled,
    /// Sets a key's record: a new overlay row from the committed state, or a copy of an ancestor's record.
    Seed {
        /// The encoded key.
        key: Bytes,
        /// The encoded record.
        record: Bytes,
    },
    /// In a `mixed` range, removes rows that the committed state on this disk fully covers.
    Trim {
        /// The encoded keys.
        keys: Vec<Bytes>,
    },
    /// The node no longer holds the range, and the current primaries have all its data.
    Left,
    /// Closes finished incarnations: dots of theirs that have not arrived never will.
    Close {
        /// The lowest open incarnation of each disk.
        incarnations: Vec<(u64, u32)>,
    },
    /// Removes values that expired at or before a deadline.
    Expire {
        /// The node's time minus the maximum clock offset.
        deadline: Timestamp,
        /// The encoded keys whose values are checked.
        keys: Vec<Bytes>,
        /// Which values of a key are removed together.
        rule: ExpiryRule,
    },
}

fn put_bytes(to: &mut BytesMut, bytes: &Bytes) {
    let length = u32::try_from(bytes.len()).expect("entries are far below 4 GiB");
    to.put_u32(length);
    to.put_slice(bytes);
}

fn put_dot(to: &mut BytesMut, dot: &Dot) {
    to.put_u64(dot.actor.disk);
    to.put_u32(dot.actor.start);
    to.put_u64(dot.counter);
}

fn put_list<T>(to: &mut BytesMut, list: &[T], put: impl Fn(&mut BytesMut, &T)) {
    to.put_u32(u32::try_from(list.len()).expect("steps are bounded"));
    list.iter().for_each(|item| put(to, item));
}

fn take_bytes(from: &mut Bytes) -> Option<Bytes> {
    let length = from.try_get_u32().ok()? as usize;
    (length <= from.len()).then(|| from.split_to(length))
}

fn take_dot(from: &mut Bytes) -> Option<Dot> {
    let disk = from.try_get_u64().ok()?;
    let start = from.try_get_u32().ok()?;
    let counter = from.try_get_u64().ok()?;
    Some(Dot::new(Actor { disk, start }, counter))
}

/// Reads a counted list. Does not preallocate, so a corrupt count cannot exhaust memory.
fn take_list<T>(from: &mut Bytes, take: impl Fn(&mut Bytes) -> Option<T>) -> Option<Vec<T>> {
    let count = from.try_get_u32().ok()?;
    let mut list = Vec::new();
    for _ in 0..count {
        list.push(take(from)?);
    }
    Some(list)
}

impl Hint {
    fn put(&self, to: &mut BytesMut) {
        put_bytes(to, &self.key);
        put_bytes(to, &self.delta);
        to.put_u8(self.required_copies);
        to.put_u8(u8::try_from(self.holders.len()).unwrap_or(u8::MAX));
        for holder in self.holders.iter().take(usize::from(u8::MAX)) {
            to.put_u64(holder.0);
        }
    }

    fn take(from: &mut Bytes) -> Option<Hint> {
        let key = take_bytes(from)?;
        let delta = take_bytes(from)?;
        let required_copies = from.try_get_u8().ok()?;
        let count = from.try_get_u8().ok()?;
        let holders = (0..count).map(|_| from.try_get_u64().ok().map(NodeId));
        let holders = holders.collect::<Option<_>>()?;
        Some(Hint { key, delta, required_copies, holders })
    }

    /// Encodes the hint as the value of a row.
    pub fn encode(&self) -> Bytes {
        let mut to = BytesMut::with_capacity(self.bytes());
        self.put(&mut to);
        to.freeze()
    }

    /// Decodes the output of [`Hint::encode`]; `None` if the input is malformed.
    pub fn decode(mut from: Bytes) -> Option<Hint> {
        Hint::take(&mut from).filter(|_| from.is_empty())
    }

    /// Approximate size on disk, in bytes.
    pub fn bytes(&self) -> usize {
        self.key.len() + self.delta.len() + 8 * self.holders.len() + 10
    }
}

/// Splits an encoded step into payloads for entries of at most `entry_max_bytes`.
pub fn fragments(step: &[u8], entry_max_bytes: usize) -> impl Iterator<Item = Bytes> {
    let bytes = entry_max_bytes.saturating_sub(FRAGMENT_HEADER_BYTES).max(1);
    step.chunks(bytes).enumerate().map(|(at, data)| {
        let mut to = BytesMut::with_capacity(FRAGMENT_HEADER_BYTES + data.len());
        if at == 0 {
            to.put_u8(FIRST_FRAGMENT);
            to.put_u64(step.len() as u64);
        } else {
            to.put_u8(FRAGMENT);
        }
        to.put_slice(data);
        to.freeze()
    })
}

/// Reassembles the steps of a log from the payloads of its entries. A step whose last fragments
/// were lost in a crash was never acknowledged, and is skipped.
#[derive(Default)]
pub struct Reassembly {
    data: BytesMut,
    total_bytes: u64,
}

impl Reassembly {
    /// Takes the next payload. Returns an encoded step if one is complete.
    pub fn push(&mut self, payload: Bytes) -> Option<Bytes> {
        match payload.split_first() {
            Some((&FIRST_FRAGMENT, mut rest)) if payload.len() >= FRAGMENT_HEADER_BYTES => {
                self.total_bytes = rest.get_u64();
                self.data = rest.into();
            }
            Some((&FRAGMENT, data)) => self.data.put_slice(data),
            Some(_) | None => return Some(payload),
        }
        (self.data.len() as u64 >= self.total_bytes).then(|| self.data.split().freeze())
    }
}

impl Step {
    /// A step that applies a write.
    pub const fn accept(key: Bytes, deltas: Vec<Bytes>) -> Step {
        Step::Accept { key, deltas }
    }

    /// Steps that accept these pairs of a key and a delta. Consecutive deltas of one key share a
    /// step, which rewrites its record once.
    pub fn accept_each(writes: impl IntoIterator<Item = (Bytes, Bytes)>) -> Vec<Step> {
        let mut steps = Vec::new();
        for (key, delta) in writes {
            match steps.last_mut() {
                Some(Step::Accept { key: last, deltas, .. }) if *last == key => deltas.push(delta),
                _ => steps.push(Step::accept(key, vec![delta])),
            }
        }
        steps
    }

    /// Encodes the step for the WAL.
    pub fn encode(&self) -> Bytes {
        let mut to = BytesMut::new();
        match self {
            Step::Accept { key, deltas } => {
                let bytes: usize = deltas.iter().map(|delta| 4 + delta.len()).sum();
                to.reserve(9 + key.len() + bytes);
                to.put_u8(ACCEPT);
                put_bytes(&mut to, key);
                put_list(&mut to, deltas, put_bytes);
            }
            Step::Join { key, state } => {
                to.put_u8(JOIN);
                put_bytes(&mut to, key);
                put_bytes(&mut to, state);
            }
            Step::Merge { clock } => {
                to.put_u8(MERGE);
                put_bytes(&mut to, clock);
            }
            Step::Inherit { clock } => {
                to.put_u8(INHERIT);
                put_bytes(&mut to, clock);
            }
            Step::StoreHints { hints } => {
                to.put_u8(STORE_HINTS);
                put_list(&mut to, hints, |to, (dot, hint)| {
                    put_dot(to, dot);
                    hint.put(to);
                });
            }
            Step::HintsDelivered { node, dots } => {
                to.put_u8(HINTS_DELIVERED);
                to.put_u64(node.0);
                put_list(&mut to, dots, put_dot);
            }
            Step::DeleteHints { dots } => {
                to.put_u8(DELETE_HINTS);
                put_list(&mut to, dots, put_dot);
            }
            Step::BeginCopy => to.put_u8(BEGIN_COPY),
            Step::Filled => to.put_u8(FILLED),
            Step::Seed { key, record } => {
                to.put_u8(SEED);
                put_bytes(&mut to, key);
                put_bytes(&mut to, record);
            }
            Step::Trim { keys } => {
                to.put_u8(TRIM);
                put_list(&mut to, keys, put_bytes);
            }
            Step::Left => to.put_u8(LEFT),
            Step::Close { incarnations } => {
                to.put_u8(CLOSE);
                put_list(&mut to, incarnations, |to, (disk, start)| {
                    to.put_u64(*disk);
                    to.put_u32(*start);
                });
            }
            Step::Expire { deadline, keys, rule } => {
                to.put_u8(EXPIRE[usize::from(rule.with_winner)][usize::from(rule.whole_counters)]);
                to.put_u64(deadline.0);
                put_list(&mut to, keys, put_bytes);
            }
        }
        to.freeze()
    }

    /// Decodes the output of [`Step::encode`]; `None` if the input is malformed.
    pub fn decode(mut from: Bytes) -> Option<Step> {
        let step = match from.try_get_u8().ok()? {
            ACCEPT => Step::accept(take_bytes(&mut from)?, take_list(&mut from, take_bytes)?),
            ACCEPT_WITH_IDENTITY if from.len() >= IDENTITY_BYTES => {
                from.advance(IDENTITY_BYTES);
                Step::accept(take_bytes(&mut from)?, take_list(&mut from, take_bytes)?)
            }
            JOIN => Step::Join { key: take_bytes(&mut from)?, state: take_bytes(&mut from)? },
            MERGE => Step::Merge { clock: take_bytes(&mut from)? },
            INHERIT => Step::Inherit { clock: take_bytes(&mut from)? },
            STORE_HINTS => Step::StoreHints {
                hints: take_list(&mut from, |from| Some((take_dot(from)?, Hint::take(from)?)))?,
            },
            HINTS_DELIVERED => Step::HintsDelivered {
                node: NodeId(from.try_get_u64().ok()?),
                dots: take_list(&mut from, take_dot)?,
            },
            DELETE_HINTS => Step::DeleteHints { dots: take_list(&mut from, take_dot)? },
            BEGIN_COPY => Step::BeginCopy,
            FILLED => Step::Filled,
            SEED => Step::Seed { key: take_bytes(&mut from)?, record: take_bytes(&mut from)? },
            TRIM => Step::Trim { keys: take_list(&mut from, take_bytes)? },
            LEFT => Step::Left,
            CLOSE => Step::Close {
                incarnations: take_list(&mut from, |from| {
                    Some((from.try_get_u64().ok()?, from.try_get_u32().ok()?))
                })?,
            },
            kind if EXPIRE.as_flattened().contains(&kind) => Step::Expire {
                rule: ExpiryRule {
                    whole_counters: EXPIRE.iter().any(|kinds| kinds[1] == kind),
                    with_winner: EXPIRE[1].contains(&kind),
                },
                deadline: Timestamp(from.try_get_u64().ok()?),
                keys: take_list(&mut from, take_bytes)?,
            },
            _ => return None,
        };
        from.is_empty().then_some(step)
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::ConflictPolicy;

    use crate::replica::log_entry::*;

    #[test]
    fn a_write_that_0_4_has_logged_with_its_identity_is_replayed() {
        let step = Step::accept("key".into(), vec!["delta".into()]);
        let logged =
            [&[ACCEPT_WITH_IDENTITY][..], &[7; IDENTITY_BYTES], &step.encode()[1..]].concat();
        assert_eq!(Step::decode(logged.into()), Some(step));
    }

    #[test]
    fn a_step_is_reassembled_from_its_fragments_and_an_incomplete_one_is_skipped() {
        let (large, small) = (Bytes::from(vec![JOIN; 100]), Step::Filled.encode());
        let whole: Vec<Bytes> = fragments(&large, 40).collect();
        assert!(whole.iter().all(|payload| payload.len() <= 40));
        let log = [&whole[..2], std::slice::from_ref(&small), &whole[..1], &whole].concat();
        let mut reassembly = Reassembly::default();
        let steps: Vec<_> = log.into_iter().filter_map(|it| reassembly.push(it)).collect();
        assert_eq!(steps, [small, large]);
    }

    #[test]
    fn steps_round_trip_and_truncated_input_is_rejected() {
        let dot = Dot::new(Actor { disk: 7, start: 1 }, 3);
        let hint = Hint {
            key: Bytes::from_static(b"k"),
            delta: Bytes::from_static(b"delta"),
            required_copies: 2,
            holders: vec![NodeId(4)],
        };
        let (key, other) = (Bytes::from_static(b"key"), Bytes::from_static(b"other"));
        let expire = |policy| Step::Expire {
            deadline: Timestamp(9),
            keys: vec![Bytes::from_static(b"key")],
            rule: ExpiryRule::of(policy),
        };
        let steps = [
            Step::BeginCopy,
            Step::accept(key.clone(), vec![other.clone(), other.clone()]),
            Step::Join { key: key.clone(), state: other.clone() },
            Step::Seed { key: key.clone(), record: other.clone() },
            Step::Trim { keys: vec![key, other.clone()] },
            Step::Merge { clock: other.clone() },
            Step::Inherit { clock: other },
            Step::StoreHints { hints: vec![(dot, hint.clone())] },
            Step::HintsDelivered { node: NodeId(1), dots: vec![dot, dot] },
            Step::DeleteHints { dots: vec![dot] },
            Step::Filled,
            Step::Left,
            Step::Close { incarnations: vec![(7, 2)] },
            expire(ConflictPolicy::Siblings),
            expire(ConflictPolicy::Counter),
            expire(ConflictPolicy::LastWriteWins),
            expire(ConflictPolicy::Map),
        ];
        for step in steps {
            let bytes = step.encode();
            assert_eq!(Step::decode(bytes.clone()), Some(step));
            for end in 0..bytes.len() {
                assert_eq!(Step::decode(bytes.slice(..end)), None);
            }
        }
        assert_eq!(Hint::decode(hint.encode()), Some(hint));
    }
}
