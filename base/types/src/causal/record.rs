//! A replica's record of one key, and the self-contained key state that repair and reads send.
//!
//! Not here: the rules that change a record (see `join`), and the meaning of its values (see `evaluate`).

use std::cmp::Reverse;

use bytes::{Buf, Bytes};

use super::encoding::{DecodeError, Reader, Writer};
use super::{Amendments, Attempt, Clock, Dot, Dots, WriteTag};
use crate::causal::Lifetime;
use crate::expiry_clock::ExpiryClock;
use crate::ids::Author;
use crate::time::{Revision, Timestamp};

const RECORD_VERSION: u8 = 1;
const STATE_VERSION: u8 = 1;

/// Flags of an encoded value.
const HAS_EXPIRY: u8 = 1;
const HAS_AUTHOR: u8 = 2;
/// Written from cluster version 11 on.
const HAS_TAG: u8 = 4;
const IS_RETRY: u8 = 8;
/// Written from cluster version 12 on.
const IS_AMENDED: u8 = 16;
/// Written from cluster version 13 on.
const IS_MERGE: u8 = 32;

/// Minimum encoded size of a live value with its dot. Bounds the count that the decoder accepts.
const LIVE_MIN_BYTES: usize = 6;
/// Usual upper bound on the encoded size of a live value, excluding its payload.
pub(super) const LIVE_OVERHEAD_BYTES: usize = 48;

/// The value of a live dot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Value {
    /// The bytes that were written. For typed keys, an encoded [`super::Part`].
    pub payload: Bytes,
    /// The time of the write. It never overrides causality: it only orders concurrent values.
    pub timestamp: Timestamp,
    /// The time from which the value is hidden.
    pub expiry: Option<Timestamp>,
    /// The user who wrote it. For strong writes, the table records the author instead.
    pub author: Author,
    /// `None` for a strong write, and for one without a request ID.
    pub attempt: Option<Attempt>,
    /// The changes that the log has made to it since.
    pub amendments: Amendments,
}

impl Value {
    /// Whether reads at `now` show it.
    pub fn is_visible(&self, now: impl Into<ExpiryClock>) -> bool {
        !now.into().has_expired(self.lifetime())
    }

    /// Its expiry, and when that was set.
    pub fn lifetime(&self) -> Lifetime {
        Lifetime { timestamp: self.timestamp.max(self.amendments.touched), expiry: self.expiry }
    }

    /// Writes the timestamp and a flags byte. The expiry, author, attempt and amendments follow if they are
    /// flagged, and then the length-prefixed payload.
    pub(super) fn encode(&self, writer: &mut Writer) {
        writer.number(self.timestamp.0);
        let has_expiry = if self.expiry.is_some() { HAS_EXPIRY } else { 0 };
        let has_author = if self.author.is_known() { HAS_AUTHOR } else { 0 };
        let attempt = self.attempt.map(|it| HAS_TAG | if it.is_retry() { IS_RETRY } else { 0 });
        let is_amended = if self.amendments == Amendments::NONE { 0 } else { IS_AMENDED };
        let is_merge =
            if self.attempt.is_some_and(|it| !it.read_at.is_none()) { IS_MERGE } else { 0 };
        writer.byte(has_expiry | has_author | attempt.unwrap_or(0) | is_amended | is_merge);
        if let Some(expiry) = self.expiry {
            writer.number(expiry.0);
        }
        writer.author(self.author);
        if let Some(attempt) = self.attempt {
            writer.raw(&attempt.tag.get().to_be_bytes());
            if attempt.is_retry() {
                writer.number(attempt.delay_ms.into());
            }
            if is_merge != 0 {
                writer.number(attempt.read_at.0);
            }
        }
        if is_amended != 0 {
            writer.number(self.amendments.touched.0);
            writer.number(self.amendments.rewritten.0);
        }
        writer.bytes(&self.payload);
    }

    pub(super) fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let timestamp = Timestamp(reader.number("timestamp")?);
        let flags = reader.byte("expiry")?;
        if flags & !(HAS_EXPIRY | HAS_AUTHOR | HAS_TAG | IS_RETRY | IS_AMENDED | IS_MERGE) != 0
            || flags & HAS_TAG == 0 && flags & (IS_RETRY | IS_MERGE) != 0
        {
            return Err(DecodeError::Number("expiry"));
        }
        let expiry = (flags & HAS_EXPIRY != 0).then(|| reader.number("expiry"));
        let expiry = expiry.transpose()?.map(Timestamp);
        let author = reader.author(flags & HAS_AUTHOR != 0)?;
        let attempt = (flags & HAS_TAG != 0).then(|| decode_attempt(reader, flags));
        let attempt = attempt.transpose()?;
        let amendments = (flags & IS_AMENDED != 0).then(|| decode_amendments(reader));
        let amendments = amendments.transpose()?.unwrap_or_default();
        let payload = reader.bytes("payload")?;
        Ok(Self { payload, timestamp, expiry, author, attempt, amendments })
    }
}

fn decode_amendments(reader: &mut Reader) -> Result<Amendments, DecodeError> {
    let touched = Timestamp(reader.number("amendments")?);
    let amendments = Amendments { touched, rewritten: Timestamp(reader.number("amendments")?) };
    if amendments == Amendments::NONE {
        return Err(DecodeError::Number("amendments"));
    }
    Ok(amendments)
}

fn decode_attempt(reader: &mut Reader, flags: u8) -> Result<Attempt, DecodeError> {
    let (is_retry, is_merge) = (flags & IS_RETRY != 0, flags & IS_MERGE != 0);
    let number = reader.raw("tag", size_of::<u64>())?.get_u64();
    let delay_ms = if is_retry { reader.number_u32("delay")? } else { 0 };
    let read_at = Revision(if is_merge { reader.number("revision")? } else { 0 });
    if number == 0 || is_retry && delay_ms == 0 || is_merge && read_at.is_none() {
        return Err(DecodeError::Number("attempt"));
    }
    Ok(Attempt { tag: WriteTag::new(number), delay_ms, read_at })
}

/// Live values with their dots, sorted by dot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LiveValues(Vec<(Dot, Value)>);

impl LiveValues {
    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = &(Dot, Value)> + Clone {
        self.0.iter()
    }

    pub(super) fn contains(&self, dot: Dot) -> bool {
        self.0.binary_search_by_key(&dot, |(dot, _)| *dot).is_ok()
    }

    /// The copy of a value that has later amendments than `own`, if this is one.
    pub(super) fn later_copy(&self, (dot, own): &(Dot, Value)) -> Option<&(Dot, Value)> {
        let found = &self.0[self.0.binary_search_by_key(dot, |(dot, _)| *dot).ok()?];
        (found.1.amendments > own.amendments).then_some(found)
    }

    /// Adds a value unless its dot is already present.
    pub(super) fn insert(&mut self, dot: Dot, value: Value) {
        if let Err(at) = self.0.binary_search_by_key(&dot, |(dot, _)| *dot) {
            self.0.insert(at, (dot, value));
        }
    }

    fn encode(&self, writer: &mut Writer) {
        writer.count(self.0.len());
        for (dot, value) in &self.0 {
            writer.dot(*dot);
            value.encode(writer);
        }
    }

    /// Estimates the encoded size, with spare capacity for the fields that usually follow.
    fn size_hint(&self) -> usize {
        let values = self.0.iter();
        let bytes = values.map(|(_, value)| LIVE_OVERHEAD_BYTES + value.payload.len());
        bytes.sum::<usize>() + LIVE_OVERHEAD_BYTES
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let count = reader.count("live value", LIVE_MIN_BYTES)?;
        let mut live: Vec<(Dot, Value)> = Vec::new();
        for _ in 0..count {
            let dot = reader.dot()?;
            if live.last().is_some_and(|(last, _)| *last >= dot) {
                return Err(DecodeError::Order("live values"));
            }
            live.push((dot, Value::decode(reader)?));
        }
        Ok(Self(live))
    }
}

/// Of several copies of a value, keeps the first one with the latest amendments.
impl FromIterator<(Dot, Value)> for LiveValues {
    fn from_iter<T: IntoIterator<Item = (Dot, Value)>>(values: T) -> Self {
        let mut live: Vec<(Dot, Value)> = values.into_iter().collect();
        live.sort_by_key(|(dot, value)| (*dot, Reverse(value.amendments)));
        live.dedup_by_key(|(dot, _)| *dot);
        Self(live)
    }
}

/// A replica's record of one key. A key that is not stored has the default record.
///
/// Two replicas agree on a key if their records are equal. Merkle trees hash the whole encoding, including
/// `beyond`, because the live values alone do not show which dots a record knows to be dead.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    pub(super) live: LiveValues,
    pub(super) beyond: Dots,
}

impl Record {
    /// The live values with their dots, sorted by dot.
    pub fn live(&self) -> impl ExactSizeIterator<Item = &(Dot, Value)> + Clone {
        self.live.iter()
    }

    /// The key's dots (live, replaced, or learned from a context) that the base did not cover when the record
    /// was last settled. Dots adjacent to the base are stored as one interval from 1. Empty if the base
    /// covers them all.
    pub const fn beyond(&self) -> &Dots {
        &self.beyond
    }

    /// This record with all its values dead.
    #[must_use]
    pub fn without_values(&self) -> Self {
        Self { live: LiveValues::default(), beyond: self.beyond.clone() }
    }

    /// Whether the record adds nothing to the clock. Such a record is not stored.
    pub fn is_empty(&self) -> bool {
        self.live.iter().len() == 0 && self.beyond.is_empty()
    }

    /// Whether `dot` was received or learned from a context. A known dot that is not live is dead.
    pub fn knows(&self, clock: &Clock, dot: Dot) -> bool {
        clock.covers(dot) || self.beyond.contains(dot)
    }

    /// The context of the key: all dots that a reader of this record has seen.
    pub fn context(&self, clock: &Clock) -> Dots {
        let mut context = clock.base();
        context.union(&self.beyond);
        context
    }

    /// The key's self-contained state, which repair and reads send.
    pub fn state(&self, clock: &Clock) -> KeyState {
        KeyState { live: self.live.clone(), context: self.context(clock) }
    }

    /// Checks the invariant that every live dot is known. A stored record is also settled: [`super::settle`]
    /// does not change it.
    ///
    /// # Errors
    ///
    /// The first live dot that is not known.
    pub fn validate(&self, clock: &Clock) -> Result<(), Dot> {
        match self.live().find(|(dot, _)| !self.knows(clock, *dot)) {
            Some((dot, _)) => Err(*dot),
            None => Ok(()),
        }
    }

    /// Encodes the record: version byte, number of live values, each dot and value, `beyond`.
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::with_capacity(RECORD_VERSION, self.live.size_hint());
        self.live.encode(&mut writer);
        self.beyond.encode(&mut writer);
        writer.finish()
    }

    /// Decodes the output of [`Record::encode`]. Payloads share the memory of `input`.
    ///
    /// # Errors
    ///
    /// [`DecodeError`] for any other input.
    pub fn decode(input: &Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::versioned(input, "record", RECORD_VERSION)?;
        let live = LiveValues::decode(&mut reader)?;
        let beyond = Dots::decode(&mut reader)?;
        reader.finish()?;
        Ok(Self { live, beyond })
    }
}

/// The state of one key, independent of any clock: live values and context. A read joins the states from
/// several nodes; the repair of a key sends one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyState {
    pub(super) live: LiveValues,
    pub(super) context: Dots,
}

impl KeyState {
    /// Creates a state from live values and a context. Adds the live dots to the context.
    pub fn new(live: impl IntoIterator<Item = (Dot, Value)>, mut context: Dots) -> Self {
        let live: LiveValues = live.into_iter().collect();
        for (dot, _) in live.iter() {
            context.insert(*dot);
        }
        Self { live, context }
    }

    /// The live values with their dots, sorted by dot.
    pub fn live(&self) -> impl ExactSizeIterator<Item = &(Dot, Value)> + Clone {
        self.live.iter()
    }

    /// Whether the value of `dot` is live.
    pub fn is_live(&self, dot: Dot) -> bool {
        self.live.contains(dot)
    }

    /// All known dots of the key.
    pub const fn context(&self) -> &Dots {
        &self.context
    }

    /// Joins another state. A dot that either side knows but does not have live is dead.
    pub fn join(&mut self, other: &Self) {
        let mine = self
            .live
            .iter()
            .filter(|(dot, _)| other.live.contains(*dot) || !other.context.contains(*dot));
        let theirs = other
            .live
            .iter()
            .filter(|(dot, _)| self.live.contains(*dot) || !self.context.contains(*dot));
        self.live = mine.chain(theirs).cloned().collect();
        self.context.union(&other.context);
    }

    /// Encodes the state: version byte, live values as in a record, context.
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::with_capacity(STATE_VERSION, self.live.size_hint());
        self.live.encode(&mut writer);
        self.context.encode(&mut writer);
        writer.finish()
    }

    /// Decodes the output of [`KeyState::encode`]. Payloads share the memory of `input`.
    ///
    /// # Errors
    ///
    /// [`DecodeError`] for any other input, including a live dot that is not in the context.
    pub fn decode(input: &Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::versioned(input, "key state", STATE_VERSION)?;
        let live = LiveValues::decode(&mut reader)?;
        let context = Dots::decode(&mut reader)?;
        reader.finish()?;
        if live.iter().any(|(dot, _)| !context.contains(*dot)) {
            return Err(DecodeError::Number("context"));
        }
        Ok(Self { live, context })
    }
}
