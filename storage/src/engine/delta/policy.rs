//! Decides which memtables a flush writes to a delta run instead of the `current` table.
//!
//! A run makes writes cheaper and scans more expensive. It is used only for many small rows whose
//! keys are far apart, in ranges that are rarely scanned or whose flushes have fallen behind.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use redb::ReadableTableMetadata;

use super::rows::RowSnapshot;
use crate::engine::error::EngineError;
use crate::engine::flush::Urgency;
use crate::engine::memtable::MemTable;
use crate::engine::pages::BLOCK_BYTES;
use crate::engine::range::{FlushJob, FrozenData};
use crate::engine::store::SharedState;

/// Pairs of adjacent keys that are sampled per memtable.
const SAMPLES: usize = 32;
/// Minimum distance between samples, in keys, which bounds their cost for small memtables.
const SAMPLE_DISTANCE_MIN: usize = 32;
/// Typical number of small rows in a leaf.
const ROWS_PER_LEAF: u64 = 16;
/// Approximate size of a record without its value.
const RECORD_OVERHEAD_BYTES: usize = 16;
/// A pass of compaction takes one run for this many compacted rows, so that its cost per put stays constant.
const ROWS_PER_RUN_OF_PASS: u64 = 1 << 14;
/// Upper bound on that growth, as a factor. Each run makes reads slower.
const RUNS_GROWTH_MAX: usize = 3;
/// Several ranges can share a run, so a range is prefetched if it has this fraction of a run's rows.
const PREFETCH_ROWS_DIVISOR: usize = 16;
/// An urgent flush starts a run for this fraction of the usual rows. Writing them in place takes longer.
const URGENT_ROWS_DIVISOR: usize = 16;

/// When flushes write delta runs, and how fast compaction empties them.
#[derive(Clone, Copy, Debug)]
pub struct DeltaOptions {
    /// Minimum number of rows in a new run.
    pub run_rows_min: usize,
    /// A memtable goes to a run only if writing it in place would rewrite at least this many times
    /// its own size.
    pub amplification_min: usize,
    /// Compaction passes over all keys once for this many new runs, or up to three times as many
    /// in a file with millions of rows. A file has at most 1.5 times that many runs.
    pub runs_per_pass: usize,
    /// Compaction speeds up while the runs have more rows than this percentage of the compacted rows.
    pub rows_percent_max: u64,
    /// A step of compaction removes copied rows from at most this many runs.
    pub cleaned_runs_max: usize,
}

impl DeltaOptions {
    /// Writes runs even for the smallest flushes, so that tests and simulations exercise them.
    pub const EAGER: Self = Self {
        run_rows_min: 1,
        amplification_min: 0,
        runs_per_pass: 8,
        rows_percent_max: 400,
        cleaned_runs_max: 2,
    };

    /// The options for a file with these rows.
    pub(super) fn scaled_to(self, rows: &RowSnapshot) -> Result<Self, EngineError> {
        let runs =
            usize::try_from(rows.current.len()? / ROWS_PER_RUN_OF_PASS).unwrap_or(usize::MAX);
        Ok(Self {
            runs_per_pass: runs.clamp(self.runs_per_pass, self.runs_per_pass * RUNS_GROWTH_MAX),
            ..self
        })
    }

    /// At this number of runs in a small file, flushes write in place.
    pub fn runs_max(&self) -> usize {
        self.runs_per_pass + self.runs_per_pass / 2
    }
}

impl Default for DeltaOptions {
    fn default() -> Self {
        Self {
            run_rows_min: 4096,
            amplification_min: 3,
            runs_per_pass: 64,
            rows_percent_max: 100,
            cleaned_runs_max: 16,
        }
    }
}

/// The jobs of a flush whose rows go to a new run, in key order.
pub(in crate::engine) fn select_jobs<'a>(
    rows: &RowSnapshot,
    jobs: &'a [FlushJob],
    urgency: Urgency,
    common: &SharedState,
) -> Result<Vec<&'a FlushJob>, EngineError> {
    let options = common.options.deltas.scaled_to(rows)?;
    let runs_per_pass = options.runs_per_pass.max(1);
    // Ignore scans while writers wait for flushes. Writing in place would slow the writers further,
    // which would make the range look more scan-heavy still.
    let is_behind = common.has_memory_pressure();
    let is_candidate = |job: &&FlushJob| {
        let scans = job.range.scans.swap(0, Ordering::Relaxed);
        // A scan seeks in every run, and a seek costs about as much as a run saves for one row.
        is_behind || scans.saturating_mul(runs_per_pass) < job.rows()
    };
    let candidates: Vec<_> = jobs.iter().filter(is_candidate).collect();
    // Each run makes compaction rewrite a share of all leaves. It must save at least that many.
    let leaves_per_run = rows.current.len()? / ROWS_PER_LEAF / runs_per_pass as u64;
    let rows_min = match urgency {
        Urgency::Normal => leaves_per_run.max(options.run_rows_min as u64),
        Urgency::Urgent => options.run_rows_min.div_ceil(URGENT_ROWS_DIVISOR) as u64,
    };
    let fills_run =
        |jobs: &[&FlushJob]| jobs.iter().map(|job| job.rows() as u64).sum::<u64>() >= rows_min;
    let is_enabled = common.format_upgrade_allowed.load(Ordering::Relaxed);
    if !is_enabled || rows.runs().len() >= options.runs_max() || !fills_run(&candidates) {
        return Ok(Vec::new());
    }
    let mut selected = Vec::new();
    for job in candidates {
        if estimate_amplification(rows, &job.tables)? >= options.amplification_min {
            selected.push(job);
        }
    }
    if !fills_run(&selected) {
        return Ok(Vec::new());
    }
    selected.sort_by_key(|job| &job.range.interval.0);
    Ok(selected)
}

/// Whether the data is likely to go to a run, so that its keys' previous records are worth prefetching.
pub(in crate::engine) fn should_prefetch(
    frozen: &FrozenData,
    common: &SharedState,
) -> Result<bool, EngineError> {
    let options = &common.options.deltas;
    let rows: usize = frozen.tables.iter().map(|table| table.len()).sum();
    Ok(common.format_upgrade_allowed.load(Ordering::Relaxed)
        && rows > options.run_rows_min / PREFETCH_ROWS_DIVISOR
        && estimate_amplification(&frozen.view.rows, &frozen.tables)? >= options.amplification_min)
}

/// Estimates the stored bytes that writing the tables' puts in place would rewrite, as a multiple of
/// their size. Each put rewrites the rows up to the memtable's next key, but at most one leaf.
fn estimate_amplification(
    rows: &RowSnapshot,
    tables: &[Arc<MemTable>],
) -> Result<usize, EngineError> {
    let (mut put_bytes, mut rewritten_bytes) = (0, 0);
    for table in tables {
        let distance = (table.len() / SAMPLES).max(SAMPLE_DISTANCE_MIN);
        let pairs = table.iter().zip(table.iter().skip(1));
        for ((key, slots), (next_key, _)) in pairs.step_by(distance) {
            let Some(version) = slots.newest().version() else {
                continue;
            };
            put_bytes += key.len() + RECORD_OVERHEAD_BYTES + version.bytes();
            let mut between = rows.current.range(&key[..]..&next_key[..])?;
            let mut bytes = 0;
            while bytes < BLOCK_BYTES
                && let Some((key, record)) = between.next().transpose()?
            {
                bytes += key.value().len() + record.value().len();
            }
            rewritten_bytes += bytes.min(BLOCK_BYTES);
        }
    }
    Ok(rewritten_bytes / put_bytes.max(1))
}
