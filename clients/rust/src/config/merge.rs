//! Three-way merge of structured values: combines two independent changes of one base and lists
//! their conflicts. No I/O.

use std::collections::BTreeSet;

use quorate_documents::Node;
use serde_json::Value;

/// A tree whose maps can be merged key by key: [`Value`], or [`Node`], which never rounds numbers.
pub trait Tree: Clone + PartialEq {
    /// Returns the keys of a map, or `None` if this is not a map.
    fn names(&self) -> Option<Vec<&str>>;
    /// Returns the value of a map's key.
    fn part(&self, name: &str) -> Option<&Self>;
    /// Builds a map from keys and values.
    fn map(parts: Vec<(String, Self)>) -> Self;
}

impl Tree for Value {
    fn names(&self) -> Option<Vec<&str>> {
        let map = self.as_object()?;
        Some(map.keys().map(String::as_str).collect())
    }

    fn part(&self, name: &str) -> Option<&Self> {
        self.get(name)
    }

    fn map(parts: Vec<(String, Self)>) -> Self {
        Value::Object(parts.into_iter().collect())
    }
}

impl Tree for Node {
    fn names(&self) -> Option<Vec<&str>> {
        Some(self.as_map()?.keys().map(String::as_str).collect())
    }

    fn part(&self, name: &str) -> Option<&Self> {
        self.as_map()?.get(name)
    }

    fn map(parts: Vec<(String, Self)>) -> Self {
        Node::Map(parts.into_iter().collect())
    }
}

/// A location that the two sides changed differently.
#[derive(Clone, Debug, PartialEq)]
pub struct Conflict<T = Value> {
    /// The location, as a JSON Pointer (RFC 6901). Empty for the whole value.
    pub path: String,
    /// The base value. `None` if absent.
    pub base: Option<T>,
    /// Our value. `None` if removed.
    pub ours: Option<T>,
    /// Their value. `None` if removed.
    pub theirs: Option<T>,
}

/// The result of a merge.
#[derive(Clone, Debug, PartialEq)]
pub struct Merged<T = Value> {
    /// The merged value, with `ours` at each conflict. `None` if the value was removed.
    pub value: Option<T>,
    /// The locations where the changes conflict.
    pub conflicts: Vec<Conflict<T>>,
}

/// Merges two changes of a base. Maps are merged key by key. Everything else is treated as one
/// value, including lists, whose elements have no identity. Without a base, a key that only one
/// side has counts as added by that side.
pub fn merge_values<T: Tree>(base: Option<&T>, ours: Option<&T>, theirs: Option<&T>) -> Merged<T> {
    let mut conflicts = Vec::new();
    let value = merge(base, ours, theirs, "", &mut conflicts);
    Merged { value, conflicts }
}

fn merge<T: Tree>(
    base: Option<&T>,
    ours: Option<&T>,
    theirs: Option<&T>,
    path: &str,
    conflicts: &mut Vec<Conflict<T>>,
) -> Option<T> {
    if ours == theirs || theirs == base {
        return ours.cloned();
    }
    if ours == base {
        return theirs.cloned();
    }
    if let (Some(ours), Some(theirs)) = (ours, theirs)
        && let (Some(names), Some(others)) = (ours.names(), theirs.names())
    {
        let names: BTreeSet<&str> = names.into_iter().chain(others).collect();
        let parts = names.into_iter().filter_map(|name| {
            let path = format!("{path}/{}", name.replace('~', "~0").replace('/', "~1"));
            let base = base.and_then(|base| base.part(name));
            let merged = merge(base, ours.part(name), theirs.part(name), &path, conflicts)?;
            Some((name.to_owned(), merged))
        });
        return Some(T::map(parts.collect()));
    }
    conflicts.push(Conflict {
        path: path.to_owned(),
        base: base.cloned(),
        ours: ours.cloned(),
        theirs: theirs.cloned(),
    });
    ours.cloned()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn check(base: &str, ours: &str, theirs: &str, merged: &str, conflicts: &[&str]) {
        let value = |text: &str| -> Option<Value> {
            (!text.is_empty()).then(|| serde_json::from_str(text).unwrap())
        };
        let (base, one, two) = (value(base), value(ours), value(theirs));
        let found = merge_values(base.as_ref(), one.as_ref(), two.as_ref());
        assert_eq!(found.value, value(merged), "{ours} and {theirs}");
        let paths: Vec<_> = found.conflicts.iter().map(|it| it.path.as_str()).collect();
        assert_eq!(paths, conflicts, "{ours} and {theirs}");
        // Swapping the sides affects only the values at conflicts.
        let other = merge_values(base.as_ref(), two.as_ref(), one.as_ref());
        assert_eq!(other.conflicts.len(), conflicts.len());
        if conflicts.is_empty() {
            assert_eq!(other.value, found.value);
        }
    }

    #[test]
    fn changes_at_different_paths_merge() {
        let base = r#"{"a":1,"b":{"c":2,"d":3}}"#;
        check(
            base,
            r#"{"a":9,"b":{"c":2,"d":3}}"#,
            r#"{"a":1,"b":{"c":2,"d":8},"e":5}"#,
            r#"{"a":9,"b":{"c":2,"d":8},"e":5}"#,
            &[],
        );
        // A removal is a change.
        check(base, r#"{"b":{"c":2,"d":3}}"#, r#"{"a":1,"b":{"d":3}}"#, r#"{"b":{"d":3}}"#, &[]);
        // Identical changes do not conflict.
        check(base, r#"{"a":7}"#, r#"{"a":7}"#, r#"{"a":7}"#, &[]);
        check("", r#"{"a":1}"#, r#"{"b":2}"#, r#"{"a":1,"b":2}"#, &[]);
    }

    #[test]
    fn different_changes_at_one_path_conflict() {
        let base = r#"{"a":1,"b":{"c/d":2},"l":[1]}"#;
        check(
            base,
            r#"{"a":2,"b":{"c/d":3},"l":[1,2]}"#,
            r#"{"a":3,"b":{"c/d":4},"l":[1,3]}"#,
            r#"{"a":2,"b":{"c/d":3},"l":[1,2]}"#,
            &["/a", "/b/c~1d", "/l"],
        );
        // Removed here, changed there.
        check(r#"{"a":1}"#, "{}", r#"{"a":2}"#, "{}", &["/a"]);
        check("1", "2", "3", "2", &[""]);
        check("1", "", "3", "", &[""]);
    }
}
