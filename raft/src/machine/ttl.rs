//! Writes that change a key's TTL without its value, or its value without its TTL: touches, puts that keep the TTL,
//! and merges.

use bytes::Bytes;
use quorate_proto::internal::{Touch, Write};
use quorate_storage::engine::EngineError;
use quorate_types::causal::{
    Actor, Amendments, Dot, Dots, KeyState, Lifetime, Value, WriteError, follow_touch, log_dot,
    share_amendments, touch_since, winner,
};
use quorate_types::{Author, ConflictPolicy, ExpiryClock, Revision, Timestamp, probe};

use super::amendments::next_time;
use super::{ApplyOutcome, ApplyRefusal, Machine, Store, live_values};

/// The expiry that a write itself asks for, in microseconds since the epoch.
pub(super) fn expiry_of(revision: Revision, write: &Write) -> Option<u64> {
    match write.expires_at {
        0 => (write.ttl > 0).then(|| revision.0.saturating_add(write.ttl)),
        at => Some(at),
    }
}

impl Machine {
    /// Why a put is refused, if it is: its lease is missing or full, or it has no TTL to keep.
    pub(super) fn check_put(
        &self,
        write: &Write,
        store: &mut dyn Store,
    ) -> Result<Option<ApplyRefusal>, EngineError> {
        if write.needs_key && self.visible(&write.key, store)?.is_none() {
            return Ok(Some(ApplyRefusal::KeyNotFound));
        }
        Ok(self.leases.check_write(write))
    }

    /// The latest touch of a key that a merge has missed, which has read the key at `read_at`. Expired values count,
    /// because the touch may have ended them.
    pub(super) fn missed_touch(
        key: &[u8],
        read_at: Revision,
        store: &mut dyn Store,
    ) -> Result<Option<Lifetime>, EngineError> {
        if read_at.is_none() {
            return Ok(None);
        }
        Ok(touch_since(&live_values(key, store.get(key)?)?, read_at))
    }

    /// Gives the values that a key is about to get their final expiries, and drops those that have expired by `clock`.
    pub(super) fn apply_lifetimes(
        &self,
        key: &[u8],
        live: &mut Vec<(Dot, Value)>,
        clock: Option<ExpiryClock>,
        store: &mut dyn Store,
    ) -> Result<(), EngineError> {
        for (_, value) in live.iter_mut() {
            if let Some(read_at) = value.take_read_at()
                && let Some(touch) = Self::missed_touch(key, read_at, store)?
            {
                probe!("expiry: merge followed a touch");
                follow_touch(value, touch);
            }
        }
        share_amendments(live);
        self.drop_ended(live, clock);
        Ok(())
    }

    /// The expiry of a put that may keep its key's. Clears `keeps_ttl` if it has no lease to keep.
    pub(super) fn choose_expiry(
        &self,
        revision: Revision,
        write: &mut Write,
        store: &mut dyn Store,
    ) -> Result<Option<u64>, EngineError> {
        if write.keeps_ttl {
            // A range without deadlines compares the expiry with the revision.
            let exists =
                |at: &Option<u64>| self.policy.is_some() || at.is_none_or(|at| at > revision.0);
            match self.visible(&write.key, store)?.map(|it| it.last_expiry).filter(exists) {
                Some(kept) => {
                    write.keeps_ttl = !self.has_hidden_lease(&write.key, store)?;
                    return Ok(kept);
                }
                None => write.keeps_ttl = false,
            }
        }
        Ok(expiry_of(revision, write))
    }

    /// Whether the key's lease is that of a value that last-write-wins hides. Only the log's values have leases.
    fn has_hidden_lease(&self, key: &Bytes, store: &mut dyn Store) -> Result<bool, EngineError> {
        if self.policy != Some(ConflictPolicy::LastWriteWins) || self.leases.lease_of(key).is_none()
        {
            return Ok(false);
        }
        let live = self.current_values(key, store.get(key)?)?;
        Ok(winner(&live).is_some_and(|(dot, _)| dot.actor != Actor::LOG))
    }

    /// Puts a value that replaces all others. If its absolute expiry has passed by `clock`, the key is deleted instead: a
    /// merge that keeps an expiry must not bring back a key that was seen to be gone.
    pub(super) fn put_unless_expired(
        &mut self,
        revision: Revision,
        write: Write,
        expiry: Option<u64>,
        clock: Option<ExpiryClock>,
        store: &mut dyn Store,
    ) -> Result<(), EngineError> {
        let lifetime = Lifetime { timestamp: revision.into(), expiry: expiry.map(Timestamp) };
        if write.expires_at != 0 && clock.is_some_and(|it| it.has_expired(lifetime)) {
            self.record_delete(revision, &write.key);
            return self.remove(revision, write.key, store).map(drop);
        }
        self.put(revision, revision, write, expiry, store);
        Ok(())
    }

    /// Gives a key's values a new expiry. Those that have expired by `clock` are removed instead, so that a late
    /// touch revives nothing.
    pub(super) fn touch(
        &mut self,
        revision: Revision,
        touch: Touch,
        clock: Option<ExpiryClock>,
        store: &mut dyn Store,
    ) -> Result<ApplyOutcome, EngineError> {
        // The gateway has validated the entry. An invalid one is ignored on all replicas alike.
        let Ok(policy) = touch.conflict.parse() else { return Ok(ApplyOutcome::Nothing) };
        let mut live = self.current_values(&touch.key, store.get(&touch.key)?)?;
        self.drop_expired(&mut live, clock);
        let now = self.policy.map_or(Timestamp::from(revision).into(), |_| ExpiryClock::BEFORE_ALL);
        let state = KeyState::new(live.clone(), Dots::new());
        let visible = state.visible(policy, now);
        if visible.is_empty() {
            if self.policy.is_some() {
                self.remove_ended(revision, touch.key, store)?;
            }
            return Ok(ApplyOutcome::Compared { succeeded: false, current: None });
        }
        if visible.len() > 1 {
            probe!("expiry: siblings touched");
        }
        let expiry = Some(Timestamp(revision.0.saturating_add(touch.ttl)));
        if touch.keeps_identity && self.policy.is_some() {
            for (_, value) in &mut live {
                value.expiry = expiry;
                value.amendments.touched = next_time(value.amendments.touched, revision);
            }
        } else if visible.len() > 1 && self.leases.lease_of(&touch.key).is_some() {
            let error = Box::new(WriteError::LeasedSibling);
            return Ok(ApplyOutcome::Refused(ApplyRefusal::InvalidUpdate(error)));
        } else {
            live = self.copy_values(revision, visible, expiry);
        }
        self.write_live_values(self.last_revision, touch.key, &live, store)?;
        Ok(ApplyOutcome::Compared { succeeded: true, current: None })
    }

    /// New writes of these values. Each further one raises the entry's revision, which is then `last_revision`.
    fn copy_values(
        &mut self,
        revision: Revision,
        mut values: Vec<&(Dot, Value)>,
        expiry: Option<Timestamp>,
    ) -> Vec<(Dot, Value)> {
        // The latest value stays the latest.
        values.sort_by_key(|(dot, value)| (value.timestamp, *dot));
        let mut copies = Vec::with_capacity(values.len());
        for (counter, (_, value)) in (revision.0..).zip(values) {
            self.last_revision = Revision(counter);
            let copy = Value {
                payload: value.payload.clone(),
                timestamp: Timestamp(counter),
                expiry,
                author: Author::NONE,
                attempt: None,
                amendments: Amendments::NONE,
            };
            copies.push((log_dot(self.last_revision), copy));
        }
        self.last_change = self.last_revision;
        copies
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
