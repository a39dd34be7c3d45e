//! Applies the steps of a backup restore to a new range. Versions keep their revisions, and their values get
//! new dots.
//!
//! Steps are numbered, so a duplicate or late step has no effect. Nothing else changes a key until the last
//! step.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_proto::internal::{LeaseRenew, Load, load::Seal};
use quorate_proto::v1::{SavedRow, Sweep};
use quorate_storage::engine::EngineError;
use quorate_types::causal::{Dots, Value, log_dot};
use quorate_types::{Actor, Author, Dot, LeaseId, Revision};

use super::etcd::Revisions;
use super::leases::{Lease, LeaseKey};
use super::quota::Usage;
use super::{ApplyOutcome, Machine, Store};

/// The grant revision of restored leases. It is fixed so that all ranges identify them in the same way.
const RESTORED_GRANT_REVISION: Revision = Revision(1);
/// The number of the last step.
const FINAL_STEP: u64 = u64::MAX;

impl Machine {
    /// Whether a restore is in progress in this range.
    pub(super) fn is_restoring(&self) -> bool {
        (1..FINAL_STEP).contains(&self.restore_step)
    }

    pub(super) fn load(
        &mut self,
        entry: Revision,
        load: Load,
        store: &mut dyn Store,
    ) -> Result<ApplyOutcome, EngineError> {
        let number = if load.seal.is_some() { FINAL_STEP } else { load.number };
        if number <= self.restore_step {
            return Ok(ApplyOutcome::Nothing);
        }
        self.restore_step = number;
        if let Some(sweep) = load.sweep {
            self.sweep(&sweep, store)?;
        }
        let mut dot_counter = self.causal.clock(entry).base_of(Actor::RESTORE);
        for row in load.rows {
            // Use this entry's dot. A replica that has not applied the entry treats all earlier dots as seen,
            // and would report the value to eventual reads as deleted.
            let strong = if load.is_mixed { entry } else { Revision(row.revision) };
            self.load_row(row, log_dot(strong), &mut dot_counter, store)?;
        }
        self.causal.merge(entry, &Dots::up_to(Actor::RESTORE, dot_counter));
        for saved in load.leases {
            let lease = Lease {
                granted: RESTORED_GRANT_REVISION,
                ttl: saved.ttl,
                renewed: entry,
                remaining: saved.ttl,
                owner: Author(saved.owner),
            };
            self.leases.set(LeaseId(saved.id), lease);
        }
        if let Some(seal) = load.seal {
            self.seal(entry, seal, store)?;
        }
        Ok(ApplyOutcome::Nothing)
    }

    fn sweep(&mut self, sweep: &Sweep, store: &mut dyn Store) -> Result<(), EngineError> {
        let kept: BTreeSet<&Bytes> = sweep.kept.iter().collect();
        self.leases.past.now = Revision(sweep.revision);
        for key in store.keys(&sweep.start, &sweep.end, usize::MAX)? {
            if !kept.contains(&key) {
                self.leases.detach(&key);
                self.store_delete(key, Revision(sweep.revision), store);
            }
        }
        Ok(())
    }

    fn load_row(
        &mut self,
        row: SavedRow,
        strong: Dot,
        dot_counter: &mut u64,
        store: &mut dyn Store,
    ) -> Result<(), EngineError> {
        // Copy the key, so that in-memory indexes do not pin the whole entry.
        let (key, revision) = (Bytes::copy_from_slice(&row.key), Revision(row.revision));
        store.set_author(Author(row.author));
        self.leases.past.now = revision;
        self.leases.detach(&key);
        if row.values.is_empty() {
            self.store_delete(key, revision, store);
            return Ok(());
        }
        if row.lease != 0 {
            self.leases.attach(
                key.clone(),
                LeaseKey { id: LeaseId(row.lease), granted: RESTORED_GRANT_REVISION },
            );
        }
        let live = row.values.into_iter().enumerate().map(|(index, value)| {
            if index == 0 && !value.is_eventual {
                return (strong, value.into());
            }
            *dot_counter += 1;
            (Dot::new(Actor::RESTORE, *dot_counter), value.into())
        });
        let live: Vec<(Dot, Value)> = live.collect();
        self.write_live_values(revision, key, &live, store)
    }

    fn seal(
        &mut self,
        entry: Revision,
        seal: Seal,
        store: &mut dyn Store,
    ) -> Result<(), EngineError> {
        self.floor = self.floor.max(Revision(seal.floor).min(entry));
        store.collect_below(self.floor);
        if seal.etcd_revision > 0 {
            self.etcd = Some(Box::new(Revisions::from(seal.etcd_revision, entry)));
        }
        self.usage = Usage::default();
        self.sync_usage_tracking(store)?;
        let ids = self.leases.ids().map(|id| id.0).collect();
        self.renew(entry, LeaseRenew { ids });
        if seal.is_alone {
            // No other range will report that these leases ended, so they expire at the timer's next check.
            for name in self.leases.foreign(None, usize::MAX) {
                let expiring = Lease {
                    granted: name.granted,
                    ttl: 1,
                    renewed: entry,
                    remaining: 1,
                    owner: Author::NONE,
                };
                self.leases.set(name.id, expiring);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::internal::{Command, Expire, command::Operation, expire};
    use quorate_proto::v1::SavedValue;

    use super::*;
    use crate::machine::plain_store::PlainStore;

    #[test]
    fn late_steps_are_ignored_and_expiry_waits_for_the_seal() {
        let (mut machine, mut store) = (Machine::default(), PlainStore::default());
        let mut keys_after = |operation| {
            let command =
                Command { operation: Some(operation), proposed: 100, ..Command::default() };
            machine.apply(command, &mut store).unwrap();
            store.0.len()
        };
        let step = |number, values| {
            let value = SavedValue { written_at: number, expires_at: 9, ..SavedValue::default() };
            let row = SavedRow {
                key: "k".into(),
                revision: number,
                values: vec![value; values],
                ..SavedRow::default()
            };
            Operation::Load(Box::new(Load { number, rows: vec![row], ..Load::default() }))
        };
        let expire = Operation::Expire(Expire {
            items: vec![expire::Item { key: "k".into(), revision: 3, at: 9 }],
            whole_counters: false,
        });
        assert_eq!(keys_after(step(1, 1)), 1);
        assert_eq!(keys_after(step(2, 0)), 0);
        assert_eq!(keys_after(step(1, 1)), 0);
        assert_eq!(keys_after(step(3, 1)), 1);
        assert_eq!(keys_after(expire.clone()), 1);
        keys_after(Operation::Load(Box::new(Load {
            seal: Some(Seal::default()),
            ..Load::default()
        })));
        assert_eq!(keys_after(expire), 0);
        assert_eq!(keys_after(step(4, 1)), 0);
    }
}
