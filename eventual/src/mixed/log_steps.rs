//! The steps in which a request or a repair waits for a range's log. None waits for a log that is unreachable or
//! slow: the caller continues without it.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quorate_types::RangeId;
use quorate_types::causal::{Actor, KeyState};
use quorate_types::planted::{Bug, is_planted};
use tokio::time::Instant;

use crate::dependencies::Proposal;
use crate::dependencies::RangePlacement;
use crate::error::EventualError;
use crate::mixed::RaftLogs;
use crate::mixed::propose::differs;
use crate::replica::Replica;
use crate::request::{AppliedWrite, WriteRequest};
use crate::timing::RECHECK_INTERVAL;

/// Maximum wait for the local committed state to be durable as far as a peer's was.
const LOG_TIMEOUT: Duration = Duration::from_secs(2);

impl RaftLogs {
    /// Whether the range's log can be expected to respond. An election is waited for only if no primary has
    /// failed, as after a split or a leadership transfer.
    pub(crate) fn is_reachable(&self, range: RangeId, placement: &RangePlacement) -> bool {
        self.host.has_majority(placement)
            && match self.host.committed_state.leader(range) {
                Some(leader) => self.host.can_reach(leader),
                None => self.host.can_reach_all(&placement.holders.primaries),
            }
    }

    /// Whether a range is served, and its log can be expected to respond.
    pub(crate) fn is_log_reachable(&self, range: RangeId) -> bool {
        self.host.placements.place(range).is_some_and(|it| self.is_reachable(range, &it))
    }

    /// Runs a step that needs a log which was reachable a moment ago, for as long as it stays so.
    pub(crate) async fn while_reachable<T>(
        &self,
        range: RangeId,
        step: impl Future<Output = T>,
    ) -> Option<T> {
        let mut step = std::pin::pin!(step);
        loop {
            match tokio::time::timeout(RECHECK_INTERVAL, &mut step).await {
                Ok(result) => return Some(result),
                Err(_) if self.is_log_reachable(range) => {}
                Err(_) => return None,
            }
        }
    }

    /// Runs a step that needs the range's log, if and while the log is reachable. Returns whether it succeeded.
    async fn while_log_reachable(&self, range: RangeId, step: impl Future<Output = bool>) -> bool {
        self.is_log_reachable(range) && self.while_reachable(range, step).await == Some(true)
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
        let step = self.host.committed_state.catch_up(range, key, Instant::now() + timeout);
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
            match self.host.placements.range_of(&request.key) {
                Some(successor) if successor != range => range = successor,
                Some(_) | None => return false,
            }
        }
    }

    /// Commits the collected states that are new to the log. Returns whether there were any.
    pub(crate) async fn commit_fence(
        &self,
        range: RangeId,
        collected_states: BTreeMap<Bytes, KeyState>,
        deadline: Instant,
    ) -> Result<bool, EventualError> {
        let mut items = Vec::new();
        for (key, state) in collected_states {
            let committed = self.host.committed_state.committed(range, &key)?;
            if committed.is_none_or(|(committed, _)| has_uncommitted_writes(&state, &committed)) {
                items.push((key, state.encode()));
            }
        }
        let found = !items.is_empty();
        metrics::counter!("quorate_fences_absorbed_total").increment(items.len() as u64);
        for items in self.split_into_entries(range, items)? {
            let proposal = Proposal::Absorb { items, base: None };
            if self.propose(range, &proposal, deadline).await.is_err() {
                let reason = "no majority committed the fence in time".to_owned();
                return Err(EventualError::NotCommitted { range, reason });
            }
        }
        Ok(found)
    }

    /// Waits until the committed state on this disk is as new as the peer's, and as this node's was when keys
    /// were compared; returns false on timeout. A key without a row on one side was not compared, so the
    /// clock is valid for it only together with that state.
    pub(crate) async fn wait_for_durable_log(
        &self,
        replica: &Replica,
        peer_committed: u64,
    ) -> bool {
        if !replica.has_log() || is_planted(Bug::ClockWithoutLog) {
            return true;
        }
        let range = replica.range;
        let (applied, _) = self.host.committed_state.applied_and_durable(range);
        let needed = applied.max(peer_committed);
        let until = Instant::now() + LOG_TIMEOUT;
        loop {
            let (_, durable) = self.host.committed_state.applied_and_durable(range);
            if durable >= needed {
                return true;
            }
            if Instant::now() >= until {
                return false;
            }
            self.host.committed_state.flush(range).await;
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
    }
}

/// Whether a view has tentative writes of the key that the log does not know.
fn has_uncommitted_writes(view: &KeyState, committed: &KeyState) -> bool {
    let tentative = view.context().without_actor(Actor::LOG);
    differs(view, committed) || !tentative.is_subset(committed.context())
}
