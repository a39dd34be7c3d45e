//! Range merges: ends two adjacent ranges and creates the successor that takes over their keys.
//!
//! The successor lives in the left range's file, and rows normally stay in place. If the right
//! range is in a different file, which can happen to a replica imported from another node, its rows
//! are copied, along with the history of both ranges. If a range was imported into the same file,
//! the history alone may need to be copied.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::Position;
use super::error::EngineError;
use super::flush::Tables;
use super::gc;
use super::history::{runs_above, verified_slice};
use super::range::Range;
use super::record::{self, Ancestor, RangeMeta};
use super::split::{Successor, history_owners, init_successor, put_range_meta};
use super::store::{Engine, Inner, overlap};
use super::table::RangeTable;
use super::view::{FileView, MetaKind};

impl RangeTable {
    /// Marks the range as waiting to merge with its neighbour. From now on, reads fail with
    /// [`EngineError::Ended`] and applied changes are ignored; the position and metadata can still
    /// advance. The mark lasts until the engine is closed. All data must be flushed.
    pub fn prepare_merge(&self) {
        self.range.state.write().awaiting_merge = true;
    }

    /// Whether [`RangeTable::prepare_merge`] has been called.
    pub fn is_awaiting_merge(&self) -> bool {
        self.range.state.read().awaiting_merge
    }
}

impl Engine {
    /// Merges two adjacent ranges into `successor`, which starts at position (0, 0). Both must be
    /// waiting; see [`RangeTable::prepare_merge`]. This is atomic: a crash or error leaves
    /// either the old state or the new one. Does nothing if the merge has already happened.
    ///
    /// # Errors
    /// [`EngineError::Unflushed`]; or as [`RangeTable::get`].
    pub async fn merge(
        &self,
        successor: Successor,
        left: &RangeTable,
        right: &RangeTable,
    ) -> Result<(), EngineError> {
        let engine = self.shared();
        engine.common.check()?;
        let parents = [left.range.clone(), right.range.clone()];
        let inner = engine.clone();
        let merged =
            engine.run_in_background("engine-join", move || merge(&inner, &parents, &successor));
        engine.fail_on_fatal(merged.await)
    }
}

fn merge(
    engine: &Inner,
    [left, right]: &[Arc<Range>; 2],
    successor: &Successor,
) -> Result<(), EngineError> {
    let (file, other) = (engine.file_for(left.id), engine.file_for(right.id));
    let in_other_file = !Arc::ptr_eq(&file, &other);
    if left.has_ended() {
        return Ok(());
    }
    // Finish removing overlapping dropped ranges first, or their cleanup would delete the
    // successor's rows.
    let options = &engine.common.options;
    let conflicts = |_, dropped: &(Bytes, Bytes)| overlap(&successor.interval, dropped);
    while file.has_dropping() && gc::drop_step(&file, options, conflicts)? {}
    let writer = file.writer()?;
    let view = file.view();
    let Some(left_meta) = flushed_meta(&view, left)? else {
        return Ok(());
    };
    let right_view = other.view();
    let Some(right_meta) = flushed_meta(&right_view, right)? else {
        return Ok(());
    };
    let floor = left_meta.floor.max(right_meta.floor);
    let copies_history = in_other_file
        || has_duplicate_history(&view, &left_meta, &right_meta, floor)?
        || has_duplicate_history(&view, &right_meta, &left_meta, floor)?;
    let ancestors = if copies_history {
        Vec::new()
    } else {
        let left_ancestors = history_owners(&view.history, left.id, &left_meta)?;
        merge_ancestors(
            left_ancestors,
            history_owners(&view.history, right.id, &right_meta)?,
            floor,
        )
    };
    let initial_meta = RangeMeta {
        position: Some(Position::default()),
        last_revision: left_meta.last_revision.max(right_meta.last_revision),
        floor,
        read_floor: left_meta.read_floor.max(right_meta.read_floor),
        keeps_history: left_meta.keeps_history && right_meta.keeps_history,
        ancestors,
        ..left_meta.clone()
    };
    let transaction = writer.begin()?;
    {
        let mut tables = writer.tables(&transaction)?;
        if in_other_file {
            copy_rows(&right_view, right, &mut tables)?;
        }
        if copies_history {
            // An ancestor of the left range may also have held the right range's keys. So the
            // successor refers to no ancestors, and each side copies the history of its own keys.
            for (from, range, meta) in
                [(&view, left, &left_meta), (&right_view, right, &right_meta)]
            {
                copy_history(from, (range, meta), successor.range, floor, &mut tables)?;
            }
        }
        init_successor(&mut tables, successor, &initial_meta)?;
        let same_file = (!in_other_file).then_some((right, right_meta));
        for (range, meta) in [(left, left_meta)].into_iter().chain(same_file) {
            let ended = RangeMeta { has_ended: true, ..meta };
            put_range_meta(&mut tables, range.id, &ended)?;
        }
    }
    let view = writer.commit_unpublished(transaction)?;
    left.state.write().end();
    if !in_other_file {
        right.state.write().end();
    }
    engine.common.free(writer.publish(&view, &[], None));
    engine.set_file(successor.range, &file);
    Ok(())
}

/// The stored metadata of a waiting range; `None` if it has already been merged or was dropped.
fn flushed_meta(view: &FileView, range: &Range) -> Result<Option<RangeMeta>, EngineError> {
    let state = range.state.read();
    if !state.awaiting_merge || state.memory_bytes() > 0 {
        return Err(EngineError::Unflushed { range: range.id });
    }
    drop(state);
    let meta = view.range_meta(range.id, MetaKind::Range)?;
    Ok(meta.filter(|meta| !meta.has_ended))
}

/// Whether an ancestor of `one` also held keys of `other`, while `other` has its own copy of that
/// history because it was imported from another node. A successor that referred to both would have
/// those versions twice, and could not be exported correctly.
fn has_duplicate_history(
    view: &FileView,
    one: &RangeMeta,
    other: &RangeMeta,
    floor: u64,
) -> Result<bool, EngineError> {
    let is_shared = |ancestor: &Ancestor| {
        other.ancestors.iter().any(|candidate| candidate.range == ancestor.range)
    };
    for ancestor in &one.ancestors {
        if ancestor.last_run <= floor || is_shared(ancestor) {
            continue;
        }
        let dropped = view.range_meta(ancestor.range, MetaKind::Dropping)?;
        let meta = dropped.or(view.range_meta(ancestor.range, MetaKind::Range)?);
        if meta.is_none_or(|meta| overlap(&meta.interval, &other.interval)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Merges two ancestor lists without duplicates, keeping those with history above `floor`.
fn merge_ancestors(left: Vec<Ancestor>, right: Vec<Ancestor>, floor: u64) -> Vec<Ancestor> {
    let mut last_runs: BTreeMap<u64, u64> = BTreeMap::new();
    for ancestor in left.into_iter().chain(right) {
        let last_run = last_runs.entry(ancestor.range).or_default();
        *last_run = ancestor.last_run.max(*last_run);
    }
    let ancestors = last_runs.into_iter().map(|(range, last_run)| Ancestor { range, last_run });
    ancestors.filter(|ancestor| ancestor.last_run > floor).collect()
}

/// Copies a range's rows from another file.
fn copy_rows(from: &FileView, range: &Range, tables: &mut Tables<'_>) -> Result<(), EngineError> {
    for row in from.rows_in(&range.interval)? {
        let row = row?;
        // Verify the record, so that corruption does not propagate.
        record::decode(row.key(), row.record())?;
        tables.rows.insert(row.key(), row.record())?;
        tables.index.add_row(row.key(), row.record())?;
    }
    Ok(())
}

/// Copies a range's history to the successor's ID.
fn copy_history(
    from: &FileView,
    (range, meta): (&Range, &RangeMeta),
    successor: u64,
    floor: u64,
    tables: &mut Tables<'_>,
) -> Result<(), EngineError> {
    let owners = meta.ancestors.iter().map(|ancestor| ancestor.range);
    for owner in owners.chain([range.id]) {
        for row in from.history.range(runs_above(owner, floor))? {
            let (name, stored) = row?;
            let (_, run, _, _) = name.value();
            // An ancestor's blocks may also hold keys outside this range.
            let part = verified_slice(run, stored.value(), &range.interval)?;
            let Some((block, key, complement)) = part else {
                continue;
            };
            let name = (successor, run, key.as_ref(), complement);
            tables.history.insert(name, block.as_slice())?;
            tables.index.add_block((successor, run), &block)?;
        }
    }
    Ok(())
}
