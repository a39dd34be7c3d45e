//! Keeps a ladder's attempt out of the log once its coordinator has fallen back.
//!
//! The attempt replaces all committed values, so a delayed copy would erase writes that began after the ladder
//! was acknowledged. Each attempt therefore expires at a time on the *receiver's* monotonic clock. The sender
//! derives it from an earlier response. Any delay of that response only makes the attempt expire sooner, and
//! wall clocks play no part.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_proto::internal::{
    Command, LadderOutcome, LadderResponse, Uptime, WriteProposal, eventual_request::Request,
    eventual_response::Response,
};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{NodeId, RangeId};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::dependencies::RangePlacement;
use crate::error::{EventualError, unexpected};
use crate::mixed::RaftLogs;
use crate::mixed::propose::ProposeError;
use quorate_proto::changes;
use quorate_proto::internal::command::Operation;
use quorate_types::causal::{Update, WriteTag};
use std::sync::atomic::{AtomicBool, Ordering};

/// A peer's clock may run slower than this node's by one part in this many.
const DRIFT_DIVISOR: u32 = 1_000;
/// A reading that is older is not used, because the allowance for drift would take much of a rung's budget.
const READING_AGE_MAX: Duration = Duration::from_secs(10);

/// This process's monotonic clock, and the last reading of each peer's with the time of its arrival.
pub(crate) struct LeaderClocks {
    started: Instant,
    readings: Mutex<BTreeMap<NodeId, (Uptime, Instant)>>,
}

impl LeaderClocks {
    pub(crate) fn new() -> LeaderClocks {
        LeaderClocks { started: Instant::now(), readings: Mutex::default() }
    }

    /// A time that a peer's clock will have reached at `deadline`; `None` without a recent reading.
    fn reached_at(&self, node: NodeId, deadline: Instant) -> Option<Uptime> {
        let (uptime, received) = *self.readings.lock().get(&node)?;
        let ahead = deadline.saturating_duration_since(received);
        let micros = uptime.micros + (ahead - ahead / DRIFT_DIVISOR).as_micros() as u64;
        (received.elapsed() < READING_AGE_MAX).then_some(Uptime { micros, ..uptime })
    }
}

/// A write that a coordinator asks the leader to propose.
pub(crate) struct LogAttempt {
    /// An `Update`.
    pub(crate) command: Command,
    /// See `WriteProposal::is_blind`.
    pub(crate) is_blind: bool,
    /// The tag of a first attempt.
    pub(crate) tag: Option<WriteTag>,
}

impl RaftLogs {
    /// Has the leader propose an attempt before `deadline`. The outcome lists at least the leader as a replica.
    pub(crate) async fn attempt(
        &self,
        range: RangeId,
        placement: &RangePlacement,
        attempt: &LogAttempt,
        deadline: Instant,
    ) -> Result<LadderOutcome, ProposeError> {
        // Only the first leader may decline: an entry that another has proposed can still be committed.
        let is_blind = &AtomicBool::new(attempt.is_blind);
        let ask = |to| async move {
            let is_blind = is_blind.swap(false, Ordering::Relaxed);
            let mut outcome = self.attempt_at(to, range, attempt, is_blind, deadline).await?;
            if outcome.replicas.is_empty() {
                outcome.replicas.push(to.0);
            }
            Ok(outcome)
        };
        self.ask_leader(range, placement, deadline, ask).await
    }

    /// Proposes an attempt on this node. If its retry has overtaken it, it replaces only what its deltas replace.
    async fn decide_attempt(
        &self,
        range: RangeId,
        LogAttempt { mut command, is_blind, tag }: LogAttempt,
        deadline: Instant,
    ) -> Result<LadderOutcome, EventualError> {
        if tag.is_some_and(|tag| self.attempts.has_stored_retry(tag))
            && let Some(Operation::Update(update)) = &mut command.operation
        {
            update.is_retry = true;
            update.conflict = self.host.placement(range)?.policy.to_string();
            update.change.get_or_insert_with(|| changes::to_wire(Update::Delete));
        }
        self.host.committed_state.decide_ladder(range, command, is_blind, deadline).await
    }

    /// Asks a node, which must be the leader, to propose an attempt before `deadline`.
    async fn attempt_at(
        &self,
        to: NodeId,
        range: RangeId,
        attempt: &LogAttempt,
        is_blind: bool,
        deadline: Instant,
    ) -> Result<LadderOutcome, EventualError> {
        let LogAttempt { command, tag, .. } = attempt;
        if to == self.host.node {
            let attempt = LogAttempt { command: command.clone(), is_blind, tag: *tag };
            return self.decide_attempt(range, attempt, deadline).await;
        }
        let tag = tag.map_or(0, WriteTag::get);
        // The first request may only return a reading.
        for _ in 0..2 {
            let expires = self.leader_clocks.reached_at(to, deadline);
            let command = expires.map(|_| Box::new(command.clone()));
            let request = Request::Ladder(WriteProposal { command, expires, is_blind, tag });
            let timeout = deadline.saturating_duration_since(Instant::now());
            let Response::Ladder(response) =
                self.transport.request(to, range, request, timeout).await?
            else {
                return Err(unexpected());
            };
            let reading = (response.now.unwrap_or_default(), Instant::now());
            self.leader_clocks.readings.lock().insert(to, reading);
            if let Some(outcome) = response.outcome {
                return Ok(outcome);
            }
        }
        Err(EventualError::Peer("the attempt expired in transit".to_owned()))
    }

    /// Proposes a peer's attempt, unless it has expired or was meant for an earlier process.
    pub(crate) async fn handle_attempt(
        &self,
        range: RangeId,
        attempt: WriteProposal,
    ) -> Result<Response, EventualError> {
        let (incarnation, started) = (self.host.actor().start, self.leader_clocks.started);
        let expires = attempt.expires.filter(|it| it.incarnation == incarnation);
        let deadline = expires.and_then(|it| started.checked_add(Duration::from_micros(it.micros)));
        let mut outcome = None;
        if let (Some(command), Some(deadline)) = (attempt.command, deadline)
            && (Instant::now() < deadline
                || is_planted(Bug::TentativeAsPut)
                || is_planted(Bug::AttemptAfterFallback))
        {
            let tag = (attempt.tag != 0).then(|| WriteTag::new(attempt.tag));
            let attempt = LogAttempt { command: *command, is_blind: attempt.is_blind, tag };
            outcome = Some(self.decide_attempt(range, attempt, deadline).await?);
        }
        let micros = started.elapsed().as_micros() as u64;
        let now = Some(Uptime { incarnation, micros });
        Ok(Response::Ladder(LadderResponse { now, outcome }))
    }
}
