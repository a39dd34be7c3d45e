//! Writes in a cluster that has not reached version 11. No other cluster runs this code.

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_types::Copies;
use quorate_types::causal::KeyState;

use crate::coordinator::write::Writer;
use crate::coordinator::write::rungs::StrongOutcome;
use crate::dependencies::{Proposal, RangePlacement};
use crate::error::EventualError;
use crate::legacy::KeyWriter;
use crate::mixed::RaftLogs;
use crate::mixed::propose::TOO_LARGE;
use crate::quorum::Targets;
use crate::request::{AppliedRecord, WriteRequest, WriteResult};

/// Tries the strong rungs of a ladder before version 10. The log only commits the deltas that the coordinator has already published.
pub(super) async fn try_strong_rungs(
    logs: &RaftLogs,
    request: &WriteRequest,
    record: &AppliedRecord,
) -> StrongOutcome {
    let mut strong = StrongOutcome::default();
    if !record.fits_log_entry() {
        strong.fail_rest(request, TOO_LARGE);
        return strong;
    }
    let proposal = Proposal::Tentative { key: request.key.clone(), deltas: record.log_deltas() };
    for (index, deadline) in request.strong.iter().enumerate() {
        // Boxed, to keep the future of a write without strong rungs small.
        match Box::pin(logs.propose(request.range, &proposal, *deadline)).await {
            Ok(revision) => {
                strong.met_rung = Some((index, revision));
                return strong;
            }
            Err(error) => strong.failed.push(error.reason()),
        }
    }
    strong
}

/// Why a write without eventual rungs cannot be placed. A linearizable update has only a strong rung.
pub(super) fn no_eventual_rung(
    request: &WriteRequest,
    placement: &RangePlacement,
    targets: &Targets,
) -> EventualError {
    match placement.holders.required_copies(Copies::Quorum) {
        Ok(required) => EventualError::Unreachable {
            range: request.range,
            required,
            reachable: placement.holders.primaries.len() - targets.missing.len(),
            missing: targets.missing.clone(),
        },
        Err(error) => error.into(),
    }
}

impl KeyWriter for Writer {
    fn local_state(&self, key: &Bytes) -> Result<Option<KeyState>, EventualError> {
        let Some(range) = self.host.placements.range_of(key) else {
            return Ok(None);
        };
        let replica = self.replicas.get(range)?;
        if self.host.placement(range)?.holders.is_primary(self.host.node) {
            replica.key_state(key).map(Some)
        } else {
            self.reader.read_hints(&replica, key)
        }
    }

    fn submit<'a>(
        &'a self,
        request: &'a WriteRequest,
    ) -> BoxFuture<'a, Result<WriteResult, EventualError>> {
        Box::pin(self.write(request))
    }
}
