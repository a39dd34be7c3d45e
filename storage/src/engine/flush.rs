//! Flushes frozen memtables to a file.
//!
//! Each file has one worker. A round takes frozen data of the file's ranges and writes it in
//! one transaction, together with the matching positions and metadata. A large flush is split into
//! steps, none of which is durable without the last. When there is nothing to flush, the worker
//! garbage-collects in small steps. It also compacts the delta runs that its flushes write.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_types::Author;
use redb::{Table, WriteTransaction};

use super::delta::{self, Compactor, RowTables, RunList, StoredRecord};
use super::error::EngineError;
use super::file::{EngineFile, Writer};
use super::flush_rows;
use super::flush_selection;
use super::gc::{self, GcProgress};
use super::history::{HISTORY, HistoryKey, RunWriter};
use super::index::{self, Entries};
use super::memtable::Slots;
use super::range::{FlushJob, FrozenData};
use super::record::{self, Ending, Record};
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
}

impl Worker for Flusher {
    fn step(&mut self) -> NextStep {
        let stop = self.common.stop();
        if stop == StopMode::Now {
            return NextStep::Stop;
        }
        let idle = if stop == StopMode::WhenFlushed {
            NextStep::Stop
        } else {
            NextStep::Wait
        };
        if self.common.failed().is_some() {
            return idle;
        }
        let round = || self.round(stop == StopMode::Running);
        match catch_unwind(AssertUnwindSafe(round)) {
            Ok(Ok(true)) => NextStep::Again,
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
        let is_converting =
            common.format_upgrade_allowed.load(Ordering::Relaxed) && !file.pages.is_aligned();
        if is_converting {
            file.writer()?.convert_group()?;
        }
        let has_compacted = self.compactor.step(file, &common.options)?;
        if self.compactor.is_behind() {
            return Ok(true);
        }
        if flush(file, common)? | index::step(file, common)? {
            return Ok(true);
        }
        Ok(gc::step(file, common)? || has_compacted || is_converting)
    }
}

impl RangeTable {
    /// Flushes this range's frozen data on a thread of its own, and waits for it. The file's worker can be
    /// busy with other ranges and compaction for a minute, mostly without the writer lock.
    ///
    /// Small flushes cost more per row, so use this only for a limited time, such as before a split.
    ///
    /// # Errors
    /// The engine is closed or has failed. As with any flush, a new error fails the engine.
    pub async fn flush_urgently(&self) -> Result<(), EngineError> {
        let engine = &self.engine;
        engine.common.check()?;
        let Some(frozen) = self.range.frozen_data() else {
            return Ok(());
        };
        let (file, common) = (engine.file_for(self.range.id), engine.common.clone());
        let work = move || {
            delta::prefetch(&frozen.tables, &frozen.view)?;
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
    let frozen = flush_selection::take_and_prefetch(file, common)?;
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
    let writer = file.writer()?;
    // Another flush, a split, an import or a drop may have held the lock in the meantime.
    let open = frozen.into_iter().filter(|it| file.is_open(&it.range));
    let jobs: Vec<_> = open.filter_map(FrozenData::into_job).collect();
    if !jobs.is_empty() {
        let (transaction, flush) = Flush::write(&writer, &jobs, urgency, common)?;
        flush.finish(writer.commit(transaction, &jobs)?);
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
    /// Writes all jobs. Returns the transaction whose commit makes them durable.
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
        for (job, target) in to_run.chain(others.map(|job| (job, Target::Current))) {
            transaction = flush_memtables(writer, transaction, job, target, common)?;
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
        let flush = Flush {
            jobs,
            collected,
            common,
        };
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
enum Target {
    Current,
    DeltaRun,
}

/// Writes a job's memtables in steps. Returns the transaction to continue with.
fn flush_memtables(
    writer: &Writer<'_>,
    mut transaction: WriteTransaction,
    job: &FlushJob,
    target: Target,
    common: &SharedState,
) -> Result<WriteTransaction, EngineError> {
    let step = common.options.flush_step_rows.max(1);
    // The new run must sort after the runs of all ancestor ranges.
    let ancestors = job
        .meta
        .ancestors
        .iter()
        .map(|ancestor| ancestor.last_run + 1);
    let revisions = job.tables.iter().map(|table| table.last_revision());
    let through = ancestors.chain(revisions).max().unwrap_or(0);
    let mut rows = flush_rows::merge(&job.tables).peekable();
    while rows.peek().is_some() {
        let mut tables = writer.tables(&transaction)?;
        let mut row_writer = RowWriter {
            rows: &mut tables.rows,
            target,
            run: RunWriter::new(&mut tables.history, job.range.id, through),
            index: &mut tables.index,
            range: job.range.id,
            floor: job.meta.floor,
            buffer: Vec::new(),
            appends: Vec::new(),
        };
        for row in rows.by_ref().take(step) {
            row_writer.flush_key(row.key, &row.slots, row.stored)?;
        }
        row_writer.finish()?;
        drop(tables);
        if rows.peek().is_some() {
            transaction = writer.commit_step(transaction)?;
        }
    }
    Ok(transaction)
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
        self.meta
            .insert(name.as_slice(), job.meta.encode(&name).as_slice())?;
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
    buffer: Vec<u8>,
    /// Keys and records for the delta run. They are written after the step's lookups, because each
    /// cache miss makes redb write out a dirty page, which would be the run's unfinished leaf.
    appends: Vec<(&'f [u8], Vec<u8>)>,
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
                let is_small = key.len() + self.buffer.len() <= delta::DELTA_ROW_BYTES_MAX;
                if self.target == Target::DeltaRun && is_small {
                    self.appends.push((key, self.buffer.clone()));
                    self.rows.get_prefetched(key, prefetched)?
                } else {
                    self.rows.insert(key, &self.buffer)?
                }
            }
            None => self.rows.remove(key)?,
        };
        let stored = (key, old.as_ref().map(delta::ReplacedRecord::value));
        self.index
            .update_on_flush(stored, slots, (self.range, self.floor))?;
        let slots = slots.as_slice();
        let ending = |at: usize| {
            let by_delete = slots[at].version().is_none();
            Ending {
                revision: slots[at].revision,
                by_delete,
                deleter: if by_delete {
                    slots[at].author
                } else {
                    Author::NONE
                },
            }
        };
        // Newest first, which is the order within a run.
        for (at, slot) in (1..slots.len()).zip(slots).rev() {
            if ending(at).revision <= self.floor {
                return Ok(());
            }
            if let Some(version) = slot.version() {
                self.run
                    .add(key, to_record(&version, slot.author), ending(at))?;
            }
        }
        if let Some(old) = old
            && ending(0).revision > self.floor
        {
            let record = record::decode(key, old.value())?;
            self.run.add(key, record, ending(0))?;
        }
        Ok(())
    }
}

fn to_record(version: &super::Version, author: Author) -> Record<'_> {
    Record {
        author,
        revision: version.revision,
        expiry: version.expiry,
        causal: version.causal.as_deref(),
        ending: None,
        value: &version.value,
    }
}
