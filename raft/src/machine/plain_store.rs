//! Test support for the state machine: a store without history, and a check that planted bugs are detected.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_storage::engine::{EngineError, Version};
use quorate_types::planted::{Bug, Bugs, plant_in_thread};
use quorate_types::{Author, Revision};

use super::Store;

/// Runs a test with a planted bug and asserts that it fails with `symptom` in its message.
pub(crate) fn assert_detected(bug: Bug, symptom: &str, test: fn()) {
    plant_in_thread(bug.into());
    let is_detected = quorate_seeds::fails_with(symptom, test);
    plant_in_thread(Bugs::default());
    assert!(is_detected, "{bug:?} did not cause {symptom:?}");
}

/// Keys in a map.
#[derive(Default)]
pub(crate) struct PlainStore(pub(crate) BTreeMap<Bytes, Version>);

impl Store for PlainStore {
    fn get(&mut self, key: &[u8]) -> Result<Option<Version>, EngineError> {
        Ok(self.0.get(key).cloned())
    }
    fn keys(&mut self, from: &Bytes, _: &Bytes, limit: usize) -> Result<Vec<Bytes>, EngineError> {
        Ok(self.0.range(from.clone()..).take(limit).map(|(key, _)| key.clone()).collect())
    }
    fn scan(
        &mut self,
        start: &Bytes,
        end: &Bytes,
        _: Option<Revision>,
        visit: &mut dyn FnMut(Bytes, Version) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        let rows = self.0.range(start.clone()..);
        for (key, version) in rows.take_while(|(key, _)| end.is_empty() || *key < end) {
            if visit(key.clone(), version.clone()).is_break() {
                break;
            }
        }
        Ok(())
    }
    fn stored_bytes(&mut self) -> Result<u64, EngineError> {
        Ok(self.0.iter().map(|(key, v)| (key.len() + v.value.len()) as u64).sum())
    }
    fn term(&self) -> u64 {
        1
    }
    fn set_author(&mut self, _: Author) {}

    fn put(&mut self, key: Bytes, version: Version) {
        self.0.insert(key, version);
    }
    fn delete(&mut self, key: Bytes, _: Revision) {
        self.0.remove(&key);
    }
    fn collect_below(&mut self, _: Revision) {}
    fn keep_history(&mut self, _: bool) {}
}
