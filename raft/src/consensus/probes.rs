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
use openraft::raft::AppendEntriesRequest;
use quorate_types::NodeId;

use crate::consensus::network::Network;
use crate::consensus::types::{Consensus, LogId, Vote, log_id_term, vote_to_wire};

/// A probe is worth its round trip only if it can skip at least this many entries.
const SKIPPED_MIN: u64 = 32;
/// Maximum entries in a request that counts as a search step.
const STEP_ENTRIES_MAX: usize = 8;

/// The leader's vote at the time of the probe, and the entry that the follower has on disk, if any.
#[derive(Debug, Default)]
pub(super) struct ProbeResult(tokio::sync::Mutex<Option<(Vote, Option<LogId>)>>);

/// The last log IDs seen in this replica's most recent candidacy.
#[derive(Debug, Default)]
pub(super) struct Election {
    term: u64,
    own_last: Option<LogId>,
    voter_last: BTreeMap<NodeId, LogId>,
}

impl Election {
    /// Records that this replica is requesting votes.
    pub(super) fn record_candidacy(&mut self, term: u64, own_last: Option<LogId>) {
        if term > self.term {
            *self = Election { term, own_last, voter_last: BTreeMap::new() };
        }
    }

    /// Records the last log ID from a voter's response.
    pub(super) fn record_response(&mut self, node: NodeId, last: Option<LogId>) {
        self.voter_last.extend(last.map(|last| (node, last)));
    }

    /// The last entry that a follower probably shares with this replica, which won the election in `term`.
    fn likely_match(&self, term: u64, node: NodeId) -> Option<LogId> {
        let own_last = self.own_last.filter(|_| term == self.term)?;
        // Entries with the same term and index are identical in all logs.
        let is_same_term = |it: &&LogId| log_id_term(it) == log_id_term(&own_last);
        let theirs = self.voter_last.get(&node).filter(is_same_term);
        Some(theirs.map_or(own_last, |theirs| own_last.min(*theirs)))
    }
}

impl Network {
    /// Whether the follower is known to have all entries of a request, so that it need not be sent.
    pub(super) async fn follower_has_entries(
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
        let mut probed = self.probe.0.lock().await;
        if let Some((_, matched)) = probed.filter(|(vote, _)| *vote == request.vote) {
            return Ok(matched > Some(last));
        }
        // Only a step of the search starts a probe.
        if request.entries.is_empty() {
            return Ok(false);
        }
        let likely_match = self.replication.election.lock().likely_match(term, self.target);
        let Some(likely_match) = likely_match.filter(|it| it.index >= last.index + SKIPPED_MIN)
        else {
            return Ok(false);
        };
        let probe_request = AppendEntriesRequest {
            vote: request.vote,
            prev_log_id: Some(likely_match),
            entries: Vec::new(),
            leader_commit: request.leader_commit,
        };
        let is_matched = self.append(probe_request).await?.is_ok();
        *probed = Some((request.vote, is_matched.then_some(likely_match)));
        Ok(is_matched)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::types::log_id;

    #[test]
    fn probe_never_targets_an_entry_the_leader_lacks() {
        let (mut election, node) = (Election::default(), NodeId(2));
        election.record_candidacy(4, Some(log_id(3, 100)));
        assert_eq!(election.likely_match(4, node), Some(log_id(3, 100)));
        for (theirs, expected) in [((3, 90), 90), ((3, 110), 100), ((2, 95), 100)] {
            election.record_response(node, Some(log_id(theirs.0, theirs.1)));
            assert_eq!(election.likely_match(4, node), Some(log_id(3, expected)));
        }
        assert_eq!(election.likely_match(5, node), None);
    }
}
