//! The API of one range: writing, flushing, reading and transferring it.
//!
//! A single writer applies changes in log order. They stay in memory until the writer freezes them
//! for flushing. Reads may come from any thread.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use tracing_mutex::parkinglot::RwLockReadGuard;

use super::error::EngineError;
use super::export::Export;
use super::hash::StateHash;
use super::range::{Freeze, Range, State};
use super::scan::{ScanPage, ScanRequest, ScanSpec, Snapshot};
use super::store::Inner;
use super::{Change, HistoryEntry, Position, Version, import};

/// See [`RangeTable::must_wait`]. Ranges below the lowest limit hold at most 3 % of the unflushed data.
const SMALL_RANGE_HALVINGS_MAX: usize = 5;

/// A handle to one range's table. Clones share the same table.
#[derive(Clone)]
pub struct RangeTable {
    pub(super) range: Arc<Range>,
    pub(super) engine: Arc<Inner>,
}

quorate_types::send_and_sync!(RangeTable: range, engine);

impl fmt::Debug for RangeTable {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_tuple("RangeTable").field(&self.range.id).finish()
    }
}

/// Positions and metadata.
impl RangeTable {
    /// The range's id.
    pub fn id(&self) -> u64 {
        self.range.id
    }

    /// The inclusive start key and exclusive end key (empty: unbounded).
    pub fn interval(&self) -> (Bytes, Bytes) {
        self.range.interval.clone()
    }

    /// The last position whose effects are in the file.
    pub fn durable(&self) -> Option<Position> {
        *self.range.durable.borrow()
    }

    /// The last position that was applied.
    pub fn applied(&self) -> Option<Position> {
        self.range.state.read().applied
    }

    /// The highest applied revision, or 0 if there is none.
    pub fn last_revision(&self) -> u64 {
        self.range.state.read().last_revision
    }

    /// The oldest readable revision. If history is disabled, this is the latest revision.
    pub fn floor(&self) -> u64 {
        self.range.state.read().read_floor()
    }

    /// Reads a caller metadata value: the most recently staged one, or else the one in the file.
    pub fn meta(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let state = self.range.state.read();
        let staged = state.freezes.iter().rev().find_map(|freeze| freeze.staged.get(key));
        if let Some(staged) = staged {
            return Ok(staged.clone());
        }
        let view = state.view.clone();
        drop(state);
        self.engine.fail_on_fatal(view.caller_meta(self.range.id, key))
    }

    /// Returns all caller metadata whose keys start with `prefix`, sorted by key.
    pub fn meta_scan(&self, prefix: &[u8]) -> Result<Vec<(Bytes, Bytes)>, EngineError> {
        let state = self.range.state.read();
        let view = state.view.clone();
        let staged: Vec<_> = state.freezes.iter().map(|freeze| freeze.staged.clone()).collect();
        drop(state);
        let stored = self.engine.fail_on_fatal(view.caller_meta_scan(self.range.id, prefix))?;
        let mut all: BTreeMap<Bytes, Bytes> = stored.into_iter().collect();
        for (key, value) in staged.into_iter().flatten() {
            if !key.starts_with(prefix) {
                continue;
            }
            match value {
                Some(value) => drop(all.insert(key, value)),
                None => drop(all.remove(&key)),
            }
        }
        Ok(all.into_iter().collect())
    }
}

/// Writing and flushing.
impl RangeTable {
    /// Applies a log entry's changes, in memory. Never blocks on the disk.
    ///
    /// Must be called by a single writer, in log order, with non-decreasing revisions. An entry at
    /// or below [`RangeTable::applied`] is ignored, so replay may start early.
    pub fn apply(&self, position: Position, changes: Vec<Change>) {
        let range = &self.range;
        let mut state = range.state.write();
        if state.dropped || state.applied.is_some_and(|applied| applied.index >= position.index) {
            return;
        }
        let floor = if state.keeps_history { state.floor } else { u64::MAX };
        let before = state.active.bytes();
        if state.active.is_empty() {
            let view = state.view.clone();
            state.active.init_index_entries(&view.indexes, &range.interval);
        }
        let ignores_writes = state.has_ended || state.awaiting_merge;
        let changes = if ignores_writes { Vec::new() } else { changes };
        for change in changes {
            let (Change::Put { version: Version { revision, .. }, .. }
            | Change::Delete { revision, .. }) = &change;
            state.last_revision = state.last_revision.max(*revision);
            state.active.push(change, floor);
        }
        state.applied = Some(position);
        let after = state.active.bytes();
        drop(state);
        self.engine.account(range, before, after);
    }

    /// Sets whether superseded versions are kept from now on. This is replicated state, so call it
    /// at a specific log position. Changing the setting raises the floor to the last revision.
    pub fn set_history(&self, keep: bool) {
        let mut state = self.range.state.write();
        if state.keeps_history != keep {
            state.floor = state.floor.max(state.last_revision);
            state.keeps_history = keep;
        }
    }

    /// Discards versions that were superseded at or below `revision`. This is replicated state. The
    /// versions become unreadable immediately, and their space is reclaimed in the background, in
    /// bounded steps after flushes.
    pub fn set_floor(&self, revision: u64) {
        let mut state = self.range.state.write();
        state.floor = state.floor.max(revision);
    }

    /// As [`RangeTable::set_floor`], but [`RangeTable::changes`] can still list the writes of `revision` itself.
    /// The versions that it superseded lose only their values. Not for a range with indexes, whose entries
    /// are found by value.
    pub fn compact(&self, revision: u64) {
        let mut state = self.range.state.write();
        state.floor = state.floor.max(revision.saturating_sub(1));
        state.compacted = state.compacted.max(revision);
    }

    /// Whether the writer should call [`RangeTable::freeze`] now, because memory is scarce or
    /// unflushed data is old. Cheap to call.
    pub fn wants_flush(&self) -> bool {
        self.range.is_due()
    }

    /// Waits until [`RangeTable::wants_flush`] is true. Intended for ranges that have become idle.
    pub async fn flush_due(&self) {
        let mut due = self.range.due.subscribe();
        // Cannot fail: this handle keeps the range, and therefore the sender, alive.
        drop(due.wait_for(|due| *due).await);
    }

    /// Hands all applied data to the flusher, together with caller metadata as of the same
    /// position. In `meta`, a value sets the key and `None` removes it. Does not wait for the
    /// flush.
    pub fn freeze(&self, meta: Vec<(Bytes, Option<Bytes>)>) {
        self.freeze_for_split(meta);
        self.engine.file_for(self.range.id).wake(self.range.id);
    }

    /// As [`RangeTable::freeze`], but leaves the flush to the [`RangeTable::end`] that follows.
    pub fn freeze_for_split(&self, meta: Vec<(Bytes, Option<Bytes>)>) {
        let range = &self.range;
        let mut state = range.state.write();
        if state.dropped {
            return;
        }
        state.rotate_memtable();
        let freeze = Freeze {
            before: state.next_layer,
            meta: state.range_meta(&range.interval),
            staged: meta.into_iter().collect(),
        };
        state.freezes.push_back(freeze);
        range.clear_dirty();
    }

    /// Waits until [`RangeTable::durable`] has reached `position`.
    ///
    /// # Errors
    /// The engine has failed, or the range was dropped.
    pub async fn flushed(&self, position: Position) -> Result<(), EngineError> {
        let mut durable = self.range.durable.subscribe();
        let mut failed = self.engine.common.on_failure();
        let is_dropped = || self.range.state.read().dropped;
        tokio::select! {
            biased;
            durable = durable.wait_for(|durable| *durable >= Some(position) || is_dropped()) => {
                match durable.map(|durable| *durable >= Some(position)) {
                    Ok(true) => Ok(()),
                    Ok(false) | Err(_) => Err(EngineError::Dropped { range: self.range.id }),
                }
            }
            failure = failed.wait_for(Option::is_some) => {
                let failure = failure.ok().and_then(|failure| failure.as_deref().cloned());
                Err(failure.unwrap_or(EngineError::Closed))
            }
        }
    }

    /// Freezes and waits for the flush. Returns the position that is durable.
    ///
    /// # Errors
    /// As [`RangeTable::flushed`].
    pub async fn flush_all(
        &self,
        meta: Vec<(Bytes, Option<Bytes>)>,
    ) -> Result<Option<Position>, EngineError> {
        let applied = self.applied();
        self.freeze(meta);
        if let Some(applied) = applied {
            self.flushed(applied).await?;
        }
        Ok(self.durable())
    }

    /// Memory used by this range's applied but unflushed data, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.range.state.read().memory_bytes()
    }

    /// Memory used by the applied but unflushed data of all ranges, in bytes.
    pub fn backlog_bytes(&self) -> usize {
        self.engine.common.memory_bytes()
    }

    /// The size of unflushed data at which this range requests a flush at once.
    pub fn flush_threshold_bytes(&self) -> usize {
        self.engine.common.options.flush_threshold_bytes()
    }

    /// Whether `key` has a write that is not flushed yet. Never blocks on the disk.
    pub fn has_unflushed(&self, key: &[u8]) -> bool {
        self.in_memory(&self.range.state.read(), key, None).is_some()
    }

    /// Backpressure: whether the writer should call [`RangeTable::freeze`] and
    /// [`RangeTable::wait_for_memory`] before it applies more. True if `percent_max` of the memory
    /// budget is used, unless this range is small. Applying itself never blocks.
    ///
    /// Small means below the average at first. That limit halves with each further percent, because many
    /// ranges that grow to the average would fill the rest of the memory.
    ///
    /// Flushes do not depend on the waiting writers, so this cannot deadlock.
    pub fn must_wait(&self, percent_max: usize) -> bool {
        let common = &self.engine.common;
        let used = common.memory_bytes();
        let percent = used.saturating_mul(100) / common.options.memory_bytes_max.max(1);
        percent.checked_sub(percent_max).is_some_and(|excess| {
            let average = used / self.engine.range_count().max(1);
            self.memory_bytes() >= (average >> excess.min(SMALL_RANGE_HALVINGS_MAX)).max(1)
        })
    }

    /// Waits until `position` is durable, or until flushes of other ranges have made
    /// [`RangeTable::must_wait`] false. This range's flush may be queued behind several slow ones.
    ///
    /// # Errors
    /// As [`RangeTable::flushed`].
    pub async fn wait_for_memory(
        &self,
        position: Position,
        percent_max: usize,
    ) -> Result<(), EngineError> {
        let available = async {
            loop {
                // Created before the check, so that no notification is missed.
                let freed = self.engine.common.memory_freed.notified();
                if !self.must_wait(percent_max) {
                    return;
                }
                freed.await;
            }
        };
        tokio::select! {
            biased;
            flushed = self.flushed(position) => flushed,
            () = available => Ok(()),
        }
    }
}

/// Reading.
impl RangeTable {
    /// Locks the state for reading. Fails if the engine is closed, or if the range was dropped or
    /// has ended, because the file's data then no longer belongs to it.
    fn state(&self) -> Result<RwLockReadGuard<'_, State>, EngineError> {
        let state = self.range.state.read();
        self.check_readable(&state)?;
        Ok(state)
    }

    pub(super) fn check_readable(&self, state: &State) -> Result<(), EngineError> {
        if self.engine.common.is_closed() {
            return Err(EngineError::Closed);
        }
        let range = self.range.id;
        if state.dropped {
            Err(EngineError::Dropped { range })
        } else if state.has_ended || state.awaiting_merge {
            Err(EngineError::Ended { range })
        } else {
            Ok(())
        }
    }

    /// The newest version of `key`.
    ///
    /// # Errors
    /// The data is corrupt, or the disk fails. Corrupt data is never returned.
    pub fn get(&self, key: &[u8]) -> Result<Option<Version>, EngineError> {
        self.look_up(key, None)
    }

    /// The version of `key` that was the newest one at `revision`.
    ///
    /// # Errors
    /// [`EngineError::BelowFloor`]; or as [`RangeTable::get`].
    pub fn get_at(&self, key: &[u8], revision: u64) -> Result<Option<Version>, EngineError> {
        self.look_up(key, Some(revision))
    }

    /// Reads the newest version of each key, in the order given, all at the same applied position.
    /// Separate calls to [`RangeTable::get`] do not guarantee that, because an entry may be applied
    /// between them.
    ///
    /// # Errors
    /// As [`RangeTable::get`].
    pub fn multi_get(&self, keys: &[&[u8]]) -> Result<Vec<Option<Version>>, EngineError> {
        self.multi_get_iter(keys)?.collect()
    }

    /// As [`RangeTable::multi_get`], but reads each key from the file only when the iterator reaches it.
    ///
    /// # Errors
    /// As [`RangeTable::get`].
    pub fn multi_get_iter(
        &self,
        keys: &[&[u8]],
    ) -> Result<impl Iterator<Item = Result<Option<Version>, EngineError>>, EngineError> {
        let state = self.state()?;
        let in_memory = keys.iter().map(|key| self.in_memory(&state, key, None));
        let in_memory: Vec<_> = in_memory.collect();
        let view = state.view.clone();
        drop(state);
        let versions = keys.iter().zip(in_memory);
        Ok(versions.map(move |(key, cached)| {
            cached.map_or_else(|| self.engine.fail_on_fatal(view.get(key)), Ok)
        }))
    }

    /// Looks up `key` in the memtables. The outer `None` means that the file must be consulted.
    fn in_memory(&self, state: &State, key: &[u8], at: Option<u64>) -> Option<Option<Version>> {
        if !self.range.contains(key) {
            return Some(None);
        }
        let layers = state.layers.iter().rev().map(|layer| layer.table.as_ref());
        let mut tables = std::iter::once(&state.active).chain(layers);
        tables.find_map(|table| Some(table.get(key)?.visible(at)?.version()))
    }

    fn look_up(&self, key: &[u8], at: Option<u64>) -> Result<Option<Version>, EngineError> {
        self.engine.common.lookups.fetch_add(1, Ordering::Relaxed);
        let state = self.state()?;
        check_floor(&state, at)?;
        if let Some(cached) = self.in_memory(&state, key, at) {
            return Ok(cached);
        }
        let view = state.view.clone();
        let lineage = at.map(|at| (state.lineage(self.range.id), at));
        drop(state);
        self.engine.fail_on_fatal(match lineage {
            None => view.get(key),
            Some((lineage, at)) => view.get_at(&lineage, key, at),
        })
    }

    /// A page of rows, as of one applied position.
    ///
    /// # Errors
    /// As [`RangeTable::get_at`].
    pub fn scan(&self, request: &ScanRequest) -> Result<ScanPage, EngineError> {
        self.range.scans.fetch_add(1, Ordering::Relaxed);
        self.maintenance_scan(request)
    }

    /// As [`RangeTable::scan`], for work that no client waits for. Frequent scans make flushes favor
    /// scans over writes, but these do not count.
    ///
    /// # Errors
    /// As [`RangeTable::get_at`].
    pub fn maintenance_scan(&self, request: &ScanRequest) -> Result<ScanPage, EngineError> {
        let state = self.state()?;
        let spec = ScanSpec::new(state.lineage(self.range.id), &self.range.interval, request);
        let spec = spec.given_last_revision(state.last_revision);
        check_floor(&state, request.at)?;
        let layers = state.tables_newest_first();
        let view = state.view.clone();
        let snapshot = Snapshot::take(&spec, request.rows_max, &state.active, layers, view);
        drop(state);
        self.engine.fail_on_fatal(snapshot.page(&spec, request.rows_max, request.bytes_max))
    }

    /// The last `limit` writes of `key` that can still be read, newest first.
    ///
    /// # Errors
    /// As [`RangeTable::get`].
    pub fn history(&self, key: &[u8], limit: usize) -> Result<Vec<HistoryEntry>, EngineError> {
        self.history_within(key, u64::MAX, limit, usize::MAX)
    }

    /// As [`RangeTable::history`], for the writes up to revision `through`. May leave out older writes once the
    /// newer ones exceed `bytes_max`, counted by [`Version::bytes`]. A result within `bytes_max` is complete.
    ///
    /// # Errors
    /// As [`RangeTable::get`].
    pub fn history_within(
        &self,
        key: &[u8],
        through: u64,
        limit: usize,
        bytes_max: usize,
    ) -> Result<Vec<HistoryEntry>, EngineError> {
        let state = self.state()?;
        if !self.range.contains(key) {
            return Ok(Vec::new());
        }
        let floor = state.read_floor();
        let layers = state.layers.iter().rev().map(|layer| layer.table.as_ref());
        let mut entries = Vec::new();
        for table in std::iter::once(&state.active).chain(layers) {
            let slots = table.get(key).map_or([].as_slice(), |slots| slots.as_slice());
            entries.extend(slots.iter().rev().map(|slot| HistoryEntry {
                revision: slot.revision,
                value: slot.version(),
                author: slot.author,
            }));
        }
        let (view, lineage) = (state.view.clone(), state.lineage(self.range.id));
        drop(state);
        // During a drain (see `spill`), the file repeats writes of the memtables.
        let repeated = if view.has_spill { &entries[..] } else { &[] };
        let repeated_from = repeated.last().map(|oldest| oldest.revision);
        // The memtables' entries do not count, because deletes of missing keys are filtered out below.
        // Neither do the current version and one delete, which may be after `through`.
        let (wanted, mut stored) = (limit.saturating_add(repeated.len() + 2), Vec::new());
        self.engine.fail_on_fatal(view.key_history(
            (&lineage, key),
            floor,
            through,
            wanted,
            bytes_max,
            &mut stored,
        ))?;
        stored.retain(|entry| repeated_from.is_none_or(|first| entry.revision < first));
        entries.extend(stored);
        let mut readable = readable_history(entries, floor);
        readable.retain(|entry| entry.revision <= through);
        readable.truncate(limit);
        Ok(readable)
    }

    /// Hashes all live rows (key, revision, expiry, value) at one applied position. Replicas with
    /// the same logical state get the same hash, regardless of how much each has flushed. Reads the
    /// whole range, and pins the file's pages while it does.
    ///
    /// # Errors
    /// As [`RangeTable::get`].
    pub fn hash(&self) -> Result<(Position, [u8; 16]), EngineError> {
        let mut state = self.range.state.write();
        self.check_readable(&state)?;
        let spec = ScanSpec::full_range(state.lineage(self.range.id), &self.range.interval);
        state.rotate_memtable();
        let layers = state.tables_newest_first();
        let view = state.view.clone();
        let snapshot = Snapshot::take(&spec, 0, &state.active, layers, view);
        let position = state.applied.unwrap_or_default();
        drop(state);
        let (mut hash, mut rows) = (StateHash::new(), 0);
        self.engine.fail_on_fatal(snapshot.for_each(&spec, |key, version| {
            hash.row(key, version);
            rows += 1;
        }))?;
        Ok((position, hash.finish(rows)))
    }
}

/// Moving a range to another node.
impl RangeTable {
    /// Exports the range's durable state as a sequence of chunks. The export is a consistent
    /// snapshot, unaffected by concurrent writes and flushes. It pins the snapshot's pages until it
    /// is dropped.
    ///
    /// # Errors
    /// As [`RangeTable::get`].
    pub fn export(&self) -> Result<Export, EngineError> {
        let view = self.state()?.view.clone();
        self.engine.fail_on_fatal(Export::new(self.range.id, self.range.interval.clone(), view))
    }

    /// Atomically replaces the range's data, metadata and position with those of an export: a crash
    /// or error leaves either the old state or the new one. Discards the range's memtables. The
    /// range must not be written to concurrently.
    ///
    /// The import blocks flushes of all ranges in the same file, so the chunks should already be
    /// available locally.
    ///
    /// # Errors
    /// [`EngineError::Import`] leaves the range unchanged.
    pub fn import(
        &self,
        chunks: impl Iterator<Item = Result<Bytes, EngineError>>,
    ) -> Result<Option<Position>, EngineError> {
        self.engine.common.check()?;
        drop(self.state()?);
        let file = self.engine.file_for(self.range.id);
        let meta = import::run(&file, &self.engine.common, &self.range, chunks);
        Ok(self.engine.fail_on_fatal(meta)?.position)
    }

    /// Runs an import on a low-priority background worker, because importing a large range is slow
    /// and client requests take precedence. `import` receives the table and must call
    /// [`RangeTable::import`].
    ///
    /// # Errors
    /// As [`RangeTable::import`].
    pub async fn import_in_background(
        &self,
        import: impl FnOnce(&Self) -> Result<Option<Position>, EngineError> + Send + 'static,
    ) -> Result<Option<Position>, EngineError> {
        let table = self.clone();
        let low_priority = move || {
            table.engine.disk.give_way();
            import(&table)
        };
        self.engine.run_in_background("engine-import", low_priority).await
    }
}

pub(super) fn check_floor(state: &State, at: Option<u64>) -> Result<(), EngineError> {
    let floor = state.read_floor();
    match at {
        Some(requested) if requested < floor => {
            Err(EngineError::BelowFloor { asked: requested, floor })
        }
        _ => Ok(()),
    }
}

/// Filters raw history, newest first, to its readable part: versions that were superseded above the
/// floor or are current, and the deletes of such versions.
fn readable_history(entries: Vec<HistoryEntry>, floor: u64) -> Vec<HistoryEntry> {
    let mut readable: Vec<HistoryEntry> = Vec::with_capacity(entries.len());
    // The write that superseded the next entry, if any.
    let mut ended_by: Option<HistoryEntry> = None;
    for entry in entries {
        if entry.value.is_some() {
            match ended_by.take() {
                Some(end) if end.revision <= floor => break,
                Some(delete) if delete.value.is_none() => readable.push(delete),
                Some(_) | None => {}
            }
            readable.push(entry.clone());
        }
        ended_by = Some(entry);
    }
    readable
}
