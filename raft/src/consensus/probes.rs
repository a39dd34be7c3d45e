//! A new leader finds out how much of its log a follower has.
//!
//! openraft searches by halves from the log's beginning, a round trip for each step: sixteen of them in a long
//! log, before anything is committed. But followers have nearly all. So the follower is asked once for an entry
//! near the end, and the steps below that one are answered here: who has an entry has all before it.
//!
//! These answers are of earlier terms' entries alone, so they commit nothing. Nor do they confirm a leader to a read,
//! which has a round of its own (`read_index`).

use std::collections::BTreeMap;

use openraft::errors::RPCError;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use quorate_types::NodeId;

use crate::consensus::network::Network;
use crate::consensus::types::{Consensus, LogId, Vote, log_id_term, vote_to_wire};

/// The question is worth its round trip where it may save the search through so many entries.
const SKIPPED_MIN: u64 = 32;
/// A step of the search carries no more.
const STEP_ENTRIES_MAX: usize = 8;

/// What a follower has answered to which leader: an entry that it has on disk, or none.
#[derive(Debug, Default)]
pub(super) struct Probed(tokio::sync::Mutex<Option<(Vote, Option<LogId>)>>);

/// Where logs ended when this replica last asked for votes.
#[derive(Debug, Default)]
pub(super) struct Election {
    term: u64,
    own: Option<LogId>,
    of_voters: BTreeMap<NodeId, LogId>,
}

impl Election {
    /// This replica asks for votes.
    pub(super) fn asks(&mut self, term: u64, own: Option<LogId>) {
        if term > self.term {
            *self = Election {
                term,
                own,
                of_voters: BTreeMap::new(),
            };
        }
    }

    /// A voter has answered.
    pub(super) fn answered(&mut self, node: NodeId, last: Option<LogId>) {
        self.of_voters.extend(last.map(|last| (node, last)));
    }

    /// The last entry that a follower is likely to have, of the log of who has won it in `term`.
    fn likely(&self, term: u64, node: NodeId) -> Option<LogId> {
        let own = self.own.filter(|_| term == self.term)?;
        // Of one term all logs have the same entries.
        let is_ours = |it: &&LogId| log_id_term(it) == log_id_term(&own);
        let theirs = self.of_voters.get(&node).filter(is_ours);
        Some(theirs.map_or(own, |theirs| own.min(*theirs)))
    }
}

impl Network {
    /// Whether the follower is known to have all entries of a request, which need not be sent then.
    pub(super) async fn has_already(
        &self,
        request: &AppendEntriesRequest<Consensus>,
    ) -> Result<bool, RPCError<Consensus>> {
        let term = vote_to_wire(&request.vote).term;
        // The stream that follows the search does not wait here: it is to arrive in order.
        let is_step =
            |last: &LogId| log_id_term(last) < term && request.entries.len() <= STEP_ENTRIES_MAX;
        let last = request.entries.last().map(|entry| entry.log_id);
        // Between two steps comes a request without entries, which tells what is committed of those found so far.
        let Some(last) = last.or(request.prev_log_id).filter(is_step) else {
            return Ok(false);
        };
        let mut probed = self.probed.0.lock().await;
        if let Some((_, had)) = probed.filter(|(vote, _)| *vote == request.vote) {
            return Ok(had > Some(last));
        }
        // A heartbeat has none either, and goes all the way.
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
