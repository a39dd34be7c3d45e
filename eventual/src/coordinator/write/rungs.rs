//! The rungs of a write: which can be met with the reachable nodes, and the wait until one is.

use std::time::Duration;

use quorate_types::planted::{Bug, is_planted};
use quorate_types::{Ack, Copies, NodeId, Revision, probe};
use tokio::time::Instant;

use crate::coordinator::write::local::LocalWriter;
use crate::coordinator::write::overlap::CollectedState;
use crate::coordinator::write::replicate::{Progress, Waiter, prefers_primaries};
use crate::dependencies::RangePlacement;
use crate::error::EventualError;
use crate::quorum::Targets;
use crate::request::{AppliedWrite, Fallback, WriteRequest};

/// If a level still lacks copies after this time plus the round trip to the farthest primary, the write is
/// also sent to stand-ins. Primaries that have just responded get longer: see `Host::step_timeout`.
const STAND_IN_DELAY: Duration = Duration::from_millis(50);

/// The outcome of a ladder's strong rungs.
#[derive(Default)]
pub(super) struct StrongOutcome {
    /// The rung that was met, and the revision.
    pub(super) met_rung: Option<(usize, Revision)>,
    /// The nodes that committed that rung, as far as they are known.
    pub(super) replicas: Vec<NodeId>,
    /// Why each earlier rung failed.
    pub(super) failed: Vec<&'static str>,
}

impl StrongOutcome {
    /// Records that all remaining strong rungs fail for one reason.
    pub(super) fn fail_rest(&mut self, request: &WriteRequest, reason: &'static str) {
        self.failed.resize(request.strong.len(), reason);
    }
}

/// What a write knows about the log before it waits for an eventual rung.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LogResult {
    /// The log has the write.
    Committed,
    /// The log has just failed to respond in the time of a whole step.
    Unavailable,
    /// It is worth asking.
    Unknown,
}

/// A rung that can be met now.
pub(super) struct FeasibleRung {
    /// Its index in the request.
    pub(super) index: usize,
    pub(super) copies: Copies,
    pub(super) required: usize,
    pub(super) strict: bool,
    pub(super) memory: bool,
    pub(super) deadline: Instant,
}

/// How a write was served.
#[derive(Clone, Copy)]
pub(super) struct MetRung {
    /// The rung's index, counting the strong rungs first.
    pub(super) index: usize,
    pub(super) fallback: Option<Fallback>,
    /// Whether the log has the write.
    pub(super) is_committed: bool,
}

/// The rungs that can be met with the reachable nodes.
pub(super) fn feasible_rungs(
    placement: &RangePlacement,
    me: NodeId,
    targets: &Targets,
    request: &WriteRequest,
) -> Result<Vec<FeasibleRung>, EventualError> {
    let mut rungs = Vec::with_capacity(request.rungs.len());
    let mut unmet = None;
    for (index, rung) in request.rungs.iter().enumerate() {
        let required = placement.holders.required_copies(rung.copies)?;
        let counted = |nodes: &[NodeId]| {
            let counts = |node: &&NodeId| placement.holders.counts(rung.copies, me, **node);
            nodes.iter().filter(counts).count()
        };
        let primary = placement.holders.is_primary(me);
        let primaries = usize::from(primary) + counted(&targets.primaries);
        let stand_ins = usize::from(!primary) + counted(&targets.stand_ins);
        let strict = rung.strict && !is_planted(Bug::SloppyAsStrict);
        let reachable = primaries + if strict { 0 } else { stand_ins };
        if reachable < required {
            unmet = Some(EventualError::Unreachable {
                range: request.range,
                required,
                reachable,
                missing: targets.missing.clone(),
            });
            continue;
        }
        rungs.push(FeasibleRung {
            index,
            copies: placement.holders.canonical(rung.copies),
            required,
            strict,
            memory: rung.ack == Ack::Memory,
            deadline: rung.deadline,
        });
    }
    match unmet {
        Some(unmet) if rungs.is_empty() => Err(unmet),
        Some(_) | None => Ok(rungs),
    }
}

/// The most copies that a rung requires.
pub(super) fn most_required(rungs: &[FeasibleRung]) -> usize {
    rungs.iter().map(|rung| rung.required).max().unwrap_or(1)
}

impl LocalWriter<'_> {
    /// Waits for the first eventual rung that is met and, if a rung overlaps `linearizable`, for the log.
    /// `farthest` is the longest round trip to a primary.
    pub(super) async fn await_rungs(
        &self,
        waiter: &Waiter,
        rungs: &[FeasibleRung],
        (applied, log): (&AppliedWrite, LogResult),
        collected: &CollectedState,
        farthest: Duration,
    ) -> Result<MetRung, EventualError> {
        let LocalWriter { writer, request, placement, .. } = *self;
        let needs_log = |rung: &FeasibleRung| {
            placement.overlaps_log(rung.copies) && !rung.memory && request.is_from_client()
        };
        let commit = async {
            // Do not wait twice for a log that has just failed to respond, unless a ladder gave it little time.
            let is_worth_trying = log == LogResult::Unknown
                && (!collected.is_behind_log || !request.strong.is_empty());
            let Some(rung) = rungs.iter().find(|rung| is_worth_trying && needs_log(rung)) else {
                return log == LogResult::Committed;
            };
            // This is the last step, so it leaves time only for the response.
            let now = Instant::now();
            let deadline =
                now + writer.host.step_timeout_max(placement).min((rung.deadline - now) * 3 / 4);
            Box::pin(writer.logs.commit_stored(request, applied, deadline)).await
        };
        let stand_in_delay = |rung: &FeasibleRung| {
            if rung.copies.is_local() {
                STAND_IN_DELAY
            } else if prefers_primaries(rung.copies) && collected.has_primaries(rung.required) {
                writer.host.step_timeout(placement, rung.deadline)
            } else {
                STAND_IN_DELAY + farthest
            }
        };
        let (met, is_committed) =
            futures::join!(wait_for_rung(waiter, rungs, stand_in_delay), commit);
        let met = met?;
        let fallback = if waiter.primaries() < met.required {
            probe!("route: stand-in counted for a write");
            Some(Fallback::Primaries)
        } else {
            applied
                .record
                .fallback
                .or((needs_log(met) && !is_committed).then_some(Fallback::Leader))
        };
        Ok(MetRung { index: request.strong.len() + met.index, fallback, is_committed })
    }
}

/// Waits until a rung is met, trying each in turn until its deadline. Sends the write to stand-ins if
/// primaries are slow.
async fn wait_for_rung<'a>(
    waiter: &Waiter,
    rungs: &'a [FeasibleRung],
    stand_in_delay: impl Fn(&FeasibleRung) -> Duration,
) -> Result<&'a FeasibleRung, EventualError> {
    for rung in rungs {
        let mut next_stand_in_at = Instant::now() + stand_in_delay(rung);
        loop {
            match waiter.progress(rung.required, rung.copies, rung.strict) {
                Progress::Met => return Ok(rung),
                Progress::Ended if rung.strict || !waiter.send_to_stand_in() => break,
                Progress::InFlight | Progress::Ended => {}
            }
            tokio::select! {
                biased;
                () = waiter.changed() => {}
                () = tokio::time::sleep_until(rung.deadline) => {
                    waiter.count_own_hint();
                    if waiter.count(rung.copies, rung.strict) < rung.required {
                        break;
                    }
                }
                () = tokio::time::sleep_until(next_stand_in_at), if !rung.strict => {
                    next_stand_in_at = Instant::now() + STAND_IN_DELAY;
                    if !waiter.send_to_stand_in() {
                        next_stand_in_at = rung.deadline;
                    }
                }
            }
        }
    }
    let last = rungs.last();
    Err(EventualError::TooFewAcks {
        required: last.map_or(1, |rung| rung.required),
        stored: last.map_or(1, |rung| waiter.count(rung.copies, rung.strict)),
    })
}

/// Why each eventual rung before `rung` failed.
pub(super) fn failure_reasons(
    rung: usize,
    request: &WriteRequest,
    rungs: &[FeasibleRung],
) -> Vec<&'static str> {
    let above = 0..rung.saturating_sub(request.strong.len());
    let reason = |index| {
        if rungs.iter().any(|feasible_rungs| feasible_rungs.index == index) {
            "too few copies in time"
        } else {
            "too few holders in reach"
        }
    };
    above.map(reason).collect()
}
