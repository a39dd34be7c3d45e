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
use super::error::EngineError;
use super::file::EngineFile;
use super::flush::{Flush, Tables};
use super::history::{HistoryKey, runs_through};
use super::range::Range;
use super::record::{self, Elder, RangeMeta};
use super::store::Inner;
use super::table::RangeTable;
use super::view::{MetaKind, meta_name};

/// A successor range, which takes over keys from a range that ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Heir {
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
    pub async fn end(&self, heirs: Vec<Heir>) -> Result<(), EngineError> {
        self.engine.common.check()?;
        let (engine, range) = (self.engine.clone(), self.range.clone());
        let ended = self
            .engine
            .apart("engine-heirs", move || end(&engine, &range, &heirs));
        self.engine.watched(ended.await)
    }
}

fn end(engine: &Inner, range: &Arc<Range>, heirs: &[Heir]) -> Result<(), EngineError> {
    let file: Arc<EngineFile> = engine.file_of(range.id);
    let writer = file.writer()?;
    // A range that was just dropped may still hold frozen data, which must not be flushed.
    let job = range.flush_job().filter(|_| file.holds(range.id));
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
    let (transaction, flush) = Flush::write(&writer, job.as_slice(), &engine.common)?;
    hand_down(&mut Tables::open(&transaction)?, range.id, meta, heirs)?;
    let view = writer.commit_apart(transaction)?;
    range.state.write().end();
    let freed = writer.show(&view, job.as_slice(), None);
    for heir in heirs {
        engine.stands_in(heir.range, &file);
    }
    flush.finish(freed);
    Ok(())
}

/// Marks a range as ended, and creates its successors with references to its history.
fn hand_down(
    tables: &mut Tables<'_>,
    range: u64,
    meta: RangeMeta,
    heirs: &[Heir],
) -> Result<(), EngineError> {
    let mut elders = elders_of(&tables.history, range, &meta)?;
    elders.retain(|elder| elder.last_run > meta.floor);
    elders.retain(|elder| elder.range != range || !is_planted(Bug::HeirsWithoutHistory));
    let begun = RangeMeta {
        position: Some(Position::default()),
        elders,
        ..meta.clone()
    };
    for heir in heirs {
        begin(tables, heir, &begun)?;
    }
    let ended = RangeMeta {
        has_ended: true,
        ..meta
    };
    put_record(tables, range, &ended)
}

/// The range IDs under which a range's history is stored in its file.
pub(super) fn elders_of(
    history: &impl ReadableTable<HistoryKey, &'static [u8]>,
    range: u64,
    meta: &RangeMeta,
) -> Result<Vec<Elder>, EngineError> {
    let own = last_run(history, range)?.map(|last_run| Elder { range, last_run });
    Ok(meta.elders.iter().copied().chain(own).collect())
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
pub(super) fn begin(
    tables: &mut Tables<'_>,
    heir: &Heir,
    begun: &RangeMeta,
) -> Result<(), EngineError> {
    for (key, value) in &heir.meta {
        let name = meta_name(heir.range, MetaKind::Caller, key);
        let sealed = record::seal_bytes(&name, value);
        tables.meta.insert(name.as_slice(), sealed.as_slice())?;
    }
    let meta = RangeMeta {
        interval: heir.interval.clone(),
        ..begun.clone()
    };
    put_record(tables, heir.range, &meta)
}

/// Writes a range's own record.
pub(super) fn put_record(
    tables: &mut Tables<'_>,
    range: u64,
    meta: &RangeMeta,
) -> Result<(), EngineError> {
    let name = meta_name(range, MetaKind::Range, &[]);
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
        let table = engine
            .open_range(RANGE, (Bytes::new(), Bytes::new()))
            .unwrap();
        table.apply(Position { term: 1, index: 1 }, Vec::new());
        table.flush_all(Vec::new()).await.unwrap();
        table.freeze_to_end(Vec::new());
        (engine, table)
    }

    #[tokio::test]
    async fn an_end_does_not_bring_a_dropped_range_back() {
        let (engine, table) = frozen_to_end().await;
        gc::mark_dropped(&table.engine.file_of(RANGE), RANGE).unwrap();
        let ended = table.end(Vec::new()).await;
        assert!(matches!(ended, Err(EngineError::Dropped { range: RANGE })));
        assert!(!engine.has_range(RANGE).unwrap());
        engine.close().await.unwrap();
    }

    #[tokio::test]
    async fn a_freeze_that_comes_during_the_end_does_not_bring_the_parent_back() {
        let (engine, table) = frozen_to_end().await;
        table.range.state.write().end();
        let file = table.engine.file_of(RANGE);
        file.wake(RANGE);
        while !table.range.state.read().seals.is_empty() {
            tokio::task::yield_now().await;
        }
        let meta = file.view().range_meta(RANGE, MetaKind::Range).unwrap();
        assert!(meta.unwrap().has_ended);
        engine.close().await.unwrap();
    }
}
