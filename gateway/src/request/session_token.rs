//! Session tokens: an opaque record of a client's reads and writes, which it sends with each request.
//!
//! For each range, a token has a revision for committed writes and a set of dots for uncommitted ones. A
//! replica has caught up with a session once its committed state has reached that revision and its clock
//! contains those dots. A token is bound to a cluster and a keyspace.
//!
//! A token's size is bounded. If it has too many intervals of dots, the gaps between them are filled.
//! Above [`TOKEN_RANGES_MAX`], the entries with the lowest revisions are dropped, and a floor is raised that
//! applies to every range without an entry. Both may require fresher state than necessary, but never older
//! state. Dots have no such floor: a token that they would make longer than [`TOKEN_MAX_BYTES`] is marked as
//! full, and the next request that carries it is rejected. This module does not wait for replicas.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes};
use quorate_types::causal::{Actor, Dots, Intervals};
use quorate_types::{RangeId, Revision, Timestamp};

use crate::request::errors::GatewayError;
use crate::request::opaque::{self, ClusterTag, Kind};
use crate::request::session_keys::{RANGE_KEYS_MAX, SeenKeys, TOKEN_KEYS_MAX, get_dots, put_dots};

/// Maximum number of ranges in one token.
pub const TOKEN_RANGES_MAX: usize = 512;
/// Above this many intervals of dots for one range, the dots that the log has committed are dropped.
pub const RANGE_INTERVALS_KEPT: usize = 8;
/// Above this many intervals of dots for one range, the gaps between them may be filled, which leaves one
/// interval per incarnation of a node.
pub const RANGE_INTERVALS_MAX: usize = 16;
/// In a `mixed` keyspace, the ranges above [`RANGE_INTERVALS_MAX`] keep their gaps up to this many intervals
/// in total. Such a token shrinks again once the log commits its dots.
pub const MIXED_INTERVALS_MAX: usize = 1_024;
/// Maximum size of a token that is accepted or issued.
pub const TOKEN_MAX_BYTES: usize = 64 << 10;
/// Enough for most tokens of one range.
const TYPICAL_BYTES: usize = 1 << 10;

/// Flags of an encoded token.
const IS_FULL: u8 = 1;
/// Written from cluster version 13 on.
const HAS_EXPIRY: u8 = 2;

/// The encoded precision of an entry that is not coarse.
const EXACT: u8 = 0;
/// The encoded precision of a widened entry, and of every coarse one in a token from before cluster version 10.
const WIDENED: u8 = 1;
/// The encoded precision of an entry that is coarse but not widened.
const INCOMPLETE: u8 = 2;

/// The short identity of a keyspace, with its incarnation, that is put into tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyspaceTag(u64);

impl KeyspaceTag {
    /// Hashes a keyspace's ID and incarnation.
    pub fn from_identity(identity: &[u8]) -> KeyspaceTag {
        KeyspaceTag(quorate_types::stable_hash(identity))
    }
}

/// The cluster and keyspace that a token is bound to.
pub type Binding = (ClusterTag, KeyspaceTag);

/// The writes of one range that a client has seen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SeenWrites {
    /// The client has seen the committed writes up to this revision.
    pub revision: Revision,
    /// The dots of writes that the log may not have committed yet.
    pub dots: Dots,
    /// Whether the dots are inexact: some were replaced by the revision, gaps were filled, or they come from
    /// a range that had only some of the keys. Only a replica that has caught up with them has all the values
    /// that a write must replace.
    pub is_coarse: bool,
    /// Whether the dots may include uncommitted writes that the client has not seen. Implies `is_coarse`.
    pub is_widened: bool,
    /// The keys that these writes were seen for, as far as they are known.
    pub keys: SeenKeys,
}

impl SeenWrites {
    /// Returns everything as dots. The log's dots use revisions as their counters.
    pub fn to_dots(&self) -> Dots {
        let mut all = self.dots.clone();
        all.insert_all(Actor::LOG, &Intervals::up_to(self.revision.0));
        all
    }

    /// The writes seen by a reader whose response has this causal context.
    pub fn from_context(context: &Dots) -> SeenWrites {
        let log = context.counters(Actor::LOG);
        SeenWrites {
            revision: Revision(log.map_or(0, Intervals::top)),
            dots: context.without_actor(Actor::LOG),
            ..SeenWrites::default()
        }
    }

    /// An eventual write of the session itself.
    pub fn written(dots: &Dots) -> SeenWrites {
        SeenWrites { dots: dots.clone(), keys: SeenKeys::written(dots), ..SeenWrites::default() }
    }

    /// Marks these writes as seen only for the encoded `key`.
    pub fn for_key(self, key: &[u8]) -> SeenWrites {
        self.for_read(key, &Dots::new())
    }

    /// As [`SeenWrites::for_key`], for a read that has `hidden` some values. A write of the key does not list those.
    pub fn for_read(self, key: &[u8], hidden: &Dots) -> SeenWrites {
        SeenWrites { keys: SeenKeys::read(key, self.to_dots(), hidden), ..self }
    }

    /// The writes that the session may have seen for any key.
    pub fn unattributed(&self) -> Dots {
        self.keys.unattributed(&self.to_dots())
    }

    /// Merges `other` into this entry.
    pub fn merge(&mut self, other: &SeenWrites) {
        if !(self.keys.is_empty() && other.keys.is_empty()) {
            let mut unattributed = self.unattributed();
            unattributed.union(&other.unattributed());
            self.keys.merge(&other.keys, &unattributed);
        }
        self.revision = self.revision.max(other.revision);
        self.dots.union(&other.dots);
        self.is_coarse |= other.is_coarse;
        self.is_widened |= other.is_widened;
    }

    /// Leaves one interval per actor, from its lowest counter to its highest.
    fn fill_gaps(&mut self) {
        let mut below = Dots::new();
        for (actor, counters) in self.dots.actors() {
            let last = counters.lowest().unwrap_or(0).saturating_sub(1);
            below.insert_all(actor, &Intervals::up_to(last));
        }
        let filled = self.dots.without_gaps().without(&below);
        if self.dots.union(&filled) {
            (self.is_coarse, self.is_widened) = (true, true);
        }
    }

    fn precision(&self) -> u8 {
        match (self.is_coarse, self.is_widened) {
            (_, true) => WIDENED,
            (true, false) => INCOMPLETE,
            (false, false) => EXACT,
        }
    }
}

/// The writes that a client has seen, by range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SessionToken {
    floor: Revision,
    ranges: BTreeMap<RangeId, SeenWrites>,
    /// The session has seen more dots than fit in a token, so the token can no longer be used.
    is_full: bool,
    /// The latest expiry that the session has seen pass, by the wall clock; zero: none.
    pub expired_until: Timestamp,
}

impl SessionToken {
    /// Decodes a token that a client sent.
    ///
    /// # Errors
    ///
    /// `TOKEN_INVALID`: it is corrupt, too long, full, or from another cluster, keyspace or version.
    pub fn decode(binding: Binding, sealed: &Bytes) -> Result<SessionToken, GatewayError> {
        let invalid = |problem| GatewayError::SessionToken { problem };
        if sealed.len() > TOKEN_MAX_BYTES {
            return Err(invalid("token is longer than the limit of 64 KiB"));
        }
        let body = opaque::open(Kind::Session, binding.0, sealed).map_err(invalid)?;
        let (keyspace, token) =
            Self::decode_body(body).ok_or_else(|| invalid("malformed token"))?;
        if keyspace != binding.1 {
            return Err(invalid(
                "token belongs to another keyspace, or predates a restore or recovery",
            ));
        }
        if token.is_full {
            let problem = "token is full: the session has seen more uncommitted writes than fit in \
                           64 KiB; wait until they have replicated, then start a new session";
            return Err(invalid(problem));
        }
        Ok(token)
    }

    fn decode_body(mut body: Bytes) -> Option<(KeyspaceTag, SessionToken)> {
        let (keyspace, mut token) = Self::decode_ranges(&mut body)?;
        if body.has_remaining() {
            for seen in token.ranges.values_mut() {
                seen.keys = SeenKeys::decode(&mut body)?;
            }
        }
        (!body.has_remaining()).then_some((keyspace, token))
    }

    /// Decodes the part of a token that precedes its keys.
    fn decode_ranges(body: &mut Bytes) -> Option<(KeyspaceTag, SessionToken)> {
        let keyspace = KeyspaceTag(body.try_get_u64().ok()?);
        let flags = body.try_get_u8().ok().filter(|flags| flags & !(IS_FULL | HAS_EXPIRY) == 0)?;
        let expired_until =
            Timestamp(if flags & HAS_EXPIRY == 0 { 0 } else { body.try_get_u64().ok()? });
        let floor = Revision(body.try_get_u64().ok()?);
        let count = body.try_get_u16().ok()?;
        let mut ranges = BTreeMap::new();
        for _ in 0..count {
            let range = RangeId(body.try_get_u64().ok()?);
            let revision = Revision(body.try_get_u64().ok()?);
            let precision = body.try_get_u8().ok().filter(|byte| *byte <= INCOMPLETE)?;
            let dots = get_dots(body)?;
            let seen = SeenWrites {
                revision,
                is_coarse: precision != EXACT,
                is_widened: precision == WIDENED && !dots.is_empty(),
                dots,
                keys: SeenKeys::default(),
            };
            ranges.insert(range, seen);
        }
        let token = SessionToken { floor, ranges, is_full: flags & IS_FULL != 0, expired_until };
        Some((keyspace, token))
    }

    /// The token's bytes.
    pub fn encode(&self, binding: Binding) -> Bytes {
        let has_keys = self.ranges.values().any(|seen| !seen.keys.is_empty());
        // Without its ranges the token fits. It is marked as full, so it will be rejected.
        let full = || SessionToken { floor: self.floor, is_full: true, ..SessionToken::default() };
        self.try_encode(binding, has_keys)
            .or_else(|| self.try_encode(binding, false))
            .or_else(|| full().try_encode(binding, false))
            .unwrap_or_default()
    }

    /// Returns `None` if the token is too long. The keys follow the ranges.
    fn try_encode(&self, (cluster, keyspace): Binding, with_keys: bool) -> Option<Bytes> {
        let mut body = Vec::with_capacity(TYPICAL_BYTES);
        body.put_u64(keyspace.0);
        let is_full = if self.is_full { IS_FULL } else { 0 };
        if self.expired_until == Timestamp::ZERO {
            body.put_u8(is_full);
        } else {
            body.put_u8(is_full | HAS_EXPIRY);
            body.put_u64(self.expired_until.0);
        }
        body.put_u64(self.floor.0);
        body.put_u16(u16::try_from(self.ranges.len()).ok()?);
        for (range, seen) in &self.ranges {
            body.put_u64(range.0);
            body.put_u64(seen.revision.0);
            body.put_u8(seen.precision());
            put_dots(&mut body, &seen.dots)?;
        }
        if with_keys {
            for seen in self.ranges.values() {
                seen.keys.encode(&mut body)?;
            }
        }
        let sealed = opaque::seal(Kind::Session, cluster, |sealed| sealed.put_slice(&body));
        (sealed.len() <= TOKEN_MAX_BYTES).then_some(sealed)
    }

    /// The ranges that a token of any keyspace of `cluster` names; none if it cannot be decoded.
    pub fn ranges_in(cluster: ClusterTag, sealed: &Bytes) -> Vec<RangeId> {
        if sealed.len() > TOKEN_MAX_BYTES {
            return Vec::new();
        }
        let body = opaque::open(Kind::Session, cluster, sealed).ok();
        let decoded = body.and_then(|mut body| Self::decode_ranges(&mut body));
        decoded.map_or_else(Vec::new, |(_, token)| token.ranges.into_keys().collect())
    }

    /// The state that a replica of this range needs to serve the session.
    pub fn required(&self, range: RangeId) -> Cow<'_, SeenWrites> {
        let at_floor = || Cow::Owned(SeenWrites { revision: self.floor, ..SeenWrites::default() });
        let mut required = self.ranges.get(&range).map_or_else(at_floor, Cow::Borrowed);
        // The floor is a revision of another range: it does not identify writes of this one.
        if self.is_at_floor(range) {
            required.to_mut().is_coarse = true;
        }
        required
    }

    /// Whether the revision that is wanted of a range comes from the floor.
    pub fn is_at_floor(&self, range: RangeId) -> bool {
        let entry = self.ranges.get(&range);
        self.floor > Revision::ZERO && entry.is_none_or(|entry| entry.revision <= self.floor)
    }

    /// The entries of the token.
    pub fn ranges(&self) -> impl Iterator<Item = (RangeId, &SeenWrites)> {
        self.ranges.iter().map(|(range, seen)| (*range, seen))
    }

    /// Records a write to, or a read from, a range.
    pub fn record(&mut self, range: RangeId, seen: &SeenWrites) {
        let floor = self.floor;
        let entry = self.ranges.entry(range).or_default();
        entry.revision = entry.revision.max(floor);
        entry.merge(seen);
        self.enforce_limit();
    }

    /// Removes a range whose entry has been moved to other ranges.
    pub fn remove_range(&mut self, range: RangeId) {
        self.ranges.remove(&range);
    }

    /// Keeps only the dots in `uncommitted` for a range. The log has committed the others as of `revision`.
    pub fn drop_committed_dots(&mut self, range: RangeId, uncommitted: Dots, revision: Revision) {
        if let Some(entry) = self.ranges.get_mut(&range)
            && uncommitted != entry.dots
        {
            entry.is_widened &= !uncommitted.is_empty();
            entry.keys.retain(&uncommitted);
            entry.dots = uncommitted;
            entry.is_coarse = true;
            entry.revision = entry.revision.max(revision);
        }
    }

    /// Fills the gaps of the ranges above [`RANGE_INTERVALS_MAX`], if they have more than `total_max`
    /// intervals together.
    pub fn limit_intervals(&mut self, total_max: usize) {
        let is_long = |seen: &&mut SeenWrites| seen.dots.intervals() > RANGE_INTERVALS_MAX;
        let long: Vec<_> = self.ranges.values_mut().filter(is_long).collect();
        if long.iter().map(|seen| seen.dots.intervals()).sum::<usize>() > total_max {
            long.into_iter().for_each(SeenWrites::fill_gaps);
        }
    }

    /// Forgets the oldest keys of the ranges that have more than their share.
    pub fn limit_keys(&mut self) {
        let keys_max = (TOKEN_KEYS_MAX / self.ranges.len().max(1)).min(RANGE_KEYS_MAX);
        for seen in self.ranges.values_mut() {
            seen.keys.limit(keys_max, seen.dots.intervals() + RANGE_INTERVALS_MAX);
        }
    }

    /// Merges another token into this one.
    pub fn merge(&mut self, other: &SessionToken) {
        let floor = self.floor.max(other.floor);
        let range_ids: Vec<RangeId> =
            self.ranges.keys().chain(other.ranges.keys()).copied().collect();
        for range in range_ids {
            let mut required = self.required(range).into_owned();
            required.merge(&other.required(range));
            self.ranges.insert(range, required);
        }
        self.floor = floor;
        self.is_full |= other.is_full;
        self.expired_until = self.expired_until.max(other.expired_until);
        self.enforce_limit();
    }

    fn enforce_limit(&mut self) {
        while self.ranges.len() > TOKEN_RANGES_MAX {
            let without_dots = self.ranges.iter().filter(|(_, seen)| seen.dots.is_empty());
            let lowest = without_dots.min_by_key(|(_, seen)| seen.revision);
            let Some((range, revision)) = lowest.map(|(range, seen)| (*range, seen.revision))
            else {
                self.is_full = true;
                return;
            };
            self.ranges.remove(&range);
            self.floor = self.floor.max(revision);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use quorate_types::causal::Dot;

    use super::*;

    fn binding() -> Binding {
        (ClusterTag::from_id(b"cluster"), KeyspaceTag::from_identity(b"keyspace"))
    }

    fn at(revision: u64) -> SeenWrites {
        SeenWrites { revision: Revision(revision), ..SeenWrites::default() }
    }

    fn actor(disk: u64) -> Actor {
        Actor { disk, start: 1 }
    }

    fn dots(counters: &[u64]) -> SeenWrites {
        let all_dots = counters.iter().map(|counter| Dot::new(actor(3), *counter));
        SeenWrites { dots: all_dots.collect(), ..SeenWrites::default() }
    }

    #[test]
    fn round_trip() {
        let mut token = SessionToken { expired_until: Timestamp(7), ..SessionToken::default() };
        token.record(RangeId(2), &at(10));
        token.record(RangeId(3), &at(20));
        token.record(RangeId(2), &at(5));
        token.record(RangeId(2), &dots(&[4, 9]).for_key(b"k"));
        let read = SessionToken::decode(binding(), &token.encode(binding())).unwrap();
        assert_eq!(read, token);
        let required = read.required(RangeId(2));
        assert_eq!(required.revision, Revision(10));
        assert_eq!(required.dots, dots(&[4, 9]).dots);
        assert_eq!(*read.required(RangeId(9)), SeenWrites::default());
    }

    #[test]
    fn invalid_tokens_are_rejected_with_a_reason() {
        let token = SessionToken::default().encode(binding());
        let mut future = token.to_vec();
        future[0] += 1;
        let elsewhere = (ClusterTag::from_id(b"other"), binding().1);
        let other = (binding().0, KeyspaceTag::from_identity(b"other"));
        let cases = [
            (Bytes::from_static(b"x"), "too short"),
            (Bytes::from(vec![1; 100]), "corrupt"),
            (Bytes::from(vec![1; TOKEN_MAX_BYTES + 1]), "longer"),
            (token.slice(..token.len() - 1), "corrupt"),
            (Bytes::from(future), "version"),
            (SessionToken::default().encode(elsewhere), "cluster"),
            (SessionToken::default().encode(other), "keyspace"),
        ];
        for (garbage, word) in cases {
            let error = SessionToken::decode(binding(), &garbage).unwrap_err();
            assert_eq!(error.reason(), Some(quorate_types::Reason::TokenInvalid));
            assert!(error.to_string().contains(word), "{error}: {word}");
        }
    }

    #[test]
    fn evicting_ranges_never_weakens_the_requirement() {
        let mut token = SessionToken::default();
        let ranges = TOKEN_RANGES_MAX as u64 * 2;
        for range in 1..=ranges {
            token.record(RangeId(range), &at(range * 10));
        }
        token.record(RangeId(1), &dots(&[7]));
        assert_eq!(token.ranges.len(), TOKEN_RANGES_MAX);
        assert!(
            token.required(RangeId(2)).is_coarse,
            "the floor must not allow a write to replace values"
        );
        assert!(!token.required(RangeId(ranges)).is_coarse);
        for range in 1..=ranges {
            let required = token.required(RangeId(range));
            assert!(required.revision >= Revision(range * 10), "range {range}");
        }
        assert_eq!(token.required(RangeId(1)).dots.len(), 1);
        assert!(token.encode(binding()).len() < TOKEN_MAX_BYTES);
    }

    #[test]
    fn gaps_are_filled_once_there_are_many() {
        let mut token = SessionToken::default();
        for counter in 1..=100_000 {
            token.record(RangeId(1), &dots(&[counter * 3]));
            token.limit_intervals(0);
            let required = &token.required(RangeId(1)).dots;
            assert!(required.contains(Dot::new(actor(3), counter * 3)));
        }
        let sealed = token.encode(binding());
        assert!(sealed.len() < 200);
        let required =
            SessionToken::decode(binding(), &sealed).unwrap().required(RangeId(1)).into_owned();
        assert!(required.is_coarse && required.is_widened);
        assert!(!required.dots.contains(Dot::new(actor(3), 2)));
    }

    #[test]
    fn overflowing_token_is_rejected_as_full() {
        let mut token = SessionToken::default();
        for disk in 1..=20_000 {
            let one = [Dot::new(actor(disk), u64::MAX)].into_iter().collect();
            let seen = SeenWrites { dots: one, ..SeenWrites::default() };
            token.record(RangeId(disk % 300), &seen);
        }
        let sealed = token.encode(binding());
        assert!(sealed.len() <= TOKEN_MAX_BYTES);
        let error = SessionToken::decode(binding(), &sealed).unwrap_err();
        assert!(error.to_string().contains("full"), "{error}");
    }

    #[test]
    fn committed_dots_are_replaced_by_a_revision() {
        let mut token = SessionToken::default();
        token.record(RangeId(1), &dots(&[4, 9]));
        token.drop_committed_dots(RangeId(1), dots(&[4, 9]).dots, Revision(50));
        assert_eq!(token.required(RangeId(1)).revision, Revision::ZERO);
        token.drop_committed_dots(RangeId(1), dots(&[9]).dots, Revision(50));
        let required = token.required(RangeId(1));
        assert_eq!((required.revision, required.dots.len()), (Revision(50), 1));
        assert!(required.is_coarse && !required.is_widened);
        assert_eq!(SessionToken::decode(binding(), &token.encode(binding())).unwrap(), token);
    }

    #[test]
    fn merged_token_requires_the_writes_of_both() {
        let (mut left, mut right) = (SessionToken::default(), SessionToken::default());
        left.record(RangeId(1), &at(10));
        right.record(RangeId(1), &at(30));
        right.record(RangeId(2), &dots(&[7]));
        left.merge(&right);
        assert_eq!(left.required(RangeId(1)).revision, Revision(30));
        assert_eq!(left.required(RangeId(2)).dots.len(), 1);
    }
}
