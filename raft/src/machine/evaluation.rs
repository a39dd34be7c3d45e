//! What a stored version means. Gets, scans, conditions, TTL changes and unique indexes all use
//! [`evaluate_key`], so none of them sees an expired value, or a value that last-write-wins hides.

use bytes::Bytes;
use quorate_proto::v1::{Expect, expect::State};
use quorate_storage::engine::{EngineError, Version};
use quorate_types::causal::{
    Dot, Dots, EvaluateError, ExpiryRule, KeyState, Lifetime, Reading, Value, count_writes,
    evaluate,
};
use quorate_types::{ConflictPolicy, ExpiryClock, Revision, Timestamp};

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
    /// Whether a deadline hides a value of this version now.
    fn hides(&self, version: &Version) -> impl Fn(Lifetime) -> bool + use<'_> {
        let written = Revision(version.revision);
        move |lifetime| self.deadlines.hides(written, lifetime, self.last_revision)
    }

    /// Whether deadlines hide all values of a version now.
    pub(super) fn is_hidden(&self, key: &[u8], version: Version) -> Result<bool, EngineError> {
        let may_be_hidden = self.deadlines.last_revision().0 >= version.revision;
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
            let hides = self.hides(&version);
            return evaluate_key(policy, key, version, hides);
        }
        let siblings = match version.causal {
            Some(_) => count_writes(&live_values(key, Some(version.clone()))?) - 1,
            None => 0,
        };
        Ok(Some(VisibleKey::as_stored(version, siblings)))
    }

    /// The values that a write of the key starts from: the live ones that no deadline hides.
    pub(super) fn current_values(
        &self,
        key: &[u8],
        version: Option<Version>,
    ) -> Result<Vec<(Dot, Value)>, EngineError> {
        match (self.policy, version) {
            (Some(policy), Some(version)) => {
                let hides = self.hides(&version);
                unexpired_values(policy, key, version, hides)
            }
            (_, version) => live_values(key, version),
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
