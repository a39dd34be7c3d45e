//! Flushes frozen memtables to a file.
//!
//! Each file has one worker. A round takes frozen data of the file's ranges and writes it in
//! one transaction, together with the matching positions and metadata. A large flush is split into
//! steps, none of which is durable without the last. When there is nothing to flush, the worker
//! garbage-collects in small steps. It also compacts the delta runs that its flushes write.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_types::batches::Batch;
use quorate_types::{Author, probe};
use redb::{Table, WriteTransaction};

use super::delta::{self, Compactor, RowTables, RunList, StoredRecord};
use super::error::EngineError;
use super::file::{self, EngineFile, Writer};
use super::flush_rows::{self, FlushRow};
use super::flush_selection;
use super::free_space::{RETRY_INTERVAL, SPACE_FACTOR};
use super::gc::{self, GcProgress};
use super::history::{HISTORY, HistoryKey, RunWriter};
use super::index::{self, Entries};
use super::memtable::Slots;
use super::pages::BLOCK_BYTES;
use super::range::{FlushJob, FrozenData};
use super::record::{self, Ending, RangeMeta, Record};
use super::spill;
use super::store::{SharedState, StopMode};
use super::table::RangeTable;
use super::view::{META, MetaKind, meta_key};
use crate::disk::{NextStep, Worker};

/// Whether a split or merge waits for a flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Urgency {
    /// The flush waits for compaction, and minimizes the bytes written in the long run.
    Normal,
    /// The flush bypasses the worker, and leaves as much work as possible to compaction.
    Urgent,
}

/// Flushes one file.
pub(super) struct Flusher {
    pub(super) file: Arc<EngineFile>,
    pub(super) common: Arc<SharedState>,
    pub(super) compactor: Compactor,
    /// Whether the last round left work undone for lack of space.
    pub(super) lacks_space: bool,
}

impl Worker for Flusher {
    fn step(&mut self) -> NextStep {
        let stop = self.common.stop();
        if stop == StopMode::Now {
            return NextStep::Stop;
        }
        let idle = if stop == StopMode::WhenFlushed { NextStep::Stop } else { NextStep::Wait };
        if self.common.failed().is_some() {
            return idle;
        }
        let round = || self.round(stop == StopMode::Running);
        match catch_unwind(AssertUnwindSafe(round)) {
            Ok(Ok(true)) => NextStep::Again,
            Ok(Ok(false)) if self.lacks_space && stop == StopMode::Running => {
                NextStep::WaitTimeout(RETRY_INTERVAL)
            }
            Ok(Ok(false)) => match self.compactor.time_until_idle() {
                Some(time) if stop == StopMode::Running => NextStep::WaitTimeout(time),
                _ => idle,
            },
            Ok(Err(error)) => {
                self.common.fail(error);
                idle
            }
            Err(_) => {
                self.common.fail(EngineError::Panicked);
                idle
            }
        }
    }
}

impl Flusher {
    /// Flushes frozen data, or performs one step of maintenance. Returns whether there may be more
    /// work. A step of an index build follows each flush, so that continuous flushes do not starve it.
    fn round(&mut self, run_maintenance: bool) -> Result<bool, EngineError> {
        let (file, common) = (&*self.file, &*self.common);
        if !run_maintenance {
            return flush(file, common);
        }
        let may_grow = common.space.allows_background_work();
        let is_unconverted =
            common.format_upgrade_allowed.load(Ordering::Relaxed) && !file.pages.is_aligned();
        let is_converting = is_unconverted && may_grow;
        if is_converting {
            file.writer()?.convert_group()?;
        }
        let has_compacted = may_grow && self.compactor.step(file, &common.options)?;
        if may_grow && self.compactor.is_behind() {
            return Ok(true);
        }
        if flush(file, common)? | index::step(file, common, may_grow)? {
            return Ok(true);
        }
        self.lacks_space = !may_grow || file.has_frozen();
        Ok(gc::step(file, common)? || has_compacted || is_converting)
    }
}

impl RangeTable {
    /// The size in memory of the flush that is being written to this range's file, or 0. It may belong to other
    /// ranges, and [`RangeTable::end`] has to wait for it.
    pub fn file_flushing_bytes(&self) -> usize {
        let file = self.engine.file_for(self.range.id);
        file.flushing_bytes.load(Ordering::Relaxed)
    }

    /// Flushes this range's frozen data on a thread of its own, and waits for it. The file's worker can be
    /// busy with other ranges and compaction for a minute, mostly without the writer lock.
    ///
    /// Small flushes cost more per row, so use this only for a limited time, such as before a split.
    ///
    /// # Errors
    /// The engine is closed or has failed. As with any flush, a new error fails the engine.
    pub async fn flush_urgently(&self) -> Result<(), EngineError> {
        let engine = &self.engine;
        let _claim = self.claim_for_flush().await?;
        let Some(frozen) = self.range.frozen_data() else {
            return Ok(());
        };
        let (file, common) = (engine.file_for(self.range.id), engine.common.clone());
        let work = move || {
            delta::prefetch(&frozen.tables, &frozen.view, frozen.floor, &common)?;
            write_frozen(&file, vec![frozen], Urgency::Urgent, &common)?;
            // The worker must compact the new delta run.
            file.notifier.notify();
            Ok(())
        };
        let flushed = engine.run_in_background("engine-flush", work).await;
        flushed.inspect_err(|error| {
            if !matches!(error, EngineError::Closed) {
                engine.common.fail(error.clone());
            }
        })
    }
}

/// Flushes frozen data of the file's ranges. Returns whether there was any.
fn flush(file: &EngineFile, common: &SharedState) -> Result<bool, EngineError> {
    let mut claim = common.space.claim();
    claim.allow_for_readers(file);
    let frozen = flush_selection::take_and_prefetch(file, common, &mut claim)?;
    if frozen.is_empty() {
        return Ok(false);
    }
    write_frozen(file, frozen, Urgency::Normal, common)?;
    Ok(true)
}

/// Writes the part of `frozen` that still awaits a flush.
fn write_frozen(
    file: &EngineFile,
    frozen: Vec<FrozenData>,
    urgency: Urgency,
    common: &SharedState,
) -> Result<(), EngineError> {
    let deferred: Vec<_> = frozen.into_iter().map(FrozenData::defer_job).collect();
    let writer = file.writer()?;
    // Another flush, a split, an import or a drop may have held the lock in the meantime.
    let jobs = deferred.into_iter().filter_map(|job| job());
    let jobs: Vec<_> = jobs.filter(|job| file.is_open(&job.range)).collect();
    if !jobs.is_empty() {
        let tables = jobs.iter().flat_map(|job| &job.tables);
        let bytes = tables.map(|table| table.bytes()).sum();
        // An error fails the engine, so it need not reset this.
        file.flushing_bytes.store(bytes, Ordering::Relaxed);
        let (transaction, flush) = Flush::write(&writer, &jobs, urgency, common)?;
        flush.finish(writer.commit(transaction, &jobs)?);
        file.flushing_bytes.store(0, Ordering::Relaxed);
    }
    Ok(())
}

/// A flush that has been written to a transaction, and awaits its commit.
pub(super) struct Flush<'a> {
    jobs: &'a [FlushJob],
    collected: Vec<GcProgress>,
    common: &'a SharedState,
}

impl<'a> Flush<'a> {
    /// Writes all jobs. Returns the transaction whose commit completes the flush.
    pub(super) fn write(
        writer: &Writer<'_>,
        jobs: &'a [FlushJob],
        urgency: Urgency,
        common: &'a SharedState,
    ) -> Result<(WriteTransaction, Flush<'a>), EngineError> {
        let mut transaction = writer.begin()?;
        let scattered = delta::select_jobs(&writer.view().rows, jobs, urgency, common)?;
        if !scattered.is_empty() {
            let memtables = scattered.iter().flat_map(|job| &job.tables);
            let rows = memtables.flat_map(|table| table.iter());
            let keys: Vec<&[u8]> = rows.map(|(key, _)| key.as_ref()).collect();
            let mut tables = writer.tables(&transaction)?;
            tables.rows.start_run(&mut tables.meta, &keys)?;
        }
        let is_scattered = |job: &FlushJob| scattered.iter().any(|it| it.range.id == job.range.id);
        let others = jobs.iter().filter(|job| !is_scattered(job));
        let to_run = scattered.iter().map(|job| (*job, Target::DeltaRun));
        let copy_bytes_max = usize::try_from(common.space.copy_bytes_max()).unwrap_or(usize::MAX);
        let bytes_left = Batch::FlushCopyBytes.size(copy_bytes_max) as u64;
        let mut budget = CopyBudget { bytes_left, has_spilled: false };
        for (job, target) in to_run.chain(others.map(|job| (job, Target::Current))) {
            transaction = flush_memtables(writer, transaction, job, target, &mut budget, common)?;
        }
        let mut collected = Vec::new();
        let mut tables = writer.tables(&transaction)?;
        for job in jobs {
            tables.flush_meta(job)?;
            let next = gc::history_step(
                &mut tables,
                &job.range,
                job.meta.floor,
                common.options.history_blocks_max(),
            )?;
            collected.push(next);
        }
        drop(tables);
        if budget.has_spilled {
            probe!("engine: flush spilled for lack of space");
            file::record_spill(&mut writer.tables(&transaction)?.meta, true)?;
            writer.commit(transaction, &[])?;
            transaction = spill::drain(writer, common)?;
        }
        let flush = Flush { jobs, collected, common };
        Ok((transaction, flush))
    }

    /// Notifies waiters. Call this after the commit is published; `freed` is the bytes of memory
    /// that it released.
    pub(super) fn finish(self, freed: usize) {
        self.collected.iter().for_each(GcProgress::apply);
        let rows = self.jobs.iter().map(FlushJob::rows).sum();
        self.common.flushed(freed, rows);
        self.jobs.iter().for_each(FlushJob::notify_durable);
    }
}

/// Where a flush stores the newest versions of a memtable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    Current,
    DeltaRun,
}

/// Where the rows of one range are written.
#[derive(Clone, Copy)]
pub(super) struct Destination {
    range: u64,
    floor: u64,
    read_floor: u64,
    /// The lowest name of a new history run.
    through: u64,
    target: Target,
}

impl Destination {
    /// The destination of writes up to `last_revision`.
    pub(super) fn new(range: u64, meta: &RangeMeta, last_revision: u64, target: Target) -> Self {
        // The new run must sort after the runs of all ancestor ranges.
        let ancestors = meta.ancestors.iter().map(|ancestor| ancestor.last_run + 1);
        Self {
            range,
            floor: meta.floor,
            read_floor: meta.read_floor,
            through: ancestors.fold(last_revision, u64::max),
            target,
        }
    }
}

/// The space that a flush may still take for copies of existing pages and values. It spills the rest.
struct CopyBudget {
    bytes_left: u64,
    has_spilled: bool,
}

/// Writes a job's memtables in steps. Returns the transaction to continue with.
fn flush_memtables(
    writer: &Writer<'_>,
    mut transaction: WriteTransaction,
    job: &FlushJob,
    target: Target,
    budget: &mut CopyBudget,
    common: &SharedState,
) -> Result<WriteTransaction, EngineError> {
    let step = common.options.flush_step_rows.max(1);
    let last_revision = job.tables.iter().map(|table| table.last_revision()).max();
    let destination = Destination::new(job.range.id, &job.meta, last_revision.unwrap_or(0), target);
    let mut rows = flush_rows::merge(&job.tables).peekable();
    while rows.peek().is_some() {
        if budget.bytes_left == 0 {
            budget.has_spilled = true;
            spill::append(&transaction, job.range.id, rows)?;
            break;
        }
        let next = rows.by_ref().take(step);
        let limits = StepLimits {
            copied_bytes: budget.bytes_left,
            written_bytes: common.options.flush_step_bytes(),
        };
        let copied = write_rows(&mut writer.tables(&transaction)?, next, destination, limits)?;
        budget.bytes_left = budget.bytes_left.saturating_sub(copied);
        if rows.peek().is_some() {
            transaction = writer.commit_step(transaction)?;
        }
    }
    Ok(transaction)
}

/// The sizes at which [`write_rows`] stops.
#[derive(Clone, Copy)]
pub(super) struct StepLimits {
    /// Copies of existing pages and values.
    copied_bytes: u64,
    /// New rows and history.
    written_bytes: usize,
}

impl StepLimits {
    pub(super) const NONE: Self = Self { copied_bytes: u64::MAX, written_bytes: usize::MAX };
}

/// Writes rows until a limit is reached. Returns an upper bound on the size of the copies of existing data.
pub(super) fn write_rows<'a>(
    tables: &mut Tables<'_>,
    mut rows: impl Iterator<Item = FlushRow<'a>>,
    Destination { range, floor, read_floor, through, target }: Destination,
    limits: StepLimits,
) -> Result<u64, EngineError> {
    let mut row_writer = RowWriter {
        rows: &mut tables.rows,
        target,
        run: RunWriter::new(&mut tables.history, range, through),
        index: &mut tables.index,
        range,
        floor,
        read_floor,
        buffer: Vec::new(),
        appends: Vec::new(),
        copied_bytes: 0,
        row_bytes: 0,
    };
    while row_writer.copied_bytes < limits.copied_bytes
        && row_writer.row_bytes + row_writer.run.bytes() < limits.written_bytes
        && let Some(row) = rows.next()
    {
        row_writer.flush_key(row.key, &row.slots, row.stored)?;
    }
    let copied_bytes = row_writer.copied_bytes;
    row_writer.finish()?;
    Ok(copied_bytes)
}

/// The tables of a file, open for writing.
pub(super) struct Tables<'a> {
    pub(super) rows: RowTables<'a>,
    pub(super) history: Table<'a, HistoryKey, &'static [u8]>,
    pub(super) meta: Table<'a, &'static [u8], &'static [u8]>,
    /// Must be notified of every change to rows or history.
    pub(super) index: Entries<'a>,
}

impl<'a> Tables<'a> {
    /// `known` is an earlier list of the file's delta runs, whose filters are reused.
    pub(super) fn open(
        transaction: &'a WriteTransaction,
        known: &RunList,
    ) -> Result<Self, EngineError> {
        let meta = transaction.open_table(META)?;
        Ok(Self {
            rows: RowTables::open(transaction, &meta, known)?,
            history: transaction.open_table(HISTORY)?,
            index: Entries::open(transaction, &meta)?,
            meta,
        })
    }

    /// Writes a job's position and metadata, as the last part of its flush.
    fn flush_meta(&mut self, job: &FlushJob) -> Result<(), EngineError> {
        let range = job.range.id;
        for (key, value) in &job.staged {
            let name = meta_key(range, MetaKind::Caller, key);
            match value {
                Some(value) => {
                    let sealed = record::encode_checksummed(&name, value);
                    self.meta.insert(name.as_slice(), sealed.as_slice())?;
                }
                None => drop(self.meta.remove(name.as_slice())?),
            }
        }
        let name = meta_key(range, MetaKind::Range, &[]);
        self.meta.insert(name.as_slice(), job.meta.encode(&name).as_slice())?;
        Ok(())
    }
}

/// The destination tables for one range's keys.
struct RowWriter<'f, 't> {
    rows: &'f mut RowTables<'t>,
    target: Target,
    run: RunWriter<'f, 't>,
    index: &'f mut Entries<'t>,
    range: u64,
    floor: u64,
    read_floor: u64,
    buffer: Vec<u8>,
    /// Keys and records for the delta run. They are written after the step's lookups, because each
    /// cache miss makes redb write out a dirty page, which would be the run's unfinished leaf.
    appends: Vec<(&'f [u8], Vec<u8>)>,
    /// Assumes that each row that is written in place is on a different page.
    copied_bytes: u64,
    /// The size of the new rows. redb rounds the leaf of a large one up to a power of two.
    row_bytes: usize,
}

impl<'f> RowWriter<'f, '_> {
    /// Writes the buffered rows and history.
    fn finish(self) -> Result<(), EngineError> {
        for (key, record) in &self.appends {
            self.rows.append(key, record)?;
        }
        self.run.finish()
    }

    /// Stores the newest version as current, and moves older versions to history if they were
    /// superseded above the floor.
    fn flush_key(
        &mut self,
        key: &'f [u8],
        slots: &Slots,
        prefetched: &'f StoredRecord,
    ) -> Result<(), EngineError> {
        let old = match &slots.newest().version() {
            Some(version) => {
                to_record(version, slots.newest().author).encode(key, &mut self.buffer);
                let bytes = key.len() + self.buffer.len();
                self.row_bytes += bytes.next_power_of_two();
                if self.target == Target::DeltaRun && bytes <= delta::DELTA_ROW_BYTES_MAX {
                    self.appends.push((key, self.buffer.clone()));
                    if delta::needs_previous_record(key, slots, self.floor, self.index.indexes()) {
                        self.rows.get_prefetched(key, prefetched)?
                    } else {
                        None
                    }
                } else {
                    self.copied_bytes += BLOCK_BYTES as u64;
                    self.rows.insert(key, &self.buffer)?
                }
            }
            None => {
                self.copied_bytes += BLOCK_BYTES as u64;
                self.rows.remove(key)?
            }
        };
        let stored = (key, old.as_ref().map(delta::ReplacedRecord::value));
        self.index.update_on_flush(stored, slots, (self.range, self.floor))?;
        let slots = slots.as_slice();
        let ending = |at: usize| {
            let by_delete = slots[at].version().is_none();
            Ending {
                revision: slots[at].revision,
                by_delete,
                deleter: if by_delete { slots[at].author } else { Author::NONE },
            }
        };
        // Newest first, which is the order within a run.
        for (at, slot) in (1..slots.len()).zip(slots).rev() {
            if ending(at).revision <= self.floor {
                return Ok(());
            }
            if let Some(version) = slot.version() {
                let record =
                    to_record(&version, slot.author).superseded(ending(at), self.read_floor);
                self.run.add(key, record, ending(at))?;
            }
        }
        if let Some(old) = old
            && ending(0).revision > self.floor
        {
            self.copied_bytes += old.value().len() as u64 * SPACE_FACTOR;
            let record = record::decode(key, old.value())?.superseded(ending(0), self.read_floor);
            self.run.add(key, record, ending(0))?;
        }
        Ok(())
    }
}

pub(super) fn to_record(version: &super::Version, author: Author) -> Record<'_> {
    Record {
        author,
        revision: version.revision,
        expiry: version.expiry,
        causal: version.causal.as_deref(),
        ending: None,
        value: &version.value,
    }
}
