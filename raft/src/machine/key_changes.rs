//! Puts and deletes keys for all commands but etcd's, and keeps the state that is derived from them up to date.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_storage::engine::{EngineError, Version};
use quorate_types::Revision;

use super::{Machine, Store, live_values};

/// Maximum number of unfinished interval deletes that a range remembers.
const GAPS_MAX: usize = 64;

/// Intervals without a live key, which the steps of unfinished deletes have left, by their start. The next step skips
/// its gap, because a scan would pass over every deleted key again.
#[derive(Clone, Debug, Default)]
pub(super) struct Gaps(BTreeMap<Bytes, Bytes>);

/// They are not replicated state: no result depends on them.
impl PartialEq for Gaps {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Gaps {
    /// The first `limit` live keys of `[start, end)`, all of which the caller must delete.
    pub(super) fn take_keys(
        &mut self,
        (start, end): (&Bytes, &Bytes),
        limit: usize,
        store: &mut dyn Store,
    ) -> Result<Vec<Bytes>, EngineError> {
        let from = self.0.remove(start).filter(|from| end.is_empty() || from < end);
        let keys = store.keys(from.as_ref().unwrap_or(start), end, limit)?;
        if let Some(last) = keys.last().filter(|_| keys.len() == limit) {
            if self.0.len() == GAPS_MAX {
                self.0.pop_first();
            }
            self.0.insert(Bytes::copy_from_slice(start), Bytes::copy_from_slice(last));
        }
        Ok(keys)
    }
}

impl Machine {
    /// Stores a version whose values expire at these times, in microseconds since the epoch.
    pub(super) fn store_version(
        &mut self,
        key: Bytes,
        version: Version,
        expiries: &[u64],
        store: &mut dyn Store,
    ) {
        if self.options.prunes_expiries {
            self.expiry.retain_of(&key, |at| expiries.contains(&at));
        }
        expiries.iter().for_each(|at| self.expiry.insert(*at, key.clone()));
        for (_, end) in self.gaps.0.iter_mut().filter(|(start, end)| **start <= key && key < **end)
        {
            *end = Bytes::copy_from_slice(&key);
        }
        store.put(key, version);
    }

    /// Removes a key from the store.
    pub(super) fn store_delete(&mut self, key: Bytes, revision: Revision, store: &mut dyn Store) {
        if self.options.prunes_expiries {
            self.expiry.retain_of(&key, |_| false);
        }
        store.delete(key, revision);
    }

    /// Removes the entries of replaced and deleted values from the TTL index. Before cluster version 13, they stayed until
    /// they came due.
    pub(super) fn prune_expiries(&mut self, store: &mut dyn Store) -> Result<(), EngineError> {
        let mut last = None;
        while let Some(key) = self.expiry.key_after(last) {
            let live = live_values(&key, store.get(&key)?)?;
            let expiries = Vec::from_iter(live.iter().filter_map(|(_, value)| value.expiry));
            self.expiry.retain_of(&key, |at| expiries.iter().any(|it| it.0 == at));
            last = Some(key);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use quorate_proto::internal::command::Operation;
    use quorate_proto::internal::{Command, DeleteInterval, RangeOptions, Write};

    use super::*;
    use crate::machine::plain_store::PlainStore;

    #[derive(Default)]
    struct Range {
        machine: Machine,
        store: PlainStore,
        flushed: BTreeMap<Bytes, Bytes>,
    }

    impl Range {
        fn apply(&mut self, operation: Operation) {
            let command = Command { operation: Some(operation), ..Command::default() };
            self.machine.apply(command, &mut self.store).unwrap();
        }

        fn put(&mut self, key: &'static str, ttl: u64) {
            self.apply(Operation::Put(Write { key: key.into(), ttl, ..Write::default() }));
        }

        fn delete_from(&mut self, start: &'static str, limit: u32) {
            let interval = DeleteInterval { start: start.into(), end: Bytes::new(), limit };
            self.apply(Operation::DeleteInterval(interval));
        }

        /// The number of entries in the TTL index, which a restart must not change.
        fn indexed(&mut self) -> usize {
            for (name, value) in self.machine.take_meta() {
                self.flushed.remove(&name);
                self.flushed.extend(value.map(|value| (name, value)));
            }
            let restored = Machine::restore(self.flushed.clone()).unwrap();
            assert_eq!(restored.expiry(), self.machine.expiry());
            restored.expiry().count()
        }
    }

    #[test]
    fn ttl_index_follows_the_live_values() {
        let mut range = Range::default();
        ["a", "a", "b", "b", "c"].into_iter().for_each(|key| range.put(key, 1_000));
        range.delete_from("c", 1);
        assert_eq!(range.indexed(), 5);
        let options = range.machine.options().clone();
        range.apply(Operation::Options(RangeOptions { prunes_expiries: true, ..options }));
        assert_eq!(range.indexed(), 2);
        range.put("a", 2_000);
        assert_eq!(range.indexed(), 2);
        range.put("a", 0);
        assert_eq!(range.indexed(), 1);
        range.delete_from("b", 1);
        assert_eq!(range.indexed(), 0);
    }

    #[test]
    fn step_of_a_delete_skips_only_the_keys_that_are_still_absent() {
        let mut range = Range::default();
        ["a", "b", "c", "d", "e"].into_iter().for_each(|key| range.put(key, 0));
        range.delete_from("a", 3);
        assert_eq!(range.machine.gaps.0[&b"a"[..]], "c");
        range.put("b", 0);
        range.delete_from("a", 2);
        assert_eq!(Vec::from_iter(range.store.0.keys().cloned()), ["e"]);
        range.delete_from("a", 2);
        assert!(range.store.0.is_empty() && range.machine.gaps.0.is_empty());
    }
}
