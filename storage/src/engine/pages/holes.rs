//! Returns the space of free blocks to the file system, by punching holes.
//!
//! **A block is punched only if it was free in a durable commit, and has not been written since that commit.**
//! redb writes such a block before it reads it again, so it makes no difference whether a hole survives a crash.

use std::io;
use std::ops::Range;

use super::Pages;
use super::block_set::BlockSet;
use super::free_blocks::FreeBlocks;
use super::layout::{GROUP_BLOCKS, Slot};

/// What is known about the blocks of a file.
#[derive(Default)]
pub(super) struct Occupancy {
    /// The blocks that may take space.
    occupied: BlockSet,
    /// The blocks written since the last durable commit. redb allocates some directly after a commit.
    uncommitted: BlockSet,
    /// The occupied blocks that are known to be free.
    garbage: BlockSet,
}

impl Occupancy {
    /// The state of a file of `blocks` blocks that has just been opened.
    pub(super) fn new(blocks: u64) -> Self {
        let mut occupancy = Self::default();
        occupancy.occupied.insert(1..blocks);
        occupancy
    }

    /// Call this before the write.
    pub(super) fn record_write(&mut self, blocks: Range<u64>) {
        self.occupied.insert(blocks.clone());
        self.uncommitted.insert(blocks.clone());
        self.garbage.remove(blocks);
    }

    pub(super) fn record_commit(&mut self) {
        self.uncommitted.clear();
    }

    pub(super) fn record_release(&mut self, blocks: Range<u64>) {
        self.occupied.remove(blocks.clone());
        self.garbage.remove(blocks);
    }
}

/// The free blocks that take space.
pub(in crate::engine) struct Garbage {
    pub(in crate::engine) all: BlockSet,
    /// Those that the previous search also found, and that were not reused in between.
    pub(in crate::engine) idle: BlockSet,
}

impl Pages {
    /// The space that the file takes.
    pub(in crate::engine) fn allocated_bytes(&self) -> u64 {
        self.file.allocated_bytes().unwrap_or(0)
    }

    /// Finds the blocks that can be punched. The caller has held the writer lock since it read `free`.
    pub(in crate::engine) fn find_garbage(&self, free: FreeBlocks) -> Garbage {
        let mut occupancy = self.occupancy.lock();
        let mut all = free.blocks;
        all.intersect(&occupancy.occupied);
        all.subtract(&occupancy.uncommitted);
        let mut idle = std::mem::replace(&mut occupancy.garbage, all.clone());
        idle.intersect(&all);
        Garbage { all, idle }
    }

    /// Punches up to `holes_max` holes of at most 4 MiB for those of `blocks` that are still garbage. Returns whether
    /// some may be left. The caller holds the writer lock, which excludes a conversion.
    pub(in crate::engine) fn punch_holes(
        &self,
        blocks: &BlockSet,
        holes_max: usize,
    ) -> io::Result<bool> {
        let layout = *self.read_layout();
        let mut left = blocks.clone();
        left.intersect(&self.occupancy.lock().garbage);
        let mut next = 1;
        for _ in 0..holes_max {
            let Some(first) = left.first_from(next) else {
                return Ok(false);
            };
            // Held until the hole exists: a reader can make redb write a buffered page at any time.
            let mut occupancy = self.occupancy.lock();
            let slot = Slot::of(first);
            let in_group = (first..).take(GROUP_BLOCKS - slot.index);
            let is_due = |block: &u64| left.contains(*block) && occupancy.garbage.contains(*block);
            let count = in_group.take_while(is_due).count();
            if count > 0 {
                let end = Slot { index: slot.index + count, ..slot };
                self.file.punch_hole(layout.offset(slot)..layout.offset(end))?;
                occupancy.record_release(first..first + count as u64);
            }
            next = first + count.max(1) as u64;
        }
        Ok(true)
    }
}
