//! Removes obsolete history from runs whose names are above the floor.
//!
//! The runs of one flush have consecutive names, from its last revision upwards, so the floor can stop below a run
//! whose versions it has passed. A floor that moves on soon reaches the run. That of an idle range, or of an etcd
//! keyspace after a compaction, does not.
//!
//! After a compaction, a sweep also removes the values that the compacted revision has superseded. Their records stay,
//! because they are the only trace of that revision's deletes.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Reclaim, release_all};
use crate::engine::error::EngineError;
use crate::engine::file::EngineFile;
use crate::engine::free_space::SPACE_FACTOR;
use crate::engine::history::{self, Block, next_run};
use crate::engine::store::SharedState;
use crate::engine::view::{FileView, MetaKind};

/// A step ends after it has read this many bytes of history.
const STEP_BYTES_MAX: usize = 16 << 20;
/// The space that a step may take for rewritten blocks, however full the disk is.
const COPY_BYTES_MIN: u64 = 64 << 10;

/// A block's key within its owner's history: run, key and complemented revision.
type BlockName = (u64, Bytes, u64);

/// The position of an unfinished sweep.
struct Cursor {
    next: BlockName,
    /// Whether it has seen a version that is still readable. All versions of later flushes are, too.
    is_in_last_flush: bool,
}

/// What a sweep finds in a block.
struct Inspection {
    /// The highest revision that superseded one of its versions.
    last_ending: u64,
    /// The block without the values that a compaction has freed, if it has any.
    stripped: Option<Vec<u8>>,
}

fn inspect(
    run: u64,
    stored: &[u8],
    floor: u64,
    read_floor: u64,
) -> Result<Inspection, EngineError> {
    let (mut last_ending, mut stripped, mut buffer) = (0, Vec::new(), Vec::new());
    let is_compacted = read_floor > floor;
    for (key, stored) in Block::open(stored)?.entries() {
        let (record, ending) = history::decode(run, &key, &stored)?;
        last_ending = ending.revision.max(last_ending);
        if is_compacted {
            record.superseded(ending, read_floor).encode(&key, &mut buffer);
            history::push_frame(&mut stripped, &key, &buffer);
        }
    }
    Ok(Inspection {
        last_ending,
        stripped: (is_compacted && stripped.len() < stored.len()).then_some(stripped),
    })
}

/// The sweeps of one file. All maps are keyed by the range that owns the history.
#[derive(Default)]
pub(super) struct Sweeper {
    /// The floors at the previous [`Sweeper::plan`].
    seen: BTreeMap<u64, u64>,
    /// The floors at which the last sweeps began.
    swept: BTreeMap<u64, u64>,
    cursors: BTreeMap<u64, Cursor>,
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
        self.swept.retain(|owner, floor| {
            scope != Reclaim::Everything && floors.get(owner) == Some(floor)
        });
        for (owner, floor) in &floors {
            let has_stopped = scope == Reclaim::Everything || self.seen.get(owner) == Some(floor);
            if has_stopped
                && self.swept.insert(*owner, *floor).is_none()
                && let Some(run) = next_run(&view.history, *owner, 0)?
            {
                let cursor = Cursor { next: (run, Bytes::new(), 0), is_in_last_flush: false };
                self.cursors.insert(*owner, cursor);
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
        let Some((owner, cursor)) = self.cursors.pop_first() else {
            return Ok(false);
        };
        let Cursor { next: (mut last_run, key, complement), mut is_in_last_flush } = cursor;
        let writer = file.writer()?;
        let view = writer.view();
        // Read under the writer lock, because an import can lower a floor.
        let [floor, read_floor] = match view.range_meta(owner, MetaKind::Range)? {
            Some(meta) if !meta.has_ended => [meta.floor, meta.read_floor],
            _ => [floors(&view)?.get(&owner).copied().unwrap_or(0); 2],
        };
        let copy_bytes_max = common.space.copy_bytes_max().max(COPY_BYTES_MIN);
        let (mut obsolete, mut bytes) = (Vec::<BlockName>::new(), 0);
        let (mut rewritten, mut copied_bytes) = (Vec::new(), 0);
        for found in view.history.range((owner, last_run, &key[..], complement)..)? {
            let (name, block) = found?;
            let (range, run, key, complement) = name.value();
            if range != owner || read_floor == 0 || is_in_last_flush && run - last_run > 1 {
                break;
            }
            let name = (run, Bytes::copy_from_slice(key), complement);
            if bytes >= STEP_BYTES_MAX
                || copied_bytes >= copy_bytes_max
                || obsolete.len() >= common.options.history_blocks_max()
            {
                self.cursors.insert(owner, Cursor { next: name, is_in_last_flush });
                break;
            }
            (last_run, bytes) = (run, bytes + block.value().len());
            // A corrupt block stays, so that reads report it.
            let Ok(found) = inspect(run, block.value(), floor, read_floor) else {
                continue;
            };
            is_in_last_flush |= found.last_ending > read_floor;
            if found.last_ending <= floor {
                obsolete.push(name);
            } else if let Some(stripped) = found.stripped {
                copied_bytes += stripped.len() as u64 * SPACE_FACTOR;
                obsolete.push(name.clone());
                rewritten.push((name, stripped));
            }
        }
        drop(view);
        let needs_space = copied_bytes > 0 && copy_bytes_max < STEP_BYTES_MAX as u64;
        if needs_space && release_all(&writer)? && common.space.usable_bytes() < copied_bytes {
            // While a reader pins the old blocks, each step only takes more space. The next plan starts again.
            self.cursors.remove(&owner);
            self.swept.remove(&owner);
        } else if !obsolete.is_empty() {
            let transaction = writer.begin()?;
            let mut tables = writer.tables(&transaction)?;
            // A block that was replaced in place would keep a page to itself.
            crate::engine::gc::remove_blocks(&mut tables, owner, &obsolete)?;
            for ((run, key, complement), block) in &rewritten {
                tables.history.insert((owner, *run, &key[..], *complement), block.as_slice())?;
            }
            drop(tables);
            writer.commit(transaction, &[])?;
        }
        Ok(true)
    }
}
