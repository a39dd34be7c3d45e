//! Opens a replica: loads its rows from the table, replays the WAL entries that the table lacks, and then
//! builds the Merkle tree in the background.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use quorate_storage::disk::DiskMutex;
use quorate_storage::engine::{Engine, Position};
use quorate_storage::log::{LogId, NodeLog};
use quorate_types::RangeId;
use quorate_types::causal::MARK_UNABSORBED;
use quorate_types::causal::{Actor, Clock, Dots, Record, UnsettledKeys};
use quorate_types::expiry_clock::ExpirySweep;

use super::append_buffer::AppendBuffer;
use super::dot_counter::DotCounter;
use super::in_transit::{InTransit, TransitBudget};
use super::overlay::Overlay;
use super::visible::VisibleWindow;
use super::{META_CLOCK, META_COPY, META_FILLED, Replica, State, record_hash};
use crate::dependencies::CommittedState;
use crate::error::EventualError;
use crate::replica::hints::Hints;
use crate::replica::log_entry::{Hint, Reassembly, Step};
use crate::replica::rows::{RowKeys, store_id};
use crate::replica::tree::HashTree;

/// Bytes of WAL entries read per batch during replay.
const REPLAY_BYTES_MAX: u64 = 4 << 20;

/// Parameters for opening a replica.
pub(crate) struct OpenParams {
    pub(crate) range: RangeId,
    /// The actor that issues this incarnation's dots.
    pub(crate) actor: Actor,
    /// The node is an initial member of the range, so its replica needs no filling.
    pub(crate) is_initial_member: bool,
    /// The last counter that this incarnation has issued.
    pub(crate) counter: u64,
    /// The committed state, if the range has a Raft log.
    pub(crate) committed_state: Option<Arc<dyn CommittedState>>,
    pub(crate) attempts: Arc<crate::attempts::Attempts>,
    pub(crate) transit_budget: Arc<TransitBudget>,
    pub(crate) signals: Arc<crate::signals::Signals>,
}

impl Replica {
    /// Opens this node's replica of a range, and replays the WAL entries that the table lacks.
    pub(crate) fn open(
        params: OpenParams,
        log: &NodeLog,
        engine: &Engine,
    ) -> Result<Replica, EventualError> {
        let OpenParams { range, actor, counter, .. } = params;
        let rows = RowKeys::new(range);
        let id = store_id(range);
        let table = engine.open_range(id, rows.interval())?;
        table.set_history(false);
        let clock = match table.meta(META_CLOCK)? {
            Some(clock) => Clock::decode(&clock)?,
            None => Clock::default(),
        };
        let filled = match table.meta(META_FILLED)? {
            Some(filled) => filled[..] == [1],
            None => params.is_initial_member,
        };
        let log = log.group(id);
        let mut replica = Replica {
            range,
            actor,
            appends: AppendBuffer::new(log.clone()),
            log,
            rows,
            committed_state: params.committed_state,
            is_log_slow: false.into(),
            log_latency: Default::default(),
            has_inherited: AtomicBool::new(false),
            is_idle: AtomicBool::new(false),
            attempts: params.attempts,
            signals: params.signals,
            mark: MARK_UNABSORBED.into(),
            hints_at_open: Dots::new(),
            state: DiskMutex::new(State {
                expiry_sweep: ExpirySweep::default(),
                expiry_head: Default::default(),
                clock,
                count: DotCounter::new(counter),
                fold_floors: super::FoldFloors::new(counter),
                index: table.durable().map_or(0, |position| position.index),
                filled,
                has_ended: false,
                recorded_phase: super::Phase::Opening,
                is_copy: table.meta(META_COPY)?.is_some(),
                transfers: Vec::new(),
                tree: HashTree::default(),
                unsettled: UnsettledKeys::default(),
                tree_build_cursor: Some(Bytes::new()),
                hints: Hints::default(),
                overlay: Overlay::default(),
                visible: VisibleWindow::default(),
                purged: 0,
                in_transit: InTransit::new(params.transit_budget),
                mark: Default::default(),
                copied_tail: None,
            }),
            table,
        };
        replica.load_hints()?;
        replica.replay()?;
        replica.recover_in_transit()?;
        replica.hints_at_open = replica.with_hints(Hints::dots);
        Ok(replica)
    }

    fn load_hints(&self) -> Result<(), EventualError> {
        let mut state = self.state.lock();
        self.for_each_row(self.rows.hints(), |row, version| {
            let damaged = EventualError::CorruptRow("hint key");
            let dot = RowKeys::dot_of(&row).ok_or(damaged)?;
            let hint = Hint::decode(version.value);
            let hint = hint.ok_or(EventualError::CorruptRow("hint"))?;
            state.hints.add(dot, &hint);
            Ok(())
        })
    }

    /// Replays the entries after the table's position. If the table is ahead of the WAL (it was flushed
    /// before the WAL was synced, and the power failed), the WAL continues after the table's position.
    fn replay(&self) -> Result<(), EventualError> {
        let mut state = self.state.lock();
        let durable = state.index;
        if durable == 0 && self.log.purged().is_some() {
            // Leftover WAL of a replica whose table was dropped before a power failure.
            self.log.node().remove_group(self.log.id(), Box::new(|_| {}));
            return Ok(());
        }
        let last = self.log.last().map_or(0, |last| last.index);
        if last < durable {
            let id = LogId { term: u64::from(self.actor.start), index: durable };
            self.log.purge(id, Box::new(|_| {}));
            return Ok(());
        }
        let (mut next, mut reassembly) = (durable + 1, Reassembly::default());
        while next <= last {
            let entries = self.log.read(next..last + 1, REPLAY_BYTES_MAX);
            for entry in entries.map_err(|error| EventualError::Log(Arc::new(error)))? {
                next = entry.index + 1;
                let Some(step) = reassembly.push(entry.payload) else {
                    continue;
                };
                let step = Step::decode(step).ok_or(EventualError::CorruptRow("entry"))?;
                let mut changes = Vec::new();
                self.apply_step(&mut state, &step, None, entry.index, &mut changes)?;
                let position = Position { term: entry.term, index: entry.index };
                self.table.apply(position, changes);
            }
            state.index = next - 1;
        }
        Ok(())
    }

    /// Builds a part of the tree. Returns whether there is more to do.
    pub(crate) fn build_tree_step(&self) -> Result<bool, EventualError> {
        let mut state = self.state.lock();
        let Some(from) = state.tree_build_cursor.clone() else {
            return Ok(false);
        };
        let (start, end) = self.rows.records_from(&from);
        let page = self.page(start, end)?;
        for (row, version) in page.rows {
            let key = RowKeys::key_of(&row);
            let record = Record::decode(&version.value)?;
            let hash = record_hash(&key, &record);
            state.tree.change(&key, None, Some(hash));
            state.unsettled.update(&key, &Record::default(), &record);
            if self.committed_state.is_some() {
                state.overlay.record_write(&key, true);
            }
        }
        state.tree_build_cursor = page.resume.map(|row| RowKeys::key_of(&row));
        Ok(state.tree_build_cursor.is_some())
    }
}
