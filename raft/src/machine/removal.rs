//! Applies the entries that remove expired values. One that leaves a backlog also sets a deadline, which hides the
//! rest (`deadlines`).

use std::time::Duration;

use quorate_proto::internal::{Expire, expire};
use quorate_storage::engine::{EngineError, Version};
use quorate_types::causal::{Dot, ExpiryRule, Value};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{ExpiryClock, Revision, Timestamp, probe};

use super::{ApplyOutcome, Machine, Store};

/// A leader normally removes or hides a value well within this time after its expiry.
pub(crate) const OVERDUE_AFTER: Duration = Duration::from_millis(700);

impl Machine {
    /// When the leader will be late in removing or hiding the next value. `None` in a range without deadlines.
    pub(crate) fn overdue_at(&self) -> Option<Timestamp> {
        let next = self.policy.and(self.expiry.next())?;
        Some(Timestamp(next).max(self.deadlines.last_time()).saturating_add(OVERDUE_AFTER))
    }

    /// Hides overdue values from a request that a new leader has proposed before its first round of removal.
    pub(super) fn hide_overdue(
        &mut self,
        revision: Revision,
        clock: Option<ExpiryClock>,
        store: &mut dyn Store,
    ) -> Result<(), EngineError> {
        let clock = clock.filter(|clock| self.overdue_at().is_some_and(|at| at <= clock.wall()));
        clock.map_or(Ok(()), |clock| self.hide_backlog(revision, clock, store))
    }

    /// Deletes the listed values if they are unchanged and have expired as of the entry's revision.
    pub(super) fn expire(
        &mut self,
        revision: Revision,
        expire: Expire,
        clock: Option<ExpiryClock>,
        store: &mut dyn Store,
    ) -> Result<ApplyOutcome, EngineError> {
        let mut deleted = 0;
        for item in expire.items {
            let is_reserved = self.is_key_reserved(&item.key) && !is_planted(Bug::ExpireReserved);
            if item.at > revision.0 || is_reserved {
                probe!("expiry: reserved or early key postponed");
                continue;
            }
            self.expiry.remove(item.at, &item.key);
            let Some(current) = store.get(&item.key)? else { continue };
            let is_listed = current.revision == item.revision && current.expiry == Some(item.at);
            if is_listed && current.causal.is_none() || is_planted(Bug::ExpireNewer) {
                self.leases.detach(&item.key);
                self.keep_tombstone(&item.key, &super::live_values(&item.key, Some(current))?);
                self.store_delete(item.key, revision, store);
                deleted += 1;
            } else if current.causal.is_some() {
                probe!("expiry: key with eventual writes");
                let whole_counters = expire.whole_counters;
                let is_gone = self.expire_values(revision, item, whole_counters, current, store)?;
                deleted += u64::from(is_gone);
            } else if current.expiry == Some(item.at) {
                // A put has kept the expiry since the leader read the key. The leader must propose it again.
                self.expiry.insert(item.at, item.key);
            }
        }
        if let Some(clock) = clock {
            self.hide_backlog(revision, clock, store)?;
        }
        Ok(ApplyOutcome::Written { deleted, unseen: 0 })
    }

    /// Removes the values of a version that expire at exactly `item.at`. With `whole_counters`, an increment
    /// expires with its counter. Returns whether it has deleted the key.
    fn expire_values(
        &mut self,
        revision: Revision,
        item: expire::Item,
        whole_counters: bool,
        version: Version,
        store: &mut dyn Store,
    ) -> Result<bool, EngineError> {
        let expire::Item { key, at, .. } = item;
        let stored = super::live_values(&key, Some(version.clone()))?.len();
        let mut live = self.current_values(&key, Some(version))?;
        let rule = ExpiryRule { whole_counters, with_winner: self.options.expires_with_winner };
        rule.remove_expired(&mut live, |it| it.expiry == Some(Timestamp(at)));
        if live.is_empty() {
            self.remove_ended(revision, key, store)?;
        } else if live.len() < stored {
            self.write_live_values(revision, key, &live, store)?;
        }
        Ok(live.is_empty())
    }

    /// Sets a deadline if values that have expired by `clock` may be left.
    ///
    /// It stops before the expiry of any reserved key. The transaction has read that key, and commits later.
    fn hide_backlog(
        &mut self,
        revision: Revision,
        mut clock: ExpiryClock,
        store: &mut dyn Store,
    ) -> Result<(), EngineError> {
        let has_backlog =
            |clock: ExpiryClock| self.expiry.next().is_some_and(|at| at <= clock.now.0);
        if !has_backlog(clock) {
            return Ok(());
        }
        for key in self.transactions.reserved_keys().filter(|_| !is_planted(Bug::ExpireReserved)) {
            for (_, value) in self.current_values(key, store.get(key)?)? {
                if let Some(at) = value.expiry.filter(|_| !value.is_visible(clock)) {
                    clock = clock.rewound_to(Timestamp(at.0.saturating_sub(1)));
                }
            }
        }
        if has_backlog(clock) {
            probe!("expiry: backlog hidden by a deadline");
            self.deadlines.add(revision, clock);
        }
        Ok(())
    }

    /// As [`Machine::drop_expired`], but leaves a tombstone in place of the last value if the range keeps them.
    pub(super) fn drop_ended(&self, live: &mut Vec<(Dot, Value)>, clock: Option<ExpiryClock>) {
        let tombstone = self.tombstone_of(live);
        self.drop_expired(live, clock);
        if live.is_empty() {
            live.extend(tombstone);
        }
    }

    /// Drops the values that have expired by the leader's clock, if the entry has it.
    pub(super) fn drop_expired(&self, live: &mut Vec<(Dot, Value)>, clock: Option<ExpiryClock>) {
        if let Some((policy, clock)) = self.policy.zip(clock) {
            ExpiryRule::of(policy).remove_expired(live, |it| clock.has_expired(it));
        }
    }
}
