//! Garbage collection of old history and dropped ranges.
//!
//! Data is removed in bounded steps, so that a flush never waits long. History below a floor is
//! removed only once that floor is committed, so a crash cannot restore an older floor without the
//! history that it promises.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use redb::ReadableTable;

use super::EngineOptions;
use super::error::EngineError;
use super::file::{EngineFile, Writer};
use super::flush::Tables;
use super::history::{next_run, runs_through};
use super::range::Range;
use super::record::RangeMeta;
use super::store::SharedState;
use super::view::{FileView, MetaKind, meta_key};

/// Batch size for removing rows or blocks that must each be read to update indexes.
const REMOVE_BATCH_RECORDS: usize = 4096;

/// The progress of a range's history collection. Valid once the transaction commits.
pub(super) struct GcProgress {
    range: Arc<Range>,
    through: u64,
    blocks: usize,
}

impl GcProgress {
    /// Records the progress. Call this after the commit.
    pub(super) fn apply(&self) {
        self.range.collected.fetch_max(self.through, Ordering::Relaxed);
    }
}

/// Removes up to `limit` blocks of the range's runs that ended at or below
/// `floor`.
pub(super) fn history_step(
    tables: &mut Tables<'_>,
    range: &Arc<Range>,
    floor: u64,
    limit: usize,
) -> Result<GcProgress, EngineError> {
    let collected = range.collected.load(Ordering::Relaxed);
    let blocks =
        if collected < floor { remove_history(tables, range.id, floor, limit)? } else { 0 };
    Ok(GcProgress {
        range: range.clone(),
        through: if blocks < limit { floor } else { collected },
        blocks,
    })
}

/// Removes up to `limit` blocks from the range's runs up to `through`. Returns the number removed.
fn remove_history(
    tables: &mut Tables<'_>,
    range: u64,
    through: u64,
    limit: usize,
) -> Result<usize, EngineError> {
    let mut to_remove: Vec<(u64, Bytes, u64)> = Vec::new();
    for found in tables.history.range(runs_through(range, through))?.take(limit) {
        let (name, _) = found?;
        let (_, run, key, complement) = name.value();
        to_remove.push((run, Bytes::copy_from_slice(key), complement));
    }
    remove_blocks(tables, range, &to_remove)?;
    Ok(to_remove.len())
}

/// Removes blocks of the range's history, each given by its run, key and complemented revision.
pub(super) fn remove_blocks(
    tables: &mut Tables<'_>,
    range: u64,
    blocks: &[(u64, Bytes, u64)],
) -> Result<(), EngineError> {
    for (run, key, complement) in blocks {
        let name = (range, *run, key.as_ref(), *complement);
        if let Some(block) = tables.history.remove(name)? {
            tables.index.remove_block((range, *run), block.value())?;
        }
    }
    Ok(())
}

/// Performs one collection step: part of a dropped range, or old history. Returns whether there may
/// be more.
pub(super) fn step(file: &EngineFile, common: &SharedState) -> Result<bool, EngineError> {
    if file.has_dropping() && drop_step(file, &common.options, |_, _| true)? {
        return Ok(true);
    }
    let view = file.view();
    for range in file.ranges() {
        // Use only the committed floor; see the module documentation.
        let Some(meta) = view.range_meta(range.id, MetaKind::Range)? else {
            continue;
        };
        let collected = range.collected.load(Ordering::Relaxed);
        // The search reads a block, which is as large as its values.
        if collected >= meta.floor {
            continue;
        }
        let next = next_run(&view.history, range.id, collected)?;
        if next.is_some_and(|run| run <= meta.floor) {
            // The view would pin pages while this waits for the writer lock.
            drop(view);
            collect_range(file, common, &range)?;
            return Ok(true);
        }
    }
    Ok(false)
}

fn collect_range(
    file: &EngineFile,
    common: &SharedState,
    range: &Arc<Range>,
) -> Result<(), EngineError> {
    let writer = file.writer()?;
    // Reread under the writer lock, because an import may have happened in between.
    let meta = file.view().range_meta(range.id, MetaKind::Range)?;
    let Some(meta) = meta else {
        return Ok(());
    };
    let transaction = writer.begin()?;
    let limit = common.options.history_blocks_max();
    let collected = history_step(&mut writer.tables(&transaction)?, range, meta.floor, limit)?;
    if collected.blocks == 0 {
        transaction.abort()?;
    } else {
        writer.commit(transaction, &[])?;
    }
    collected.apply();
    Ok(())
}

/// Marks a range as dropped by replacing its metadata with a `Dropping` record. Returns the range
/// if it was open.
pub(super) fn mark_dropped(file: &EngineFile, id: u64) -> Result<Option<Arc<Range>>, EngineError> {
    let writer = file.writer()?;
    let view = file.view();
    let meta = view.range_meta(id, MetaKind::Range)?;
    if let Some(meta) = meta {
        let transaction = writer.begin()?;
        {
            let mut tables = writer.tables(&transaction)?;
            remove_meta(&mut tables, id)?;
            let name = meta_key(id, MetaKind::Dropping, &[]);
            tables.meta.insert(name.as_slice(), meta.encode(&name).as_slice())?;
        }
        writer.commit(transaction, &[])?;
    }
    Ok(file.remove_range(id))
}

/// Removes all metadata of a range.
pub(super) fn remove_meta(tables: &mut Tables<'_>, id: u64) -> Result<(), EngineError> {
    let start = meta_key(id, MetaKind::Range, &[]);
    let end = meta_key(id, MetaKind::Dropping, &[]);
    tables.meta.retain_in(start.as_slice()..end.as_slice(), |_, _| false)?;
    Ok(())
}

/// Removes part of a dropped range that `filter` selects by ID and interval. Returns whether there
/// was one.
pub(super) fn drop_step(
    file: &EngineFile,
    options: &EngineOptions,
    filter: impl Fn(u64, &(Bytes, Bytes)) -> bool,
) -> Result<bool, EngineError> {
    let writer = file.writer()?;
    let view = file.view();
    if view.ranges(MetaKind::Dropping)?.is_empty() {
        file.clear_dropping();
    }
    let Some((id, meta)) = next_dropped(&view, filter)? else {
        return Ok(false);
    };
    drop_batch(&writer, id, &meta, options)?;
    Ok(true)
}

/// The dropped range that [`drop_step`] would work on next. Does not take the writer lock.
pub(super) fn next_dropped(
    view: &FileView,
    filter: impl Fn(u64, &(Bytes, Bytes)) -> bool,
) -> Result<Option<(u64, RangeMeta)>, EngineError> {
    let mut dropping = view.ranges(MetaKind::Dropping)?;
    dropping.retain(|(id, meta)| filter(*id, &meta.interval));
    let referenced = if dropping.iter().any(|(_, meta)| meta.has_ended) {
        referenced_ancestors(view)?
    } else {
        BTreeSet::new()
    };
    Ok(dropping.into_iter().find(|(id, _)| !referenced.contains(id)))
}

/// The ended ranges whose history their successors still need.
fn referenced_ancestors(view: &FileView) -> Result<BTreeSet<u64>, EngineError> {
    let ranges = view.ranges(MetaKind::Range)?.into_iter();
    let active = ranges.filter(|(_, meta)| !meta.has_ended);
    let ancestors = active.flat_map(|(_, meta)| {
        let floor = meta.floor;
        let ancestors = meta.ancestors.into_iter();
        ancestors.filter(move |ancestor| ancestor.last_run > floor)
    });
    Ok(ancestors.map(|ancestor| ancestor.range).collect())
}

fn drop_batch(
    writer: &Writer<'_>,
    id: u64,
    meta: &RangeMeta,
    options: &EngineOptions,
) -> Result<(), EngineError> {
    let transaction = writer.begin()?;
    {
        let mut tables = writer.tables(&transaction)?;
        let limit = options.collect_records_max;
        // The rows of an ended range belong to its successors.
        let mut done =
            meta.has_ended || remove_current(&mut tables, &meta.interval, limit)? < limit;
        if done {
            let limit = options.history_blocks_max();
            done = remove_history(&mut tables, id, u64::MAX, limit)? < limit;
        }
        if done {
            let name = meta_key(id, MetaKind::Dropping, &[]);
            tables.meta.remove(name.as_slice())?;
        }
    }
    writer.commit(transaction, &[])?;
    Ok(())
}

fn remove_current(
    tables: &mut Tables<'_>,
    (start, end): &(Bytes, Bytes),
    limit: usize,
) -> Result<usize, EngineError> {
    let mut to_remove = Vec::new();
    let end = (!end.is_empty()).then_some(end.as_ref());
    for row in tables.rows.range(start, end)?.take(limit) {
        to_remove.push(Bytes::copy_from_slice(row?.key()));
    }
    for key in &to_remove {
        if let Some(stored) = tables.rows.remove(key.as_ref())? {
            tables.index.remove_row(key, stored.value())?;
        }
    }
    Ok(to_remove.len())
}

/// Removes all data of a range, within the caller's transaction.
pub(super) fn remove_all(
    tables: &mut Tables<'_>,
    id: u64,
    interval: &(Bytes, Bytes),
) -> Result<(), EngineError> {
    if !tables.index.is_unused() {
        while remove_current(tables, interval, REMOVE_BATCH_RECORDS)? > 0 {}
        while remove_history(tables, id, u64::MAX, REMOVE_BATCH_RECORDS)? > 0 {}
        return Ok(());
    }
    let (start, end) = interval;
    let upper_bound = (!end.is_empty()).then_some(end.as_ref());
    tables.rows.remove_range(start, upper_bound)?;
    let all = runs_through(id, u64::MAX);
    tables.history.retain_in(all, |_, _| false)?;
    Ok(())
}
