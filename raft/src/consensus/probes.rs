//! Speeds up a new leader's search for each follower's match index.
//!
//! openraft does a binary search from the start of the log, one round trip per step: sixteen for a long log,
//! before anything can be committed. Followers usually have almost the whole log, so the leader probes once
//! for an entry near the end and answers the steps below it locally. By the Log Matching property, a follower
//! that has an entry has all earlier ones.
//!
//! Local answers cover only entries of earlier terms, so they commit nothing. Nor do they confirm leadership
//! for reads, which use their own round (`read_index`).

use std::collections::BTreeMap;

use openraft::errors::RPCError;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use quorate_types::NodeId;

use crate::consensus::network::Network;
use crate::consensus::types::{Consensus, LogId, Vote, log_id_term, vote_to_wire};

/// A probe is worth its round trip only if it can skip at least this many entries.
const SKIPPED_MIN: u64 = 32;
/// Maximum entries in a request that counts as a search step.
const STEP_ENTRIES_MAX: usize = 8;

/// The leader's vote at the time of the probe, and the entry that the follower has on disk, if any.
#[derive(Debug, Default)]
pub(super) struct Probed(tokio::sync::Mutex<Option<(Vote, Option<LogId>)>>);

/// The last log IDs seen in this replica's most recent candidacy.
#[derive(Debug, Default)]
pub(super) struct Election {
    term: u64,
    own: Option<LogId>,
    of_voters: BTreeMap<NodeId, LogId>,
}

impl Election {
    /// Records that this replica is requesting votes.
    pub(super) fn asks(&mut self, term: u64, own: Option<LogId>) {
        if term > self.term {
            *self = Election {
                term,
                own,
                of_voters: BTreeMap::new(),
            };
        }
    }

    /// Records the last log ID from a voter's response.
    pub(super) fn answered(&mut self, node: NodeId, last: Option<LogId>) {
        self.of_voters.extend(last.map(|last| (node, last)));
    }

    /// The last entry that a follower probably shares with this replica, which won the election in `term`.
    fn likely(&self, term: u64, node: NodeId) -> Option<LogId> {
        let own = self.own.filter(|_| term == self.term)?;
        // Entries with the same term and index are identical in all logs.
        let is_ours = |it: &&LogId| log_id_term(it) == log_id_term(&own);
        let theirs = self.of_voters.get(&node).filter(is_ours);
        Some(theirs.map_or(own, |theirs| own.min(*theirs)))
    }
}

impl Network {
    /// Whether the follower is known to have all entries of a request, so that it need not be sent.
    pub(super) async fn has_already(
        &self,
        request: &AppendEntriesRequest<Consensus>,
    ) -> Result<bool, RPCError<Consensus>> {
        let term = vote_to_wire(&request.vote).term;
        // Regular replication after the search must not wait here, so that its requests stay in order.
        let is_step =
            |last: &LogId| log_id_term(last) < term && request.entries.len() <= STEP_ENTRIES_MAX;
        let last = request.entries.last().map(|entry| entry.log_id);
        // Between two steps, openraft sends an empty request with the commit index for the entries matched so
        // far.
        let Some(last) = last.or(request.prev_log_id).filter(is_step) else {
            return Ok(false);
        };
        let mut probed = self.probed.0.lock().await;
        if let Some((_, had)) = probed.filter(|(vote, _)| *vote == request.vote) {
            return Ok(had > Some(last));
        }
        // A heartbeat is empty too, and must reach the follower.
        if request.entries.is_empty() {
            return Ok(false);
        }
        let likely = self.acknowledged.election.lock().likely(term, self.target);
        let Some(likely) = likely.filter(|it| it.index >= last.index + SKIPPED_MIN) else {
            return Ok(false);
        };
        let question = AppendEntriesRequest {
            vote: request.vote,
            prev_log_id: Some(likely),
            entries: Vec::new(),
            leader_commit: request.leader_commit,
        };
        let has = matches!(self.append(question).await?, AppendEntriesResponse::Success);
        *probed = Some((request.vote, has.then_some(likely)));
        Ok(has)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::types::log_id;

    #[test]
    fn a_follower_is_asked_for_no_entry_that_the_leader_may_lack() {
        let (mut election, node) = (Election::default(), NodeId(2));
        election.asks(4, Some(log_id(3, 100)));
        assert_eq!(election.likely(4, node), Some(log_id(3, 100)));
        for (theirs, asked) in [((3, 90), 90), ((3, 110), 100), ((2, 95), 100)] {
            election.answered(node, Some(log_id(theirs.0, theirs.1)));
            assert_eq!(election.likely(4, node), Some(log_id(3, asked)));
        }
        assert_eq!(election.likely(5, node), None);
    }
}
