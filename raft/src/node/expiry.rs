//! The leader's task that removes expired values.
//!
//! It works in rounds. Each removes one batch more than the writes have added to the TTL index since the last one, so
//! a backlog shrinks at any write rate. Between rounds it pauses for as long as the last one took, which leaves the
//! log to the writes. Reads do not wait for it: its entries also set deadlines that hide the backlog.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::try_join_all;
use quorate_proto::internal::{Expire, command::Operation};
use quorate_types::batches::Batch;
use quorate_types::causal::ExpiryRule;
use quorate_types::{ExpiryClock, RangeId, Task};
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::group::expired_values::IndexSweep;
use crate::group::{Group, ProposeError};
use crate::node::Inner;

/// Most keys in one entry.
const ENTRY_KEYS_MAX: usize = 1_000;
/// Most full entries in one round.
const ROUND_ENTRIES_MAX: usize = 32;
/// The longest pause between two rounds.
const PAUSE_MAX: Duration = Duration::from_millis(50);

/// The ranges whose leader on this node has expired values. Each sweep is locked while its task runs.
#[derive(Default)]
pub(super) struct ExpiryTasks(BTreeMap<RangeId, Arc<Mutex<IndexSweep>>>);

impl ExpiryTasks {
    /// Starts the task of a range if a value may be due, and the task is not running.
    pub(super) fn start(&mut self, node: &Inner, group: &Arc<Group>) {
        let soonest = group.shared.machine.lock().expiry().next();
        if soonest.is_none_or(|at| at > node.clock.now().0) || !group.is_leader() {
            return;
        }
        let Ok(mut sweep) = self.0.entry(group.range).or_default().clone().try_lock_owned() else {
            return;
        };
        let (node, group) = (node.weak.clone(), group.clone());
        tokio::spawn(async move { remove_backlog(&node, &group, &mut sweep).await });
    }

    /// Forgets the ranges that have left the node.
    pub(super) fn retain(&mut self, is_present: impl Fn(RangeId) -> bool) {
        self.0.retain(|range, _| is_present(*range));
    }
}

/// Runs rounds until one is not full, or fails.
async fn remove_backlog(node: &Weak<Inner>, group: &Arc<Group>, sweep: &mut IndexSweep) {
    let batch = Batch::Expiry.size(ENTRY_KEYS_MAX);
    let indexed = || group.shared.machine.lock().expiry().count();
    let mut added = 0;
    while let Some((clock, rule)) = node.upgrade().and_then(|it| it.expiry_settings(group.range)) {
        let (started, before) = (Instant::now(), indexed());
        let limit = (batch + added).min(ROUND_ENTRIES_MAX * batch);
        let candidates = Vec::from_iter(group.expiry_candidates(clock, sweep, limit));
        let (mut entries, mut count, mut last) = (Vec::new(), 0, None);
        for chunk in candidates.chunks(batch) {
            let items = group.expired_values(chunk, clock, rule);
            if let Some(item) = items.last() {
                (count, last) = (count + items.len(), Some((item.at, item.key.clone())));
                entries.push(Expire { items, whole_counters: rule.whole_counters });
            }
            tokio::task::yield_now().await;
        }
        let Some(last) = last else { return };
        let result = propose_all(group, entries).await;
        if let Some(node) = node.upgrade() {
            let error = result.as_ref().err().filter(|_| group.is_active_leader());
            node.record_task(Task::LogMaintenance, group.range, error.map(ToString::to_string));
        }
        // An entry keeps the values of reserved keys, and all values during a restore.
        if result.is_err() || count < limit || group.shared.machine.lock().expiry().contains(&last)
        {
            return;
        }
        tokio::time::sleep(started.elapsed().min(PAUSE_MAX)).await;
        added = (indexed() + count).saturating_sub(before);
    }
}

async fn propose_all(group: &Arc<Group>, entries: Vec<Expire>) -> Result<(), ProposeError> {
    let deadline = group.step_deadline();
    let proposals = entries.into_iter().map(|mut expire| async move {
        group.propose_operation(Operation::Expire(expire.clone()), deadline).await?;
        let machine = group.shared.machine.lock();
        expire.items.retain(|it| machine.is_key_reserved(&it.key));
        if !expire.items.is_empty() {
            // The other values must not wait for them. If this fails, a later round repeats it.
            let group = group.clone();
            tokio::spawn(async move { group.expire_reserved(expire, deadline).await });
        }
        Ok(())
    });
    try_join_all(Vec::from_iter(proposals)).await.map(drop)
}

impl Inner {
    /// A time that half of the clocks have reached, and which values of a range expire together. Without the latter,
    /// a counter could lose some of its amounts.
    fn expiry_settings(&self, range: RangeId) -> Option<(ExpiryClock, ExpiryRule)> {
        let catalog = self.catalog.current();
        let (keyspace, _) = catalog.range(range)?;
        Some((self.clock.conservative_now()?, ExpiryRule::of(keyspace.options.conflict)))
    }
}
