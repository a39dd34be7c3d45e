//! Finds the values of a range whose TTL has passed, for the leader to propose their deletion.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::internal::expire;
use quorate_storage::engine::Version;
use quorate_types::causal::ExpiryRule;
use quorate_types::expiry_clock::ExpirySweep;
use quorate_types::{ExpiryClock, Timestamp, probe};

use crate::group::Group;
use crate::machine::live_values;

/// With a lead, every round checks the entries that the revision time has passed within this long.
const RECENT: Duration = Duration::from_secs(5);

/// A sweep over the expiries and keys of a range's TTL index.
pub(crate) type IndexSweep = ExpirySweep<(u64, Bytes)>;

impl Group {
    /// The removals for those of these index entries that are due.
    pub(crate) fn expired_values(
        &self,
        candidates: &[(u64, Bytes)],
        clock: ExpiryClock,
        rule: ExpiryRule,
    ) -> Vec<expire::Item> {
        let items = candidates.iter().cloned().filter_map(|(at, key)| {
            let current = self.shared.table.get(&key).ok()?;
            let matching = current.as_ref().filter(|version| version.expiry == Some(at));
            let revision = matching.map_or(0, |version| version.revision);
            let item = expire::Item { key, revision, at };
            (at <= clock.wall().0 || is_due(&item, current, clock, rule)).then_some(item)
        });
        items.collect()
    }

    /// The first `limit` entries of the TTL index that the wall clock has passed. With a lead, also up to twice as
    /// many that may be due by the revision time.
    pub(crate) fn expiry_candidates(
        &self,
        clock: ExpiryClock,
        sweep: &mut IndexSweep,
        limit: usize,
    ) -> BTreeSet<(u64, Bytes)> {
        let machine = self.shared.machine.lock();
        let index = machine.expiry();
        let mut found = BTreeSet::from_iter(index.due(clock.wall().0, limit));
        if !clock.has_lead() {
            return found;
        }
        let recent = (clock.now.saturating_sub(RECENT).0, Bytes::new());
        let newest_first = index.between(recent, clock.now.0).rev();
        found.extend(newest_first.take(limit).cloned());
        if let Some(start) = sweep.start_round() {
            probe!("expiry: swept while revisions are ahead");
            let mut entries = index.between(start, clock.now.0).cloned();
            found.extend(entries.by_ref().take(limit));
            sweep.end_round(entries.next());
        }
        found
    }
}

/// Whether all values that an item would delete have expired.
fn is_due(
    item: &expire::Item,
    current: Option<Version>,
    clock: ExpiryClock,
    rule: ExpiryRule,
) -> bool {
    live_values(&item.key, current).is_ok_and(|live| {
        let mut lifetimes = rule.lifetimes(&live);
        lifetimes.retain(|lifetime| lifetime.expiry == Some(Timestamp(item.at)));
        lifetimes.into_iter().all(|lifetime| clock.has_expired(lifetime))
    })
}
