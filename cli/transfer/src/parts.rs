//! A counter, set or map as a list of parts that each have their own expiry, and the writes that give a key
//! exactly those parts. All functions are pure.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_client::{Change, FieldValue, TypedValue};
use quorate_types::Timestamp;

use super::content::{Write, expiries_match, increments, same_elements};

/// The content of a part.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Leaf {
    /// One of the concurrent values of a map's field.
    Value(Bytes),
    /// The sum of a counter.
    Counter(i64),
    /// An element of a set.
    Element(Bytes),
}

/// The smallest unit of a counter, set or map that can expire.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    /// The names of the fields that contain it, outermost first.
    pub path: Vec<Bytes>,
    /// Its content.
    pub leaf: Leaf,
    /// The expiry time, or `None` if it does not expire.
    pub expires_at: Option<Timestamp>,
}

/// Lists the parts of a value, without expiries, in the order of `Got::parts_expire_at`.
pub(super) fn flatten(typed: &TypedValue) -> Vec<Part> {
    let mut root = FieldValue::default();
    match typed.clone() {
        TypedValue::Counter(sum) => root.counter = Some(sum),
        TypedValue::Set(elements) => root.elements = elements,
        TypedValue::Map(fields) => root.fields = fields,
    }
    let mut parts = Vec::new();
    flatten_field(root, &[], &mut parts);
    parts
}

fn flatten_field(field: FieldValue, path: &[Bytes], parts: &mut Vec<Part>) {
    let leaves = (field.values.into_iter().map(Leaf::Value))
        .chain(field.counter.map(Leaf::Counter))
        .chain(field.elements.into_iter().map(Leaf::Element));
    parts.extend(leaves.map(|leaf| Part { path: path.to_vec(), leaf, expires_at: None }));
    for (name, inner) in field.fields {
        flatten_field(inner, &[path, &[name]].concat(), parts);
    }
}

/// The inverse of [`flatten`], for some of its parts in their order.
pub(super) fn assemble<'a>(parts: impl IntoIterator<Item = &'a Part>) -> TypedValue {
    let mut root = FieldValue::default();
    for part in parts {
        let mut field = &mut root;
        for name in &part.path {
            if field.fields.last().is_none_or(|(last, _)| last != name) {
                field.fields.push((name.clone(), FieldValue::default()));
            }
            let last = field.fields.len() - 1;
            field = &mut field.fields[last].1;
        }
        match part.leaf.clone() {
            Leaf::Value(value) => field.values.push(value),
            Leaf::Counter(sum) => field.counter = Some(sum),
            Leaf::Element(element) => field.elements.push(element),
        }
    }
    match root.counter {
        Some(sum) => TypedValue::Counter(sum),
        None if root.fields.is_empty() => TypedValue::Set(root.elements),
        None => TypedValue::Map(root.fields),
    }
}

/// The parts that have the same path.
#[derive(Default)]
struct Field {
    values: Vec<(Bytes, Option<Timestamp>)>,
    counter: Option<(i64, Option<Timestamp>)>,
    elements: BTreeMap<Bytes, Option<Timestamp>>,
}

fn by_path(parts: &[Part]) -> BTreeMap<&[Bytes], Field> {
    let mut fields: BTreeMap<&[Bytes], Field> = BTreeMap::new();
    for part in parts {
        let field = fields.entry(&part.path).or_default();
        match part.leaf.clone() {
            Leaf::Value(value) => field.values.push((value, part.expires_at)),
            Leaf::Counter(sum) => field.counter = Some((sum, part.expires_at)),
            Leaf::Element(element) => {
                field.elements.insert(element, part.expires_at);
            }
        }
    }
    fields
}

/// A write of `change` to the field at `path`.
fn write(path: &[Bytes], change: Change, expires_at: Option<Timestamp>, as_sibling: bool) -> Write {
    let nest = |inner, name: &Bytes| Change::Fields(vec![(name.clone(), inner)]);
    Write::Change { change: path.iter().rev().fold(change, nest), as_sibling, expires_at }
}

/// The writes that turn the parts `present` into `wanted`, or none if they already match. `all_expire` means
/// that the keyspace has a default TTL.
pub(super) fn writes(wanted: &[Part], present: &[Part], all_expire: bool) -> Vec<Write> {
    let matches = |wanted, present| expiries_match(wanted, present, all_expire);
    let (wanted, empty) = (by_path(wanted), Field::default());
    let mut writes = Vec::new();
    // A path sorts directly before those of the fields that it contains.
    let (mut kept, mut deleted) = (BTreeMap::new(), None::<&[Bytes]>);
    for (path, old) in by_path(present) {
        if deleted.is_some_and(|deleted| path.starts_with(deleted)) {
            continue;
        }
        let new = wanted.get(path).unwrap_or(&empty);
        // Only a delete removes values or a counter, and an existing counter keeps its expiry.
        let keeps_counter = old.counter.is_none_or(|(_, old_expiry)| {
            new.counter.is_some_and(|(_, expiry)| matches(expiry, old_expiry))
        });
        if !keeps_counter || new.values.is_empty() && !old.values.is_empty() {
            deleted = Some(path);
            writes.push(match path {
                [] => Write::Delete,
                _ => write(path, Change::Delete, None, false),
            });
            continue;
        }
        let extra = old.elements.keys().filter(|it| !new.elements.contains_key(*it));
        let extra: Vec<Bytes> = extra.cloned().collect();
        if !extra.is_empty() {
            writes.push(write(path, Change::Remove(extra), None, false));
        }
        kept.insert(path, old);
    }
    for (path, new) in wanted {
        let old = kept.get(path).unwrap_or(&empty);
        if !same_elements(&new.values, &old.values, |new, old| {
            new.0 == old.0 && matches(new.1, old.1)
        }) {
            let puts = new.values.into_iter().enumerate();
            writes.extend(
                puts.map(|(index, (value, at))| write(path, Change::Put(value), at, index > 0)),
            );
        }
        if let Some((sum, at)) = new.counter {
            let changes = increments(sum, old.counter.map(|(sum, _)| sum)).into_iter();
            writes.extend(changes.map(|change| write(path, change, at, false)));
        }
        let mut added: BTreeMap<Option<Timestamp>, Vec<Bytes>> = BTreeMap::new();
        for (element, at) in new.elements {
            if !old.elements.get(&element).is_some_and(|old| matches(at, *old)) {
                added.entry(at).or_default().push(element);
            }
        }
        let added = added.into_iter();
        writes.extend(added.map(|(at, elements)| write(path, Change::Add(elements), at, false)));
    }
    writes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(path: &[&'static str], leaf: Leaf, expiry_seconds: u64) -> Part {
        Part {
            path: path.iter().map(|name| (*name).into()).collect(),
            leaf,
            expires_at: (expiry_seconds > 0).then_some(Timestamp(expiry_seconds * 1_000_000)),
        }
    }

    #[test]
    fn element_with_another_expiry_is_added_again() {
        let element = |name: &'static str, expiry| part(&[], Leaf::Element(name.into()), expiry);
        let wanted = [element("a", 60), element("b", 90), element("c", 0)];
        let present = [element("a", 61), element("b", 0), element("c", 0), element("d", 0)];
        assert_eq!(
            writes(&wanted, &present, false),
            [
                write(&[], Change::Remove(vec!["d".into()]), None, false),
                write(&[], Change::Add(vec!["b".into()]), wanted[1].expires_at, false),
            ]
        );
        assert_eq!(writes(&wanted, &wanted, false), []);
    }

    #[test]
    fn counter_with_another_expiry_is_created_again_with_its_nested_fields() {
        let parts = |expiry| {
            [
                part(&["f"], Leaf::Counter(5), expiry),
                part(&["f", "in"], Leaf::Value("v".into()), 0),
                part(&["g"], Leaf::Value("w".into()), 0),
            ]
        };
        let wanted = parts(60);
        assert_eq!(
            writes(&wanted, &parts(0), false),
            [
                write(&wanted[0].path, Change::Delete, None, false),
                write(&wanted[0].path, Change::Increment(5), wanted[0].expires_at, false),
                write(&wanted[1].path, Change::Put("v".into()), None, false),
            ]
        );
        let counter = |expiry| [part(&[], Leaf::Counter(5), expiry)];
        assert_eq!(writes(&counter(60), &counter(90), false)[0], Write::Delete);
    }
}
