//! The finite capacity of a simulated disk. Files are sparse: only the pages that were written take space.

use std::io;
use std::ops::Range;

use super::{FaultError, SimDisk, State};
use crate::disk::{PAGE_BYTES, Space};

const PAGE: usize = PAGE_BYTES as usize;

/// The pages of one file that take space.
#[derive(Clone, Debug, Default)]
pub(super) struct Allocation {
    pages: Vec<bool>,
    count: u64,
}

impl Allocation {
    pub(super) fn bytes(&self) -> u64 {
        self.count * PAGE_BYTES
    }

    /// The additional space that a write of `bytes` takes.
    fn missing_bytes(&self, bytes: Range<usize>) -> u64 {
        let pages = bytes.start / PAGE..bytes.end.div_ceil(PAGE);
        pages.filter(|page| self.pages.get(*page) != Some(&true)).count() as u64 * PAGE_BYTES
    }

    pub(super) fn allocate(&mut self, bytes: Range<usize>) {
        let end = bytes.end.div_ceil(PAGE);
        self.pages.resize(end.max(self.pages.len()), false);
        for page in &mut self.pages[bytes.start / PAGE..end] {
            self.count += u64::from(!std::mem::replace(page, true));
        }
    }

    /// Frees the pages that lie completely within `bytes`.
    pub(super) fn free(&mut self, bytes: Range<usize>) {
        let pages = self.pages.iter_mut().take(bytes.end / PAGE);
        for page in pages.skip(bytes.start.div_ceil(PAGE)) {
            self.count -= u64::from(std::mem::take(page));
        }
    }
}

impl SimDisk {
    /// Makes the disk finite. A write that does not fit then fails with `ENOSPC`.
    pub fn set_capacity(&self, bytes: u64) {
        self.shared.lock().capacity_bytes = Some(bytes);
    }

    /// Lets another program take all of a finite disk's free space, except for `free_bytes`. With
    /// [`u64::MAX`], that program returns all it has taken.
    pub fn leave_free(&self, free_bytes: u64) {
        let mut state = self.shared.lock();
        let unused = state.capacity_bytes.unwrap_or(0).saturating_sub(state.used_bytes());
        state.foreign_bytes = unused.saturating_sub(free_bytes);
    }

    /// The space that the files take, in bytes.
    pub fn used_bytes(&self) -> u64 {
        self.shared.lock().used_bytes()
    }
}

impl State {
    fn used_bytes(&self) -> u64 {
        let linked = self.dirs.values().flat_map(|dir| dir.names().values());
        let files = linked.filter_map(|number| self.files.get(number));
        files.map(|file| file.allocation.bytes()).sum()
    }

    pub(super) fn space(&self) -> Option<Space> {
        let total_bytes = self.capacity_bytes?;
        Some(Space {
            total_bytes,
            free_bytes: total_bytes.saturating_sub(self.used_bytes() + self.foreign_bytes),
            ..Space::default()
        })
    }

    /// Fails if a write of `bytes` to a file does not fit.
    pub(super) fn check_capacity(&mut self, file: u64, bytes: Range<usize>) -> io::Result<()> {
        if let Some(space) = self.space()
            && self.content(file)?.allocation.missing_bytes(bytes) > space.free_bytes
        {
            return Err(FaultError::Full.to_io());
        }
        Ok(())
    }
}
