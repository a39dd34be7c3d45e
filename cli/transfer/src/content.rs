//! The full content of a key, as in a JSON line, and the writes that turn a key's current content into it.
//!
//! All functions are pure. Reads and writes are left to the store (see `import`).

use std::time::Duration;

use bytes::Bytes;
use quorate_client::{Change, FieldValue, TypedValue};
use quorate_types::Timestamp;

use super::parts::{self, Part};

/// Expiry times this close count as equal, because a put counts its TTL from when it is served.
const EXPIRY_TOLERANCE: Duration = Duration::from_secs(2);

/// A value and its expiry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredValue {
    /// The bytes of the value.
    pub value: Bytes,
    /// The expiry time, or `None` if the value does not expire.
    pub expires_at: Option<Timestamp>,
}

/// The full content of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Content {
    /// One value, or several siblings.
    Values(Vec<StoredValue>),
    /// A counter, set or map that does not expire.
    Typed(TypedValue),
    /// A counter, set or map of which some parts expire.
    Expiring(Vec<Part>),
}

/// One write to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    /// Writes a value, replacing the existing ones or as their sibling.
    Put {
        /// The value to write.
        stored: StoredValue,
        /// Whether to write a sibling, which replaces nothing.
        as_sibling: bool,
    },
    /// An update of a counter, set or map.
    Change {
        /// The update to apply.
        change: Change,
        /// Whether to write a sibling, which replaces nothing.
        as_sibling: bool,
        /// When the parts that it adds expire, or `None` for the keyspace's default.
        expires_at: Option<Timestamp>,
    },
    /// Deletes the key.
    Delete,
}

impl From<Bytes> for Content {
    fn from(value: Bytes) -> Self {
        let expires_at = None;
        Self::Values(vec![StoredValue { value, expires_at }])
    }
}

impl Content {
    /// Whether reading it requires merging the replicas, because the log holds only one value per key.
    pub fn needs_merge(&self) -> bool {
        match self {
            Self::Values(values) => values.len() > 1,
            Self::Typed(_) | Self::Expiring(_) => true,
        }
    }

    /// The total size of the values.
    pub fn size_bytes(&self) -> u64 {
        match self {
            Self::Values(values) => values.iter().map(|stored| stored.value.len() as u64).sum(),
            Self::Typed(typed) => typed_bytes(typed),
            Self::Expiring(parts) => typed_bytes(&parts::assemble(parts)),
        }
    }

    /// Drops expired values and parts. Returns `None` if none remain.
    pub fn without_expired(self, now: Timestamp) -> Option<Self> {
        let is_live = |expires_at: Option<Timestamp>| expires_at.is_none_or(|at| at > now);
        match self {
            Self::Values(mut values) => {
                values.retain(|stored| is_live(stored.expires_at));
                (!values.is_empty()).then_some(Self::Values(values))
            }
            Self::Expiring(mut parts) => {
                parts.retain(|part| is_live(part.expires_at));
                (!parts.is_empty()).then_some(Self::Expiring(parts))
            }
            Self::Typed(_) => Some(self),
        }
    }

    /// The parts of a counter, set or map. Plain values have none.
    fn parts(&self) -> Vec<Part> {
        match self {
            Self::Values(_) => Vec::new(),
            Self::Typed(typed) => parts::flatten(typed),
            Self::Expiring(parts) => parts.clone(),
        }
    }

    /// The writes that turn `present` into this content, or none if they already match. `all_expire` means
    /// that the keyspace has a default TTL.
    pub fn writes_from(&self, present: Option<&Self>, all_expire: bool) -> Vec<Write> {
        match (self, present) {
            (Self::Values(wanted), Some(Self::Values(present)))
                if has_values(present, wanted, all_expire) =>
            {
                Vec::new()
            }
            (Self::Values(wanted), _) => {
                // The first value is the one that reads show, so it must be the newest.
                let puts = wanted.iter().rev().cloned().enumerate();
                puts.map(|(index, stored)| Write::Put { stored, as_sibling: index > 0 }).collect()
            }
            (Self::Expiring(_), _) | (Self::Typed(_), Some(Self::Expiring(_))) => {
                let present = present.map(Self::parts).unwrap_or_default();
                parts::writes(&self.parts(), &present, all_expire)
            }
            (Self::Typed(wanted), present) => {
                let present = match present {
                    Some(Self::Typed(present)) => Some(present),
                    Some(Self::Values(_) | Self::Expiring(_)) | None => None,
                };
                let Changes { replacing: over, siblings: as_sibling } = changes(wanted, present);
                let write = |as_sibling| {
                    move |change| Write::Change { change, as_sibling, expires_at: None }
                };
                let over = over.into_iter().map(write(false));
                over.chain(as_sibling.into_iter().map(write(true))).collect()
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

/// Whether a key has the desired values. A single value, as from a file or a scan, is the one that reads
/// must show. It implies nothing about older siblings, so those are kept.
fn has_values(present: &[StoredValue], wanted: &[StoredValue], all_expire: bool) -> bool {
    let matches = |one: &StoredValue, other: &StoredValue| {
        one.value == other.value && expiries_match(one.expires_at, other.expires_at, all_expire)
    };
    match wanted {
        [one] => present.first().is_some_and(|shown| matches(one, shown)),
        _ => same_elements(wanted, present, matches),
    }
}

pub(super) fn expiries_match(
    wanted: Option<Timestamp>,
    present: Option<Timestamp>,
    all_expire: bool,
) -> bool {
    match (wanted, present) {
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
pub(super) fn same_elements<T>(one: &[T], other: &[T], matches: impl Fn(&T, &T) -> bool) -> bool {
    let mut left: Vec<&T> = other.iter().collect();
    one.len() == other.len()
        && one.iter().all(|wanted| {
            let found = left.iter().position(|present| matches(wanted, present));
            found.map(|index| left.swap_remove(index)).is_some()
        })
}

/// A sequence of changes.
#[derive(Default)]
struct Changes {
    /// Changes that replace the existing content.
    replacing: Vec<Change>,
    /// Changes applied afterwards as siblings: a field's second and further concurrent values.
    siblings: Vec<Change>,
}

fn changes(wanted: &TypedValue, present: Option<&TypedValue>) -> Changes {
    let mut changes = Changes::default();
    match (wanted, present) {
        (TypedValue::Counter(wanted), present) => {
            let present = match present {
                Some(TypedValue::Counter(present)) => Some(*present),
                _ => None,
            };
            changes.replacing = increments(*wanted, present);
        }
        (TypedValue::Set(wanted), present) => {
            let present = match present {
                Some(TypedValue::Set(present)) => &present[..],
                _ => &[],
            };
            changes.replacing = diff_elements(wanted, present);
        }
        (TypedValue::Map(wanted), present) => {
            let present = match present {
                Some(TypedValue::Map(present)) => &present[..],
                _ => &[],
            };
            changes = diff_fields(wanted, present);
        }
    }
    changes
}

/// The increments from `present` to `wanted`, with every partial sum between the two. A large difference does
/// not fit in one increment.
pub(super) fn increments(wanted: i64, present: Option<i64>) -> Vec<Change> {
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

fn diff_elements(wanted: &[Bytes], present: &[Bytes]) -> Vec<Change> {
    let without = |one: &[Bytes], other: &[Bytes]| -> Vec<Bytes> {
        let left = one.iter().filter(|element| !other.contains(element));
        left.cloned().collect()
    };
    let (missing, extra) = (without(wanted, present), without(present, wanted));
    let add_to_batches = (!missing.is_empty()).then_some(Change::Add(missing));
    let remove = (!extra.is_empty()).then_some(Change::Remove(extra));
    add_to_batches.into_iter().chain(remove).collect()
}

/// Diffs two maps. The fields' changes are batched, with at most one change per field in each batch.
fn diff_fields(wanted: &[(Bytes, FieldValue)], present: &[(Bytes, FieldValue)]) -> Changes {
    let mut batched = Changes::default();
    let find = |fields: &[(Bytes, FieldValue)], name: &Bytes| {
        let found = fields.iter().find(|(other, _)| other == name);
        found.map(|(_, value)| value.clone())
    };
    for (name, value) in wanted {
        let present = find(present, name).unwrap_or_default();
        let changes = diff_field(value, &present);
        add_to_batches(&mut batched.replacing, name, changes.replacing);
        add_to_batches(&mut batched.siblings, name, changes.siblings);
    }
    let removed = present.iter().filter(|(name, _)| find(wanted, name).is_none());
    for (name, _) in removed {
        add_to_batches(&mut batched.replacing, name, vec![Change::Delete]);
    }
    batched
}

/// Adds a field's n-th change to the n-th batch.
fn add_to_batches(rounds: &mut Vec<Change>, name: &Bytes, changes: Vec<Change>) {
    for (index, change) in changes.into_iter().enumerate() {
        let entry = (name.clone(), change);
        match rounds.get_mut(index) {
            Some(Change::Fields(fields)) => fields.push(entry),
            _ => rounds.push(Change::Fields(vec![entry])),
        }
    }
}

fn diff_field(wanted: &FieldValue, present: &FieldValue) -> Changes {
    if wanted.values.is_empty() && !present.values.is_empty() {
        let mut recreated = diff_field(wanted, &FieldValue::default());
        recreated.replacing.insert(0, Change::Delete);
        return recreated;
    }
    let mut changes = diff_fields(&wanted.fields, &present.fields);
    if !same_elements(&wanted.values, &present.values, PartialEq::eq) {
        let mut puts = wanted.values.iter().cloned().map(Change::Put);
        changes.replacing.extend(puts.next());
        changes.siblings.extend(puts);
    }
    if let Some(sum) = wanted.counter {
        changes.replacing.extend(increments(sum, present.counter));
    }
    let elements = diff_elements(&wanted.elements, &present.elements);
    changes.replacing.extend(elements);
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(value: &'static str, expires_at: Option<u64>) -> StoredValue {
        StoredValue {
            value: Bytes::from_static(value.as_bytes()),
            expires_at: expires_at.map(Timestamp),
        }
    }

    fn put(stored: StoredValue, as_sibling: bool) -> Write {
        Write::Put { stored, as_sibling }
    }

    #[test]
    fn siblings_match_in_any_order_or_are_rewritten() {
        let (one, two) = (stored("one", None), stored("two", Some(9_000_000)));
        let wanted = Content::Values(vec![one.clone(), two.clone()]);
        let later = stored("two", Some(9_900_000));
        let existing = Content::Values(vec![later, one.clone()]);
        assert_eq!(wanted.writes_from(Some(&existing), false), []);
        let writes = [put(two.clone(), false), put(one.clone(), true)];
        assert_eq!(wanted.writes_from(None, false), writes);
        let existing = Content::Values(vec![one.clone()]);
        assert_eq!(wanted.writes_from(Some(&existing), false), writes);
        assert_eq!(existing.writes_from(Some(&wanted), false), [], "no sibling is lost");
        let hidden = Content::Values(vec![two, one.clone()]);
        assert_eq!(existing.writes_from(Some(&hidden), false), [put(one.clone(), false)]);
        let twice = Content::Values(vec![one.clone(), one]);
        assert_eq!(twice.writes_from(Some(&wanted), false).len(), 2);
    }

    #[test]
    fn expiring_and_permanent_values_differ() {
        let (permanent, expiring) = (stored("v", None), stored("v", Some(60_000_000)));
        let content = |held: &StoredValue| Content::Values(vec![held.clone()]);
        let writes = |one: &StoredValue, other: &StoredValue, all_expire| {
            content(one).writes_from(Some(&content(other)), all_expire).len()
        };
        assert_eq!(writes(&permanent, &expiring, false), 1);
        assert_eq!(writes(&permanent, &expiring, true), 0, "the keyspace has a default TTL");
        assert_eq!(writes(&expiring, &permanent, true), 1);
        let later = stored("v", Some(70_000_000));
        assert_eq!(writes(&expiring, &later, false), 1);
        let both = Content::Values(vec![permanent.clone(), expiring]);
        assert_eq!(both.without_expired(Timestamp(60_000_000)), Some(content(&permanent)));
        assert_eq!(content(&later).without_expired(Timestamp(70_000_000)), None);
    }

    #[test]
    fn increments_reach_any_counter_value() {
        for (wanted, present) in [(7, 0), (-3, 9), (i64::MAX, i64::MIN), (i64::MIN, i64::MAX)] {
            let sum =
                increments(wanted, Some(present)).iter().fold(
                    present,
                    |sum, change| match change {
                        Change::Increment(amount) => sum + amount,
                        other => panic!("{other:?}"),
                    },
                );
            assert_eq!(sum, wanted);
        }
        assert_eq!(increments(5, Some(5)), []);
        assert_eq!(increments(0, None), [Change::Increment(0)], "the counter must be created");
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
                fields.iter().map(|(field, change)| (name(field), change.clone())).collect(),
            )
        };
        let Changes { replacing: over, siblings: as_sibling } = changes(&wanted, Some(&present));
        let deep = fields(&[("in", Change::Put(name("new")))]);
        assert_eq!(
            over,
            [fields(&[("two", Change::Put(name("a"))), ("deep", deep), ("gone", Change::Delete),])]
        );
        assert_eq!(as_sibling, [fields(&[("two", Change::Put(name("b")))])]);
        let Changes { replacing: over, siblings: as_sibling } = changes(&wanted, Some(&wanted));
        assert_eq!((over, as_sibling), (vec![], vec![]));
    }
}
