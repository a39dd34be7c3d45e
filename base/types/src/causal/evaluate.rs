//! Evaluates a key's live values for a reader, according to the keyspace's conflict policy.
//!
//! Expired values are filtered out first, so readers see no change when they are later removed. Not here:
//! which values are live (see `join`), and writes (see `write`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use thiserror::Error;

use super::Dot;
use super::part::{Part, PartError};
use super::record::{KeyState, Value};
use crate::expiry_clock::ExpiryClock;
use crate::options::ConflictPolicy;
use crate::time::Timestamp;

/// A live value as readers see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VisibleValue {
    /// The dot of the write.
    pub dot: Dot,
    /// The bytes that were written.
    pub value: Bytes,
    /// When it was written.
    pub timestamp: Timestamp,
    /// See [`Value::changed_at`].
    pub changed_at: Timestamp,
    /// The time from which the value is hidden.
    pub expiry: Option<Timestamp>,
}

/// The evaluated value of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reading {
    /// No value is visible.
    Absent,
    /// Concurrent values, sorted by dot; one if there is no conflict.
    Siblings(Vec<VisibleValue>),
    /// The latest of the concurrent values, and the others. The others stay live until a write that has seen
    /// them replaces them.
    Latest {
        /// The value that wins.
        shown: VisibleValue,
        /// The values that lost, sorted by dot.
        others: Vec<VisibleValue>,
    },
    /// A counter's sum.
    Counter(i64),
    /// A set's elements.
    Set(BTreeSet<Bytes>),
    /// A map's fields.
    Map(BTreeMap<Bytes, Field>),
}

impl Reading {
    /// The plain values that a get returns, the newest first. The losers of last-write-wins are not among them.
    pub fn values(&self) -> Vec<&VisibleValue> {
        match self {
            Self::Siblings(values) => {
                let mut values = Vec::from_iter(values);
                values.sort_by_key(|value| std::cmp::Reverse((value.timestamp, value.dot)));
                values
            }
            Self::Latest { shown, .. } => vec![shown],
            Self::Absent | Self::Counter(_) | Self::Set(_) | Self::Map(_) => Vec::new(),
        }
    }

    /// The number of concurrent values; 0 or 1 if there is no conflict. Counters and sets never conflict. A
    /// map reports the maximum over its fields.
    pub fn siblings(&self) -> usize {
        match self {
            Self::Absent => 0,
            Self::Siblings(values) => values.len(),
            Self::Latest { others, .. } => 1 + others.len(),
            Self::Counter(_) | Self::Set(_) => 1,
            Self::Map(fields) => fields.values().map(Field::siblings).max().unwrap_or(0),
        }
    }
}

/// One field of a map. If writers used different types for it, the field holds a valid value of each type.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Field {
    /// Multi-value register: concurrent values are siblings, sorted by dot.
    pub registers: Vec<VisibleValue>,
    /// Last-write-wins register: the latest value first, then the others sorted by dot.
    pub latest: Vec<VisibleValue>,
    /// The sum, if the field holds a counter.
    pub counter: Option<i64>,
    /// The elements, if the field holds a set.
    pub set: BTreeSet<Bytes>,
    /// The fields of a nested map.
    pub map: BTreeMap<Bytes, Field>,
}

impl Field {
    fn siblings(&self) -> usize {
        let nested = self.map.values().map(Self::siblings).max().unwrap_or(0);
        self.registers.len().max(self.latest.len()).max(nested)
    }
}

/// Why live values cannot be evaluated. No effect.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[allow(missing_docs, reason = "the error messages describe the fields")]
pub enum EvaluateError {
    /// A counter's sum does not fit in 64 bits: decrement or delete the counter.
    #[error("the counter's sum, {0}, overflows 64 bits")]
    Overflow(i128),
    /// A payload does not decode.
    #[error("failed to decode the value of write {dot}")]
    Payload {
        dot: Dot,
        /// The decoding error.
        #[source]
        source: PartError,
    },
    /// A payload's type does not match the keyspace's conflict policy.
    #[error("the value of write {dot} does not match conflict policy {policy}")]
    Misfit {
        dot: Dot,
        /// The keyspace's policy.
        policy: ConflictPolicy,
    },
}

/// Evaluates a key's live values at `now`.
///
/// # Errors
///
/// [`EvaluateError`], for typed keys only.
pub fn evaluate(
    policy: ConflictPolicy,
    state: &KeyState,
    now: impl Into<ExpiryClock>,
) -> Result<Reading, EvaluateError> {
    let visible = state.visible(policy, now);
    if visible.is_empty() {
        return Ok(Reading::Absent);
    }
    match policy {
        ConflictPolicy::Siblings => {
            Ok(Reading::Siblings(visible.into_iter().map(to_visible).collect()))
        }
        ConflictPolicy::LastWriteWins => {
            let mut values = latest_first(visible.into_iter().map(to_visible).collect());
            let shown = values.remove(0);
            Ok(Reading::Latest { shown, others: values })
        }
        ConflictPolicy::Counter | ConflictPolicy::Set | ConflictPolicy::Map => {
            let mut sum = Accumulator::default();
            for (dot, value) in visible {
                sum.add_payload(policy, *dot, value)?;
            }
            sum.reading(policy)
        }
    }
}

fn to_visible((dot, value): &(Dot, Value)) -> VisibleValue {
    to_visible_with(*dot, value, &value.payload)
}

fn to_visible_with(dot: Dot, value: &Value, bytes: &Bytes) -> VisibleValue {
    let Value { timestamp, expiry, .. } = *value;
    VisibleValue { dot, value: bytes.clone(), timestamp, changed_at: value.changed_at(), expiry }
}

/// Moves the value with the highest timestamp to the front. The higher dot breaks ties, so that all replicas
/// choose the same value.
fn latest_first(mut values: Vec<VisibleValue>) -> Vec<VisibleValue> {
    let latest = (0..values.len()).max_by_key(|at| (values[*at].timestamp, values[*at].dot));
    if let Some(at) = latest {
        let shown = values.remove(at);
        values.insert(0, shown);
    }
    values
}

/// Accumulates the parts of a typed key or of a field. Sums use 128 bits, so the order of addition does not
/// matter.
#[derive(Default)]
struct Accumulator {
    registers: Vec<VisibleValue>,
    latest: Vec<VisibleValue>,
    sum: Option<i128>,
    set: BTreeSet<Bytes>,
    fields: BTreeMap<Bytes, Accumulator>,
}

impl Accumulator {
    fn add_payload(
        &mut self,
        policy: ConflictPolicy,
        dot: Dot,
        value: &Value,
    ) -> Result<(), EvaluateError> {
        let part = Part::decode(&value.payload)
            .map_err(|source| EvaluateError::Payload { dot, source })?;
        let fits = match part {
            Part::Amount(_) => policy == ConflictPolicy::Counter,
            Part::Element(_) => policy == ConflictPolicy::Set,
            Part::Field(..) => policy == ConflictPolicy::Map,
            Part::Register(_) | Part::Latest(_) => false,
        };
        if !fits {
            return Err(EvaluateError::Misfit { dot, policy });
        }
        self.add(dot, value, part);
        Ok(())
    }

    fn add(&mut self, dot: Dot, value: &Value, part: Part) {
        match part {
            Part::Amount(amount) => {
                *self.sum.get_or_insert(0) += i128::from(amount);
            }
            Part::Element(element) => {
                self.set.insert(element);
            }
            Part::Register(bytes) => self.registers.push(to_visible_with(dot, value, &bytes)),
            Part::Latest(bytes) => self.latest.push(to_visible_with(dot, value, &bytes)),
            Part::Field(name, inner) => {
                self.fields.entry(name).or_default().add(dot, value, *inner);
            }
        }
    }

    fn counter(&self) -> Result<Option<i64>, EvaluateError> {
        let narrow = |sum| i64::try_from(sum).map_err(|_| EvaluateError::Overflow(sum));
        self.sum.map(narrow).transpose()
    }

    fn reading(self, policy: ConflictPolicy) -> Result<Reading, EvaluateError> {
        match policy {
            ConflictPolicy::Counter => Ok(Reading::Counter(self.counter()?.unwrap_or(0))),
            ConflictPolicy::Set => Ok(Reading::Set(self.set)),
            ConflictPolicy::Map | ConflictPolicy::Siblings | ConflictPolicy::LastWriteWins => {
                Ok(Reading::Map(self.field()?.map))
            }
        }
    }

    fn field(self) -> Result<Field, EvaluateError> {
        let counter = self.counter()?;
        let mut map = BTreeMap::new();
        for (name, accumulator) in self.fields {
            map.insert(name, accumulator.field()?);
        }
        Ok(Field {
            registers: self.registers,
            latest: latest_first(self.latest),
            counter,
            set: self.set,
            map,
        })
    }
}
