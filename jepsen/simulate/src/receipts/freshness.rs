//! Checks staleness bounds and the revisions of linearizable scans against true time.

use std::time::Duration;

use quorate_proto::v1;
use tokio::time::Instant;

use super::ledger::{KeyspaceLedger, RecordedWrite};
use crate::situations::Situation;
use crate::world::World;

impl RecordedWrite {
    /// The time of acknowledgement and the revision of a linearizable put.
    fn commit(&self) -> Option<(Instant, u64)> {
        self.value.as_ref()?;
        self.acknowledged.zip(self.revision)
    }
}

impl KeyspaceLedger {
    /// A scan's revision must separate the writes at one instant after its start.
    pub(super) fn check_scans(&self) -> Result<(), String> {
        let writes = self.writes.values().flatten();
        let commits: Vec<_> = writes.filter_map(|it| Some((it.started, it.commit()?))).collect();
        for (started, at) in &self.scans {
            let omitted =
                commits.iter().map(|(_, commit)| *commit).filter(|(_, revision)| revision > at);
            let Some((acknowledged, omitted)) = omitted.min() else {
                continue;
            };
            if acknowledged < *started {
                return Err(format!("scan at revision {at} omits the earlier write {omitted}"));
            }
            let mut later = commits.iter().filter(|(started, _)| *started > acknowledged);
            if let Some((_, (_, later))) = later.find(|(_, (_, revision))| revision <= at) {
                return Err(format!(
                    "scan at revision {at} has write {later} without the earlier write {omitted}"
                ));
            }
        }
        Ok(())
    }
}

impl World {
    /// A read of committed state must include every put that was acknowledged longer before its start than
    /// the staleness in its receipt.
    pub(super) fn check_staleness(
        &self,
        started: Instant,
        get: &v1::GetRequest,
        got: &v1::GetResponse,
        receipt: &v1::Receipt,
    ) -> Result<(), String> {
        let (level, spread) =
            (receipt.level.unwrap_or_default().level(), self.truth.lock().clock_spread());
        let is_guaranteed = match level {
            v1::Level::Linearizable if receipt.by_lease => {
                spread <= Duration::from_millis(self.plan.lease_bound_ms())
            }
            v1::Level::Linearizable => true,
            _ => self.truth.lock().are_clocks_in_bounds(),
        };
        let ledger = self.ledger.lock();
        let writes = ledger.0.get(&get.keyspace).and_then(|it| it.writes.get(&get.key));
        let (Some(writes), Some(staleness_ms), true) =
            (writes, receipt.staleness_ms, is_guaranteed)
        else {
            return Ok(());
        };
        let entries = || got.entry.iter().chain(&got.siblings);
        // Prefer the evidence of the value to the claim of the receipt.
        let shown = writes.iter().filter(|write| {
            entries().any(|it| {
                Some(&it.value) == write.value.as_ref() && Some(it.revision) == write.revision
            })
        });
        let claimed = entries().map(|it| it.revision).fold(receipt.revision, u64::max);
        let read_at = shown.filter_map(|it| it.revision).max().unwrap_or(claimed);
        let missed = writes
            .iter()
            .filter_map(RecordedWrite::commit)
            .filter(|(_, revision)| *revision > read_at);
        let Some((acknowledged, revision)) = missed.min() else {
            return Ok(());
        };
        let age = started.saturating_duration_since(acknowledged);
        if age > Duration::from_millis(staleness_ms) {
            return Err(format!(
                "staleness of {staleness_ms} ms, but {:?} lacks write {revision} from {age:?} earlier",
                get.key
            ));
        }
        self.reach_if(!age.is_zero(), Situation::OldValueRead);
        Ok(())
    }
}
