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
use super::heirs::{Heir, begin, elders_of, put_record};
use super::history::{checked_part, runs_above};
use super::range::Range;
use super::record::{self, Elder, RangeMeta};
use super::store::{Engine, Inner, overlap};
use super::table::RangeTable;
use super::view::{FileView, MetaKind};

impl RangeTable {
    /// Marks the range as waiting to merge with its neighbour. From now on, reads fail with
    /// [`EngineError::Ended`] and applied changes are ignored; the position and metadata can still
    /// advance. The mark lasts until the engine is closed. All data must be flushed.
    pub fn wait_for_neighbour(&self) {
        self.range.state.write().waits = true;
    }

    /// Whether [`RangeTable::wait_for_neighbour`] has been called.
    pub fn waits_for_neighbour(&self) -> bool {
        self.range.state.read().waits
    }
}

impl Engine {
    /// Merges two adjacent ranges into `heir`, which starts at position (0, 0). Both must be
    /// waiting; see [`RangeTable::wait_for_neighbour`]. This is atomic: a crash or error leaves
    /// either the old state or the new one. Does nothing if the merge has already happened.
    ///
    /// # Errors
    /// [`EngineError::Unflushed`]; or as [`RangeTable::get`].
    pub async fn join(
        &self,
        heir: Heir,
        left: &RangeTable,
        right: &RangeTable,
    ) -> Result<(), EngineError> {
        let engine = self.shared();
        engine.common.check()?;
        let parents = [left.range.clone(), right.range.clone()];
        let inner = engine.clone();
        let joined = engine.apart("engine-join", move || join(&inner, &parents, &heir));
        engine.watched(joined.await)
    }
}

fn join(engine: &Inner, [left, right]: &[Arc<Range>; 2], heir: &Heir) -> Result<(), EngineError> {
    let (file, other) = (engine.file_of(left.id), engine.file_of(right.id));
    let is_apart = !Arc::ptr_eq(&file, &other);
    if left.has_ended() {
        return Ok(());
    }
    // Finish removing overlapping dropped ranges first, or their cleanup would delete the
    // successor's rows.
    let options = &engine.common.options;
    let in_the_way = |_, dropped: &(Bytes, Bytes)| overlap(&heir.interval, dropped);
    while file.has_dropping() && gc::drop_step(&file, options, in_the_way)? {}
    let writer = file.writer()?;
    let view = file.view();
    let Some(one) = settled(&view, left)? else {
        return Ok(());
    };
    let elsewhere = other.view();
    let Some(two) = settled(&elsewhere, right)? else {
        return Ok(());
    };
    let floor = one.floor.max(two.floor);
    let copies_history = is_apart
        || reaches_into(&view, &one, &two, floor)?
        || reaches_into(&view, &two, &one, floor)?;
    let elders = if copies_history {
        Vec::new()
    } else {
        let of_left = elders_of(&view.history, left.id, &one)?;
        of_both(of_left, elders_of(&view.history, right.id, &two)?, floor)
    };
    let begun = RangeMeta {
        position: Some(Position::default()),
        last_revision: one.last_revision.max(two.last_revision),
        floor,
        keeps_history: one.keeps_history && two.keeps_history,
        elders,
        ..one.clone()
    };
    let transaction = writer.begin()?;
    {
        let mut tables = Tables::open(&transaction)?;
        if is_apart {
            copy_rows(&elsewhere, right, &mut tables)?;
        }
        if copies_history {
            // An ancestor of the left range may also have held the right range's keys. So the
            // successor refers to no ancestors, and each side copies the history of its own keys.
            for (from, range, meta) in [(&view, left, &one), (&elsewhere, right, &two)] {
                copy_history(from, (range, meta), heir.range, floor, &mut tables)?;
            }
        }
        begin(&mut tables, heir, &begun)?;
        let same_file = (!is_apart).then_some((right, two));
        for (range, meta) in [(left, one)].into_iter().chain(same_file) {
            let ended = RangeMeta {
                has_ended: true,
                ..meta
            };
            put_record(&mut tables, range.id, &ended)?;
        }
    }
    let view = writer.commit_apart(transaction)?;
    left.state.write().end();
    if !is_apart {
        right.state.write().end();
    }
    engine.common.free(writer.show(&view, &[], None));
    engine.stands_in(heir.range, &file);
    Ok(())
}

/// The stored metadata of a waiting range; `None` if it has already been merged or was dropped.
fn settled(view: &FileView, range: &Range) -> Result<Option<RangeMeta>, EngineError> {
    let state = range.state.read();
    if !state.waits || state.memory_bytes() > 0 {
        return Err(EngineError::Unflushed { range: range.id });
    }
    drop(state);
    let meta = view.range_meta(range.id, MetaKind::Range)?;
    Ok(meta.filter(|meta| !meta.has_ended))
}

/// Whether an ancestor of `one` also held keys of `other`, while `other` has its own copy of that
/// history because it was imported from another node. A successor that referred to both would have
/// those versions twice, and could not be exported correctly.
fn reaches_into(
    view: &FileView,
    one: &RangeMeta,
    other: &RangeMeta,
    floor: u64,
) -> Result<bool, EngineError> {
    let is_shared = |elder: &Elder| other.elders.iter().any(|it| it.range == elder.range);
    for elder in &one.elders {
        if elder.last_run <= floor || is_shared(elder) {
            continue;
        }
        let dropped = view.range_meta(elder.range, MetaKind::Dropping)?;
        let meta = dropped.or(view.range_meta(elder.range, MetaKind::Range)?);
        if meta.is_none_or(|meta| overlap(&meta.interval, &other.interval)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Merges two ancestor lists without duplicates, keeping those with history above `floor`.
fn of_both(left: Vec<Elder>, right: Vec<Elder>, floor: u64) -> Vec<Elder> {
    let mut last_runs: BTreeMap<u64, u64> = BTreeMap::new();
    for elder in left.into_iter().chain(right) {
        let known = last_runs.entry(elder.range).or_default();
        *known = elder.last_run.max(*known);
    }
    let elders = last_runs
        .into_iter()
        .map(|(range, last_run)| Elder { range, last_run });
    elders.filter(|elder| elder.last_run > floor).collect()
}

/// Copies a range's rows from another file.
fn copy_rows(from: &FileView, range: &Range, tables: &mut Tables<'_>) -> Result<(), EngineError> {
    for row in from.rows_of(&range.interval)? {
        let (key, stored) = row?;
        // Verify the record, so that corruption does not propagate.
        record::decode(key.value(), stored.value())?;
        tables.current.insert(key.value(), stored.value())?;
        tables.index.add_row(key.value(), stored.value())?;
    }
    Ok(())
}

/// Copies a range's history to the successor's ID.
fn copy_history(
    from: &FileView,
    (range, meta): (&Range, &RangeMeta),
    heir: u64,
    floor: u64,
    tables: &mut Tables<'_>,
) -> Result<(), EngineError> {
    let owners = meta.elders.iter().map(|elder| elder.range);
    for owner in owners.chain([range.id]) {
        for row in from.history.range(runs_above(owner, floor))? {
            let (name, stored) = row?;
            let (_, run, _, _) = name.value();
            // An ancestor's blocks may also hold keys outside this range.
            let part = checked_part(run, stored.value(), &range.interval)?;
            let Some((block, key, complement)) = part else {
                continue;
            };
            let name = (heir, run, key.as_ref(), complement);
            tables.history.insert(name, block.as_slice())?;
            tables.index.add_block((heir, run), &block)?;
        }
    }
    Ok(())
}
