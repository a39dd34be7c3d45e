//! Detects a leader whose log conflicts with entries that this replica knows to be committed. One of the two
//! logs is wrong, and Raft cannot repair that: openraft assumes that committed entries match and does not
//! compare them. The replica therefore stops, keeps its data and raises an alarm.

use quorate_proto::internal as wire;
use quorate_storage::log::GroupLog;
use quorate_types::NodeId;

/// A committed local entry for which the leader has a different term at the same index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the committed entry at index {index} has term {here} on this replica, but term {there} on \
     leader {leader}"
)]
pub(crate) struct Contradiction {
    pub(crate) leader: NodeId,
    pub(crate) index: u64,
    pub(crate) here: u64,
    pub(crate) there: u64,
}

impl Contradiction {
    /// Checks an AppendEntries request against the local log.
    ///
    /// By the Leader Completeness property, a leader has every entry committed in its term or earlier.
    /// Requests from a term older than this replica's are not checked: Raft rejects them.
    pub(crate) fn find(
        log: &GroupLog,
        leader: NodeId,
        append: &wire::AppendRequest,
    ) -> Option<Contradiction> {
        // Read the commit index before the vote, so that it was committed no later than the vote's term.
        let committed = log.committed()?;
        let claims = append.previous.iter().copied();
        let entries = append.entries.iter().map(|entry| wire::LogId {
            term: entry.term,
            index: entry.index,
        });
        let mut claims = claims
            .chain(entries)
            .take_while(|claim| claim.index <= committed.index)
            .peekable();
        claims.peek()?;
        let term = append.vote.unwrap_or_default().term;
        if log.vote().is_some_and(|vote| term < vote.term) {
            return None;
        }
        claims.find_map(|claim| {
            let here = log.log_id(claim.index)?;
            (here.term != claim.term).then_some(Contradiction {
                leader,
                index: claim.index,
                here: here.term,
                there: claim.term,
            })
        })
    }
}
