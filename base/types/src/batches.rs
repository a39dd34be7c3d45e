//! Lets a simulation lower the sizes of internal batches, so that a few keys take as many steps as millions do in a
//! real cluster. No result may depend on these sizes.

use std::cell::Cell;

/// A kind of work that is done in batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Batch {
    /// Keys or leases that one step expires.
    Expiry,
    /// Log entries in one message.
    Append,
    /// Log entries that are applied together.
    Apply,
    /// Bytes of a snapshot chunk, without its header.
    SnapshotBytes,
    /// Hints in one message.
    Hints,
    /// Keys in one message of a repair.
    Repair,
    /// Eventual writes or fences in one message.
    Replication,
    /// Records that one step collects, settles or trims.
    Cleanup,
    /// Rows that one step of a flush writes.
    Flush,
    /// Bytes of existing data that one flush may copy before it spills, as on a nearly full disk.
    FlushCopyBytes,
    /// Rows that one step of a query, or of a watch that catches up, reads.
    Read,
}

/// The lowered size of each [`Batch`], indexed by its discriminant. 0 keeps the usual size.
pub type BatchSizes = [usize; Batch::Read as usize + 1];

thread_local! {
    static SIZES: Cell<BatchSizes> = const { Cell::new([0; _]) };
}

/// Lowers the sizes for all nodes that run in this thread.
pub fn lower_in_thread(sizes: BatchSizes) {
    SIZES.set(sizes);
}

impl Batch {
    /// `usual`, unless a simulation has lowered it.
    #[inline]
    pub fn size(self, usual: usize) -> usize {
        match SIZES.with(|sizes| sizes.get()[self as usize]) {
            0 => usual,
            lowered => lowered.min(usual),
        }
    }
}
