//! Writes that change a key's TTL without its value, or its value without its TTL.

use quorate_proto::internal::{Touch, Write};
use quorate_storage::engine::EngineError;
use quorate_types::causal::{Dots, KeyState, Value, WriteError, log_dot};
use quorate_types::{Author, Revision, Timestamp, probe};

use super::{ApplyOutcome, ApplyRefusal, Machine, Store, live_values};

/// Replaces the TTL of a write that keeps its key's expiry. A key that has expired counts as missing.
pub(super) fn inherit_ttl(
    revision: Revision,
    write: &mut Write,
    store: &mut dyn Store,
) -> Result<(), EngineError> {
    if write.keeps_ttl {
        match store.get(&write.key)?.map(|current| current.expiry) {
            Some(None) => write.ttl = 0,
            Some(Some(expiry)) if expiry > revision.0 => write.ttl = expiry - revision.0,
            Some(Some(_)) | None => write.keeps_ttl = false,
        }
    }
    Ok(())
}

impl Machine {
    /// Replaces a key's values by copies with a new expiry. They get new dots, because replicas that know a dot
    /// never update its value. Each further one raises the entry's revision, which is then `last_revision`.
    pub(super) fn touch(
        &mut self,
        revision: Revision,
        touch: Touch,
        store: &mut dyn Store,
    ) -> Result<ApplyOutcome, EngineError> {
        // The gateway has validated the entry. An invalid one is ignored on all replicas alike.
        let Ok(policy) = touch.conflict.parse() else { return Ok(ApplyOutcome::Nothing) };
        let state = KeyState::new(live_values(&touch.key, store.get(&touch.key)?)?, Dots::new());
        let mut visible = state.visible(policy, Timestamp::from(revision));
        if visible.is_empty() {
            return Ok(ApplyOutcome::Compared { succeeded: false, current: None });
        }
        if visible.len() > 1 && self.leases.lease_of(&touch.key).is_some() {
            let error = Box::new(WriteError::LeasedSibling);
            return Ok(ApplyOutcome::Refused(ApplyRefusal::InvalidUpdate(error)));
        }
        // The latest value stays the latest.
        visible.sort_by_key(|(dot, value)| (value.timestamp, *dot));
        if visible.len() > 1 {
            probe!("expiry: siblings touched");
        }
        let expiry = Some(Timestamp(revision.0.saturating_add(touch.ttl)));
        let mut live = Vec::with_capacity(visible.len());
        for (counter, (_, value)) in (revision.0..).zip(visible) {
            self.last_revision = Revision(counter);
            let (payload, timestamp) = (value.payload.clone(), Timestamp(counter));
            let copy = Value { payload, timestamp, expiry, author: Author::NONE, attempt: None };
            live.push((log_dot(self.last_revision), copy));
        }
        self.last_change = self.last_revision;
        self.write_live_values(self.last_revision, touch.key, &live, store)?;
        Ok(ApplyOutcome::Compared { succeeded: true, current: None })
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::internal::{Command, Expire, command::Operation, expire};

    use super::*;
    use crate::machine::plain_store::PlainStore;

    #[test]
    fn a_put_that_keeps_the_ttl_does_not_cancel_the_expiry() {
        let (mut machine, mut store) = (Machine::default(), PlainStore::default());
        let command = |proposed, operation| Command {
            proposed,
            operation: Some(operation),
            ..Command::default()
        };
        let put = Operation::Put(Write {
            key: "k".into(),
            ttl: 100,
            keeps_ttl: true,
            ..Write::default()
        });
        machine.apply(command(1_000, put.clone()), &mut store).unwrap();
        // The leader reads the key before it has applied the second put.
        let (at, revision) = (store.0[&b"k"[..]].expiry.unwrap(), store.0[&b"k"[..]].revision);
        let expire = Expire {
            items: vec![expire::Item { key: "k".into(), revision, at }],
            ..Expire::default()
        };
        machine.apply(command(1_050, put), &mut store).unwrap();
        machine.apply(command(2_000, Operation::Expire(expire)), &mut store).unwrap();
        assert_eq!(machine.expiry().due(2_000, 10), [(at, "k".into())]);
    }
}
