//! Proposals to the Raft log of a `mixed` range, forwarded to its leader, and checks whether a key's view is
//! committed.
//!
//! Not here: the log, which is reached through `dependencies::CommittedState`, fences (`fence`), and ladders
//! (`coordinator::write::proposal`).

use std::time::Duration;

use quorate_proto::internal as wire;
use quorate_proto::internal::{
    Committed, Decide, eventual_request::Request, eventual_response::Response,
};
use quorate_types::causal::{Actor, KeyState};
use quorate_types::{NodeId, RangeId, Revision};
use tokio::time::Instant;

use crate::dependencies::{Proposal, RangePlacement};
use crate::error::{EventualError, unexpected};
use crate::mixed::RaftLogs;
use bytes::Bytes;

/// Pause before a failed proposal is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(5);

/// Why a strong rung is skipped if its prerequisites are too large. Absorption commits them soon after.
pub(crate) const TOO_LARGE: &str = "the key has too much uncommitted data for one log entry";

/// Why a strong rung was not met.
pub(crate) enum ProposeError {
    /// No majority of primaries is reachable, so nothing was proposed.
    NoMajority,
    /// It was proposed and may still be committed.
    TimedOut,
}

impl ProposeError {
    /// The reason in a receipt.
    pub(crate) fn reason(&self) -> &'static str {
        match self {
            Self::NoMajority => "no majority in reach",
            Self::TimedOut => "not committed in time",
        }
    }
}

impl RaftLogs {
    /// Commits a proposal through the range's leader, retrying until `deadline`.
    pub(crate) async fn propose(
        &self,
        range: RangeId,
        proposal: &Proposal,
        deadline: Instant,
    ) -> Result<Revision, ProposeError> {
        let placement = self.host.placement(range).map_err(|_| ProposeError::NoMajority)?;
        let ask = |to| self.propose_at(to, range, proposal, deadline);
        self.ask_leader(range, &placement, deadline, ask).await
    }

    /// Calls `ask` with the presumed leader until it succeeds, or until `deadline`.
    pub(crate) async fn ask_leader<T, Asked: Future<Output = Result<T, EventualError>>>(
        &self,
        range: RangeId,
        placement: &RangePlacement,
        deadline: Instant,
        ask: impl Fn(NodeId) -> Asked,
    ) -> Result<T, ProposeError> {
        if !self.host.has_majority(placement) {
            return Err(ProposeError::NoMajority);
        }
        let attempts = async {
            let mut attempt = 0;
            // The log of a range that has ended commits nothing more.
            while self.host.placements.place(range).is_some() && Instant::now() < deadline {
                let to = self.next_proposal_target(range, placement, attempt);
                attempt += 1;
                match ask(to).await {
                    Ok(result) => return Some(result),
                    Err(error) => tracing::debug!(%range, %error, "failed to commit proposal"),
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            None
        };
        let committed = tokio::time::timeout_at(deadline, attempts).await;
        committed.ok().flatten().ok_or(ProposeError::TimedOut)
    }

    /// The node to try next: the known leader on even turns, otherwise the replicas in rotation.
    fn next_proposal_target(
        &self,
        range: RangeId,
        placement: &RangePlacement,
        attempt: usize,
    ) -> NodeId {
        // A replica that is leaving may still be the leader.
        let replicas = placement.holders.primaries.iter().chain(&placement.leaving);
        let guessed = replicas.cycle().nth(attempt).copied();
        let leader = self.host.committed_state.leader(range);
        // A leader that failed to commit may have been deposed without this node's knowledge.
        let leader = leader.filter(|_| attempt.is_multiple_of(2));
        leader.or(guessed).unwrap_or(self.host.node)
    }

    async fn propose_at(
        &self,
        to: NodeId,
        range: RangeId,
        proposal: &Proposal,
        deadline: Instant,
    ) -> Result<Revision, EventualError> {
        if to == self.host.node {
            let committed = self.host.committed_state.decide(range, proposal.clone(), deadline);
            return committed.await;
        }
        let remaining = deadline.saturating_duration_since(Instant::now());
        let timeout_ms = u32::try_from(remaining.as_millis()).unwrap_or(u32::MAX);
        let request = Request::Decide(to_wire(proposal, timeout_ms));
        match self.transport.request(to, range, request, remaining).await? {
            Response::Committed(committed) => Ok(Revision(committed.revision)),
            _ => Err(unexpected()),
        }
    }

    /// Proposes on behalf of a peer, if this node is the leader.
    pub(crate) async fn handle_proposal(
        &self,
        range: RangeId,
        decide: Decide,
    ) -> Result<Response, EventualError> {
        let deadline = Instant::now() + Duration::from_millis(u64::from(decide.timeout_ms));
        let proposal = from_wire(decide);
        let revision = self.host.committed_state.decide(range, proposal, deadline).await?;
        let revision = revision.0;
        Ok(Response::Committed(Committed { revision }))
    }
}

/// Whether a view has a value that the log does not know, or has replaced a value that is live in the log.
pub(crate) fn differs(view: &KeyState, committed: &KeyState) -> bool {
    // A dot issued by the log is committed, even if it has not been applied here yet.
    let uncommitted =
        view.live().any(|(dot, _)| dot.actor != Actor::LOG && !committed.context().contains(*dot));
    let replaced =
        committed.live().any(|(dot, _)| view.context().contains(*dot) && !view.is_live(*dot));
    uncommitted || replaced
}

fn to_wire(proposal: &Proposal, timeout_ms: u32) -> Decide {
    let (items, dots) = match proposal.clone() {
        Proposal::Tentative { key, deltas } => {
            return Decide { key, deltas, timeout_ms, ..Decide::default() };
        }
        // Neither a base nor a horizon is sent: only the leader proposes them, from its own state.
        Proposal::Absorb { items, .. } => (items, Bytes::new()),
        Proposal::DropTombstones { .. } => Default::default(),
        Proposal::Writes { items, dots } => (items, dots),
    };
    let states = items.into_iter().map(|(key, state)| wire::KeyState { key, state });
    Decide { states: states.collect(), dots, timeout_ms, ..Decide::default() }
}

fn from_wire(decide: Decide) -> Proposal {
    let items: Vec<_> = decide.states.into_iter().map(|it| (it.key, it.state)).collect();
    if !decide.dots.is_empty() {
        Proposal::Writes { items, dots: decide.dots }
    } else if items.is_empty() {
        Proposal::Tentative { key: decide.key, deltas: decide.deltas }
    } else {
        Proposal::Absorb { items, base: None }
    }
}
