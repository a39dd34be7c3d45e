//! What a stored version means. Gets, scans, conditions, TTL changes and unique indexes all use
//! [`evaluate_key`], so none of them sees an expired value, or a value that last-write-wins hides.
//!
//! A read goes by the range's deadlines. An entry also goes by its own time, and removes what it may have seen expired.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_proto::internal::{Write, command::Operation};
use quorate_proto::v1::{Expect, expect::State};
use quorate_storage::engine::{EngineError, Version};
use quorate_types::causal::{
    Dot, Dots, EvaluateError, ExpiryRule, KeyState, Lifetime, Reading, Value, count_writes,
    evaluate,
};
use quorate_types::{Author, ConflictPolicy, ExpiryClock, Revision, Timestamp, probe};

use super::footprint::Footprint;
use super::{Machine, Store, live_values};

/// A key that exists, as a get shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VisibleKey {
    /// The key's revision, with the payload and expiry of its first value. It has no `causal` metadata.
    pub version: Version,
    /// The number of further values, or of further parts of a counter, set or map.
    pub siblings: usize,
    /// When its last value expires, in microseconds since the epoch; `None`: never.
    pub last_expiry: Option<u64>,
    /// The size of all its values, in bytes.
    pub value_bytes: usize,
    /// The policy and the parts of a counter, set or map. Only readers need them merged.
    parts: Option<Box<(ConflictPolicy, KeyState)>>,
}

impl From<Version> for VisibleKey {
    /// A key with only the value of this version.
    fn from(version: Version) -> VisibleKey {
        VisibleKey::as_stored(version, 0)
    }
}

impl VisibleKey {
    /// Whether it is a counter, set or map. The payload in `version` is then the encoding of one part.
    pub fn is_typed(&self) -> bool {
        self.parts.is_some()
    }

    /// The merged value of a counter, set or map, or why a get of it fails. `None` for a plain key.
    pub fn typed_reading(&self) -> Option<Result<Reading, EvaluateError>> {
        let (policy, state) = self.parts.as_deref()?;
        Some(evaluate(*policy, state, ExpiryClock::BEFORE_ALL))
    }

    /// The size of what a reader returns of it, in bytes: its first value, or all its parts.
    pub(super) fn returned_bytes(&self) -> usize {
        let Some((_, state)) = self.parts.as_deref() else { return self.version.value.len() };
        self.value_bytes + state.live().len() * size_of::<(Dot, Value)>()
    }

    /// A version whose value stands for the key.
    fn as_stored(version: Version, siblings: usize) -> VisibleKey {
        let (last_expiry, value_bytes) = (version.expiry, version.value.len());
        VisibleKey {
            version: Version { causal: None, ..version },
            siblings,
            last_expiry,
            value_bytes,
            parts: None,
        }
    }
}

/// The live values of a version that have not expired, sorted by dot.
///
/// # Errors
/// [`EngineError`] if the version cannot be decoded.
pub fn unexpired_values(
    policy: ConflictPolicy,
    key: &[u8],
    version: Version,
    has_expired: impl Fn(Lifetime) -> bool,
) -> Result<Vec<(Dot, Value)>, EngineError> {
    let mut live = live_values(key, Some(version))?;
    ExpiryRule::of(policy).remove_expired(&mut live, has_expired);
    Ok(live)
}

/// Evaluates a version by its keyspace's conflict policy. `None`: all its values have expired.
///
/// # Errors
/// [`EngineError`] if the version cannot be decoded.
pub fn evaluate_key(
    policy: ConflictPolicy,
    key: &[u8],
    version: Version,
    has_expired: impl Fn(Lifetime) -> bool,
) -> Result<Option<VisibleKey>, EngineError> {
    let (revision, expiry) = (version.revision, version.expiry.map(Timestamp));
    if version.causal.is_none() {
        let is_gone =
            expiry.is_some() && has_expired(Lifetime { timestamp: Timestamp(revision), expiry });
        return Ok((!is_gone).then(|| VisibleKey::as_stored(version, 0)));
    }
    let live = unexpired_values(policy, key, version, has_expired)?;
    let state = KeyState::new(live, Dots::new());
    let shown: Vec<(Bytes, Option<Timestamp>)> = if policy.is_typed() {
        let mut parts = state.visible(policy, ExpiryClock::BEFORE_ALL);
        parts.sort_by_key(|(dot, part)| std::cmp::Reverse((part.timestamp, *dot)));
        parts.into_iter().map(|(_, part)| (part.payload.clone(), part.expiry)).collect()
    } else {
        let reading = evaluate(policy, &state, ExpiryClock::BEFORE_ALL);
        let reading = reading.map_err(|_| EngineError::corrupt(key, "invalid live values"))?;
        reading.values().into_iter().map(|it| (it.value.clone(), it.expiry)).collect()
    };
    let Some((value, first_expiry)) = shown.first().cloned() else { return Ok(None) };
    let last_expiry = shown.iter().try_fold(0, |last, (_, at)| Some(at.as_ref()?.0.max(last)));
    // The parts of a typed key have no order, so the key shows the end of the last one.
    let expiry = if policy.is_typed() { last_expiry } else { first_expiry.map(|at| at.0) };
    Ok(Some(VisibleKey {
        version: Version { revision, expiry, value, causal: None },
        siblings: shown.len() - 1,
        last_expiry,
        value_bytes: shown.iter().map(|(value, _)| value.len()).sum(),
        parts: policy.is_typed().then(|| Box::new((policy, state))),
    }))
}

/// Whether a key meets an expectation. An absent expectation always holds.
pub(super) fn holds(expect: Option<&Expect>, current: Option<&VisibleKey>) -> bool {
    match expect.and_then(|it| it.state.as_ref()) {
        None => true,
        Some(State::Revision(revision)) => {
            current.is_some_and(|it| it.version.revision == *revision)
        }
        Some(State::Value(value)) => {
            current.is_some_and(|it| it.version.value == *value && it.siblings == 0)
        }
        Some(State::Absent(_)) => current.is_none(),
        Some(State::Present(_)) => current.is_some(),
    }
}

impl Machine {
    /// Whether a value of this version has expired for the entry that is being applied. Its time does not count for a
    /// reserved key: a transaction has read that, and commits later.
    pub(super) fn hides(
        &self,
        key: &[u8],
        version: &Version,
    ) -> impl Fn(Lifetime) -> bool + use<'_> {
        let written = Revision(version.revision);
        let time = self.entry_time.filter(|_| !self.is_key_reserved(key));
        move |lifetime| {
            time.is_some_and(|time| time.has_expired(lifetime))
                || self.deadlines.hides(written, lifetime, self.last_revision)
        }
    }

    /// Sets the time of the entry being applied. Returns the keys in which it may find expired values.
    pub(super) fn begin_evaluation(
        &mut self,
        footprint: &Footprint<'_>,
        time: Option<ExpiryClock>,
    ) -> BTreeSet<Bytes> {
        let is_due = |time: &ExpiryClock| self.expiry.next().is_some_and(|at| at <= time.now.0);
        self.entry_time = time.filter(|time| is_due(time) && !self.is_restoring());
        if self.entry_time.is_none() {
            return BTreeSet::new();
        }
        let keys = footprint.claims().map(|(key, _)| key);
        keys.filter(|key| !self.is_key_reserved(key)).cloned().collect()
    }

    /// Removes the expired values of those `keys` that the entry at `revision` has not written. Later reads, and
    /// entries with an earlier time, would otherwise see them again.
    pub(super) fn end_evaluation(
        &mut self,
        revision: Revision,
        keys: BTreeSet<Bytes>,
        store: &mut dyn Store,
    ) -> Result<(), EngineError> {
        let time = self.entry_time.take();
        for key in keys {
            let Some(version) = store.get(&key)?.filter(|it| it.revision < revision.0) else {
                continue;
            };
            let hides = self.hides(&key, &version);
            let mut live = live_values(&key, Some(version))?;
            let stored = live.len();
            self.drop_hidden(&mut live, hides);
            self.drop_expired(&mut live, time);
            if live.len() == stored {
                continue;
            }
            probe!("expiry: removed by an entry that named the key");
            let delete = Operation::Delete(Write { key: key.clone(), ..Write::default() });
            let touched = self.read_touched(&Footprint::of(&delete), store)?;
            store.set_author(Author::NONE);
            self.last_change = self.last_revision;
            if live.is_empty() {
                self.remove_ended(self.last_revision, key, store)?;
            } else {
                self.write_live_values(self.last_revision, key, &live, store)?;
            }
            if let Some(touched) = touched {
                self.update_usage(&touched, store)?;
            }
        }
        Ok(())
    }

    /// Whether all values of a version have expired.
    pub(super) fn is_hidden(&self, key: &[u8], version: Version) -> Result<bool, EngineError> {
        let may_be_hidden =
            self.entry_time.is_some() || self.deadlines.last_revision().0 >= version.revision;
        Ok(may_be_hidden && self.current_values(key, Some(version))?.is_empty())
    }

    /// A key as the entry that is being applied sees it.
    pub(super) fn visible(
        &self,
        key: &[u8],
        store: &mut dyn Store,
    ) -> Result<Option<VisibleKey>, EngineError> {
        let Some(version) = store.get(key)? else { return Ok(None) };
        if let Some(policy) = self.policy {
            let hides = self.hides(key, &version);
            return evaluate_key(policy, key, version, hides);
        }
        let siblings = match version.causal {
            Some(_) => count_writes(&live_values(key, Some(version.clone()))?) - 1,
            None => 0,
        };
        Ok(Some(VisibleKey::as_stored(version, siblings)))
    }

    /// The values that a write of the key starts from: the live ones that have not expired.
    pub(super) fn current_values(
        &self,
        key: &[u8],
        version: Option<Version>,
    ) -> Result<Vec<(Dot, Value)>, EngineError> {
        let Some(version) = version else { return Ok(Vec::new()) };
        let hides = self.hides(key, &version);
        let mut live = live_values(key, Some(version))?;
        self.drop_hidden(&mut live, hides);
        Ok(live)
    }

    /// Removes the values for which [`Machine::hides`] holds, and those that expire with them.
    pub(super) fn drop_hidden(
        &self,
        live: &mut Vec<(Dot, Value)>,
        hides: impl Fn(Lifetime) -> bool,
    ) {
        if let Some(policy) = self.policy {
            ExpiryRule::of(policy).remove_expired(live, hides);
        }
    }

    /// Whether all conditions of a command hold. Reads each key once, however many conditions refer to it.
    pub(super) fn all_hold(
        &self,
        footprint: &Footprint<'_>,
        store: &mut dyn Store,
    ) -> Result<bool, EngineError> {
        if footprint.has_failed() {
            return Ok(false);
        }
        let mut conditions = Vec::from_iter(footprint.conditions());
        conditions.sort_by_key(|(key, _)| *key);
        for same_key in conditions.chunk_by(|left, right| left.0 == right.0) {
            let current = self.visible(same_key[0].0, store)?;
            if !same_key.iter().all(|(_, expect)| holds(*expect, current.as_ref())) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
