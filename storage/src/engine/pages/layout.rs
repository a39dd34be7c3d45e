//! Maps block numbers to file offsets.
//!
//! The blocks after the header form groups. In a *packed* group, each block is followed by its
//! checksum. An *aligned* group starts with a table of its checksums, so that each block is one page of
//! the file. Full groups of both kinds have the same size, which allows conversion in place.

/// Size of a block as redb sees it. redb reads and writes whole blocks.
pub(in crate::engine) const BLOCK_BYTES: usize = 4096;
/// Size of a block's CRC-32.
pub(super) const CHECKSUM_BYTES: usize = 4;
/// Size of a block with its checksum in a packed group.
pub(super) const PACKED_BLOCK_BYTES: usize = BLOCK_BYTES + CHECKSUM_BYTES;
/// Number of blocks in a full group. Their checksums fill one page.
pub(super) const GROUP_BLOCKS: usize = BLOCK_BYTES / CHECKSUM_BYTES;
/// Size of a full group.
pub(super) const GROUP_BYTES: u64 = (GROUP_BLOCKS * PACKED_BLOCK_BYTES) as u64;

/// The position of a block other than the header.
#[derive(Clone, Copy, Debug)]
pub(super) struct Slot {
    pub(super) group: usize,
    /// Index of the block in its group.
    pub(super) index: usize,
}

impl Slot {
    /// `block` must not be 0.
    pub(super) fn of(block: u64) -> Self {
        Self {
            group: ((block - 1) / GROUP_BLOCKS as u64) as usize,
            index: ((block - 1) % GROUP_BLOCKS as u64) as usize,
        }
    }
}

/// Which groups of a file are aligned. By default, none is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Layout {
    /// The groups below this number are aligned, and the others packed.
    pub(super) aligned_groups: u32,
}

impl Layout {
    /// All groups are aligned, including those that are added later.
    pub(super) const ALIGNED: Self = Self { aligned_groups: u32::MAX };

    pub(super) fn is_aligned(self, group: usize) -> bool {
        group < self.aligned_groups as usize
    }

    /// The file offset of a block.
    pub(super) fn offset(self, slot: Slot) -> u64 {
        let in_group = if self.is_aligned(slot.group) {
            (1 + slot.index) * BLOCK_BYTES
        } else {
            slot.index * PACKED_BLOCK_BYTES
        };
        group_offset(slot.group) + in_group as u64
    }

    /// The length in bytes of a file with this many blocks, including the header.
    pub(super) fn file_len(self, blocks: u64) -> u64 {
        match (blocks > 0).then(|| Slot::of(blocks)) {
            None => 0,
            Some(Slot { group, index: 0 }) => group_offset(group),
            Some(end) => self.offset(end),
        }
    }

    /// The number of whole blocks, including the header, in a file of `file_len` bytes.
    pub(super) fn block_count(self, file_len: u64) -> u64 {
        let Some(bytes) = file_len.checked_sub(group_offset(0)) else {
            return 0;
        };
        let (full_groups, rest) = (bytes / GROUP_BYTES, bytes % GROUP_BYTES);
        let in_last_group = if self.is_aligned(full_groups as usize) {
            (rest / BLOCK_BYTES as u64).saturating_sub(1)
        } else {
            rest / PACKED_BLOCK_BYTES as u64
        };
        1 + full_groups * GROUP_BLOCKS as u64 + in_last_group
    }

    /// The number of aligned groups in a file with this many blocks, including the header.
    pub(super) fn table_count(self, blocks: u64) -> usize {
        let groups = blocks.saturating_sub(1).div_ceil(GROUP_BLOCKS as u64);
        groups.min(self.aligned_groups.into()) as usize
    }
}

/// The file offset of a group, and of its checksum table if it is aligned.
pub(super) fn group_offset(group: usize) -> u64 {
    BLOCK_BYTES as u64 + group as u64 * GROUP_BYTES
}
