//! When each part of a counter, set or map expires, as its readers see it.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::evaluate::{Field, Reading};
use super::expiry::ExpiryRule;
use super::part::Part;
use super::record::KeyState;
use crate::causal::Lifetime;
use crate::expiry_clock::ExpiryClock;
use crate::options::ConflictPolicy;
use crate::time::Timestamp;

/// The expiry of each element, and of the counter (`None`), by the names of the enclosing fields.
type Expiries = BTreeMap<Vec<Bytes>, BTreeMap<Option<Bytes>, Option<Timestamp>>>;

/// The wall-clock expiries of the parts of `reading`, which is `state` evaluated at `now`; `None`: never. Empty if the
/// key is not typed, or if no part expires. `clock` returns the clock that relates expiries to the wall clock.
///
/// The order is that of the reading. Within a field it is: values, counter, elements, fields. An element
/// that was added several times, and a counter, last as long as their longest-lived write.
pub fn part_expiries(
    policy: ConflictPolicy,
    state: &KeyState,
    reading: &Reading,
    now: ExpiryClock,
    clock: impl FnOnce() -> ExpiryClock,
) -> Vec<Option<Timestamp>> {
    if !policy.is_typed() || state.live().all(|(_, value)| value.expiry.is_none()) {
        return Vec::new();
    }
    let (visible, clock) = (state.visible(policy, now), clock());
    let mut expiries = Expiries::new();
    for ((_, value), lifetime) in
        visible.iter().zip(ExpiryRule::of(policy).lifetimes(visible.iter().copied()))
    {
        let (path, element) = match Part::decode(&value.payload).map(Part::into_leaf) {
            Ok((path, Part::Amount(_))) => (path, None),
            Ok((path, Part::Element(element))) => (path, Some(element)),
            Ok((_, Part::Register(_) | Part::Latest(_) | Part::Field(..))) | Err(_) => continue,
        };
        let expiry = clock.wall_expiry(lifetime);
        let known = expiries.entry(path).or_default().entry(element);
        let known = known.or_insert(expiry);
        *known = known.zip(expiry).map(|(one, other)| one.max(other));
    }
    let mut found = Vec::new();
    add_counter_and_elements(&expiries, &[], &mut found);
    if let Reading::Map(fields) = reading {
        add_fields(&expiries, fields, clock, &mut Vec::new(), &mut found);
    }
    if found.iter().all(Option::is_none) {
        found.clear();
    }
    found
}

fn add_counter_and_elements(
    expiries: &Expiries,
    path: &[Bytes],
    found: &mut Vec<Option<Timestamp>>,
) {
    found.extend(expiries.get(path).into_iter().flat_map(BTreeMap::values));
}

fn add_fields(
    expiries: &Expiries,
    fields: &BTreeMap<Bytes, Field>,
    now: ExpiryClock,
    path: &mut Vec<Bytes>,
    found: &mut Vec<Option<Timestamp>>,
) {
    for (name, field) in fields {
        path.push(name.clone());
        let values = field.registers.iter().chain(&field.latest);
        found.extend(values.map(|value| {
            now.wall_expiry(Lifetime { timestamp: value.timestamp, expiry: value.expiry })
        }));
        add_counter_and_elements(expiries, path, found);
        add_fields(expiries, &field.map, now, path, found);
        path.pop();
    }
}
