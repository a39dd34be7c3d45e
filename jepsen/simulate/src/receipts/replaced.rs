//! Checks at the end of a run that a value is gone only if a write can have seen it, and that a delete counted
//! a key only if it can have seen a value.

use bytes::Bytes;
use futures::future::join_all;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_types::{ConflictPolicy, Reason};

use super::ledger::RecordedWrite;
use crate::exemptions::Exemption;
use crate::model::Profile;
use crate::request::decode_value;
use crate::situations::Situation;
use crate::workload::{FINAL_READ_TIMEOUT, Workload};
use crate::world::World;

/// Keys that are read concurrently.
const CONCURRENT_READS: usize = 64;

impl World {
    /// Runs the checks that need all writes of the run. The replicas should have converged.
    pub(crate) async fn check_ledger(&self) {
        let ledger = std::mem::take(&mut *self.ledger.lock());
        for workload in &self.plan.workloads {
            let Some(ledger) = ledger.0.get(workload.keyspace()) else {
                continue;
            };
            let mut results = vec![ledger.check_scans()];
            let keys: Vec<_> = ledger.writes.iter().collect();
            let profile = Profile::of(*workload, self.plan.seed);
            let policy = profile.map_or(ConflictPolicy::Siblings, |it| it.policy);
            let deletes = keys.iter().map(|(key, writes)| self.check_deletes(policy, key, writes));
            // The ledger has no updates of counters, sets and maps.
            results.extend(deletes.filter(|_| !policy.is_typed()));
            for chunk in keys.chunks(CONCURRENT_READS).filter(|_| workload.keeps_values()) {
                let checks =
                    chunk.iter().map(|(key, writes)| self.check_survivors(*workload, key, writes));
                results.extend(join_all(checks).await);
            }
            if let Some(problem) = results.into_iter().find_map(Result::err) {
                self.report_violation(format!("{}: {problem}", workload.name()));
            }
        }
    }

    fn check_deletes(
        &self,
        policy: ConflictPolicy,
        key: &Bytes,
        writes: &[RecordedWrite],
    ) -> Result<(), String> {
        for delete in writes.iter().filter(|it| it.has_deleted) {
            self.reach(Situation::DeleteCounted);
            // Under last-write-wins, it also removes the older values that its context lacks.
            let may_beat = |put: &RecordedWrite| {
                policy == ConflictPolicy::LastWriteWins && Some(put.started) <= delete.acknowledged
            };
            let mut puts = writes.iter().filter(|it| it.value.is_some());
            if !puts.any(|it| delete.may_have_seen(it) || may_beat(it)) {
                return Err(format!(
                    "miscounted {key:?}: a delete that saw no value reported one deleted key"
                ));
            }
        }
        Ok(())
    }

    async fn check_survivors(
        &self,
        workload: Workload,
        key: &Bytes,
        writes: &[RecordedWrite],
    ) -> Result<(), String> {
        let request = Request::Get(v1::GetRequest {
            keyspace: workload.keyspace().to_owned(),
            key: key.clone(),
            consistency: workload.strongest_level().for_reads().to_proto(),
            at_revision: 0,
            with_lease: false,
        });
        let response = self.serve(self.healthy_node(), self.scaled(FINAL_READ_TIMEOUT), request);
        let got = match response.await {
            Ok(Response::Get(got)) => got,
            // Concurrent writes may grow a key beyond the size of a response.
            Err(failure)
                if workload == Workload::LargeValues
                    && failure.reason == Some(Reason::TooManySiblings) =>
            {
                return Ok(());
            }
            other => {
                let name = workload.name();
                self.report_stall(format!("{name}: unreadable {key:?} after recovery: {other:?}"));
                return Ok(());
            }
        };
        let found: Vec<Bytes> =
            got.entry.into_iter().chain(got.siblings).map(|it| it.value).collect();
        if let Some(value) =
            found.iter().find(|it| writes.iter().all(|write| write.value.as_ref() != Some(*it)))
        {
            return Err(format!(
                "unwritten {key:?}: no write of {} can have taken effect",
                decode_value(value)
            ));
        }
        for write in writes.iter().filter(|it| it.acknowledged.is_some() && !it.expires) {
            let mut copies = writes.iter().filter(|it| it.is_same_write(write));
            let may_be_replaced =
                copies.any(|copy| writes.iter().any(|other| other.may_have_seen(copy)));
            let is_gone = write.value.as_ref().is_some_and(|it| !found.contains(it));
            let mut known = writes.iter().filter(|it| it.acknowledged.is_some());
            self.exempt(
                Exemption::UnknownOutcome,
                is_gone && may_be_replaced && !known.any(|it| it.may_have_seen(write)),
            );
            match &write.value {
                Some(value) if !may_be_replaced && !found.contains(value) => {
                    return Err(format!(
                        "vanished {key:?}: {} is gone, but no write can have seen it",
                        decode_value(value)
                    ));
                }
                value => {
                    self.reach_if(value.is_some() && !may_be_replaced, Situation::ValueSurvived)
                }
            }
        }
        Ok(())
    }
}
