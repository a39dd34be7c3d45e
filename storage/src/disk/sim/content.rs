//! The contents of a simulated file and the entries of a simulated directory. Each has a visible
//! state, a durable state, and the unsynced changes between them.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_types::rng::SeededRng;

use super::capacity::Allocation;
use super::sparse::SparseBytes;

/// The unit that a disk writes atomically, in bytes.
pub(super) const SECTOR_BYTES: usize = 512;

/// An unsynced change to a file.
#[derive(Clone, Debug)]
enum FileChange {
    Write { offset: usize, data: Bytes },
    SetLen(usize),
}

impl FileChange {
    fn apply(&self, bytes: &mut SparseBytes) {
        match self {
            Self::Write { offset, data } => bytes.write(*offset, data),
            Self::SetLen(len) => bytes.resize(*len),
        }
    }

    /// Length of a file of `len` bytes after this change.
    fn len_after(&self, len: usize) -> usize {
        match self {
            Self::Write { offset, data } => len.max(offset + data.len()),
            Self::SetLen(len) => *len,
        }
    }

    /// The sectors that this change affects in a file that ends at `end`.
    fn sectors(&self, end: usize) -> std::ops::Range<usize> {
        match self {
            Self::Write { data, .. } if data.is_empty() => 0..0,
            Self::Write { offset, data } => {
                offset / SECTOR_BYTES..(offset + data.len()).div_ceil(SECTOR_BYTES)
            }
            Self::SetLen(len) => len / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES),
        }
    }

    /// Applies the part of this change that falls in the sector at offset `start`.
    fn apply_to_sector(&self, sector: &mut [u8], start: usize) {
        match self {
            Self::Write { offset, data } => {
                let from = (*offset).max(start);
                let to = (offset + data.len()).min(start + sector.len());
                if from < to {
                    sector[from - start..to - start]
                        .copy_from_slice(&data[from - offset..to - offset]);
                }
            }
            Self::SetLen(len) => {
                let keep = len.saturating_sub(start).min(sector.len());
                sector[keep..].fill(0);
            }
        }
    }
}

/// A file's bytes.
#[derive(Clone, Debug, Default)]
pub(super) struct Content {
    live: SparseBytes,
    durable: SparseBytes,
    unsynced: Vec<FileChange>,
    /// Synced changes that are lost once later ones are synced.
    withheld: Vec<FileChange>,
    pub(super) allocation: Allocation,
}

impl Content {
    pub(super) fn live(&self) -> &SparseBytes {
        &self.live
    }

    pub(super) fn punch_hole(&mut self, bytes: std::ops::Range<usize>) {
        let (offset, end) = (bytes.start, bytes.end.min(self.live.len()));
        if offset < end {
            self.change(FileChange::Write { offset, data: vec![0; end - offset].into() });
            self.allocation.free(bytes);
        }
    }

    pub(super) fn write(&mut self, offset: usize, data: &[u8]) {
        self.allocation.allocate(offset..offset + data.len());
        self.change(FileChange::Write { offset, data: Bytes::copy_from_slice(data) });
    }

    pub(super) fn set_len(&mut self, len: usize) {
        self.allocation.free(len..usize::MAX);
        self.change(FileChange::SetLen(len));
    }

    fn change(&mut self, change: FileChange) {
        change.apply(&mut self.live);
        self.unsynced.push(change);
    }

    /// Acts like a sync, unless later changes are synced before the power fails. These are then lost.
    pub(super) fn withhold_unsynced(&mut self) {
        self.withheld = std::mem::take(&mut self.unsynced);
        self.durable.resize(self.live.len());
    }

    pub(super) fn sync(&mut self) {
        if !self.unsynced.is_empty() {
            self.withheld.clear();
        }
        for change in self.unsynced.drain(..) {
            change.apply(&mut self.durable);
        }
    }

    /// Discards the unsynced changes: they stay visible until a power failure, but no later sync
    /// makes them durable. The length is kept, because the file system journals it.
    pub(super) fn lose_unsynced(&mut self) {
        self.unsynced.clear();
        self.durable.resize(self.live.len());
    }

    /// Flips a bit in both the visible and the durable state.
    pub(super) fn flip_bit(&mut self, offset: usize, bit: u8) {
        for bytes in [&mut self.live, &mut self.durable] {
            if offset < bytes.len() {
                bytes.edit_page(offset, |tail| tail[0] ^= 1 << (bit % 8));
            }
        }
    }

    /// Simulates a power failure, which keeps all, none or some of the unsynced changes.
    pub(super) fn power_cut(&mut self, rng: &mut SeededRng) {
        for change in self.withheld.drain(..) {
            change.apply(&mut self.durable);
        }
        match rng.below(10) {
            0 => self.sync(),
            1..=3 => {}
            _ => self.keep_random_changes(rng),
        }
        self.unsynced.clear();
        self.live.clone_from(&self.durable);
        self.allocation.free(self.live.len()..usize::MAX);
    }

    /// Keeps an independent prefix of each sector's changes, because a cache writes sectors back at
    /// arbitrary times and in any order. The length is also taken from an arbitrary point in time.
    fn keep_random_changes(&mut self, rng: &mut SeededRng) {
        let mut end = self.durable.len();
        let mut lens = vec![end];
        let mut touched: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
        for (number, change) in self.unsynced.iter().enumerate() {
            for sector in change.sectors(end) {
                touched.entry(sector).or_default().push(number);
            }
            lens.push(change.len_after(lens[number]));
            end = end.max(lens[number + 1]);
        }
        let lost_percent = rng.below(101);
        let mut bytes = std::mem::take(&mut self.durable);
        bytes.resize(end.next_multiple_of(SECTOR_BYTES));
        for (sector, changes) in touched {
            let kept = if rng.percent(lost_percent) {
                rng.below(changes.len() as u64) as usize
            } else {
                changes.len()
            };
            let start = sector * SECTOR_BYTES;
            for number in &changes[..kept] {
                let change = &self.unsynced[*number];
                bytes.edit_page(start, |tail| {
                    change.apply_to_sector(&mut tail[..SECTOR_BYTES], start)
                });
            }
        }
        bytes.resize(lens[rng.below(lens.len() as u64) as usize]);
        self.durable = bytes;
    }
}

/// An unsynced change to a directory.
#[derive(Clone, Debug)]
enum DirChange {
    Link { name: String, file: u64 },
    Unlink { name: String },
    Rename { from: String, to: String },
}

impl DirChange {
    fn apply(&self, names: &mut BTreeMap<String, u64>) {
        match self {
            Self::Link { name, file } => {
                names.insert(name.clone(), *file);
            }
            Self::Unlink { name } => {
                names.remove(name);
            }
            Self::Rename { from, to } => {
                if let Some(file) = names.remove(from) {
                    names.insert(to.clone(), file);
                }
            }
        }
    }
}

/// A directory's entries. The directory itself is durable as soon as it is created.
#[derive(Clone, Debug, Default)]
pub(super) struct Dir {
    live: BTreeMap<String, u64>,
    durable: BTreeMap<String, u64>,
    unsynced: Vec<DirChange>,
}

impl Dir {
    pub(super) fn names(&self) -> &BTreeMap<String, u64> {
        &self.live
    }

    pub(super) fn link(&mut self, name: &str, file: u64) {
        self.change(DirChange::Link { name: name.to_owned(), file });
    }

    pub(super) fn unlink(&mut self, name: &str) {
        self.change(DirChange::Unlink { name: name.to_owned() });
    }

    pub(super) fn rename(&mut self, from: &str, to: &str) {
        self.change(DirChange::Rename { from: from.to_owned(), to: to.to_owned() });
    }

    fn change(&mut self, change: DirChange) {
        change.apply(&mut self.live);
        self.unsynced.push(change);
    }

    pub(super) fn sync(&mut self) {
        for change in self.unsynced.drain(..) {
            change.apply(&mut self.durable);
        }
    }

    /// Simulates a power failure, which keeps a prefix of the unsynced changes because the journal
    /// preserves their order.
    pub(super) fn power_cut(&mut self, rng: &mut SeededRng) {
        self.unsynced.truncate(rng.below(self.unsynced.len() as u64 + 1) as usize);
        self.sync();
        self.live.clone_from(&self.durable);
    }
}
