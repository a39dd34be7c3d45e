//! A storage backend for redb that adds block checksums, on top of the disk abstraction.
//!
//! redb trusts what it reads: a flipped bit in a branch page can make a key look absent, or cause a
//! panic. So every 4096-byte block is followed by a CRC-32, seeded with the block number and
//! verified on every read from disk. This module does not interpret redb's data.
//!
//! Block 0 holds redb's header, which is overwritten in place. It is stored in one 512-byte sector
//! with its own checksum, so a power failure leaves either the old header or the new one. redb
//! treats all other blocks as copy-on-write, so a torn block was never part of a committed tree.
//! Nor was a block that was allocated but not yet written. redb never reads such blocks, so a block
//! that reads as zeros means that the disk lost data.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use redb::StorageBackend;

use crate::disk::DiskFile;

/// Size of a block as redb sees it. redb reads and writes whole blocks.
pub(super) const BLOCK_BYTES: usize = 4096;
/// Size of a block on disk: the data, then its CRC-32.
pub(super) const STORED_BLOCK_BYTES: usize = BLOCK_BYTES + 4;
/// Size of the stored part of block 0, including magic and checksum.
const SECTOR_BYTES: usize = 512;
/// Offset of redb's header in that sector.
const HEADER_OFFSET: usize = 16;
/// Maximum size of redb's header.
const HEADER_BYTES_MAX: usize = SECTOR_BYTES - HEADER_OFFSET - 4;
/// See [`PageCounts::incremental_sync`].
const UNSYNCED_BYTES_MAX: usize = 2 << 20;
const MAGIC: [u8; 8] = *b"QUORENG\n";
/// Version of the block layout described above.
pub(super) const LAYOUT_VERSION: u32 = 1;

/// A block that does not match its checksum.
#[derive(Clone, Debug, thiserror::Error)]
#[error("block {block} of {file} does not match its checksum")]
pub(super) struct PageCorruption {
    pub(super) file: Arc<str>,
    pub(super) block: u64,
}

impl PageCorruption {
    /// Extracts the checksum failure from an I/O error that redb passed through.
    pub(super) fn from_io_error(error: &io::Error) -> Option<Self> {
        error.get_ref()?.downcast_ref::<Self>().cloned()
    }
}

/// Write statistics of a file.
#[derive(Debug, Default)]
pub(super) struct PageCounts {
    pub(super) bytes_written: AtomicU64,
    pub(super) syncs: AtomicU64,
    unsynced_bytes: AtomicUsize,
    /// Whether to sync after every [`UNSYNCED_BYTES_MAX`] bytes without waiting for redb to ask.
    /// This is safe because redb tolerates any write becoming durable at any time.
    pub(super) incremental_sync: AtomicBool,
}

/// The redb storage backend for one file.
pub(super) struct Pages {
    file: Arc<dyn DiskFile>,
    name: Arc<str>,
    counts: Arc<PageCounts>,
}

impl fmt::Debug for Pages {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Pages").field("name", &self.name).finish()
    }
}

impl Pages {
    pub(super) fn new(file: Arc<dyn DiskFile>, name: Arc<str>, counts: Arc<PageCounts>) -> Self {
        Self { file, name, counts }
    }

    fn corruption_error(&self, block: u64) -> io::Error {
        let file = self.name.clone();
        io::Error::new(io::ErrorKind::InvalidData, PageCorruption { file, block })
    }

    fn read_header(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let range = header_range(offset, out.len())?;
        let mut sector = [0; SECTOR_BYTES];
        self.file.read_at(&mut sector, 0)?;
        let intact = check_sector(&sector);
        // A new file is all zeros until redb writes its header.
        if !intact && sector.iter().any(|byte| *byte != 0) {
            return Err(self.corruption_error(0));
        }
        out.copy_from_slice(&sector[range]);
        Ok(())
    }

    fn write_header(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let range = header_range(offset, data.len())?;
        // redb always writes its header whole.
        if range.start != HEADER_OFFSET {
            return Err(io::Error::from(io::ErrorKind::InvalidInput));
        }
        let mut sector = [0; SECTOR_BYTES];
        sector[..8].copy_from_slice(&MAGIC);
        sector[8..12].copy_from_slice(&LAYOUT_VERSION.to_le_bytes());
        sector[range].copy_from_slice(data);
        let checksum = crc32fast::hash(&sector[..SECTOR_BYTES - 4]);
        sector[SECTOR_BYTES - 4..].copy_from_slice(&checksum.to_le_bytes());
        self.write_counted(&sector, 0)
    }

    fn read_blocks(&self, first: u64, out: &mut [u8]) -> io::Result<()> {
        let mut stored = vec![0; out.len() / BLOCK_BYTES * STORED_BLOCK_BYTES];
        self.file.read_at(&mut stored, stored_offset(first))?;
        let blocks = stored.chunks_exact(STORED_BLOCK_BYTES);
        for (number, (stored, out)) in (first..).zip(blocks.zip(out.chunks_exact_mut(BLOCK_BYTES)))
        {
            let (data, checksum) = stored.split_at(BLOCK_BYTES);
            // An all-zero block is also corrupt, because redb never reads a block that it has not
            // written.
            if checksum != block_checksum(number, data) {
                return Err(self.corruption_error(number));
            }
            out.copy_from_slice(data);
        }
        Ok(())
    }

    fn write_blocks(&self, first: u64, data: &[u8]) -> io::Result<()> {
        let mut stored = Vec::with_capacity(data.len() / BLOCK_BYTES * STORED_BLOCK_BYTES);
        for (number, block) in (first..).zip(data.chunks_exact(BLOCK_BYTES)) {
            stored.extend_from_slice(block);
            stored.extend_from_slice(&block_checksum(number, block));
        }
        self.write_counted(&stored, stored_offset(first))?;
        let counts = &self.counts;
        let unsynced = counts
            .unsynced_bytes
            .fetch_add(data.len(), Ordering::Relaxed)
            + data.len();
        if unsynced >= UNSYNCED_BYTES_MAX && counts.incremental_sync.load(Ordering::Relaxed) {
            self.sync_data()?;
        }
        Ok(())
    }

    fn write_counted(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.counts
            .bytes_written
            .fetch_add(data.len() as u64, Ordering::Relaxed);
        self.file.write_at(data, offset)
    }
}

impl StorageBackend for Pages {
    fn len(&self) -> io::Result<u64> {
        let stored = self.file.len()?;
        let Some(after_header) = stored.checked_sub(BLOCK_BYTES as u64) else {
            return Ok(0);
        };
        Ok((1 + after_header / STORED_BLOCK_BYTES as u64) * BLOCK_BYTES as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        if offset < BLOCK_BYTES as u64 {
            return self.read_header(offset, out);
        }
        self.read_blocks(aligned_block(offset, out.len())?, out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let blocks = aligned_block(0, usize::try_from(len).map_err(io::Error::other)?)
            .map(|_| len / BLOCK_BYTES as u64)?;
        self.file.set_len(match blocks {
            0 => 0,
            blocks => stored_offset(blocks),
        })
    }

    fn sync_data(&self) -> io::Result<()> {
        self.counts.syncs.fetch_add(1, Ordering::Relaxed);
        self.counts.unsynced_bytes.store(0, Ordering::Relaxed);
        self.file.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        if offset < BLOCK_BYTES as u64 {
            return self.write_header(offset, data);
        }
        self.write_blocks(aligned_block(offset, data.len())?, data)
    }
}

/// Whether the first sector has a valid magic, version and checksum.
pub(super) fn check_sector(sector: &[u8; SECTOR_BYTES]) -> bool {
    let (body, checksum) = sector.split_at(SECTOR_BYTES - 4);
    sector[..8] == MAGIC
        && sector[8..12] == LAYOUT_VERSION.to_le_bytes()
        && checksum == crc32fast::hash(body).to_le_bytes()
}

/// The layout version of a file, or `None` if it is not an engine file.
pub(super) fn layout_version(file: &dyn DiskFile) -> io::Result<Option<u32>> {
    let mut start = [0; 12];
    file.read_at(&mut start, 0)?;
    let (magic, version) = start.split_at(8);
    let version = version.try_into().map(u32::from_le_bytes).ok();
    Ok(version.filter(|_| magic == MAGIC))
}

fn header_range(offset: u64, len: usize) -> io::Result<std::ops::Range<usize>> {
    let start = usize::try_from(offset).map_err(io::Error::other)?;
    let end = start.saturating_add(len);
    if end > HEADER_BYTES_MAX {
        return Err(io::Error::from(io::ErrorKind::InvalidInput));
    }
    Ok(HEADER_OFFSET + start..HEADER_OFFSET + end)
}

/// The number of the block at `offset`. Fails unless `offset` and `len` are block-aligned.
fn aligned_block(offset: u64, len: usize) -> io::Result<u64> {
    if !offset.is_multiple_of(BLOCK_BYTES as u64) || !len.is_multiple_of(BLOCK_BYTES) {
        return Err(io::Error::from(io::ErrorKind::InvalidInput));
    }
    Ok(offset / BLOCK_BYTES as u64)
}

/// The file offset of block `number`, which must not be 0.
fn stored_offset(number: u64) -> u64 {
    BLOCK_BYTES as u64 + (number - 1) * STORED_BLOCK_BYTES as u64
}

/// Seeds the CRC with the block number, so that a misplaced block fails verification. The low 32
/// bits are enough: they wrap only after 16 TiB.
fn block_checksum(number: u64, data: &[u8]) -> [u8; 4] {
    let mut checksum = crc32fast::Hasher::new_with_initial(number as u32);
    checksum.update(data);
    checksum.finalize().to_le_bytes()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::path::Path;

    use super::*;
    use crate::disk::{Disk, OpenMode, SimDisk};

    fn pages(disk: &SimDisk) -> Pages {
        disk.create_dir_all(Path::new("/")).unwrap();
        let file = disk
            .open(Path::new("/pages"), OpenMode::OpenOrCreate)
            .unwrap();
        Pages::new(file, "pages".into(), Arc::default())
    }

    #[test]
    fn blocks_round_trip_and_unwritten_ones_are_corrupt() {
        let pages = pages(&SimDisk::new());
        assert_eq!(pages.len().unwrap(), 0);
        pages.set_len(5 * 4096).unwrap();
        assert_eq!(pages.len().unwrap(), 5 * 4096);
        pages.write(2 * 4096, &[7; 8192]).unwrap();
        let mut out = vec![1; 2 * 4096];
        pages.read(2 * 4096, &mut out).unwrap();
        assert!(out.iter().all(|byte| *byte == 7));
        for unwritten in [1, 4] {
            let error = pages.read(unwritten * 4096, &mut [0; 4096]).unwrap_err();
            assert_eq!(
                PageCorruption::from_io_error(&error).unwrap().block,
                unwritten
            );
        }
        pages.write(0, &[9; 320]).unwrap();
        let mut head = [0; 9];
        pages.read(0, &mut head).unwrap();
        assert_eq!(head, [9; 9]);
    }

    #[test]
    fn incremental_sync_splits_large_writes() {
        let pages = pages(&SimDisk::new());
        let syncs_after = |blocks: usize| {
            for block in 1..=blocks {
                let offset = (block * BLOCK_BYTES) as u64;
                pages.write(offset, &[7; BLOCK_BYTES]).unwrap();
            }
            pages.counts.syncs.swap(0, Ordering::Relaxed)
        };
        let piece = UNSYNCED_BYTES_MAX / BLOCK_BYTES;
        assert_eq!(syncs_after(2 * piece), 0);
        pages.counts.incremental_sync.store(true, Ordering::Relaxed);
        assert_eq!(syncs_after(1), 1);
        assert_eq!(syncs_after(piece - 1), 0);
        assert_eq!(syncs_after(2 * piece), 2);
    }

    #[test]
    fn any_flipped_bit_is_detected() {
        let disk = SimDisk::new();
        let pages = pages(&disk);
        pages.set_len(3 * 4096).unwrap();
        pages.write(0, &[9; 320]).unwrap();
        pages.write(4096, &[7; 4096]).unwrap();
        pages.write(8192, &[0; 4096]).unwrap();
        pages.sync_data().unwrap();
        for offset in [0, 8, 100, 511, 4096, 5000, 8191, 8192, 8195, 8196, 9000] {
            disk.flip_bit(Path::new("/pages"), offset, 3).unwrap();
            let header = pages.read(0, &mut [0; 320]).is_err();
            let first = pages.read(4096, &mut [0; 4096]).is_err();
            let fresh = pages.read(8192, &mut [0; 4096]).is_err();
            let hit = (offset < 512, (4096..8196).contains(&offset), offset >= 8196);
            assert_eq!((header, first, fresh), hit, "flip at {offset}");
            disk.flip_bit(Path::new("/pages"), offset, 3).unwrap();
        }
        // A valid block at the wrong offset also fails verification.
        let stored = disk.open(Path::new("/pages"), OpenMode::Existing).unwrap();
        let mut block = vec![0; 4100];
        stored.read_at(&mut block, 4096).unwrap();
        stored.write_at(&block, 8196).unwrap();
        let error = pages.read(8192, &mut [0; 4096]).unwrap_err();
        assert_eq!(PageCorruption::from_io_error(&error).unwrap().block, 2);
    }
}
