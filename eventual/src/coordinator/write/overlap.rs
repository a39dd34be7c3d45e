//! Makes overlapping levels behave like one copy.
//!
//! - A write of several copies first reads as many primaries, and replaces what they have. Reading afterwards
//!   would let two concurrent puts erase each other.
//! - In a `mixed` range, a read of a majority also catches up with the log (ReadIndex), and a write of a majority
//!   also waits until the log has it. Linearizable requests therefore need no extra step.
//!
//! On a healthy range the log does all of that alone (`logged`, `Reader::read_through_log`).
//!
//! None of this may cost availability. Each step is skipped if its nodes are unreachable, and abandoned if they
//! are slow. The request then reports a [`Fallback`]. Only `strict` levels insist on their primaries.
//!
//! Not here: the steps that wait for the log (`mixed::log_steps`).

use std::time::Duration;

use quorate_types::Copies;
use quorate_types::causal::{KeyState, Update};
use tokio::time::Instant;

use crate::coordinator::read::log_reads::LogRead;
use crate::coordinator::read::{ReadOperation, ReadRequest};
use crate::coordinator::write::Writer;
use crate::coordinator::write::rungs::{FeasibleRung, most_required};
use crate::dependencies::RangePlacement;
use crate::error::EventualError;
use crate::request::{Fallback, SessionRequirement, WriteRequest};

/// How long a write waits for the state of a flapping primary if a stand-in can take its copy.
const FLAPPING_TIMEOUT: Duration = Duration::from_millis(4);

/// What a write has learned about its key from other replicas.
#[derive(Default)]
pub(super) struct CollectedState {
    pub(super) state: KeyState,
    /// How many primaries responded; `None` if the write needs none.
    pub(super) primaries: Option<usize>,
    /// Whether the write tried to catch up with the log, and failed.
    pub(super) is_behind_log: bool,
}

impl CollectedState {
    /// Whether the write has read what a level of `required` copies must replace.
    pub(super) fn has_primaries(&self, required: usize) -> bool {
        self.primaries.is_none_or(|responded| responded >= required)
    }

    /// Why a write of `required` copies that is planned from this state may not replace all earlier writes.
    pub(super) fn fallback(&self, required: usize) -> Option<Fallback> {
        if self.has_primaries(required) {
            self.is_behind_log.then_some(Fallback::Leader)
        } else {
            Some(Fallback::Primaries)
        }
    }
}

impl FeasibleRung {
    /// Whether the coordinator's own view is not enough. Even the only primary may have to wait for a transaction.
    fn reads_first(&self, placement: &RangePlacement) -> bool {
        self.required > 1 || placement.overlaps_log(self.copies)
    }
}

/// Whether the write must read its key before it is planned. Even with a context, an update can replace only
/// the parts that its coordinator knows. A coordinator that is becoming a primary, or has just ceased to be one,
/// may lack a write at `all`.
pub(super) fn must_collect(
    request: &WriteRequest,
    placement: &RangePlacement,
    rungs: &[FeasibleRung],
    is_changing_role: bool,
) -> bool {
    let is_whole_key = matches!(request.update, Update::Put(_) | Update::Delete);
    let is_ladder = !request.strong.is_empty();
    request.is_from_client()
        && (request.seen.is_none() || !is_whole_key)
        && (is_ladder || is_changing_role || rungs.iter().any(|rung| rung.reads_first(placement)))
}

impl Writer {
    /// Reads a write's key from as many primaries as its largest rung requires, and removes the `strict` rungs
    /// for which too few responded.
    ///
    /// # Errors
    /// [`EventualError`] if no rung is left or the range has ended. The write has had no effect.
    pub(super) async fn collect_state(
        &self,
        request: &WriteRequest,
        placement: &RangePlacement,
        rungs: &mut Vec<FeasibleRung>,
    ) -> Result<CollectedState, EventualError> {
        let (range, started) = (request.range, Instant::now());
        let mut collected = self.read_primaries(request, placement, rungs).await?;
        let required = most_required(rungs);
        let has_fallback = !request.strong.is_empty() || rungs.iter().any(|rung| !rung.strict);
        while required > 1
            && !collected.has_primaries(required)
            && self
                .replicas
                .await_takeover(range, started, request.first_deadline(), has_fallback)
                .await
            && !self.is_outdated(range, placement)
        {
            collected = self.read_primaries(request, placement, rungs).await?;
        }
        let responded = collected.primaries.unwrap_or_default();
        rungs.retain(|rung| !rung.strict || rung.required <= responded.max(1));
        if rungs.is_empty() && request.strong.is_empty() {
            return Err(EventualError::TooFewResponses { range, required, responded });
        }
        Ok(collected)
    }

    /// One attempt of [`Writer::collect_state`].
    async fn read_primaries(
        &self,
        request: &WriteRequest,
        placement: &RangePlacement,
        rungs: &[FeasibleRung],
    ) -> Result<CollectedState, EventualError> {
        let now = Instant::now();
        let largest = rungs
            .iter()
            .rev()
            .filter(|rung| rung.reads_first(placement))
            .max_by_key(|rung| rung.required);
        let is_local = request.strong.is_empty() && rungs.iter().all(|rung| rung.copies.is_local());
        let one = if is_local { Copies::Local } else { Copies::One };
        let (copies, required) = largest.map_or((one, 1), |rung| (rung.copies, rung.required));
        let timeout = match request.strong.first() {
            Some(first) => first.saturating_duration_since(now) / 2,
            None => self.host.step_timeout(placement, request.first_deadline()),
        };
        let mut read = ReadRequest {
            range: request.range,
            key: request.key.clone(),
            copies,
            strict: true,
            wanted: SessionRequirement::default(),
            deadline: largest
                .filter(|rung| rung.strict)
                .map_or(now + timeout, |rung| rung.deadline),
        };
        let promises_log = !request.strong.is_empty() || placement.overlaps_log(copies);
        let mut log_timeout =
            (promises_log || placement.overlaps_majority(copies)).then_some(timeout);
        match self.reader.read_through_log(&read, placement, timeout).await? {
            LogRead::Done(read) => {
                let primaries = Some(read.tally.primaries.len());
                return Ok(CollectedState { state: read.state, primaries, is_behind_log: false });
            }
            LogRead::Failed => {
                log_timeout = Some(Duration::ZERO);
                // The log may have used up the first step, and the primaries get one of their own.
                let step = largest.map(|rung| self.host.step_timeout(placement, rung.deadline));
                read.deadline = read.deadline.max(Instant::now() + step.unwrap_or_default());
            }
            LogRead::Insufficient => {}
        }
        let mut reading = ReadOperation::begin(&self.reader, &read)?;
        let targets = self.host.targets(&placement.holders);
        let is_sloppy = largest.is_some_and(|rung| !rung.strict && !rung.copies.is_local());
        let optional = if is_sloppy { targets.flapping.min(targets.stand_ins.len()) } else { 0 };
        let reachable = reading.reachable();
        let steady = required.min(reachable.saturating_sub(optional));
        let is_behind_log = reading.query(steady, log_timeout, read.deadline).await?;
        if optional > 0 {
            let deadline = read.deadline.min(Instant::now() + FLAPPING_TIMEOUT);
            reading.query(required.min(reachable), None, deadline).await?;
        }
        let responded = reading.primaries();
        // This node has no replica, and does not know yet that the range has ended. Primaries also refuse while they start.
        if reading.refusals >= placement.holders.primaries.len()
            && !request.strong.is_empty()
            && placement.is_ending()
        {
            return Err(EventualError::NoRange(request.range));
        }
        Ok(CollectedState {
            state: reading.joined().unwrap_or_default(),
            primaries: Some(responded),
            is_behind_log: is_behind_log && promises_log,
        })
    }
}
