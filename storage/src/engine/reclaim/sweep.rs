//! Removes obsolete history from runs whose names are above the floor.
//!
//! The runs of one flush have consecutive names, from its last revision upwards, so the floor can stop below a run
//! whose versions it has passed. A floor that moves on soon reaches the run. That of an idle range, or of an etcd
//! keyspace after a compaction, does not.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Reclaim;
use crate::engine::error::EngineError;
use crate::engine::file::EngineFile;
use crate::engine::history::{self, Block, next_run};
use crate::engine::store::SharedState;
use crate::engine::view::{FileView, MetaKind};

/// A step ends after it has read this many bytes of history.
const STEP_BYTES_MAX: usize = 16 << 20;

/// A block's key within its owner's history: run, key and complemented revision.
type BlockName = (u64, Bytes, u64);

/// The sweeps of one file. All maps are keyed by the range that owns the history.
#[derive(Default)]
pub(super) struct Sweeper {
    /// The floors at the previous [`Sweeper::plan`].
    seen: BTreeMap<u64, u64>,
    /// The floors at which the last sweeps began.
    swept: BTreeMap<u64, u64>,
    /// The next block of each unfinished sweep.
    cursors: BTreeMap<u64, BlockName>,
}

/// For each owner of history, the lowest durable floor of the ranges that read it.
fn floors(view: &FileView) -> Result<BTreeMap<u64, u64>, EngineError> {
    let mut floors = BTreeMap::new();
    view.for_each_range(MetaKind::Range, |range, meta| {
        let owners = meta.ancestors.iter().map(|it| it.range).chain([range]);
        for owner in owners.filter(|_| !meta.has_ended) {
            let floor = floors.entry(owner).or_insert(u64::MAX);
            *floor = meta.floor.min(*floor);
        }
    })?;
    Ok(floors)
}

impl Sweeper {
    /// Starts a sweep for each floor that has moved and then stopped.
    pub(super) fn plan(&mut self, view: &FileView, scope: Reclaim) -> Result<(), EngineError> {
        let floors = floors(view)?;
        self.swept
            .retain(|owner, floor| floors.get(owner) == Some(floor));
        for (owner, floor) in &floors {
            let has_stopped = scope == Reclaim::Everything || self.seen.get(owner) == Some(floor);
            if has_stopped
                && self.swept.insert(*owner, *floor).is_none()
                && let Some(run) = next_run(&view.history, *owner, 0)?
            {
                self.cursors.insert(*owner, (run, Bytes::new(), 0));
            }
        }
        self.seen = floors;
        Ok(())
    }

    /// Advances one sweep. Returns whether there was one.
    pub(super) fn step(
        &mut self,
        file: &EngineFile,
        common: &SharedState,
    ) -> Result<bool, EngineError> {
        let Some((owner, (mut last_run, key, complement))) = self.cursors.pop_first() else {
            return Ok(false);
        };
        let writer = file.writer()?;
        let view = writer.view();
        // Read under the writer lock, because an import can lower a floor.
        let floor = match view.range_meta(owner, MetaKind::Range)? {
            Some(meta) if !meta.has_ended => meta.floor,
            _ => floors(&view)?.get(&owner).copied().unwrap_or(0),
        };
        let (mut obsolete, mut bytes) = (Vec::<BlockName>::new(), 0);
        for found in view
            .history
            .range((owner, last_run, &key[..], complement)..)?
        {
            let (name, block) = found?;
            let (range, run, key, complement) = name.value();
            // All versions of a later flush were superseded above the floor.
            if range != owner || floor == 0 || last_run > floor && run - last_run > 1 {
                break;
            }
            let name = (run, Bytes::copy_from_slice(key), complement);
            if bytes >= STEP_BYTES_MAX || obsolete.len() >= common.options.history_blocks_max() {
                self.cursors.insert(owner, name);
                break;
            }
            (last_run, bytes) = (run, bytes + block.value().len());
            let has_passed = |(key, stored): (Bytes, Bytes)| {
                history::decode(run, &key, &stored)
                    .is_ok_and(|(_, ending)| ending.revision <= floor)
            };
            if Block::open(block.value()).is_ok_and(|block| block.entries().all(has_passed)) {
                obsolete.push(name);
            }
        }
        if !obsolete.is_empty() {
            let transaction = writer.begin()?;
            crate::engine::gc::remove_blocks(&mut writer.tables(&transaction)?, owner, &obsolete)?;
            writer.commit(transaction, &[])?;
        }
        Ok(true)
    }
}
