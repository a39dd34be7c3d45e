//! The full content of a key, as in a JSON line, and the writes that turn a key's current content into it.
//!
//! All functions are pure. Reads and writes are left to the store (see `import`).

use std::time::Duration;

use bytes::Bytes;
use quorate_client::{Change, FieldValue, TypedValue};
use quorate_types::Timestamp;

/// Expiry times this close count as equal, because a put counts its TTL from when it is served.
const EXPIRY_TOLERANCE: Duration = Duration::from_secs(2);

/// A value and its expiry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Held {
    /// The bytes of the value.
    pub value: Bytes,
    /// The expiry time, or `None` if the value does not expire.
    pub expires_at: Option<Timestamp>,
}

/// The full content of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Content {
    /// One value, or several siblings.
    Values(Vec<Held>),
    /// A counter, set or map.
    Typed(TypedValue),
}

/// One write to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    /// Writes a value, replacing the existing ones or as their sibling.
    Put {
        /// The value to write.
        held: Held,
        /// Whether to write a sibling, which replaces nothing.
        beside: bool,
    },
    /// An update of a counter, set or map.
    Change {
        /// The update to apply.
        change: Change,
        /// Whether to write a sibling, which replaces nothing.
        beside: bool,
    },
}

impl From<Bytes> for Content {
    fn from(value: Bytes) -> Self {
        let expires_at = None;
        Self::Values(vec![Held { value, expires_at }])
    }
}

impl Content {
    /// Whether reading it requires merging the replicas, because the log holds only one value per key.
    pub fn is_merged(&self) -> bool {
        match self {
            Self::Values(values) => values.len() > 1,
            Self::Typed(_) => true,
        }
    }

    /// The total size of the values.
    pub fn size_bytes(&self) -> u64 {
        match self {
            Self::Values(values) => values.iter().map(|held| held.value.len() as u64).sum(),
            Self::Typed(typed) => typed_bytes(typed),
        }
    }

    /// Drops expired values. Returns `None` if none remain.
    pub fn living(self, now: Timestamp) -> Option<Self> {
        let Self::Values(mut values) = self else {
            return Some(self);
        };
        values.retain(|held| held.expires_at.is_none_or(|at| at > now));
        (!values.is_empty()).then_some(Self::Values(values))
    }

    /// The writes that turn `present` into this content, or none if they already match. `all_expire` means
    /// that the keyspace has a default TTL.
    pub fn writes_over(&self, present: Option<&Self>, all_expire: bool) -> Vec<Write> {
        match (self, present) {
            (Self::Values(wanted), Some(Self::Values(present)))
                if holds(present, wanted, all_expire) =>
            {
                Vec::new()
            }
            (Self::Values(wanted), _) => {
                let puts = wanted.iter().cloned().enumerate();
                puts.map(|(index, held)| Write::Put {
                    held,
                    beside: index > 0,
                })
                .collect()
            }
            (Self::Typed(wanted), present) => {
                let present = match present {
                    Some(Self::Typed(present)) => Some(present),
                    Some(Self::Values(_)) | None => None,
                };
                let Changes { over, beside } = changes(wanted, present);
                let write = |beside| move |change| Write::Change { change, beside };
                let over = over.into_iter().map(write(false));
                over.chain(beside.into_iter().map(write(true))).collect()
            }
        }
    }
}

fn typed_bytes(typed: &TypedValue) -> u64 {
    match typed {
        TypedValue::Counter(_) => size_of::<i64>() as u64,
        TypedValue::Set(elements) => elements.iter().map(|one| one.len() as u64).sum(),
        TypedValue::Map(fields) => fields.iter().map(field_bytes).sum(),
    }
}

fn field_bytes((name, field): &(Bytes, FieldValue)) -> u64 {
    let bytes = field.values.iter().chain(&field.elements).chain([name]);
    let own: u64 = bytes.map(|one| one.len() as u64).sum();
    own + field.fields.iter().map(field_bytes).sum::<u64>()
}

/// Whether a key has the desired values. A single value, as from a file or a scan, implies nothing about
/// siblings, so those are kept.
fn holds(present: &[Held], wanted: &[Held], all_expire: bool) -> bool {
    let alike =
        |one: &Held, other: &Held| one.value == other.value && expire_alike(one, other, all_expire);
    match wanted {
        [one] => present.iter().any(|other| alike(one, other)),
        _ => same(wanted, present, alike),
    }
}

fn expire_alike(wanted: &Held, present: &Held, all_expire: bool) -> bool {
    match (wanted.expires_at, present.expires_at) {
        (Some(one), Some(other)) => {
            let (first, last) = (one.min(other), one.max(other));
            last.saturating_duration_since(first) <= EXPIRY_TOLERANCE
        }
        (None, None) => true,
        (None, Some(_)) => all_expire,
        (Some(_), None) => false,
    }
}

/// Whether two lists have equal elements, in any order.
fn same<T>(one: &[T], other: &[T], alike: impl Fn(&T, &T) -> bool) -> bool {
    let mut left: Vec<&T> = other.iter().collect();
    one.len() == other.len()
        && one.iter().all(|wanted| {
            let found = left.iter().position(|present| alike(wanted, present));
            found.map(|index| left.swap_remove(index)).is_some()
        })
}

/// A sequence of changes.
#[derive(Default)]
struct Changes {
    /// Changes that replace the existing content.
    over: Vec<Change>,
    /// Changes applied afterwards as siblings: a field's second and further concurrent values.
    beside: Vec<Change>,
}

fn changes(wanted: &TypedValue, present: Option<&TypedValue>) -> Changes {
    let mut changes = Changes::default();
    match (wanted, present) {
        (TypedValue::Counter(wanted), present) => {
            let present = match present {
                Some(TypedValue::Counter(present)) => Some(*present),
                _ => None,
            };
            changes.over = increments(*wanted, present);
        }
        (TypedValue::Set(wanted), present) => {
            let present = match present {
                Some(TypedValue::Set(present)) => &present[..],
                _ => &[],
            };
            changes.over = of_elements(wanted, present);
        }
        (TypedValue::Map(wanted), present) => {
            let present = match present {
                Some(TypedValue::Map(present)) => &present[..],
                _ => &[],
            };
            changes = of_fields(wanted, present);
        }
    }
    changes
}

/// The increments from `present` to `wanted`, with every partial sum between the two. A large difference does
/// not fit in one increment.
fn increments(wanted: i64, present: Option<i64>) -> Vec<Change> {
    let mut left = i128::from(wanted) - i128::from(present.unwrap_or(0));
    let mut changes = Vec::new();
    while left != 0 || (present.is_none() && changes.is_empty()) {
        let amount = left.clamp(i64::MIN.into(), i64::MAX.into());
        left -= amount;
        let amount = i64::try_from(amount).expect("the amount is clamped to i64");
        changes.push(Change::Increment(amount));
    }
    changes
}

fn of_elements(wanted: &[Bytes], present: &[Bytes]) -> Vec<Change> {
    let without = |one: &[Bytes], other: &[Bytes]| -> Vec<Bytes> {
        let left = one.iter().filter(|element| !other.contains(element));
        left.cloned().collect()
    };
    let (missing, extra) = (without(wanted, present), without(present, wanted));
    let add = (!missing.is_empty()).then_some(Change::Add(missing));
    let remove = (!extra.is_empty()).then_some(Change::Remove(extra));
    add.into_iter().chain(remove).collect()
}

/// Diffs two maps. The fields' changes are batched, with at most one change per field in each batch.
fn of_fields(wanted: &[(Bytes, FieldValue)], present: &[(Bytes, FieldValue)]) -> Changes {
    let mut together = Changes::default();
    let find = |fields: &[(Bytes, FieldValue)], name: &Bytes| {
        let found = fields.iter().find(|(other, _)| other == name);
        found.map(|(_, value)| value.clone())
    };
    for (name, value) in wanted {
        let present = find(present, name).unwrap_or_default();
        let changes = of_field(value, &present);
        add(&mut together.over, name, changes.over);
        add(&mut together.beside, name, changes.beside);
    }
    let gone = present
        .iter()
        .filter(|(name, _)| find(wanted, name).is_none());
    for (name, _) in gone {
        add(&mut together.over, name, vec![Change::Delete]);
    }
    together
}

/// Adds a field's n-th change to the n-th batch.
fn add(rounds: &mut Vec<Change>, name: &Bytes, changes: Vec<Change>) {
    for (index, change) in changes.into_iter().enumerate() {
        let one = (name.clone(), change);
        match rounds.get_mut(index) {
            Some(Change::Fields(fields)) => fields.push(one),
            _ => rounds.push(Change::Fields(vec![one])),
        }
    }
}

fn of_field(wanted: &FieldValue, present: &FieldValue) -> Changes {
    if wanted.values.is_empty() && !present.values.is_empty() {
        let mut anew = of_field(wanted, &FieldValue::default());
        anew.over.insert(0, Change::Delete);
        return anew;
    }
    let mut changes = of_fields(&wanted.fields, &present.fields);
    if !same(&wanted.values, &present.values, PartialEq::eq) {
        let mut puts = wanted.values.iter().cloned().map(Change::Put);
        changes.over.extend(puts.next());
        changes.beside.extend(puts);
    }
    if let Some(sum) = wanted.counter {
        changes.over.extend(increments(sum, present.counter));
    }
    let elements = of_elements(&wanted.elements, &present.elements);
    changes.over.extend(elements);
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held(value: &'static str, expires_at: Option<u64>) -> Held {
        Held {
            value: Bytes::from_static(value.as_bytes()),
            expires_at: expires_at.map(Timestamp),
        }
    }

    fn put(held: Held, beside: bool) -> Write {
        Write::Put { held, beside }
    }

    #[test]
    fn concurrent_values_are_the_same_in_any_order_and_else_written_beside_each_other() {
        let (one, two) = (held("one", None), held("two", Some(9_000_000)));
        let wanted = Content::Values(vec![one.clone(), two.clone()]);
        let later = held("two", Some(9_900_000));
        let there = Content::Values(vec![later, one.clone()]);
        assert_eq!(wanted.writes_over(Some(&there), false), []);
        let writes = [put(one.clone(), false), put(two.clone(), true)];
        assert_eq!(wanted.writes_over(None, false), writes);
        let there = Content::Values(vec![one.clone()]);
        assert_eq!(wanted.writes_over(Some(&there), false), writes);
        assert_eq!(
            there.writes_over(Some(&wanted), false),
            [],
            "no sibling is lost"
        );
        let twice = Content::Values(vec![one.clone(), one]);
        assert_eq!(twice.writes_over(Some(&wanted), false).len(), 2);
    }

    #[test]
    fn what_stays_and_what_goes_are_not_the_same() {
        let (stays, goes) = (held("v", None), held("v", Some(60_000_000)));
        let content = |held: &Held| Content::Values(vec![held.clone()]);
        let writes = |one: &Held, other: &Held, all_expire| {
            content(one)
                .writes_over(Some(&content(other)), all_expire)
                .len()
        };
        assert_eq!(writes(&stays, &goes, false), 1);
        assert_eq!(
            writes(&stays, &goes, true),
            0,
            "the keyspace has a default TTL"
        );
        assert_eq!(writes(&goes, &stays, true), 1);
        let later = held("v", Some(70_000_000));
        assert_eq!(writes(&goes, &later, false), 1);
        let both = Content::Values(vec![stays.clone(), goes]);
        assert_eq!(both.living(Timestamp(60_000_000)), Some(content(&stays)));
        assert_eq!(content(&later).living(Timestamp(70_000_000)), None);
    }

    #[test]
    fn counters_come_to_any_number_from_any_other() {
        for (wanted, present) in [(7, 0), (-3, 9), (i64::MAX, i64::MIN), (i64::MIN, i64::MAX)] {
            let sum = increments(wanted, Some(present))
                .iter()
                .fold(present, |sum, change| match change {
                    Change::Increment(amount) => sum + amount,
                    other => panic!("{other:?}"),
                });
            assert_eq!(sum, wanted);
        }
        assert_eq!(increments(5, Some(5)), []);
        assert_eq!(
            increments(0, None),
            [Change::Increment(0)],
            "the counter must be created"
        );
    }

    #[test]
    fn only_what_differs_in_a_map_is_changed() {
        let name = |name: &'static str| Bytes::from_static(name.as_bytes());
        let values = |values: &[&'static str]| FieldValue {
            values: values.iter().map(|value| name(value)).collect(),
            ..FieldValue::default()
        };
        let nested = |field: FieldValue| FieldValue {
            fields: vec![(name("in"), field)],
            counter: Some(2),
            ..FieldValue::default()
        };
        let present = TypedValue::Map(vec![
            (name("same"), values(&["v"])),
            (name("gone"), values(&["v"])),
            (name("deep"), nested(values(&["old"]))),
        ]);
        let wanted = TypedValue::Map(vec![
            (name("same"), values(&["v"])),
            (name("two"), values(&["a", "b"])),
            (name("deep"), nested(values(&["new"]))),
        ]);
        let fields = |fields: &[(&'static str, Change)]| {
            Change::Fields(
                fields
                    .iter()
                    .map(|(field, change)| (name(field), change.clone()))
                    .collect(),
            )
        };
        let Changes { over, beside } = changes(&wanted, Some(&present));
        let deep = fields(&[("in", Change::Put(name("new")))]);
        assert_eq!(
            over,
            [fields(&[
                ("two", Change::Put(name("a"))),
                ("deep", deep),
                ("gone", Change::Delete),
            ])]
        );
        assert_eq!(beside, [fields(&[("two", Change::Put(name("b")))])]);
        let Changes { over, beside } = changes(&wanted, Some(&wanted));
        assert_eq!((over, beside), (vec![], vec![]));
    }
}
