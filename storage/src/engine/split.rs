//! Range splits: ends a range and creates the successor ranges that take over its keys.
//!
//! Row keys do not include a range ID, so rows stay in place and the successors share their
//! parent's file. The parent's history also stays, under the parent's ID, and the successors refer
//! to it. It is removed once all their floors have passed it.

use std::sync::Arc;

use bytes::Bytes;
use quorate_types::planted::{Bug, is_planted};
use redb::ReadableTable;

use super::Position;
use super::delta;
use super::error::EngineError;
use super::file::EngineFile;
use super::flush::{Flush, Tables, Urgency};
use super::history::{HistoryKey, runs_through};
use super::range::Range;
use super::record::{self, Ancestor, RangeMeta};
use super::store::Inner;
use super::table::RangeTable;
use super::view::{MetaKind, meta_key};

/// A successor range, which takes over keys from a range that ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Successor {
    /// A new ID that no range has used before.
    pub range: u64,
    /// The inclusive start key and exclusive end key (empty: unbounded).
    pub interval: (Bytes, Bytes),
    /// The initial caller metadata.
    pub meta: Vec<(Bytes, Bytes)>,
}

impl RangeTable {
    /// Ends the range and hands each successor the keys in its interval. The successors start at
    /// position (0, 0). This is atomic: a crash or error leaves either the old state or the new
    /// one. Does nothing if the range has already ended. The range must not be written to
    /// concurrently.
    ///
    /// The same commit flushes any frozen data, because the keys are unavailable until it
    /// completes.
    ///
    /// Afterwards, reads fail with [`EngineError::Ended`] and applied changes are ignored. The
    /// position and metadata can still advance.
    ///
    /// # Errors
    /// [`EngineError::Unflushed`] if some applied data is not frozen; or as [`RangeTable::get`].
    pub async fn end(&self, successors: Vec<Successor>) -> Result<(), EngineError> {
        let _claim = self.claim_for_flush().await?;
        let (engine, range) = (self.engine.clone(), self.range.clone());
        let ended = self
            .engine
            .run_in_background("engine-heirs", move || end(&engine, &range, &successors));
        self.engine.fail_on_fatal(ended.await)
    }
}

fn end(engine: &Inner, range: &Arc<Range>, successors: &[Successor]) -> Result<(), EngineError> {
    let file: Arc<EngineFile> = engine.file_for(range.id);
    // Before the lock, which other splits may need. A replica that lags can have seconds of reads left.
    if let Some(frozen) = range.frozen_data() {
        delta::prefetch(&frozen.tables, &frozen.view, frozen.floor, &engine.common)?;
    }
    let writer = file.writer()?;
    // A range that was just dropped may still hold frozen data, which must not be flushed.
    let job = range.flush_job().filter(|_| file.has_range(range.id));
    // The writer lock is held, so the file cannot change.
    let meta = match &job {
        Some(job) => Some(job.meta.clone()),
        None => file.view().range_meta(range.id, MetaKind::Range)?,
    };
    let Some(meta) = meta else {
        return Err(EngineError::Dropped { range: range.id });
    };
    if meta.has_ended {
        // Already ended. Leave anything frozen since then to the flusher.
        file.wake(range.id);
        return Ok(());
    }
    let state = range.state.read();
    let frozen = job.as_ref().map_or(0, |job| job.tables.len());
    if !state.active.is_empty() || state.layers.len() > frozen || state.applied != meta.position {
        return Err(EngineError::Unflushed { range: range.id });
    }
    drop(state);
    let (transaction, flush) =
        Flush::write(&writer, job.as_slice(), Urgency::Urgent, &engine.common)?;
    create_successors(&mut writer.tables(&transaction)?, range.id, meta, successors)?;
    let view = writer.commit_unpublished(transaction)?;
    range.state.write().end();
    let freed = writer.publish(&view, job.as_slice(), None);
    for successor in successors {
        engine.set_file(successor.range, &file);
    }
    flush.finish(freed);
    // The flush may have written a delta run, which the flusher must compact.
    file.notifier.notify();
    Ok(())
}

/// Marks a range as ended, and creates its successors with references to its history.
fn create_successors(
    tables: &mut Tables<'_>,
    range: u64,
    meta: RangeMeta,
    successors: &[Successor],
) -> Result<(), EngineError> {
    let mut ancestors = history_owners(&tables.history, range, &meta)?;
    ancestors.retain(|ancestor| ancestor.last_run > meta.floor);
    ancestors
        .retain(|ancestor| ancestor.range != range || !is_planted(Bug::SuccessorsWithoutHistory));
    let initial_meta = RangeMeta { position: Some(Position::default()), ancestors, ..meta.clone() };
    for successor in successors {
        init_successor(tables, successor, &initial_meta)?;
    }
    let ended = RangeMeta { has_ended: true, ..meta };
    put_range_meta(tables, range, &ended)
}

/// The range IDs under which a range's history is stored in its file.
pub(super) fn history_owners(
    history: &impl ReadableTable<HistoryKey, &'static [u8]>,
    range: u64,
    meta: &RangeMeta,
) -> Result<Vec<Ancestor>, EngineError> {
    let own = last_run(history, range)?.map(|last_run| Ancestor { range, last_run });
    Ok(meta.ancestors.iter().copied().chain(own).collect())
}

/// The last run of history under a range's id.
fn last_run(
    history: &impl ReadableTable<HistoryKey, &'static [u8]>,
    range: u64,
) -> Result<Option<u64>, EngineError> {
    let last = history.range(runs_through(range, u64::MAX))?.next_back();
    let last = last.transpose()?;
    Ok(last.map(|(name, _)| name.value().1))
}

/// Writes a successor's metadata.
pub(super) fn init_successor(
    tables: &mut Tables<'_>,
    successor: &Successor,
    initial_meta: &RangeMeta,
) -> Result<(), EngineError> {
    for (key, value) in &successor.meta {
        let name = meta_key(successor.range, MetaKind::Caller, key);
        let sealed = record::encode_checksummed(&name, value);
        tables.meta.insert(name.as_slice(), sealed.as_slice())?;
    }
    let meta = RangeMeta { interval: successor.interval.clone(), ..initial_meta.clone() };
    put_range_meta(tables, successor.range, &meta)
}

/// Writes a range's own record.
pub(super) fn put_range_meta(
    tables: &mut Tables<'_>,
    range: u64,
    meta: &RangeMeta,
) -> Result<(), EngineError> {
    let name = meta_key(range, MetaKind::Range, &[]);
    let record = meta.encode(&name);
    tables.meta.insert(name.as_slice(), record.as_slice())?;
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::path::Path;

    use super::*;
    use crate::disk::SimDisk;
    use crate::engine::{Engine, EngineOptions, gc};

    const RANGE: u64 = 4;

    /// Creates a range that is on disk and has one more freeze pending.
    async fn frozen_to_end() -> (Engine, RangeTable) {
        let disk = Arc::new(SimDisk::new());
        let engine = Engine::open(disk, Path::new("/e"), EngineOptions::default()).unwrap();
        let table = engine.open_range(RANGE, (Bytes::new(), Bytes::new())).unwrap();
        table.apply(Position { term: 1, index: 1 }, Vec::new());
        table.flush_all(Vec::new()).await.unwrap();
        table.freeze_for_split(Vec::new());
        (engine, table)
    }

    #[tokio::test]
    async fn split_does_not_resurrect_a_dropped_range() {
        let (engine, table) = frozen_to_end().await;
        gc::mark_dropped(&table.engine.file_for(RANGE), RANGE).unwrap();
        let ended = table.end(Vec::new()).await;
        assert!(matches!(ended, Err(EngineError::Dropped { range: RANGE })));
        assert!(!engine.has_range(RANGE).unwrap());
        engine.close().await.unwrap();
    }

    #[tokio::test]
    async fn freeze_during_a_split_does_not_resurrect_the_parent() {
        let (engine, table) = frozen_to_end().await;
        table.range.state.write().end();
        let file = table.engine.file_for(RANGE);
        file.wake(RANGE);
        while !table.range.state.read().freezes.is_empty() {
            tokio::task::yield_now().await;
        }
        let meta = file.view().range_meta(RANGE, MetaKind::Range).unwrap();
        assert!(meta.unwrap().has_ended);
        engine.close().await.unwrap();
    }
}
