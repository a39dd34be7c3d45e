//! Applies eventual store writes that go through a range's log: absorbed states, and the deltas of quorum
//! writes. `quorate_types::causal::CommittedState` has the CRDT merge logic; this module connects it to the
//! range's table.

use std::collections::HashSet;

use bytes::Bytes;
use quorate_proto::internal::{Absorb, Tentative};
use quorate_storage::engine::{EngineError, Version};
use quorate_types::causal::{
    Actor, Clock, CommittedState, Delta, Dot, Dots, KeyState, StoredValue, Value, winner,
    without_tombstones,
};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{Author, ExpiryClock, Revision, Timestamp, invariant};

use super::{ApplyOutcome, CorruptMeta, Machine, Store};

/// Metadata key of the causal clock.
pub(super) const META_CLOCK: &[u8] = b"c";
/// Metadata key prefix for the per-key dots beyond the clock's base.
pub(super) const BEYOND_PREFIX: u8 = b'b';

/// The dots that the log knew when the range last froze for a flush. They include those of all flushed values.
#[derive(Clone, Debug, Default)]
pub(super) struct FlushedDots(Dots);

/// They are not replicated state: each replica flushes at other positions.
impl PartialEq for FlushedDots {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

/// Collects the causal metadata while the state machine is restored.
#[derive(Default)]
pub(super) struct CausalRestorer {
    clock: Clock,
    beyond: Vec<(Bytes, Dots)>,
}

impl CausalRestorer {
    /// Restores a metadata record if it is a causal one.
    pub(super) fn restore_record(
        &mut self,
        name: &Bytes,
        value: &Bytes,
    ) -> Result<(), CorruptMeta> {
        let corrupt = |_| CorruptMeta { name: name.clone() };
        if name.as_ref() == META_CLOCK {
            self.clock = Clock::decode(value).map_err(corrupt)?;
        } else if name.first() == Some(&BEYOND_PREFIX) {
            let dots = Dots::from_bytes(value).map_err(corrupt)?;
            self.beyond.push((name.slice(1..), dots));
        }
        Ok(())
    }

    pub(super) fn finish(self) -> CommittedState {
        CommittedState::restore(self.clock, self.beyond)
    }
}

/// Returns the metadata records that changed since the last call.
pub(super) fn take_meta(causal: &mut CommittedState) -> Vec<(Bytes, Option<Bytes>)> {
    let (clock, keys) = causal.take_changes();
    let clock = clock.map(|clock| (Bytes::from_static(META_CLOCK), Some(clock.encode())));
    let keys = keys.into_iter().map(|(key, dots)| {
        let name = [&[BEYOND_PREFIX], &key[..]].concat();
        (name.into(), dots)
    });
    clock.into_iter().chain(keys).collect()
}

/// Decodes the live values of a stored version, with their dots.
///
/// # Errors
///
/// [`EngineError`] if they cannot be decoded.
pub fn live_values(key: &[u8], version: Option<Version>) -> Result<Vec<(Dot, Value)>, EngineError> {
    let Some(version) = version else {
        return Ok(Vec::new());
    };
    let stored =
        StoredValue { value: version.value, expiry: version.expiry, causal: version.causal };
    let live = stored.unpack(Revision(version.revision));
    live.map_err(|_| EngineError::corrupt(key, "invalid dots of live values"))
}

/// The index of the first strong write among the values of a plain key. If the key has a lease, this is the put
/// that attached it, and the only one: a put that would leave two is refused.
fn strong_write(live: &[(Dot, Value)]) -> Option<usize> {
    live.iter().position(|(dot, _)| dot.actor == Actor::LOG)
}

/// The author of the latest newly added live value. If values were only removed, the author is unknown.
fn author_of_new_values(before: &[Dot], live: &[(Dot, Value)]) -> Author {
    let added = live.iter().filter(|(dot, _)| before.binary_search(dot).is_err());
    winner(added).map_or(Author::NONE, |(_, value)| value.author)
}

/// Reports the attempts of the values in `live` whose dots are not in the sorted list `before`.
pub(super) fn report_attempts<'a>(
    key: &[u8],
    before: &[Dot],
    live: impl IntoIterator<Item = &'a (Dot, Value)>,
    is_linearizable: bool,
    store: &mut dyn Store,
) {
    for (dot, value) in live.into_iter().filter(|(dot, _)| before.binary_search(dot).is_err()) {
        if let Some(attempt) = value.attempt {
            // A slice would keep the whole entry in memory.
            let key = Bytes::copy_from_slice(key);
            store.report_attempt(super::AppliedAttempt {
                key,
                dot: *dot,
                attempt,
                is_linearizable,
            });
        }
    }
}

impl Machine {
    /// The causal metadata that accompanies the values in the table.
    pub fn causal(&self) -> &CommittedState {
        &self.causal
    }

    /// For a planted bug: discards the causal metadata.
    pub(crate) fn clear_causal(&mut self) {
        self.causal = CommittedState::default();
    }

    /// A key's committed state, given its current version in the table. That of a deleted key may have a tombstone.
    ///
    /// # Errors
    ///
    /// [`EngineError`] if the version cannot be decoded.
    pub fn key_state(&self, key: &[u8], version: Option<Version>) -> Result<KeyState, EngineError> {
        let mut live = live_values(key, version)?;
        live.extend(self.tombstones.get(key));
        Ok(self.causal.state(self.last_revision, key, live))
    }

    /// Records that a strong write also replaced the dots in its client's causal context.
    pub(super) fn record_replaced(&mut self, revision: Revision, key: &Bytes, seen: &Bytes) {
        if seen.is_empty() {
            return;
        }
        // The gateway has already validated the context. An invalid one is ignored on all replicas alike.
        if let Ok(seen) = Dots::from_bytes(seen) {
            self.causal.record_replaced(revision, key, &seen);
        }
    }

    pub(super) fn absorb(
        &mut self,
        revision: Revision,
        absorb: Absorb,
        clock: Option<ExpiryClock>,
        store: &mut dyn Store,
    ) -> Result<ApplyOutcome, EngineError> {
        let items = absorb.items.iter();
        let views: Vec<_> = items.clone().map(|item| KeyState::decode(&item.state).ok()).collect();
        let base = Dots::from_bytes(&absorb.base).ok();
        let base = base.filter(|_| views.iter().all(Option::is_some));
        // The parts of a large key are joined in turn, and each needs the dots of the previous ones.
        let are_keys_distinct =
            || items.map(|item| &item.key).collect::<HashSet<_>>().len() == views.len();
        let next_base = match &base {
            Some(base) if are_keys_distinct() => Clock::from_dots(base.gapless()),
            Some(_) | None => Clock::default(),
        };
        for (item, view) in absorb.items.into_iter().zip(views) {
            let Some(view) = view else { continue };
            let live = self.values_to_join(&item.key, &view, clock, store)?;
            let before: Vec<Dot> = live.iter().map(|(dot, _)| *dot).collect();
            // Also those that were replaced before they arrived.
            report_attempts(&item.key, &before, view.live(), false, store);
            let joined =
                self.causal.join_before_merge(revision, &item.key, live, &view, &next_base);
            if let Some(live) = joined
                && let Some(live) = self.worth_storing(&item.key, &before, live, clock, store)?
            {
                store.set_author(author_of_new_values(&before, &live));
                self.write_live_values(revision, item.key, &live, store)?;
            }
        }
        if let Some(base) = base {
            self.causal.merge(revision, &base);
        }
        self.tombstones.drop_before(Timestamp(absorb.tombstone_horizon));
        Ok(ApplyOutcome::Written { deleted: 0, unseen: 0 })
    }

    pub(super) fn record_flushed_dots(&mut self) {
        self.flushed_dots = FlushedDots(self.causal.clock(self.last_revision).dots().clone());
    }

    /// A key's live values, or none if the join with `view` has the same result without them. That saves a put at
    /// `one` its read from the disk.
    fn values_to_join(
        &self,
        key: &Bytes,
        view: &KeyState,
        clock: Option<ExpiryClock>,
        store: &mut dyn Store,
    ) -> Result<Vec<(Dot, Value)>, EngineError> {
        let has_tombstone = self.tombstones.get(key).is_some();
        if has_tombstone
            || !self.replaces_flushed_values(key, view, clock)
            || !store.is_flushed(key)
        {
            return self.values_or_tombstone(key, store.get(key)?);
        }
        let is_replaced = |dot| view.context().contains(dot) && !view.is_live(dot);
        invariant!(
            live_values(key, store.get(key)?)?.iter().all(|(dot, _)| is_replaced(*dot)),
            "no sibling is lost: a put that skips its read must replace every stored value"
        );
        Ok(Vec::new())
    }

    /// Whether `view` has seen all flushed values, and has only a new value that will be stored. Without one, the
    /// stored values decide whether the key changes.
    fn replaces_flushed_values(
        &self,
        key: &[u8],
        view: &KeyState,
        clock: Option<ExpiryClock>,
    ) -> bool {
        let mut live = view.live();
        let (Some((dot, value)), None) = (live.next(), live.next()) else { return false };
        let is_known = dot.actor == Actor::LOG
            || self.causal.absorbed().contains(*dot)
            || self.causal.beyond(key).is_some_and(|dots| dots.contains(*dot));
        let may_be_expired = value.expiry.zip(clock).is_some_and(|(at, clock)| at <= clock.now);
        !is_known && !may_be_expired && self.flushed_dots.0.is_subset(view.context())
    }

    pub(super) fn tentative(
        &mut self,
        revision: Revision,
        tentative: Tentative,
        clock: Option<ExpiryClock>,
        store: &mut dyn Store,
    ) -> Result<ApplyOutcome, EngineError> {
        let deltas = tentative.deltas.iter().map(Delta::decode);
        let Ok(deltas) = deltas.collect::<Result<Vec<_>, _>>() else {
            return Ok(ApplyOutcome::Nothing);
        };
        let key = tentative.key;
        let mut live = self.values_or_tombstone(&key, store.get(&key)?)?;
        if is_planted(Bug::TentativeAsPut) {
            live.clear();
        }
        let before: Vec<Dot> = live.iter().map(|(dot, _)| *dot).collect();
        if let Some((live, author)) = self.causal.accept_all(revision, &key, live, &deltas) {
            report_attempts(&key, &before, &live, false, store);
            if let Some(live) = self.worth_storing(&key, &before, live, clock, store)? {
                store.set_author(author);
                self.write_live_values(revision, key, &live, store)?;
            }
        }
        Ok(ApplyOutcome::Written { deleted: 0, unseen: 0 })
    }

    /// The result of a join without the values that have expired by `clock`: an eventual write can reach the log
    /// after its expiry. `None` if only the dots in `before` are left.
    fn worth_storing(
        &self,
        key: &[u8],
        before: &[Dot],
        mut joined: Vec<(Dot, Value)>,
        clock: Option<ExpiryClock>,
        store: &mut dyn Store,
    ) -> Result<Option<Vec<(Dot, Value)>>, EngineError> {
        let count = joined.len();
        self.apply_lifetimes(key, &mut joined, clock, store)?;
        let has_changed = joined.len() == count || !joined.iter().map(|(dot, _)| dot).eq(before);
        Ok(has_changed.then_some(joined))
    }

    /// Writes a key's live values to the table, without tombstones and the values that those hide.
    pub(super) fn write_live_values(
        &mut self,
        revision: Revision,
        key: Bytes,
        live: &[(Dot, Value)],
        store: &mut dyn Store,
    ) -> Result<(), EngineError> {
        if live.iter().any(|(_, value)| value.is_tombstone()) {
            let left = Vec::from_iter(without_tombstones(live).into_iter().cloned());
            self.write_live_values(revision, key.clone(), &left, store)?;
            self.keep_tombstone(&key, if left.is_empty() { live } else { &[] });
            return Ok(());
        }
        self.tombstones.remove(&key);
        // A lease covers only the strong write that attached it, not its siblings.
        if strong_write(live).is_none() {
            self.leases.detach(&key);
        }
        let Some(stored) = StoredValue::pack(live, revision) else {
            // `remove` notifies subscribers only if the key existed.
            self.remove(revision, key, store)?;
            return Ok(());
        };
        let expiries = Vec::from_iter(live.iter().filter_map(|(_, value)| Some(value.expiry?.0)));
        let version = Version {
            revision: revision.0,
            expiry: stored.expiry,
            value: stored.value,
            causal: stored.causal,
        };
        self.store_version(key, version, &expiries, store);
        Ok(())
    }

    /// Removes the strong write that attached a key to a lease, and keeps the eventual values that it did not hide.
    /// Returns whether the key was deleted, which is `false` if it did not exist.
    pub(super) fn remove_leased_value(
        &mut self,
        revision: Revision,
        key: Bytes,
        store: &mut dyn Store,
    ) -> Result<bool, EngineError> {
        let mut live = match store.get(&key)? {
            Some(version) if version.causal.is_some() => {
                self.current_values(&key, Some(version))?
            }
            // A plain version has no siblings, so the lease covers all of it.
            Some(_) | None => return self.remove_ended(revision, key, store),
        };
        if let (Some(leased), false) = (strong_write(&live), is_planted(Bug::EndSiblings)) {
            let (dot, value) = live.remove(leased);
            if self.options.expires_with_winner {
                live.retain(|other| (other.1.timestamp, other.0) > (value.timestamp, dot));
            }
        } else if self.policy.is_none() || is_planted(Bug::EndSiblings) {
            // Otherwise a deadline has hidden the leased value, and its siblings stay.
            live.clear();
        }
        if live.is_empty() {
            return self.remove_ended(revision, key, store).map(|_| true);
        }
        self.write_live_values(revision, key, &live, store).map(|()| false)
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::internal::{Command, absorb, command::Operation};

    use super::*;
    use crate::machine::plain_store::PlainStore;

    const KEY: Bytes = Bytes::from_static(b"k");

    fn put(disk: u64, context: &Dots, expiry: Option<Timestamp>) -> KeyState {
        let dot = Dot::new(Actor { disk, start: 1 }, 1);
        Delta { value: Some("v".into()), context: context.clone(), expiry, ..Delta::no_op(dot) }
            .state()
    }

    fn absorb(machine: &mut Machine, store: &mut PlainStore, view: &KeyState) {
        let items = vec![absorb::Item { key: KEY, state: view.encode() }];
        let operation = Operation::Absorb(Absorb {
            items,
            base: view.context().to_bytes(),
            tombstone_horizon: 0,
        });
        machine.apply(Command { operation: Some(operation), ..Command::default() }, store).unwrap();
    }

    #[test]
    fn only_a_new_put_that_has_seen_the_flushed_values_skips_its_read() {
        let (mut machine, mut store) = (Machine::default(), PlainStore::default());
        let first = put(1, &Dots::new(), None);
        absorb(&mut machine, &mut store, &first);
        let stored = machine.take_meta().into_iter().filter_map(|(name, it)| Some((name, it?)));
        let restored = Machine::restore(stored).unwrap();
        let seen = machine.causal.seen(machine.last_revision, &KEY);
        let clock = Some(ExpiryClock { now: Timestamp(9), lead: Default::default() });
        for machine in [machine, restored] {
            let skips = |view: KeyState| machine.replaces_flushed_values(&KEY, &view, clock);
            assert!(skips(put(2, &seen, None)));
            assert!(skips(put(2, &seen, Some(Timestamp(10)))));
            assert!(!skips(put(2, &seen, Some(Timestamp(9)))), "expired");
            assert!(!skips(put(2, &seen.without(first.context()), None)), "a sibling");
            assert!(!skips(put(2, first.context(), None)), "may not have seen a strong write");
            assert!(!skips(put(1, &seen, None)), "a duplicate");
            assert!(!skips(KeyState::new([], seen.clone())), "a delete");
        }
    }

    #[test]
    fn the_expiry_index_does_not_keep_an_entry_in_memory() {
        let (mut machine, entry) = (Machine::default(), Bytes::from(vec![7; 1 << 10]));
        machine.expiry.insert(1, entry.slice(..4));
        assert!(entry.is_unique());
    }
}
