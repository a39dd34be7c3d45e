//! The checksum tables of a file's aligned groups, in memory. They take 1 MiB per GiB of the file.

use std::collections::BTreeSet;

use super::layout::{CHECKSUM_BYTES, GROUP_BLOCKS, Slot};

/// A block's CRC-32, little-endian.
pub(super) type Checksum = [u8; CHECKSUM_BYTES];
/// The checksums of one group, as they are stored.
pub(super) type Table = [Checksum; GROUP_BLOCKS];
/// The table of a group in which no block has been written.
pub(super) const EMPTY_TABLE: Table = [[0; CHECKSUM_BYTES]; GROUP_BLOCKS];

/// Seeds the CRC with the block number, so that a misplaced block fails verification. The low 32
/// bits are enough: they wrap only after 16 TiB.
pub(super) fn block_checksum(number: u64, data: &[u8]) -> Checksum {
    let mut checksum = crc32fast::Hasher::new_with_initial(number as u32);
    checksum.update(data);
    checksum.finalize().to_le_bytes()
}

/// A checksum of the first tables of a file. It detects a table that is as stale as its blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Digest {
    /// The number of tables covered.
    pub(super) tables: u32,
    /// The CRC-32 of their CRC-32s.
    pub(super) crc: u32,
}

impl Digest {
    /// Covers no table, so it matches every file.
    pub(super) const EMPTY: Self = Self { tables: 0, crc: 0 };
}

/// All tables of a file, by group.
#[derive(Default)]
pub(super) struct ChecksumTables {
    #[allow(clippy::vec_box, reason = "readers wait while the vector grows")]
    tables: Vec<Box<Table>>,
    /// The CRC-32 of each table as it was last read or written.
    stored_crcs: Vec<Checksum>,
    /// The groups whose tables have changed since then.
    dirty: BTreeSet<usize>,
}

impl ChecksumTables {
    /// Adds the next table that was read from the file.
    pub(super) fn push_stored(&mut self, table: &Table) {
        self.stored_crcs.push(table_crc(table));
        self.tables.push(Box::new(*table));
    }

    /// The checksum of a block, or `None` if it is beyond the last table.
    pub(super) fn get(&self, slot: Slot) -> Option<Checksum> {
        Some(self.tables.get(slot.group)?[slot.index])
    }

    /// Marks a group's table as changed, and adds any missing tables up to it.
    pub(super) fn table_mut(&mut self, group: usize) -> &mut Table {
        while self.tables.len() <= group {
            self.dirty.insert(self.tables.len());
            self.push_stored(&EMPTY_TABLE);
        }
        self.dirty.insert(group);
        &mut self.tables[group]
    }

    /// The number of tables, and the groups whose tables have changed.
    pub(super) fn changes(&self) -> (usize, Vec<usize>) {
        (self.tables.len(), self.dirty.iter().copied().collect())
    }

    /// Marks a group's table as stored, and returns it. The caller must write it.
    pub(super) fn mark_stored(&mut self, group: usize) -> Table {
        self.dirty.remove(&group);
        self.stored_crcs[group] = table_crc(&self.tables[group]);
        *self.tables[group]
    }

    /// Keeps at most `count` tables.
    pub(super) fn truncate(&mut self, count: usize) {
        self.tables.truncate(count);
        self.stored_crcs.truncate(count);
        self.dirty.retain(|group| *group < count);
    }

    /// The digest of at most `count` tables, as they are stored.
    pub(super) fn digest(&self, count: usize) -> Digest {
        let crcs = &self.stored_crcs[..count.min(self.stored_crcs.len())];
        Digest { tables: crcs.len() as u32, crc: crc32fast::hash(crcs.as_flattened()) }
    }
}

fn table_crc(table: &Table) -> Checksum {
    crc32fast::hash(table.as_flattened()).to_le_bytes()
}
