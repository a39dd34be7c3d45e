//! Makes overlapping levels behave like one copy.
//!
//! - A write of several copies first reads as many primaries, and replaces what they have. Reading afterwards
//!   would let two concurrent puts erase each other.
//! - In a `mixed` range, a read of a majority also catches up with the log (ReadIndex), and a write of a majority
//!   also waits until the log has it. Linearizable requests therefore need no extra step.
//!
//! None of this may cost availability. Each step is skipped if its nodes are unreachable, and abandoned if they
//! are slow. The request then reports a [`Fallback`]. Only `strict` levels insist on their primaries.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_types::causal::{KeyState, Update};
use quorate_types::{Copies, NodeId, RangeId};
use tokio::time::Instant;

use super::local::AppliedWrite;
use super::read::{ReadOperation, ReadRequest, SessionRequirement};
use super::{FeasibleRung, WriteRequest};
use crate::dependencies::{Proposal, RangePlacement};
use crate::error::EventualError;
use crate::node::{EventualNode, Inner};

/// Longest wait of one step for nodes that are reachable, among near nodes.
const STEP_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a write waits for the state of a flapping primary if a stand-in can take its copy.
const FLAPPING_TIMEOUT: Duration = Duration::from_millis(4);
/// Interval at which a waiting step checks whether its nodes are still reachable.
pub(crate) const REACHABILITY_INTERVAL: Duration = Duration::from_millis(20);

/// Why a request may have missed an earlier write, or may be missed by a later request, at an overlapping level.
/// Of several, a receipt reports the greatest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fallback {
    /// The range's leader did not respond. Eventual quorums still overlap each other.
    Leader,
    /// A retry kept values that were written since its first attempt, or could not ask all nodes for that attempt.
    Retry,
    /// Fewer primaries responded than the level requires.
    Primaries,
}

impl Fallback {
    /// The inverse of [`Fallback::as_str`].
    pub(crate) fn from_name(name: &str) -> Option<Fallback> {
        [Self::Primaries, Self::Retry, Self::Leader].into_iter().find(|it| it.as_str() == name)
    }

    /// Its name in receipts.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Primaries => "primaries",
            Self::Retry => "retry",
            Self::Leader => "leader",
        }
    }
}

/// What a write has learned about its key from other replicas.
#[derive(Default)]
pub(crate) struct CollectedState {
    pub(crate) state: KeyState,
    /// How many primaries responded; `None` if the write needs none.
    pub(crate) primaries: Option<usize>,
    /// Whether the write tried to catch up with the log, and failed.
    pub(crate) is_behind_log: bool,
}

impl CollectedState {
    /// Whether the write has read what a level of `required` copies must replace.
    pub(crate) fn has_primaries(&self, required: usize) -> bool {
        self.primaries.is_none_or(|responded| responded >= required)
    }

    /// Why a write of `required` copies that is planned from this state may not replace all earlier writes.
    pub(crate) fn fallback(&self, required: usize) -> Option<Fallback> {
        if self.has_primaries(required) {
            self.is_behind_log.then_some(Fallback::Leader)
        } else {
            Some(Fallback::Primaries)
        }
    }
}

impl RangePlacement {
    /// Whether a level overlaps `linearizable`: it needs a majority of the primaries, in any region.
    pub(crate) fn overlaps_log(&self, copies: Copies) -> bool {
        let is_majority = |required: usize| required * 2 > self.holders.primaries.len();
        self.has_log
            && copies != Copies::One
            && !copies.is_local()
            && self.holders.required_copies(copies).is_ok_and(is_majority)
    }
}

impl Inner {
    /// How long one step may take. It leaves two thirds of the time until `deadline` to the later steps.
    pub(crate) fn step_timeout(&self, placement: &RangePlacement, deadline: Instant) -> Duration {
        self.step_timeout_max(placement).min(deadline.saturating_duration_since(Instant::now()) / 3)
    }

    /// How long one step may take in a request with enough time.
    pub(crate) fn step_timeout_max(&self, placement: &RangePlacement) -> Duration {
        let distances = placement.holders.primaries.iter().map(|node| self.peers.distance(*node));
        STEP_TIMEOUT + 2 * distances.max().unwrap_or_default()
    }

    /// Whether the range's log can be expected to respond. An election is waited for only if no primary has
    /// failed, as after a split or a leadership transfer.
    fn is_log_reachable(&self, range: RangeId) -> bool {
        let Some(placement) = self.placements.place(range) else {
            return false;
        };
        let is_reachable = |node: &NodeId| self.can_reach(*node);
        self.has_majority(&placement)
            && match self.committed_state.leader(range) {
                Some(leader) => is_reachable(&leader),
                None => placement.holders.primaries.iter().all(is_reachable),
            }
    }

    /// Runs a step that needs the range's log, for as long as the log is reachable. Returns whether it succeeded.
    async fn while_log_reachable(&self, range: RangeId, step: impl Future<Output = bool>) -> bool {
        let mut step = std::pin::pin!(step);
        while self.is_log_reachable(range) {
            if let Ok(has_succeeded) = tokio::time::timeout(REACHABILITY_INTERVAL, &mut step).await
            {
                return has_succeeded;
            }
        }
        false
    }

    /// Tries to apply everything that is committed, for `key` or for the whole range. Returns whether it did.
    pub(crate) async fn catch_up_with_log(
        &self,
        range: RangeId,
        key: Option<&[u8]>,
        timeout: Duration,
    ) -> bool {
        if timeout.is_zero() {
            return false;
        }
        let step = self.committed_state.catch_up(range, key, Instant::now() + timeout);
        self.while_log_reachable(range, step).await
    }

    /// Tries to commit a write that this node has stored. Returns whether the log has it.
    pub(crate) async fn commit_stored(
        &self,
        request: &WriteRequest,
        applied: &AppliedWrite,
        deadline: Instant,
    ) -> bool {
        let mut range = request.range;
        loop {
            let key = request.key.clone();
            let step = async {
                // The prerequisites of a retry may be known only to its first coordinator.
                if applied.replayed || !applied.record.fits_log_entry() {
                    let states = BTreeMap::from([(key, applied.state.clone())]);
                    return Box::pin(self.commit_fence(range, states, deadline)).await.is_ok();
                }
                let deltas = applied.record.log_deltas();
                self.propose(range, &Proposal::Tentative { key, deltas }, deadline).await.is_ok()
            };
            if self.while_log_reachable(range, step).await {
                return true;
            }
            match self.placements.range_of(&request.key) {
                Some(successor) if successor != range => range = successor,
                Some(_) | None => return false,
            }
        }
    }
}

/// Adapts rungs to the current number of primaries. Returns the most copies that one of them requires.
pub(super) fn recount(
    rungs: &mut [FeasibleRung],
    placement: &RangePlacement,
) -> Result<usize, EventualError> {
    for rung in &mut *rungs {
        rung.required = placement.holders.required_copies(rung.copies)?;
    }
    Ok(rungs.iter().map(|rung| rung.required).max().unwrap_or(1))
}

impl FeasibleRung {
    /// Whether the coordinator's own view is not enough. Even the only primary may have to wait for a transaction.
    fn reads_first(&self, placement: &RangePlacement) -> bool {
        self.required > 1 || placement.overlaps_log(self.copies)
    }
}

impl WriteRequest {
    /// Whether it is a client's write, and not a copy that a link makes.
    pub(crate) fn is_from_client(&self) -> bool {
        !matches!(self.update, Update::Linked(_) | Update::Assigned(_))
    }

    /// Whether the write must read its key before it is planned. Even with a context, an update can replace only
    /// the parts that its coordinator knows. A coordinator that is becoming a primary, or has just ceased to be one,
    /// may lack a write at `all`.
    pub(super) fn must_collect(
        &self,
        placement: &RangePlacement,
        rungs: &[FeasibleRung],
        is_changing_role: bool,
    ) -> bool {
        let is_whole_key = matches!(self.update, Update::Put(_) | Update::Delete);
        let is_ladder = !self.strong.is_empty();
        self.is_from_client()
            && (self.seen.is_none() || !is_whole_key)
            && (is_ladder
                || is_changing_role
                || rungs.iter().any(|rung| rung.reads_first(placement)))
    }
}

impl EventualNode {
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
        let (inner, range, started) = (&self.inner, request.range, Instant::now());
        let mut collected = self.read_primaries(request, placement, rungs).await?;
        let mut required = recount(rungs, &*inner.placement(range)?)?;
        while required > 1
            && !collected.has_primaries(required)
            && inner.await_takeover(range, started, request.first_deadline()).await
        {
            let placement = inner.placement(range)?;
            recount(rungs, &placement)?;
            collected = self.read_primaries(request, &placement, rungs).await?;
            required = recount(rungs, &*inner.placement(range)?)?;
        }
        let responded = collected.primaries.unwrap_or_default();
        rungs.retain(|rung| !rung.strict || rung.required <= responded.max(1));
        if rungs.is_empty() && request.strong.is_empty() {
            return Err(EventualError::TooFewResponses { range, required, responded });
        }
        Ok(collected)
    }

    /// One attempt of [`EventualNode::collect_state`].
    async fn read_primaries(
        &self,
        request: &WriteRequest,
        placement: &RangePlacement,
        rungs: &[FeasibleRung],
    ) -> Result<CollectedState, EventualError> {
        let (inner, now) = (&self.inner, Instant::now());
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
            None => inner.step_timeout(placement, request.first_deadline()),
        };
        let read = ReadRequest {
            range: request.range,
            key: request.key.clone(),
            copies,
            strict: true,
            wanted: SessionRequirement::default(),
            deadline: largest
                .filter(|rung| rung.strict)
                .map_or(now + timeout, |rung| rung.deadline),
        };
        let needs_log = !request.strong.is_empty() || placement.overlaps_log(copies);
        let mut reading = ReadOperation::begin(inner, &read)?;
        reading.write = request.identity(placement);
        let targets = inner.targets(&placement.holders);
        let is_sloppy = largest.is_some_and(|rung| !rung.strict && !rung.copies.is_local());
        let optional = if is_sloppy { targets.flapping.min(targets.stand_ins.len()) } else { 0 };
        let reachable = reading.reachable();
        let steady = required.min(reachable.saturating_sub(optional));
        let is_behind_log =
            reading.query(steady, needs_log.then_some(timeout), read.deadline).await?;
        if optional > 0 {
            let deadline = read.deadline.min(Instant::now() + FLAPPING_TIMEOUT);
            reading.query(required.min(reachable), None, deadline).await?;
        }
        let responded = reading.primaries();
        // This node has no replica, and does not know yet that the range has ended.
        if reading.refusals >= placement.holders.primaries.len() && !request.strong.is_empty() {
            return Err(EventualError::NoRange(request.range));
        }
        Ok(CollectedState {
            state: reading.joined().unwrap_or_default(),
            primaries: Some(responded),
            is_behind_log,
        })
    }
}
