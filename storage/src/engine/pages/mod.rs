//! The checksummed block layer between redb and the disk.
//!
//! redb trusts what it reads: a corrupt or stale block can make a key look absent, or cause a panic. So
//! every block has a CRC-32, which is verified on every read from disk. Checksums are stored apart from
//! their blocks, and the header covers the checksums, so a write that the disk lost is also detected.
//!
//! redb never overwrites a block of a committed tree, and commits in two phases. A crash can therefore
//! only leave a wrong checksum for a block that redb will not read.
//!
//! - `layout` maps blocks to file offsets, and `header` encodes the first sector.
//! - `checksums` keeps the checksum tables in memory.
//! - `conversion` upgrades a file of layout version 1, in which each checksum follows its block.
//! - `free_blocks` finds the blocks that redb does not use, and `holes` returns their space.
//! - `backend` is the interface to redb.

mod backend;
mod block_set;
mod checksums;
mod conversion;
mod free_blocks;
mod header;
mod holes;
mod layout;
#[cfg(test)]
mod tests;

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use tracing_mutex::parkinglot::{Mutex, RwLock, RwLockReadGuard};

use super::error::{EngineError, FileDamage};
use crate::disk::{Disk, DiskFile, DiskMutex, OpenMode, run_blocking};
pub(super) use backend::Backend;
pub(super) use block_set::BlockSet;
use checksums::{ChecksumTables, Digest, EMPTY_TABLE, block_checksum};
pub(super) use free_blocks::FreeBlocks;
use header::{Header, HeaderError, LAYOUT_VERSION, SECTOR_BYTES};
use holes::Occupancy;
pub(super) use layout::BLOCK_BYTES;
use layout::{GROUP_BLOCKS, Layout, PACKED_BLOCK_BYTES, Slot, group_offset};

/// See [`PageCounts::incremental_sync`].
const UNSYNCED_BYTES_MAX: usize = 2 << 20;

/// Write statistics of a file.
#[derive(Debug, Default)]
pub(super) struct PageCounts {
    pub(super) bytes_read: AtomicU64,
    pub(super) bytes_written: AtomicU64,
    pub(super) syncs: AtomicU64,
    unsynced_bytes: AtomicUsize,
    /// Whether to sync after every [`UNSYNCED_BYTES_MAX`] bytes without waiting for redb to ask.
    /// This is safe because redb tolerates any write becoming durable at any time.
    pub(super) incremental_sync: AtomicBool,
}

/// The blocks of one file. Its locks are acquired in the order of their fields.
pub(super) struct Pages {
    pub(super) path: PathBuf,
    pub(super) counts: PageCounts,
    disk: Arc<dyn Disk>,
    file: Arc<dyn DiskFile>,
    /// Also serializes syncs, resizes and conversion steps.
    header: DiskMutex<Header>,
    /// A copy of the header's layout. Block I/O holds a read lock, so that blocks do not move meanwhile.
    layout: RwLock<Layout>,
    /// Never held during I/O once the file is open.
    checksums: Mutex<ChecksumTables>,
    occupancy: DiskMutex<Occupancy>,
}

impl Pages {
    /// Creates an empty file of layout version 1, or empties an existing file.
    pub(super) fn create(disk: &Arc<dyn Disk>, path: &Path) -> io::Result<Self> {
        let pages = Self::new(disk, path, OpenMode::OpenOrCreate)?;
        pages.file.set_len(0)?;
        Ok(pages)
    }

    /// Opens an existing file. This reads its checksum tables, a thousandth of its size.
    ///
    /// # Errors
    /// The file is corrupt or has an unsupported version, or the disk fails.
    pub(super) fn open(disk: &Arc<dyn Disk>, path: &Path) -> Result<Self, EngineError> {
        let open_error = |error| EngineError::io("open a file")(error);
        let pages = Self::new(disk, path, OpenMode::Existing).map_err(open_error)?;
        let mut sector = [0; SECTOR_BYTES];
        pages.read_stored(&mut sector, 0).map_err(open_error)?;
        let header = Header::decode(&sector).map_err(|error| match error {
            HeaderError::Corrupt => EngineError::corrupt_file(path, FileDamage::Header),
            HeaderError::UnknownVersion(found) => {
                EngineError::Version { what: "an engine file", found, known: LAYOUT_VERSION }
            }
        })?;
        pages.load(header).map_err(open_error)?;
        Ok(pages)
    }

    fn new(disk: &Arc<dyn Disk>, path: &Path, mode: OpenMode) -> io::Result<Self> {
        Ok(Self {
            path: path.to_owned(),
            counts: PageCounts::default(),
            disk: disk.clone(),
            file: disk.open(path, mode)?,
            header: DiskMutex::default(),
            layout: RwLock::default(),
            checksums: Mutex::default(),
            occupancy: DiskMutex::default(),
        })
    }

    /// Finishes an interrupted conversion step, then reads and verifies the checksum tables.
    fn load(&self, mut header: Header) -> io::Result<()> {
        // After a process crash, the header may only be in the page cache. Recovery relies on it.
        self.persist_header(&header)?;
        *self.layout.write() = header.layout;
        self.recover_conversion(&mut header)?;
        let mut checksums = ChecksumTables::default();
        for group in 0..header.layout.table_count(self.block_count()?) {
            let mut table = EMPTY_TABLE;
            self.read_stored(table.as_flattened_mut(), group_offset(group))?;
            checksums.push_stored(&table);
            if group >= header.digest.tables as usize {
                // If its sync failed, this table is only in the page cache. Write it again before a digest covers it.
                checksums.table_mut(group);
            }
        }
        if checksums.digest(header.digest.tables as usize) != header.digest {
            return Err(self.corruption_error(FileDamage::ChecksumTables));
        }
        *self.checksums.lock() = checksums;
        let blocks = self.block_count()?;
        *self.occupancy.lock() = Occupancy::new(blocks);
        *self.header.lock() = header;
        Ok(())
    }

    fn corruption_error(&self, damage: FileDamage) -> io::Error {
        let error = EngineError::corrupt_file(&self.path, damage);
        io::Error::new(io::ErrorKind::InvalidData, error)
    }

    /// Fills `out`. A file that ends before that is corrupt.
    fn read_stored(&self, out: &mut [u8], offset: u64) -> io::Result<()> {
        self.counts.bytes_read.fetch_add(out.len() as u64, Ordering::Relaxed);
        self.file.read_at(out, offset).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => self.corruption_error(FileDamage::Structure),
            _ => error,
        })
    }

    fn read_layout(&self) -> RwLockReadGuard<'_, Layout> {
        let layout = self.layout.try_read();
        layout.unwrap_or_else(|| run_blocking(|| self.layout.read()))
    }

    /// The number of blocks, including the header.
    fn block_count(&self) -> io::Result<u64> {
        let layout = self.read_layout();
        Ok(layout.block_count(self.file.len()?))
    }

    fn read_header(&self, offset: usize, out: &mut [u8]) -> io::Result<()> {
        let header = self.header.lock();
        let part = header.redb.get(offset..offset + out.len());
        out.copy_from_slice(part.ok_or(io::ErrorKind::InvalidInput)?);
        Ok(())
    }

    fn write_header(&self, data: &[u8]) -> io::Result<()> {
        let mut header = self.header.lock();
        if free_blocks::commit_id(data) != free_blocks::commit_id(&header.redb) {
            self.occupancy.lock().record_commit();
        }
        let part = header.redb.get_mut(..data.len());
        part.ok_or(io::ErrorKind::InvalidInput)?.copy_from_slice(data);
        self.write_counted(&header.encode(), 0)
    }

    /// Writes the header, and syncs it together with all earlier writes.
    fn persist_header(&self, header: &Header) -> io::Result<()> {
        self.write_counted(&header.encode(), 0)?;
        self.sync_file()
    }

    /// Reads and verifies whole blocks. A block that was never written is corrupt: redb does not read those.
    fn read_blocks(&self, first: u64, out: &mut [u8]) -> io::Result<()> {
        let layout = self.read_layout();
        for (first, bytes) in split_by_group(first, out.len()) {
            let slot = Slot::of(first);
            if layout.is_aligned(slot.group) {
                self.read_aligned(first, layout.offset(slot), &mut out[bytes])?;
            } else {
                self.read_packed(first, layout.offset(slot), &mut out[bytes])?;
            }
        }
        Ok(())
    }

    fn read_aligned(&self, first: u64, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.read_stored(out, offset)?;
        for (number, data) in (first..).zip(out.chunks_exact(BLOCK_BYTES)) {
            let expected = self.checksums.lock().get(Slot::of(number));
            if expected != Some(block_checksum(number, data)) {
                return Err(self.corruption_error(FileDamage::Block(number)));
            }
        }
        Ok(())
    }

    fn read_packed(&self, first: u64, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let mut stored = vec![0; out.len() / BLOCK_BYTES * PACKED_BLOCK_BYTES];
        self.read_stored(&mut stored, offset)?;
        let blocks = (first..).zip(stored.chunks_exact(PACKED_BLOCK_BYTES));
        for ((number, stored), out) in blocks.zip(out.chunks_exact_mut(BLOCK_BYTES)) {
            let (data, checksum) = stored.split_at(BLOCK_BYTES);
            if checksum != block_checksum(number, data) {
                return Err(self.corruption_error(FileDamage::Block(number)));
            }
            out.copy_from_slice(data);
        }
        Ok(())
    }

    fn write_blocks(&self, first: u64, data: &[u8]) -> io::Result<()> {
        let end = first + (data.len() / BLOCK_BYTES) as u64;
        self.occupancy.lock().record_write(first..end);
        let layout = self.read_layout();
        for (first, bytes) in split_by_group(first, data.len()) {
            let slot = Slot::of(first);
            if layout.is_aligned(slot.group) {
                self.write_aligned(first, layout.offset(slot), &data[bytes])?;
            } else {
                self.write_packed(first, layout.offset(slot), &data[bytes])?;
            }
        }
        drop(layout);
        let counts = &self.counts;
        let unsynced = counts.unsynced_bytes.fetch_add(data.len(), Ordering::Relaxed) + data.len();
        if unsynced >= UNSYNCED_BYTES_MAX && counts.incremental_sync.load(Ordering::Relaxed) {
            self.sync_file()?;
        }
        Ok(())
    }

    fn write_aligned(&self, first: u64, offset: u64, data: &[u8]) -> io::Result<()> {
        for (number, block) in (first..).zip(data.chunks_exact(BLOCK_BYTES)) {
            let (slot, checksum) = (Slot::of(number), block_checksum(number, block));
            self.checksums.lock().table_mut(slot.group)[slot.index] = checksum;
        }
        self.write_counted(data, offset)
    }

    fn write_packed(&self, first: u64, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut stored = Vec::with_capacity(data.len() / BLOCK_BYTES * PACKED_BLOCK_BYTES);
        for (number, block) in (first..).zip(data.chunks_exact(BLOCK_BYTES)) {
            stored.extend_from_slice(block);
            stored.extend_from_slice(&block_checksum(number, block));
        }
        self.write_counted(&stored, offset)
    }

    fn write_counted(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.counts.bytes_written.fetch_add(data.len() as u64, Ordering::Relaxed);
        self.file.write_at(data, offset)
    }

    /// Sets the number of blocks, including the header.
    fn resize(&self, blocks: u64) -> io::Result<()> {
        let mut header = self.header.lock();
        let tables = header.layout.table_count(blocks);
        if tables < header.digest.tables as usize {
            header.digest = self.checksums.lock().digest(tables);
            self.persist_header(&header)?;
        }
        self.checksums.lock().truncate(tables);
        self.occupancy.lock().record_release(blocks..u64::MAX);
        self.file.set_len(header.layout.file_len(blocks))
    }

    /// Makes all written blocks and their checksums durable.
    ///
    /// Tables are overwritten in place. A torn table is harmless, because the checksums of committed
    /// blocks do not change, but it would not match the digest. So the digest is first withdrawn. The new
    /// one is stored by the next write of the header, which is the second phase of redb's commit.
    fn sync(&self) -> io::Result<()> {
        let mut header = self.header.lock();
        let (tables, dirty) = self.checksums.lock().changes();
        if !dirty.is_empty() {
            header.digest = Digest::EMPTY;
            self.persist_header(&header)?;
        }
        for group in dirty {
            let table = self.checksums.lock().mark_stored(group);
            self.write_counted(table.as_flattened(), group_offset(group))?;
        }
        self.sync_file()?;
        header.digest = self.checksums.lock().digest(tables);
        Ok(())
    }

    fn sync_file(&self) -> io::Result<()> {
        self.counts.syncs.fetch_add(1, Ordering::Relaxed);
        self.counts.unsynced_bytes.store(0, Ordering::Relaxed);
        self.file.sync_data()
    }
}

/// Splits `len` bytes of consecutive blocks at group boundaries. Yields each part's first block and bytes.
fn split_by_group(first: u64, len: usize) -> impl Iterator<Item = (u64, Range<usize>)> {
    let mut end = 0;
    std::iter::from_fn(move || {
        let start = end;
        let block = first + (start / BLOCK_BYTES) as u64;
        end = len.min(start + (GROUP_BLOCKS - Slot::of(block).index) * BLOCK_BYTES);
        (start < end).then_some((block, start..end))
    })
}
