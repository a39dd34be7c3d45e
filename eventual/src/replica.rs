//! This node's state of one range in the eventual store: records and a clock as a primary, hints as a
//! stand-in. Every change is written to the WAL and to the engine's table, in the same order. At startup, the
//! entries that the table lacks are replayed.
//!
//! Not here: communication with other nodes (`coordinator`, `hinted_handoff`, `repair`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use bytes::Bytes;
use quorate_storage::disk::DiskMutex;
use quorate_storage::engine::{Change, Position, RangeTable, Version};
use quorate_storage::log::{Done, GroupLog, LogEntry, LogError};
use quorate_types::batches::Batch;
use quorate_types::causal::{
    Actor, Clock, Delta, Dot, Dots, KeyState, Record, UnsettledKeys, accept_all, join_key, settle,
};
use quorate_types::expiry_clock::ExpirySweep;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{Author, NodeId, RangeId, Timestamp, invariant};
use tokio::sync::oneshot;

use crate::attempts::Attempts;
use crate::dependencies::CommittedState;
use crate::error::EventualError;
use crate::replica::fold_floors::FoldFloors;
use crate::replica::hints::Hints;
use crate::replica::log_entry::{Hint, Step, fragments};
use crate::replica::rows::RowKeys;
use crate::replica::tree::{HashTree, Sum, hash_of};
use crate::signals::Signals;

mod absorb_queue;
mod append_buffer;
mod clock_growth;
mod dot_counter;
mod drain;
mod duplicates;
mod fold_floors;
pub mod hints;
mod idle;
mod in_transit;
mod inheritance;
mod local_write;
pub(crate) mod log_entry;
mod log_latency;
mod log_tail;
mod maintenance;
mod mark;
mod open;
mod overlay;
mod pages;
mod phase;
mod planted_bugs;
mod queries;
pub(crate) mod rows;
mod salvage;
mod stall;
mod transfer;
pub mod tree;
pub(crate) mod trim_pause;
mod visible;

use self::append_buffer::AppendBuffer;
pub(crate) use self::append_buffer::PendingFlush;
use self::dot_counter::DotCounter;
pub(crate) use self::fold_floors::NO_FOLDS;
pub(crate) use self::in_transit::{LoggedState, OutgoingWrite, Stage, TransitBudget};
pub(crate) use self::local_write::{Issuer, LocalWrite, PlanBasis, WriteMetadata};
pub(crate) use self::open::OpenParams;
pub(crate) use self::overlay::TrimAction;
use self::overlay::{Overlay, Row};
pub(crate) use self::pages::ViewPage;
pub(crate) use self::phase::{Permits, Phase, RepairRole};
pub(crate) use self::queries::KeyRead;
pub use self::salvage::SalvagedRange;
pub(crate) use self::stall::{ABSORB_GRACE, Stall};
use self::transfer::Transfer;
pub(crate) use self::transfer::{PageOutcome, TransferTerms};
use self::visible::VisibleWindow;
pub use self::visible::{VisibleBatch, VisiblePosition, VisibleSubscriber, VisibleWrite};

/// Key of the clock in the table's metadata.
const META_CLOCK: &[u8] = b"clock";
/// Key of the filled flag (one byte, 1 or 0) in the table's metadata. Only a filled replica serves reads.
const META_FILLED: &[u8] = b"filled";
/// Key in the table's metadata that is present while the replica is an unfinished copy.
const META_COPY: &[u8] = b"copy";
/// Most records that one step settles, and the size at which it stops. The maintenance task settles the rest.
const SETTLE_KEYS_MAX: usize = 256;
const SETTLE_BYTES_MAX: usize = 256 << 10;
/// The WAL is purged once this many of its entries are durable in the table.
const PURGE_ENTRIES: u64 = 4_096;

/// Waits until a change is on disk.
pub(crate) struct SyncHandle(oneshot::Receiver<Result<(), Arc<LogError>>>);

impl SyncHandle {
    /// Returns a callback for the WAL, and the handle that it completes.
    pub(crate) fn pair() -> (Done, SyncHandle) {
        let (done, synced) = oneshot::channel();
        let done = Box::new(move |result| {
            // The caller may have dropped the receiver.
            let _ = done.send(result);
        });
        (done, SyncHandle(synced))
    }

    /// Returns once the change, and all before it, are on disk.
    pub(crate) async fn wait(self) -> Result<(), EventualError> {
        match self.0.await {
            Ok(result) => result.map_err(EventualError::Log),
            Err(_) => Err(EventualError::Log(Arc::new(LogError::Closed))),
        }
    }

    /// Like [`SyncHandle::wait`], but returns the pending sync if it takes longer than `timeout`.
    pub(crate) async fn wait_at_most(
        mut self,
        timeout: std::time::Duration,
    ) -> Result<Option<SyncHandle>, EventualError> {
        match tokio::time::timeout(timeout, &mut self.0).await {
            Ok(Ok(result)) => result.map(|()| None).map_err(EventualError::Log),
            Ok(Err(_)) => Err(EventualError::Log(Arc::new(LogError::Closed))),
            Err(_) => Ok(Some(self)),
        }
    }
}

fn hints_of(key: &Bytes, deltas: &[(Dot, Bytes)], required_copies: u8) -> Vec<(Dot, Hint)> {
    let hint = |(dot, delta): &(Dot, Bytes)| {
        let hint =
            Hint { key: key.clone(), delta: delta.clone(), required_copies, holders: Vec::new() };
        (*dot, hint)
    };
    deltas.iter().map(hint).collect()
}

/// The step with which a stand-in stores another coordinator's deltas as hints.
pub(crate) fn hints_step(
    key: &Bytes,
    deltas: &[Bytes],
    required_copies: u8,
) -> Result<Step, EventualError> {
    let with_dots = deltas.iter().map(|delta| Ok((Delta::decode(delta)?.dot, delta.clone())));
    let with_dots = with_dots.collect::<Result<Vec<_>, EventualError>>()?;
    Ok(Step::StoreHints { hints: hints_of(key, &with_dots, required_copies) })
}

/// One range's eventual state on this node.
pub(crate) struct Replica {
    pub(crate) range: RangeId,
    actor: Actor,
    table: RangeTable,
    /// For reads and purges; entries are written through `appends`.
    log: GroupLog,
    appends: Arc<AppendBuffer>,
    rows: RowKeys,
    /// The committed state of the range's Raft log; `None` if it has no log.
    committed_state: Option<Arc<dyn CommittedState>>,
    /// See [`Replica::has_inherited`].
    has_inherited: AtomicBool,
    attempts: Arc<Attempts>,
    signals: Arc<Signals>,
    /// See [`Replica::is_idle`]. Changed only under the lock.
    is_idle: AtomicBool,
    /// See [`Replica::mark`]. Changed only under the lock.
    mark: AtomicU64,
    /// Whether the last read that waited for the log did so in vain. The next one then asks for log tails at once.
    pub(crate) is_log_slow: AtomicBool,
    /// How long the log has taken for this node's last write that waited for it.
    pub(crate) log_latency: log_latency::LogLatency,
    /// The dots of the hints that earlier processes have stored.
    pub(crate) hints_at_open: Dots,
    state: DiskMutex<State>,
}

/// The state that the replica's lock protects.
struct State {
    /// Used only while revisions are ahead of the wall clock.
    expiry_sweep: ExpirySweep<Bytes>,
    expiry_head: maintenance::ExpiryHead,
    clock: Clock,
    count: DotCounter,
    fold_floors: FoldFloors,
    /// The index of the last WAL entry.
    index: u64,
    filled: bool,
    /// Its range has ended.
    has_ended: bool,
    /// See [`Replica::record_phase`].
    recorded_phase: Phase,
    /// See [`Replica::is_copy`].
    is_copy: bool,
    /// The transfers of its rows to successor ranges.
    transfers: Vec<Transfer>,
    tree: HashTree,
    unsettled: UnsettledKeys<Bytes>,
    /// The key from which building the tree and `unsettled` continues; `None` once they are complete.
    tree_build_cursor: Option<Bytes>,
    hints: Hints,
    overlay: Overlay,
    in_transit: in_transit::InTransit,
    mark: mark::MarkProgress,
    /// The last log entry that [`Replica::copy_log_tail`] has read.
    copied_tail: Option<Position>,
    visible: VisibleWindow,
    purged: u64,
}

impl State {
    /// Whether the tree has been built as far as this key.
    fn is_in_tree(&self, key: &[u8]) -> bool {
        self.tree_build_cursor.as_ref().is_none_or(|next| key < &next[..])
    }
}

/// The Merkle hash of a key's record. Equal records have equal hashes on all replicas.
fn record_hash(key: &[u8], record: &Record) -> Sum {
    let mut bytes = Vec::with_capacity(key.len() + 96);
    bytes.extend_from_slice(&(key.len() as u64).to_be_bytes());
    bytes.extend_from_slice(key);
    for (dot, value) in record.live() {
        bytes.extend_from_slice(&dot.actor.disk.to_be_bytes());
        bytes.extend_from_slice(&dot.actor.start.to_be_bytes());
        bytes.extend_from_slice(&dot.counter.to_be_bytes());
        bytes.extend_from_slice(&value.timestamp.0.to_be_bytes());
        bytes.extend_from_slice(&value.expiry.map_or(0, |at| at.0).to_be_bytes());
        bytes.extend_from_slice(&(value.payload.len() as u64).to_be_bytes());
        bytes.extend_from_slice(&crc32fast::hash(&value.payload).to_be_bytes());
    }
    for (actor, counters) in record.beyond().actors() {
        bytes.extend_from_slice(&actor.disk.to_be_bytes());
        bytes.extend_from_slice(&actor.start.to_be_bytes());
        for (low, high) in counters.ranges() {
            bytes.extend_from_slice(&low.to_be_bytes());
            bytes.extend_from_slice(&high.to_be_bytes());
        }
    }
    for (disk, start) in record.beyond().closed() {
        bytes.extend_from_slice(&disk.to_be_bytes());
        bytes.extend_from_slice(&start.to_be_bytes());
    }
    hash_of(&bytes)
}

/// Those of `dots` that are known but not live. Only invariants need them, so it is empty unless those are checked.
fn dead_dots(record: &Record, clock: &Clock, dots: impl Iterator<Item = Dot>) -> BTreeSet<Dot> {
    if !quorate_types::instrumentation::checks_invariants() {
        return BTreeSet::new();
    }
    let mut dead: BTreeSet<Dot> = dots.filter(|dot| record.knows(clock, *dot)).collect();
    for (dot, _) in record.live() {
        dead.remove(dot);
    }
    dead
}

/// Whether a changed record has a value with one of these dots.
fn revives(changed: Option<&Record>, dead: &BTreeSet<Dot>) -> bool {
    changed.is_some_and(|record| record.live().any(|(dot, _)| dead.contains(dot)))
}

/// The size of a record's values.
fn payload_bytes(record: &Record) -> usize {
    record.live().map(|(_, value)| value.payload.len()).sum()
}

/// When the first value of a record may be removed.
fn first_expiry(record: &Record) -> Option<Timestamp> {
    record.live().filter_map(|(_, value)| value.lifetime().removal_time()).min()
}

/// Applying changes.
impl Replica {
    /// A key's current row.
    fn row(&self, key: &[u8]) -> Result<Row, EventualError> {
        match self.table.get(&self.rows.record(key))? {
            Some(version) => Ok(Row::stored(Record::decode(&version.value)?)),
            None => Ok(Row::default()),
        }
    }

    /// Applies a step to the in-memory state, and adds the table's changes to `changes`. Returns whether
    /// anything changed; a duplicate changes nothing. `row_before`: the key's row before the step, if it was
    /// already read.
    fn apply_step(
        &self,
        state: &mut State,
        step: &Step,
        row_before: Option<Row>,
        index: u64,
        changes: &mut Vec<Change>,
    ) -> Result<bool, EventualError> {
        match step {
            Step::Accept { key, deltas, .. } => {
                // Decode all deltas before the first one changes the clock.
                let deltas = deltas.iter().map(Delta::decode);
                let deltas = deltas.collect::<Result<Vec<_>, _>>()?;
                let before = row_before.map_or_else(|| self.row(key), Ok)?;
                let updated = self.accept(state, key, &before, &deltas, index, changes);
                Ok(updated.is_some())
            }
            Step::Join { key, state: peer } => {
                let peer = KeyState::decode(peer)?;
                let before = row_before.map_or_else(|| self.row(key), Ok)?;
                // A replica that is being filled receives mostly old values. But a retry always counts: this may be
                // the only node that knows its first attempt.
                let is_news = |dot| state.filled && !before.record.knows(&state.clock, dot);
                let values = peer.live().filter(|(dot, value)| {
                    is_news(*dot) || value.attempt.is_some_and(|it| it.is_retry())
                });
                self.attempts.record_values(key, values.map(|(dot, it)| (*dot, it.attempt)));
                let dots = peer.live().map(|(dot, _)| *dot);
                let new = state.visible.new_dots(&before.record, &state.clock, dots);
                let dead = dead_dots(&before.record, &state.clock, peer.live().map(|it| it.0));
                let outcome = if is_planted(Bug::RepairOverwrites) {
                    join_key(&mut Clock::default(), &Record::default(), &peer)
                } else {
                    join_key(&mut state.clock, &before.record, &peer)
                };
                invariant!(
                    !revives(outcome.record.as_ref(), &dead) || is_planted(Bug::RepairOverwrites),
                    "a dead dot stays dead: repair must not accept it again"
                );
                // If nothing changed, settle nothing either. Changes to other keys would make this step a WAL
                // entry and, in a `mixed` range, write a row of this key that tree and overlay do not track.
                if !outcome.has_changes() {
                    return Ok(false);
                }
                let after = outcome.record.or_else(|| before.seed_record());
                self.put_record(state, key, &before, after.as_ref(), index, changes);
                self.settle_due(state, Some(key), index, changes);
                self.publish(state, key, &before.record, new, after.as_ref());
                Ok(true)
            }
            Step::Merge { clock } => {
                // Merge only the base: the comparison may have skipped records with dots above a gap.
                let grew = state.clock.merge_base(&Clock::decode(clock)?.base());
                if grew {
                    state.overlay.discard_pass();
                }
                self.settle_due(state, None, index, changes);
                Ok(grew || !changes.is_empty())
            }
            Step::BeginCopy => Ok(!std::mem::replace(&mut state.is_copy, true)),
            Step::Inherit { clock } => {
                // Every key was inherited, so the whole clock can be merged.
                let grew = state.clock.merge(&Clock::decode(clock)?);
                if grew {
                    state.overlay.discard_pass();
                }
                self.settle_due(state, None, index, changes);
                let was_copy = std::mem::take(&mut state.is_copy);
                Ok(grew || was_copy || !changes.is_empty())
            }
            Step::StoreHints { hints } => {
                for (dot, hint) in hints {
                    if state.hints.add(*dot, hint) {
                        changes.push(self.put(self.rows.hint(*dot), hint.encode(), index));
                    } else if state.hints.raise_required_copies(*dot, hint.required_copies) {
                        let hint = Hint { holders: state.hints.holders(*dot), ..hint.clone() };
                        changes.push(self.put(self.rows.hint(*dot), hint.encode(), index));
                    }
                }
                Ok(!changes.is_empty())
            }
            Step::HintsDelivered { node, dots } => {
                self.record_hints_delivered(state, *node, dots, index, changes)
            }
            Step::DeleteHints { dots } => {
                // The amounts that such a hint has folded can remain, as hints or on other replicas.
                for own in dots.iter().filter(|dot| dot.actor == self.actor) {
                    state.fold_floors.raise_hints(own.counter);
                }
                let known = dots.iter().filter(|dot| state.hints.remove(**dot));
                changes.extend(known.map(|dot| self.remove(self.rows.hint(*dot), index)));
                Ok(!changes.is_empty())
            }
            Step::Filled => {
                self.raise_mark_locked(state);
                Ok(!std::mem::replace(&mut state.filled, true))
            }
            Step::Seed { key, record } => {
                let record = Record::decode(record)?;
                let before = self.row(key)?;
                self.put_record(state, key, &before, Some(&record), index, changes);
                Ok(true)
            }
            Step::Trim { keys } => {
                state.overlay.record_trim();
                // Read all rows before removing any from the tree. A read error fails the step, and the tree
                // must still contain the rows that stay.
                let rows = keys.iter().map(|key| Ok((key, self.row(key)?)));
                for (key, before) in rows.collect::<Result<Vec<_>, EventualError>>()? {
                    self.remove_record(state, key, &before, index, changes);
                }
                Ok(!changes.is_empty())
            }
            Step::Close { incarnations: starts } => {
                let mut is_new = false;
                for (disk, start) in starts {
                    is_new |= state.clock.close(*disk, *start);
                }
                self.settle_due(state, None, index, changes);
                Ok(is_new || !changes.is_empty())
            }
            Step::Left => {
                self.raise_mark_locked(state);
                state.fold_floors.reset_view();
                Ok(std::mem::replace(&mut state.filled, false))
            }
            Step::Expire { deadline, keys, rule } => {
                self.expire(state, *deadline, keys, *rule, index, changes)
            }
        }
    }

    /// Applies deltas of one key. Returns the resulting record, or `None` if nothing changed.
    fn accept(
        &self,
        state: &mut State,
        key: &Bytes,
        before: &Row,
        deltas: &[Delta],
        index: u64,
        changes: &mut Vec<Change>,
    ) -> Option<Record> {
        self.attempts.record_values(key, deltas.iter().map(|delta| (delta.dot, delta.attempt)));
        let writes = deltas.iter().filter(|delta| !delta.is_no_op());
        let bases = deltas.iter().filter_map(|delta| delta.basis.as_deref());
        let carried = bases.flat_map(KeyState::live).map(|(dot, _)| *dot);
        // A basis may contain earlier deltas of the same step.
        let mut carried: BTreeSet<Dot> = carried.collect();
        for delta in deltas {
            carried.remove(&delta.dot);
        }
        let dots = writes.map(|delta| delta.dot).chain(carried);
        let new = state.visible.new_dots(&before.record, &state.clock, dots);
        let is_collected = is_planted(Bug::ReviveCollected) && !before.is_stored;
        let ignores_clock = is_planted(Bug::AcceptReplaced) || is_collected;
        let dead = dead_dots(&before.record, &state.clock, deltas.iter().map(|it| it.dot));
        let outcome = if ignores_clock {
            self.accept_ignoring_clock(&mut state.clock, &before.record, deltas)
        } else {
            accept_all(&mut state.clock, &before.record, deltas)
        };
        invariant!(
            ignores_clock || !revives(outcome.record.as_ref(), &dead),
            "a dead dot stays dead: a hint or a retry must not be accepted again"
        );
        if !outcome.has_changes() {
            return None;
        }
        let after = outcome.record.or_else(|| before.seed_record());
        if let (true, Some(after)) = (is_planted(Bug::ReplacedLeavesClock), &after) {
            self.forget_replaced(&mut state.clock, &before.record, after);
        }
        self.put_record(state, key, before, after.as_ref(), index, changes);
        self.settle_due(state, Some(key), index, changes);
        let after = after.unwrap_or_else(|| before.record.clone());
        self.publish(state, key, &before.record, new, Some(&after));
        Some(after)
    }

    fn put(&self, key: Bytes, value: Bytes, revision: u64) -> Change {
        Change::Put {
            key,
            version: Version { revision, expiry: None, value, causal: None },
            author: Author::NONE,
        }
    }

    fn remove(&self, key: Bytes, revision: u64) -> Change {
        Change::Delete { key, revision, author: Author::NONE }
    }

    fn put_record(
        &self,
        state: &mut State,
        key: &Bytes,
        before: &Row,
        after: Option<&Record>,
        index: u64,
        changes: &mut Vec<Change>,
    ) {
        let Some(after) = after else { return };
        // In a `mixed` range an empty row still overrides the committed state, so it stays until the log has
        // caught up.
        if after.is_empty() && self.committed_state.is_none() {
            self.remove_record(state, key, before, index, changes);
            return;
        }
        changes.push(self.put(self.rows.record(key), after.encode(), index));
        if !before.is_stored {
            changes.push(self.put(self.rows.leaf(key), Bytes::new(), index));
        }
        let known = before.stored_record();
        self.put_expiry(key, first_expiry(&known), first_expiry(after), index, changes);
        if state.is_in_tree(key) {
            let new = Some(record_hash(key, after));
            state.tree.change(key, before.hash(key), new);
            // Copy the key if it is retained: it may be a slice of a large message.
            let owned_key = (!after.beyond().is_empty()).then(|| Bytes::copy_from_slice(key));
            let owned_key = owned_key.as_ref().unwrap_or(key);
            state.unsettled.update(owned_key, &known, after);
            if self.committed_state.is_some() {
                state.overlay.record_write(key, !before.is_stored);
            }
        }
    }

    /// Maintains the expiry index. A `mixed` range has none, because its log removes expired values.
    fn put_expiry(
        &self,
        key: &Bytes,
        before: Option<Timestamp>,
        after: Option<Timestamp>,
        index: u64,
        changes: &mut Vec<Change>,
    ) {
        if before == after || self.committed_state.is_some() {
            return;
        }
        changes.extend(before.map(|at| self.remove(self.rows.expiry(at, key), index)));
        changes.extend(after.map(|at| self.put(self.rows.expiry(at, key), Bytes::new(), index)));
    }

    fn remove_record(
        &self,
        state: &mut State,
        key: &Bytes,
        before: &Row,
        index: u64,
        changes: &mut Vec<Change>,
    ) {
        if !before.is_stored {
            return;
        }
        changes.push(self.remove(self.rows.record(key), index));
        changes.push(self.remove(self.rows.leaf(key), index));
        let known = &before.record;
        self.put_expiry(key, first_expiry(known), None, index, changes);
        if state.is_in_tree(key) {
            if !is_planted(Bug::TreeKeepsTrimmed) {
                state.tree.change(key, before.hash(key), None);
            }
            state.unsettled.update(key, known, &Record::default());
            if self.committed_state.is_some() {
                state.overlay.record_removal(key);
            }
        }
    }

    /// Settles the records that are due, except the key that the step has just written. A record that cannot
    /// be read stays due and does not fail the step.
    fn settle_due(
        &self,
        state: &mut State,
        except: Option<&Bytes>,
        index: u64,
        changes: &mut Vec<Change>,
    ) {
        if state.unsettled.is_empty() {
            return;
        }
        let mut bytes = 0;
        for key in state.unsettled.due(&state.clock, Batch::Cleanup.size(SETTLE_KEYS_MAX)) {
            if bytes >= SETTLE_BYTES_MAX {
                return;
            }
            if except == Some(&key) {
                continue;
            }
            // The clock has already changed, so an error on another key must not fail the step.
            match self.row(&key) {
                Ok(before) => {
                    bytes += payload_bytes(&before.record);
                    let after = settle(&state.clock, &before.record);
                    self.put_record(state, &key, &before, after.as_ref(), index, changes);
                }
                Err(error) => {
                    tracing::error!(range = %self.range, %error, "failed to settle record")
                }
            }
        }
    }

    fn record_hints_delivered(
        &self,
        state: &mut State,
        node: NodeId,
        dots: &[Dot],
        index: u64,
        changes: &mut Vec<Change>,
    ) -> Result<bool, EventualError> {
        for dot in dots {
            if !state.hints.record_delivered(*dot, node) {
                continue;
            }
            let Some(mut hint) = self.hint(*dot)? else {
                continue;
            };
            hint.holders.push(node);
            changes.push(self.put(self.rows.hint(*dot), hint.encode(), index));
        }
        Ok(!changes.is_empty())
    }

    /// Applies a step and writes it to the WAL and the table. The change is in memory on return; the result
    /// waits until it is on disk.
    fn commit(&self, state: &mut State, step: &Step) -> Result<SyncHandle, EventualError> {
        let (done, synced) = SyncHandle::pair();
        // A duplicate has no entry; the callback then waits for everything already queued.
        let entries = self.stage_step(state, step)?;
        self.appends.append(entries, done);
        Ok(synced)
    }

    /// Applies a step and writes it to the table. Returns its WAL entries, which the caller must append
    /// before releasing the lock. A duplicate has none; a step that seeds an overlay row has an extra one.
    fn stage_step(&self, state: &mut State, step: &Step) -> Result<Vec<LogEntry>, EventualError> {
        self.check_not_ended(state)?;
        let (seed, row_before) = self.load_row_for_step(state, step)?;
        let index = state.index + 1 + u64::from(seed.is_some());
        let mut changes = Vec::new();
        if !self.apply_step(state, step, row_before, index, &mut changes)? {
            invariant!(
                changes.is_empty(),
                "record and clock change atomically: a step without a WAL entry must change no row"
            );
            return Ok(Vec::new());
        }
        let (mut entries, is_first) = (Vec::new(), state.index == 0);
        if let Some((key, record)) = seed {
            self.write_seed(state, key, &record, &changes, &mut entries);
        }
        self.write_step(state, step, changes, &mut entries);
        if let Step::Accept { key, .. } | Step::Join { key, .. } = step {
            entries.extend(self.stage_duplicate_removal(state, key));
        }
        if is_first && !matches!(step, Step::Filled) {
            self.write_initial_fill(state, &mut entries);
        }
        Ok(entries)
    }

    /// Follows a replica's first step. An initial member counts as filled because the catalog lists it. The catalog may
    /// have dropped the range when this node restarts, and its successors must still inherit the flag.
    fn write_initial_fill(&self, state: &mut State, entries: &mut Vec<LogEntry>) {
        if state.filled {
            self.write_step(state, &Step::Filled, Vec::new(), entries);
        }
    }

    /// Rejects changes after the range has ended: its keys belong to its successors.
    fn check_not_ended(&self, state: &State) -> Result<(), EventualError> {
        if state.has_ended {
            return Err(EventualError::NoRange(self.range));
        }
        Ok(())
    }

    /// Writes an applied step to the table, and adds its WAL entry to `entries`. A step that exceeds one
    /// entry is fragmented, because the WAL must not reject it now.
    fn write_step(
        &self,
        state: &mut State,
        step: &Step,
        changes: Vec<Change>,
        entries: &mut Vec<LogEntry>,
    ) {
        invariant!(
            !state.has_ended,
            "a dot is valid only in its range: an ended range must not change"
        );
        let (term, encoded) = (u64::from(self.actor.start), step.encode());
        let mut add = |payload| {
            state.index += 1;
            let index = state.index;
            entries.push(LogEntry { term, index, payload });
        };
        let max_bytes = self.log.node().options().entry_bytes_max();
        let max_bytes = usize::try_from(max_bytes).unwrap_or(usize::MAX);
        if encoded.len() <= max_bytes {
            add(encoded);
        } else {
            fragments(&encoded, max_bytes / 2).for_each(add);
        }
        let index = state.index;
        invariant!(
            entries.last().is_some_and(|entry| entry.index == index),
            "record and clock change atomically: rows are applied at their step's last WAL entry"
        );
        self.mark_busy();
        self.mirror(state, &changes);
        self.table.apply(Position { term, index }, changes);
        if self.has_log() {
            self.signals.absorption.notify_one();
        }
        if !state.hints.is_empty() {
            self.signals.handoff.notify_one();
        }
    }

    /// Applies several steps with one WAL append. `make_callback` receives the rejected steps by index, and
    /// returns the callback that the WAL worker calls once the others are on disk. Neither may block.
    pub(crate) fn apply_batch(
        &self,
        steps: impl Iterator<Item = Result<Step, EventualError>>,
        raises_mark: bool,
        make_callback: impl FnOnce(Vec<(usize, EventualError)>) -> Done,
    ) {
        let (mut entries, mut refused) = (Vec::with_capacity(steps.size_hint().0), Vec::new());
        let mut state = self.state.lock();
        for (index, step) in steps.enumerate() {
            match step.and_then(|step| self.stage_step(&mut state, &step)) {
                Ok(step_entries) => entries.extend(step_entries),
                Err(error) => refused.push((index, error)),
            }
        }
        if raises_mark {
            self.raise_mark_locked(&mut state);
        }
        // With only duplicates there are no entries; the callback then waits for everything already queued.
        self.appends.append(entries, make_callback(refused));
    }

    /// Applies one step.
    pub(crate) fn submit_step(&self, step: &Step) -> Result<SyncHandle, EventualError> {
        self.commit(&mut self.state.lock(), step)
    }

    /// Applies several steps, and returns once they are on disk.
    pub(crate) async fn submit_steps(
        &self,
        steps: impl IntoIterator<Item = Step>,
    ) -> Result<(), EventualError> {
        let mut last = None;
        for step in steps {
            last = Some(self.submit_step(&step)?);
        }
        match last {
            Some(last) => last.wait().await,
            None => Ok(()),
        }
    }

    /// Waits until all changes so far are on disk.
    pub(crate) fn sync_all(&self) -> SyncHandle {
        let (done, synced) = SyncHandle::pair();
        self.appends.append(Vec::new(), done);
        synced
    }

    /// Stores deltas that already have dots as hints.
    pub(crate) fn store_hints(
        &self,
        key: &Bytes,
        deltas: &[Bytes],
        required_copies: u8,
    ) -> Result<SyncHandle, EventualError> {
        self.submit_step(&hints_step(key, deltas, required_copies)?)
    }
}
