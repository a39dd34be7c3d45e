//! Eventual requests of a majority that the log serves alone.
//!
//! They must still overlap the majority writes that were stored in overlays while the log was unavailable. So each
//! Raft response carries its sender's *overlay mark*, and any two majorities share a node. In the other direction,
//! a replica that has lost its leader shows the majority writes in its unapplied entries.
//!
//! Not here: when requests take this path, and the overlays (`quorate_eventual`).

use bytes::Bytes;
use openraft::EntryPayload;
use quorate_proto::internal::{Command, command::Operation};
use quorate_storage::engine::Position;
use quorate_storage::log::LogError;
use quorate_types::causal::{Delta, MARK_UNABSORBED};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{ClientId, NodeId, RequestId, Timestamp};
use tokio::time::Instant;

use crate::consensus::types::decode_entry;
use crate::group::{CommittedProposal, Group, ReadError};

/// Most bytes of entries that one call of [`Group::unapplied_majority_writes`] reads.
const TAIL_PAGE_BYTES: u64 = 256 << 10;

/// The leader's state from which a majority write has taken its context.
#[derive(Clone, Copy, Debug)]
pub struct ContextPoint {
    term: u64,
    applied_index: u64,
}

/// The majority writes in some unapplied entries.
#[derive(Debug, Default)]
pub struct TailPage {
    /// The encoded key and deltas of each.
    pub writes: Vec<(Bytes, Vec<Bytes>)>,
    /// The last entry that was read; `None`: no entry was left.
    pub last: Option<Position>,
}

impl Group {
    /// This node's overlay mark.
    pub(crate) fn overlay_mark(&self) -> u64 {
        self.shared.overlay.mark(self.range)
    }

    /// Like [`Group::read_barrier_for_key`]. Returns the nodes that confirmed the leader, if this replica has now also
    /// applied all majority writes in their overlays.
    ///
    /// # Errors
    /// As [`Group::read_barrier`].
    pub async fn read_barrier_with_overlays(
        &self,
        key: &[u8],
        deadline: Instant,
    ) -> Result<Option<Vec<NodeId>>, ReadError> {
        self.wake();
        let mut barrier = self.read_rounds.join_until(deadline).await?;
        barrier.witnesses.add(self.node, self.overlay_mark());
        let mut at = self.await_applied(barrier, deadline).await?;
        let mark = barrier.witnesses.mark;
        if mark != MARK_UNABSORBED && at.index < mark && !is_planted(Bug::OverlayMarkAsBit) {
            at = Box::pin(self.wait_applied_until(|at| at.index >= mark, deadline)).await?;
        }
        self.await_transactions(Some(key), at, deadline).await?;
        Ok((mark != MARK_UNABSORBED).then(|| barrier.witnesses.nodes().collect()))
    }

    /// Whether the replicas that are likely to commit the next entry have reported no unabsorbed majority write.
    pub fn are_overlays_absorbed(&self) -> bool {
        self.overlay_mark() != MARK_UNABSORBED && self.replication.are_marks_finite()
    }

    /// Prepares an `Update` with `is_majority_write` for its proposal. If it replaces all committed values, its delta
    /// gets their dots, so that it also replaces them on a replica that shows it before applying it. Unapplied entries
    /// do not count: they may be lost, and their writes ordered differently.
    ///
    /// Returns `None` unless this replica is the leader, and has applied the writes of all earlier leaders.
    pub fn add_committed_context(&self, command: &mut Command) -> Option<ContextPoint> {
        let (term, applied) = (self.leader_term()?, self.applied());
        let Some(Operation::Update(update)) = &mut command.operation else { return None };
        if applied.term != term && !is_planted(Bug::ContextBeforeOwnEntry) {
            return None;
        }
        let point = ContextPoint { term, applied_index: applied.index };
        let id = RequestId { client: ClientId(command.client), sequence: command.sequence };
        let machine = self.shared.machine.lock();
        if command.client != 0 && !machine.is_new_request(id, Timestamp(command.first_tried)) {
            update.is_majority_write = false;
            return Some(point);
        }
        if update.seen.is_some() || update.is_retry || is_planted(Bug::NoLeaderContext) {
            return Some(point);
        }
        let seen = machine.causal().seen(machine.last_revision(), &update.key);
        drop(machine);
        let encoded = update.deltas.last_mut()?;
        let mut delta = Delta::decode(encoded).ok()?;
        if !seen.contains(delta.dot) && !seen.is_subset(&delta.context) {
            delta.context.union(&seen);
            *encoded = delta.encode();
        }
        Some(point)
    }

    /// Whether a replica that has committed a majority write may hold an earlier one that its context lacks.
    pub fn may_have_missed_write(&self, point: ContextPoint, entry: &CommittedProposal) -> bool {
        let marks = entry.followers.iter().map(|node| self.replication.overlay_mark_of(*node));
        let covered = if is_planted(Bug::OverlayMarkAsBit) {
            MARK_UNABSORBED - 1
        } else {
            point.applied_index
        };
        self.applied().term != point.term
            || marks.chain([self.overlay_mark()]).any(|mark| mark > covered)
    }

    /// Reads the next unapplied entries after `after`, or from the first one if the log no longer has `after`.
    ///
    /// # Errors
    /// [`LogError`] if the WAL cannot be read.
    pub fn unapplied_majority_writes(&self, after: Option<Position>) -> Result<TailPage, LogError> {
        let log = self.read_rounds.log();
        let is_in_log = |at: &Position| log.log_id(at.index).is_some_and(|id| id.term == at.term);
        let first = after.filter(is_in_log).map_or(0, |at| at.index).max(self.applied().index) + 1;
        let first = first.max(log.first_index().unwrap_or(first));
        let end = log.last().map_or(0, |last| last.index + 1);
        let mut page = TailPage::default();
        if first >= end {
            return Ok(page);
        }
        for entry in log.read(first..end, TAIL_PAGE_BYTES)? {
            page.last = Some(Position { term: entry.term, index: entry.index });
            // An entry that does not decode stops the replica when it is applied.
            if let Ok(entry) = decode_entry(entry.term, entry.index, entry.payload)
                && let EntryPayload::Normal(bytes) = entry.payload
                && let Ok(Command { operation: Some(Operation::Update(update)), .. }) =
                    bytes.decode()
                && update.is_majority_write
            {
                page.writes.push((update.key, update.deltas));
            }
        }
        Ok(page)
    }
}
