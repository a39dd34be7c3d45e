//! Detects a leader whose log conflicts with entries that this replica knows to be committed. One of the two
//! logs is wrong, and Raft cannot repair that: openraft assumes that committed entries match and does not
//! compare them. The replica therefore stops, keeps its data and raises an alarm.

use quorate_proto::internal as wire;
use quorate_storage::log::GroupLog;
use quorate_types::NodeId;

/// A committed local entry for which the leader has a different term at the same index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the committed entry at index {index} has term {local_term} on this replica, but term {leader_term} on \
     leader {leader}"
)]
pub(crate) struct LogConflict {
    pub(crate) leader: NodeId,
    pub(crate) index: u64,
    pub(crate) local_term: u64,
    pub(crate) leader_term: u64,
}

impl LogConflict {
    /// Checks an AppendEntries request against the local log.
    ///
    /// By the Leader Completeness property, a leader has every entry committed in its term or earlier.
    /// Requests from a term older than this replica's are not checked: Raft rejects them.
    pub(crate) fn find(
        log: &GroupLog,
        leader: NodeId,
        append: &wire::AppendRequest,
    ) -> Option<LogConflict> {
        // Read the commit index before the vote, so that it was committed no later than the vote's term.
        let committed = log.committed()?;
        let leader_ids = append.previous.iter().copied();
        let entries =
            append.entries.iter().map(|entry| wire::LogId { term: entry.term, index: entry.index });
        let mut leader_ids = leader_ids
            .chain(entries)
            .take_while(|leader_id| leader_id.index <= committed.index)
            .peekable();
        leader_ids.peek()?;
        let term = append.vote.unwrap_or_default().term;
        if log.vote().is_some_and(|vote| term < vote.term) {
            return None;
        }
        leader_ids.find_map(|leader_id| {
            let local = log.log_id(leader_id.index)?;
            (local.term != leader_id.term).then_some(LogConflict {
                leader,
                index: leader_id.index,
                local_term: local.term,
                leader_term: leader_id.term,
            })
        })
    }
}
