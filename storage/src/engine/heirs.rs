//! A range that ends, and the ranges that take over its keys.
//!
//! Rows name no range, so they stay where they are, and the heirs stand in their parent's file. Its
//! history stays too, under its id, and the heirs know where: it goes once the floors of all of them
//! have passed it.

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

/// A range that takes over keys of another one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Heir {
    /// Its id, which no range had before.
    pub range: u64,
    /// First key, and the key behind the last (empty: no end).
    pub interval: (Bytes, Bytes),
    /// A caller's metadata.
    pub meta: Vec<(Bytes, Bytes)>,
}

impl RangeTable {
    /// Ends the range: its keys are its heirs', each with the part that lies in its interval, from
    /// position (0, 0) on. Before a crash or error all is old, afterwards all is new. Does nothing
    /// where the range has ended before. Nobody may write to it meanwhile.
    ///
    /// What is frozen is flushed by the same commit: the range's keys serve nobody until that is done.
    ///
    /// Reads get [`EngineError::Ended`] from then on, and changes that are applied go nowhere;
    /// position and metadata go on.
    ///
    /// # Errors
    /// [`EngineError::Unflushed`]: not all that was applied is frozen. Or as [`RangeTable::get`].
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
    // A range that has been dropped a moment ago still has what it froze.
    let job = range.flush_job().filter(|_| file.holds(range.id));
    // Nobody else writes now: what is in the file stays so.
    let meta = match &job {
        Some(job) => Some(job.meta.clone()),
        None => file.view().range_meta(range.id, MetaKind::Range)?,
    };
    let Some(meta) = meta else {
        return Err(EngineError::Dropped { range: range.id });
    };
    if meta.has_ended {
        // It has ended before. What it has frozen since is left to the flusher.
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

/// Writes that a range has ended, and that its heirs begin with its history.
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

/// Under whose ids a range's history stands in its file.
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

/// Writes what is known of an heir beside its keys.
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

    /// A range that is on the disk, and has frozen once more.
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
