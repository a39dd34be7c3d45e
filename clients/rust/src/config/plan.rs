//! Plans: the difference between the current state and a bundle. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_documents::{LineChange, line_changes};
use quorate_types::Revision;

use super::error::ConfigError;
use super::store::{ConfigState, StoredValue};
use super::{CONFIG_KEYS_MAX, CONFIG_STEP_MAX_BYTES};
use crate::secrets::Secrets;

/// The change to one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// The key is created.
    Add {
        /// The new value.
        after: Bytes,
    },
    /// The key's value is replaced.
    Replace {
        /// The old value.
        before: Bytes,
        /// The new value.
        after: Bytes,
    },
    /// The key is deleted.
    Remove {
        /// The old value.
        before: Bytes,
    },
}

impl Change {
    /// The value before the step.
    pub fn before(&self) -> Option<&Bytes> {
        match self {
            Self::Add { .. } => None,
            Self::Replace { before, .. } | Self::Remove { before } => Some(before),
        }
    }

    /// The value after the step.
    pub fn after(&self) -> Option<&Bytes> {
        match self {
            Self::Add { after } | Self::Replace { after, .. } => Some(after),
            Self::Remove { .. } => None,
        }
    }

    /// Compares the two values line by line. The time is quadratic in the number of lines that differ.
    ///
    /// # Errors
    ///
    /// A description of a change that lines cannot show, such as that of a binary value.
    pub fn lines(&self) -> Result<Vec<LineChange<'_>>, String> {
        if self.before() == self.after() {
            return Err("same value, without its TTL, lease or siblings".to_owned());
        }
        let [before, after] =
            [self.before(), self.after()].map(|side| side.map_or(&[][..], |value| &value[..]));
        let (Ok(old), Ok(new)) = (str::from_utf8(before), str::from_utf8(after)) else {
            return Err(format!("binary: {} B to {} B", before.len(), after.len()));
        };
        if old.is_empty() && new.is_empty() {
            return Err("(empty)".to_owned());
        }
        let lines = line_changes(old, new);
        if lines.iter().all(|line| matches!(line, LineChange::Same(_) | LineChange::Skipped(_))) {
            return Err("only line endings differ".to_owned());
        }
        Ok(lines)
    }
}

/// A proposed step: its changes, and the state that they were computed from.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The changes, by key relative to the prefix.
    pub changes: BTreeMap<Bytes, Change>,
    /// Keys that already have the bundle's value.
    pub unchanged: BTreeSet<Bytes>,
    /// Existing keys that are not in the bundle and are kept.
    pub kept: BTreeSet<Bytes>,
    /// Secrets that a rollback leaves as they are, although the restored state had other values or none.
    pub withheld_secrets: BTreeSet<Bytes>,
    /// The state that the plan was computed from.
    pub(super) base: ConfigState,
    /// The source document, stored with the step.
    pub(super) document: Bytes,
    /// The changes have been written, and the step only records them.
    pub(super) is_written: bool,
    /// The keys whose values a preview must mask.
    secrets: Secrets,
}

/// How to treat existing keys that are not in the bundle.
pub(super) enum ExtraKeys<'a> {
    Keep,
    Prune,
    /// Delete these keys and keep the rest.
    Remove(&'a BTreeSet<Bytes>),
}

impl ExtraKeys<'_> {
    fn should_delete(&self, key: &Bytes) -> bool {
        match self {
            Self::Keep => false,
            Self::Prune => true,
            Self::Remove(keys) => keys.contains(key),
        }
    }
}

impl Plan {
    pub(super) fn with_secrets(self, secrets: Secrets) -> Plan {
        Plan { secrets, ..self }
    }

    /// Whether a preview must mask the values of a key, which is relative to the prefix.
    pub fn is_masked(&self, key: &[u8]) -> bool {
        self.secrets.covers(&self.base.prefix.key(key))
    }

    /// With `reveal`, makes [`Plan::is_masked`] false for all keys. Secrets are still stored encrypted.
    #[must_use]
    pub fn revealing(self, reveal: bool) -> Plan {
        if reveal { self.with_secrets(Secrets::default()) } else { self }
    }

    /// Computes the changes from a state to a bundle.
    pub(super) fn new(
        base: ConfigState,
        desired: BTreeMap<Bytes, Bytes>,
        extra_keys: &ExtraKeys<'_>,
    ) -> Result<Self, ConfigError> {
        let mut plan = Plan {
            changes: BTreeMap::new(),
            unchanged: BTreeSet::new(),
            kept: BTreeSet::new(),
            withheld_secrets: BTreeSet::new(),
            base,
            document: Bytes::new(),
            is_written: false,
            secrets: Secrets::default(),
        };
        for (key, stored) in &plan.base.entries {
            if desired.contains_key(key) {
                continue;
            }
            if extra_keys.should_delete(key) {
                let before = stored.value.clone();
                plan.changes.insert(key.clone(), Change::Remove { before });
            } else if let Some(error) = plan.base.unreadable.get(key) {
                return Err(error.clone().into());
            } else {
                plan.kept.insert(key.clone());
            }
        }
        for (key, after) in desired {
            let change = match plan.base.entries.get(&key) {
                Some(StoredValue { value, needs_rewrite: false, .. })
                    if *value == after && !plan.base.unreadable.contains_key(&key) =>
                {
                    plan.unchanged.insert(key);
                    continue;
                }
                Some(StoredValue { value, .. }) => Change::Replace { before: value.clone(), after },
                None => Change::Add { after },
            };
            plan.changes.insert(key, change);
        }
        plan.check_limits()?;
        Ok(plan)
    }

    /// Attaches the bundle's source document, which is stored with the step for
    /// [`Config::document`](super::Config::document). The client does not interpret it.
    #[must_use]
    pub fn with_document(self, document: Bytes) -> Self {
        Self { document, ..self }
    }

    /// Whether the plan changes nothing.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Whether the plan should be applied: it has changes, or it would be the prefix's first readable step,
    /// which records a state to roll back to.
    pub fn is_worth_a_step(&self) -> bool {
        !self.is_empty() || self.base.head.as_ref().is_none_or(|head| head.is_lost)
    }

    /// The numbers of added, changed and removed keys.
    pub fn counts(&self) -> (usize, usize, usize) {
        let mut counts = (0, 0, 0);
        for change in self.changes.values() {
            match change {
                Change::Add { .. } => counts.0 += 1,
                Change::Replace { .. } => counts.1 += 1,
                Change::Remove { .. } => counts.2 += 1,
            }
        }
        counts
    }

    /// The revision of each bundle key when the plan was computed. `None` if the key was absent.
    pub(super) fn observed_revisions(&self) -> impl Iterator<Item = (&Bytes, Option<Revision>)> {
        let keys = self.changes.keys().chain(&self.unchanged);
        keys.map(|key| (key, self.base.entries.get(key).map(|stored| stored.revision)))
    }

    /// The values under the prefix after the step.
    pub(super) fn after(&self) -> BTreeMap<&Bytes, &Bytes> {
        let existing = self.base.entries.iter();
        let mut after: BTreeMap<_, _> =
            existing.map(|(key, stored)| (key, &stored.value)).collect();
        for (key, change) in &self.changes {
            match change.after() {
                Some(value) => after.insert(key, value),
                None => after.remove(key),
            };
        }
        after
    }

    fn check_limits(&self) -> Result<(), ConfigError> {
        let keys = self.changes.len() + self.unchanged.len();
        if keys > CONFIG_KEYS_MAX {
            return Err(ConfigError::TooLarge {
                what: "keys",
                found: keys,
                limit: CONFIG_KEYS_MAX,
            });
        }
        let prefix = self.base.prefix.as_str().len();
        let bytes = |(key, change): (&Bytes, &Change)| {
            prefix + key.len() + change.after().map_or(0, Bytes::len)
        };
        let found = self.changes.iter().map(bytes).sum();
        if found > CONFIG_STEP_MAX_BYTES {
            return Err(ConfigError::TooLarge {
                what: "bytes of changed keys and values",
                found,
                limit: CONFIG_STEP_MAX_BYTES,
            });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::super::layout::ConfigPrefix;
    use super::*;

    fn state(entries: &[(&'static str, &'static str)]) -> ConfigState {
        let stored = |(at, (key, value)): (usize, &(&'static str, &'static str))| {
            let stored = StoredValue {
                value: Bytes::from_static(value.as_bytes()),
                revision: Revision(at as u64 + 1),
                needs_rewrite: false,
            };
            (Bytes::from_static(key.as_bytes()), stored)
        };
        ConfigState {
            prefix: ConfigPrefix::new("p").unwrap(),
            entries: entries.iter().enumerate().map(stored).collect(),
            head: None,
            unreadable: BTreeMap::new(),
        }
    }

    fn bundle(entries: &[(&'static str, &'static str)]) -> BTreeMap<Bytes, Bytes> {
        let entries = entries.iter();
        entries.map(|(k, v)| ((*k).into(), (*v).into())).collect()
    }

    /// `+added ~replaced -removed =unchanged ?kept`, in the order of keys.
    fn check(existing: &[(&'static str, &'static str)], extra_keys: ExtraKeys<'_>, expected: &str) {
        let desired = bundle(&[("a", "1"), ("b", "2"), ("c", "3")]);
        let plan = Plan::new(state(existing), desired, &extra_keys).unwrap();
        let changes = plan.changes.iter().map(|(key, change)| {
            let sign = match change {
                Change::Add { .. } => '+',
                Change::Replace { .. } => '~',
                Change::Remove { .. } => '-',
            };
            (key.clone(), sign)
        });
        let mut all: Vec<(Bytes, char)> = changes.collect();
        all.extend(plan.unchanged.iter().map(|key| (key.clone(), '=')));
        all.extend(plan.kept.iter().map(|key| (key.clone(), '?')));
        all.sort();
        let shown = all.iter().map(|(key, sign)| {
            let key = std::str::from_utf8(key).unwrap();
            format!("{sign}{key}")
        });
        assert_eq!(shown.collect::<Vec<_>>().join(" "), expected);
        let after = plan.after();
        for (key, value) in bundle(&[("a", "1"), ("b", "2"), ("c", "3")]) {
            assert_eq!(after.get(&key), Some(&&value));
        }
    }

    #[test]
    fn plan_lists_differences() {
        check(&[], ExtraKeys::Keep, "+a +b +c");
        let existing = [("a", "1"), ("b", "x"), ("d", "4"), ("e", "5")];
        check(&existing, ExtraKeys::Keep, "=a ~b +c ?d ?e");
        check(&existing, ExtraKeys::Prune, "=a ~b +c -d -e");
        let some = BTreeSet::from([Bytes::from("e")]);
        check(&existing, ExtraKeys::Remove(&some), "=a ~b +c ?d -e");
    }

    #[test]
    fn bundle_keys_are_compared_and_kept_keys_are_not() {
        let existing = state(&[("a", "1"), ("b", "x"), ("z", "")]);
        let plan =
            Plan::new(existing, bundle(&[("a", "1"), ("b", "2"), ("c", "3")]), &ExtraKeys::Keep);
        let plan = plan.unwrap();
        let observed_revisions: BTreeMap<_, _> = plan.observed_revisions().collect();
        assert_eq!(observed_revisions[&Bytes::from("a")], Some(Revision(1)));
        assert_eq!(observed_revisions[&Bytes::from("b")], Some(Revision(2)));
        assert_eq!(observed_revisions[&Bytes::from("c")], None);
        assert_eq!(observed_revisions.len(), 3);
    }

    #[test]
    fn oversized_plan_is_rejected_with_the_limit() {
        let many = (0..=CONFIG_KEYS_MAX).map(|n| (Bytes::from(n.to_string()), Bytes::new()));
        let refused = Plan::new(state(&[]), many.collect(), &ExtraKeys::Keep).unwrap_err();
        assert!(refused.to_string().contains(&CONFIG_KEYS_MAX.to_string()), "{refused}");
        let large = BTreeMap::from([("a".into(), vec![0; CONFIG_STEP_MAX_BYTES].into())]);
        let refused = Plan::new(state(&[]), large, &ExtraKeys::Keep).unwrap_err();
        assert!(refused.to_string().contains("bytes"), "{refused}");
    }
}
