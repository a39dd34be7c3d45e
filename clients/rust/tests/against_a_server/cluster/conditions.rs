//! Compare-and-set and the end of leases in the scripted servers.

use bytes::Bytes;
use quorate_proto::v1;
use quorate_proto::v1::expect::State as Expected;

use super::State;

fn request_id(set: &v1::CompareAndSetRequest) -> (u64, u64) {
    set.request_id.map(|id| (id.client, id.sequence)).unwrap()
}

impl State {
    /// Writes a key, and returns its revision.
    pub(super) fn write(&mut self, key: Bytes, value: Bytes) -> u64 {
        self.revision += 1;
        let revision = self.revision;
        self.values
            .insert(key.clone(), v1::KeyValue { key, value, revision, ..Default::default() });
        revision
    }

    /// Returns the revision if the condition held, and whether that is the result of an earlier attempt.
    pub(super) fn compare_and_set(&mut self, set: v1::CompareAndSetRequest) -> (Option<u64>, bool) {
        let id = request_id(&set);
        if let Some(revision) = self.results.get(&id) {
            return (Some(*revision), true);
        }
        let expected = match set.expect.unwrap().state.unwrap() {
            Expected::Absent(_) => None,
            Expected::Revision(revision) => Some(revision),
            other => panic!("the scripted servers do not check {other:?}"),
        };
        if self.values.get(&set.key).map(|entry| entry.revision) != expected {
            return (None, false);
        }
        if set.lease != 0 {
            self.leased_keys.push(set.key.clone());
        }
        let revision = self.write(set.key, set.value);
        self.results.insert(id, revision);
        (Some(revision), false)
    }

    /// Whether the request is new, and names a lease that has ended.
    pub(super) fn lacks_lease(&self, set: &v1::CompareAndSetRequest) -> bool {
        self.has_ended(set.lease) && !self.results.contains_key(&request_id(set))
    }

    pub(super) fn has_ended(&self, lease: u64) -> bool {
        (1..=self.last_ended_lease).contains(&lease)
    }

    /// Ends the leases granted so far, and deletes their keys.
    pub(super) fn end_leases(&mut self) {
        self.last_ended_lease = self.last_lease;
        for key in std::mem::take(&mut self.leased_keys) {
            self.values.remove(&key);
        }
    }
}
