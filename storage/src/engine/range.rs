//! One range's state: its active and frozen memtables, and the view of its file.
//!
//! A frozen memtable stays readable until a view that contains its data is installed. Both change
//! atomically under the range's lock, so a reader never misses a write or sees an inconsistent
//! state. The operations on this state are in `table`.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use tokio::sync::watch;
use tracing_mutex::parkinglot::RwLock;

use super::Position;
use super::history::Lineage;
use super::memtable::MemTable;
use super::record::{Ancestor, RangeMeta};
use super::view::FileView;

/// Metadata staged by a freeze. `None` removes the key.
pub(super) type StagedMeta = BTreeMap<Bytes, Option<Bytes>>;

/// The shared state of an open range.
#[derive(Debug)]
pub(super) struct Range {
    pub(super) id: u64,
    pub(super) interval: (Bytes, Bytes),
    pub(super) state: RwLock<State>,
    pub(super) durable: watch::Sender<Option<Position>>,
    /// Whether the writer should freeze the range.
    pub(super) due: watch::Sender<bool>,
    /// The tick of the oldest unfrozen write, or 0 if there is none.
    pub(super) dirty_since_tick: AtomicU64,
    /// Bytes in memory that are not frozen yet.
    pub(super) unfrozen_bytes: AtomicUsize,
    /// History runs up to and including this one have been removed.
    pub(super) collected: AtomicU64,
    /// Bytes of memory that flushes have freed since the range was opened.
    pub(super) flushed_bytes: AtomicU64,
    /// Pages that scans have read since the last flush, excluding maintenance scans.
    pub(super) scans: AtomicUsize,
    /// The number of flushes that have left out its frozen data.
    pub(super) postponed: AtomicUsize,
}

#[derive(Debug)]
pub(super) struct State {
    pub(super) active: MemTable,
    /// Immutable tables, oldest first.
    pub(super) layers: Vec<Layer>,
    pub(super) next_layer: u64,
    pub(super) freezes: VecDeque<Freeze>,
    pub(super) view: Arc<FileView>,
    pub(super) applied: Option<Position>,
    pub(super) last_revision: u64,
    pub(super) floor: u64,
    /// A lower bound on [`State::read_floor`]. At most one above `floor`.
    pub(super) compacted: u64,
    pub(super) keeps_history: bool,
    /// Set once the range is dropped. Writes are then ignored.
    pub(super) dropped: bool,
    /// Set once successor ranges own the keys. Only the position and metadata still change.
    pub(super) has_ended: bool,
    /// Set while the range waits to merge with a neighbour that may not have ended yet. It serves
    /// no reads or writes.
    pub(super) awaiting_merge: bool,
    /// See [`RangeMeta::ancestors`].
    ancestors: Arc<[Ancestor]>,
}

#[derive(Clone, Debug)]
pub(super) struct Layer {
    number: u64,
    pub(super) table: Arc<MemTable>,
}

/// One freeze: all layers numbered below `before` may be flushed, together with this metadata.
#[derive(Clone, Debug)]
pub(super) struct Freeze {
    pub(super) before: u64,
    pub(super) meta: RangeMeta,
    pub(super) staged: StagedMeta,
}

/// A range's frozen memtables, and the view of the file below them, as of one instant.
#[derive(Debug)]
pub(super) struct FrozenData {
    pub(super) range: Arc<Range>,
    /// Oldest first.
    pub(super) tables: Vec<Arc<MemTable>>,
    pub(super) view: Arc<FileView>,
    /// The floor as of the newest freeze.
    pub(super) floor: u64,
    before: u64,
}

impl FrozenData {
    /// The memory that a flush of this data frees, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.tables.iter().map(|table| table.bytes()).sum()
    }

    /// Releases the view. The result returns a job for the part of this data that still awaits a flush, if
    /// there is any. Call it under the file's writer lock.
    pub(super) fn defer_job(self) -> impl FnOnce() -> Option<FlushJob> {
        let Self { range, before, .. } = self;
        move || range.flush_job_before(before)
    }
}

/// The input to a flush: the frozen layers, and the metadata as of the newest freeze.
#[derive(Debug)]
pub(super) struct FlushJob {
    pub(super) range: Arc<Range>,
    /// Oldest first.
    pub(super) tables: Vec<Arc<MemTable>>,
    pub(super) meta: RangeMeta,
    pub(super) staged: StagedMeta,
    before: u64,
    freezes: usize,
}

impl FlushJob {
    /// The number of rows in all memtables.
    pub(super) fn rows(&self) -> usize {
        self.tables.iter().map(|table| table.len()).sum()
    }

    /// Notifies waiters that the flush is done.
    pub(super) fn notify_durable(&self) {
        self.range.durable.send_replace(self.meta.position);
    }
}

impl State {
    /// Versions superseded at or below this revision cannot be read.
    pub(super) fn read_floor(&self) -> u64 {
        self.effective_floor().max(self.compacted)
    }

    /// Writes at or below this revision cannot be listed.
    pub(super) fn effective_floor(&self) -> u64 {
        if self.keeps_history { self.floor } else { self.floor.max(self.last_revision) }
    }

    /// Marks the range as ended. Pending freezes, which at this point hold only metadata, are
    /// marked too.
    pub(super) fn end(&mut self) {
        self.has_ended = true;
        for freeze in &mut self.freezes {
            freeze.meta.has_ended = true;
        }
    }

    /// Makes the active table immutable.
    pub(super) fn rotate_memtable(&mut self) {
        if self.active.is_empty() {
            return;
        }
        let table = Arc::new(std::mem::take(&mut self.active));
        self.layers.push(Layer { number: self.next_layer, table });
        self.next_layer += 1;
    }

    /// The layers numbered below `before`, oldest first.
    pub(super) fn tables_before(&self, before: u64) -> Vec<Arc<MemTable>> {
        let layers = self.layers.iter().filter(|layer| layer.number < before);
        layers.map(|layer| layer.table.clone()).collect()
    }

    pub(super) fn tables_newest_first(&self) -> Vec<Arc<MemTable>> {
        self.layers.iter().rev().map(|layer| layer.table.clone()).collect()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let layers = self.layers.iter().map(|layer| layer.table.bytes());
        self.active.bytes() + layers.sum::<usize>()
    }

    pub(super) fn range_meta(&self, interval: &(Bytes, Bytes)) -> RangeMeta {
        RangeMeta {
            position: self.applied,
            interval: interval.clone(),
            last_revision: self.last_revision,
            floor: self.effective_floor(),
            read_floor: self.read_floor(),
            keeps_history: self.keeps_history,
            has_ended: self.has_ended,
            ancestors: self.ancestors_above(self.effective_floor()),
        }
    }

    /// The ancestor ranges that still have history above `floor`.
    fn ancestors_above(&self, floor: u64) -> Vec<Ancestor> {
        let ancestors = self.ancestors.iter().copied();
        ancestors.filter(|ancestor| ancestor.last_run > floor).collect()
    }

    /// The range IDs under which this range's history is stored.
    pub(super) fn lineage(&self, range: u64) -> Lineage {
        Lineage::new(range, self.ancestors.clone())
    }

    /// Discards the in-memory state and adopts the state in the file. Returns the bytes of memory
    /// freed.
    fn reset(&mut self, meta: Option<&RangeMeta>, view: Arc<FileView>) -> usize {
        let freed = self.memory_bytes();
        self.active = MemTable::default();
        self.layers.clear();
        self.freezes.clear();
        self.view = view;
        self.applied = meta.and_then(|meta| meta.position);
        self.last_revision = meta.map_or(0, |meta| meta.last_revision);
        self.floor = meta.map_or(0, |meta| meta.floor);
        self.compacted = meta.map_or(0, |meta| meta.read_floor);
        self.keeps_history = meta.is_none_or(|meta| meta.keeps_history);
        self.has_ended = meta.is_some_and(|meta| meta.has_ended);
        self.ancestors = meta.map_or([].into(), |meta| meta.ancestors.clone().into());
        freed
    }
}

impl Range {
    pub(super) fn new(
        id: u64,
        interval: (Bytes, Bytes),
        meta: Option<&RangeMeta>,
        view: Arc<FileView>,
    ) -> Self {
        let mut state = State {
            active: MemTable::default(),
            layers: Vec::new(),
            next_layer: 0,
            freezes: VecDeque::new(),
            view: view.clone(),
            applied: None,
            last_revision: 0,
            floor: 0,
            compacted: 0,
            keeps_history: true,
            dropped: false,
            has_ended: false,
            awaiting_merge: false,
            ancestors: [].into(),
        };
        state.reset(meta, view);
        Self {
            id,
            interval,
            durable: watch::Sender::new(state.applied),
            state: RwLock::new(state),
            due: watch::Sender::new(false),
            dirty_since_tick: AtomicU64::new(0),
            unfrozen_bytes: AtomicUsize::new(0),
            collected: AtomicU64::new(0),
            flushed_bytes: AtomicU64::new(0),
            scans: AtomicUsize::new(0),
            postponed: AtomicUsize::new(0),
        }
    }

    /// Whether `key` belongs to the range. The file holds other ranges too.
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        let (start, end) = &self.interval;
        key >= start.as_ref() && (end.is_empty() || key < end.as_ref())
    }

    /// Whether successor ranges own this range's keys.
    pub(super) fn has_ended(&self) -> bool {
        self.state.read().has_ended
    }

    /// Asks the writer to freeze.
    pub(super) fn set_due(&self) {
        self.due.send_if_modified(|due| !std::mem::replace(due, true));
    }

    pub(super) fn is_due(&self) -> bool {
        *self.due.borrow()
    }

    /// Returns all frozen data, or `None` if nothing is frozen.
    pub(super) fn frozen_data(self: &Arc<Self>) -> Option<FrozenData> {
        let state = self.state.read();
        let Freeze { before, meta, .. } = state.freezes.back()?;
        Some(FrozenData {
            range: self.clone(),
            tables: state.tables_before(*before),
            view: state.view.clone(),
            floor: meta.floor,
            before: *before,
        })
    }

    /// Returns a job for all frozen data, or `None` if nothing is frozen.
    pub(super) fn flush_job(self: &Arc<Self>) -> Option<FlushJob> {
        self.flush_job_before(u64::MAX)
    }

    /// Returns a job for the freezes that cover only layers numbered below `before`.
    fn flush_job_before(self: &Arc<Self>, before: u64) -> Option<FlushJob> {
        let state = self.state.read();
        let freezes = state.freezes.partition_point(|it| it.before <= before);
        let newest = state.freezes.range(..freezes).next_back()?;
        let mut staged = StagedMeta::new();
        for freeze in state.freezes.range(..freezes) {
            staged.extend(freeze.staged.clone());
        }
        Some(FlushJob {
            range: self.clone(),
            tables: state.tables_before(newest.before),
            meta: newest.meta.clone(),
            staged,
            before: newest.before,
            freezes,
        })
    }

    /// Switches to the view of a new commit, and drops the memtables that `job` flushed in it.
    /// Returns the bytes of memory freed.
    pub(super) fn install(&self, view: Arc<FileView>, job: Option<&FlushJob>) -> usize {
        let mut state = self.state.write();
        let old_view = std::mem::replace(&mut state.view, view);
        let before = state.memory_bytes();
        if let Some(job) = job {
            state.layers.retain(|layer| layer.number >= job.before);
            state.freezes.drain(..job.freezes);
        }
        let freed = before - state.memory_bytes();
        drop(state);
        self.flushed_bytes.fetch_add(freed as u64, Ordering::Relaxed);
        // Drop this outside the lock, because the last reference frees pages in redb.
        drop(old_view);
        freed
    }

    /// Adopts a state that has replaced the range's data in the file; `None` means that the range
    /// was dropped. Returns the bytes of memory freed.
    pub(super) fn replace(&self, meta: Option<&RangeMeta>, view: Arc<FileView>) -> usize {
        let freed = {
            let mut state = self.state.write();
            state.dropped = meta.is_none();
            state.reset(meta, view)
        };
        self.clear_dirty();
        self.collected.store(0, Ordering::Relaxed);
        self.durable.send_replace(meta.and_then(|meta| meta.position));
        freed
    }

    pub(super) fn clear_dirty(&self) {
        self.dirty_since_tick.store(0, Ordering::Relaxed);
        self.unfrozen_bytes.store(0, Ordering::Relaxed);
        self.due.send_if_modified(|due| std::mem::replace(due, false));
    }
}
