//! Buffers a file's unsynced writes in memory, sector by sector, as an overlay on the real file.
//! Killing the process then has the effect of a power failure.

use std::collections::BTreeMap;
use std::io;

use crate::disk::DiskFile;

/// The unit that a disk writes atomically, in bytes.
pub(super) const SECTOR_BYTES: u64 = 512;
const SECTOR: usize = SECTOR_BYTES as usize;

/// A buffered sector, as readers see it.
#[derive(Clone, Debug)]
struct Sector {
    bytes: Box<[u8; SECTOR]>,
    /// Set if a sync of this sector failed. It stays readable but is never written, as in the OS
    /// page cache.
    sync_failed: bool,
}

/// The unsynced state of one file.
#[derive(Debug)]
pub(super) struct WriteBuffer {
    /// The file length that readers see.
    len: u64,
    /// The length of the real file.
    real_len: u64,
    /// Set if the file was truncated since the last sync. Real bytes from this offset on are
    /// hidden.
    truncated_to: Option<u64>,
    sectors: BTreeMap<u64, Sector>,
}

impl WriteBuffer {
    /// Creates the state for a fully synced file of `len` bytes.
    pub(super) fn new(len: u64) -> Self {
        Self { len, real_len: len, truncated_to: None, sectors: BTreeMap::new() }
    }

    pub(super) fn len(&self) -> u64 {
        self.len
    }

    /// Bytes that a power failure would lose, in whole sectors.
    pub(super) fn bytes(&self) -> u64 {
        self.sectors.len() as u64 * SECTOR_BYTES
    }

    /// Reads the real file, overlaid with the buffered sectors.
    pub(super) fn read(
        &self,
        real: &dyn DiskFile,
        buffer: &mut [u8],
        offset: u64,
    ) -> io::Result<()> {
        let end = end_offset(offset, buffer.len())?;
        if end > self.len {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof));
        }
        self.read_real(real, buffer, offset)?;
        for (number, sector) in self.sectors.range(offset / SECTOR_BYTES..) {
            let start = number * SECTOR_BYTES;
            if start >= end {
                break;
            }
            let (from, to) = (start.max(offset), (start + SECTOR_BYTES).min(end));
            let part = &sector.bytes[(from - start) as usize..(to - start) as usize];
            buffer[(from - offset) as usize..(to - offset) as usize].copy_from_slice(part);
        }
        Ok(())
    }

    /// Reads the real file, padding with zeros past its end.
    fn read_real(&self, real: &dyn DiskFile, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let available = self.truncated_to.unwrap_or(self.real_len).min(self.real_len);
        let available = available.saturating_sub(offset).min(buffer.len() as u64);
        let (present, padding) = buffer.split_at_mut(available as usize);
        padding.fill(0);
        if present.is_empty() { Ok(()) } else { real.read_at(present, offset) }
    }

    /// Buffers a write and returns the numbers of the affected sectors.
    pub(super) fn write(
        &mut self,
        real: &dyn DiskFile,
        data: &[u8],
        offset: u64,
    ) -> io::Result<std::ops::Range<u64>> {
        let end = end_offset(offset, data.len())?;
        let touched =
            if data.is_empty() { 0..0 } else { offset / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES) };
        for number in touched.clone() {
            let start = number * SECTOR_BYTES;
            let (from, to) = (start.max(offset), (start + SECTOR_BYTES).min(end));
            let part = &data[(from - offset) as usize..(to - offset) as usize];
            let mut bytes = match self.sectors.get(&number) {
                Some(sector) => sector.bytes.clone(),
                None => Box::new([0; SECTOR]),
            };
            if part.len() < SECTOR && !self.sectors.contains_key(&number) {
                self.read_real(real, &mut bytes[..], start)?;
            }
            bytes[(from - start) as usize..(to - start) as usize].copy_from_slice(part);
            let sync_failed = false;
            self.sectors.insert(number, Sector { bytes, sync_failed });
        }
        self.len = self.len.max(end);
        Ok(touched)
    }

    /// Truncates or extends the file as readers see it.
    pub(super) fn set_len(&mut self, len: u64) {
        if len < self.len {
            if len < self.truncated_to.unwrap_or(self.real_len) {
                self.truncated_to = Some(len);
            }
            drop(self.sectors.split_off(&len.div_ceil(SECTOR_BYTES)));
            if let Some(sector) = self.sectors.get_mut(&(len / SECTOR_BYTES)) {
                sector.bytes[(len % SECTOR_BYTES) as usize..].fill(0);
            }
        }
        self.len = len;
    }

    /// Writes one sector to the real file before any sync, like OS writeback. Does nothing while a
    /// truncation is pending, because the truncation would then be applied after the write.
    pub(super) fn write_back(&mut self, real: &dyn DiskFile, number: u64) -> io::Result<()> {
        let writable = self.sectors.get(&number).filter(|sector| !sector.sync_failed);
        let Some(sector) = writable.filter(|_| self.truncated_to.is_none()).cloned() else {
            return Ok(());
        };
        self.write_real(real, number * SECTOR_BYTES, &sector.bytes[..])?;
        self.sectors.remove(&number);
        Ok(())
    }

    fn write_real(&mut self, real: &dyn DiskFile, start: u64, bytes: &[u8]) -> io::Result<()> {
        let len = self.len.saturating_sub(start).min(bytes.len() as u64);
        real.write_at(&bytes[..len as usize], start)?;
        self.real_len = self.real_len.max(start + len);
        Ok(())
    }

    /// Writes the buffered changes to the real file and syncs it.
    pub(super) fn sync(&mut self, real: &dyn DiskFile) -> io::Result<()> {
        if let Some(truncated_to) =
            self.truncated_to.filter(|truncated_to| *truncated_to < self.real_len)
        {
            real.set_len(truncated_to)?;
            self.real_len = truncated_to;
        }
        self.truncated_to = None;
        let mut run: Vec<u8> = Vec::new();
        let mut run_start = 0;
        let writable = |(number, sector): (&u64, &Sector)| {
            (!sector.sync_failed).then(|| (*number * SECTOR_BYTES, sector.bytes.clone()))
        };
        let writable: Vec<_> = self.sectors.iter().filter_map(writable).collect();
        for (start, bytes) in writable {
            if run_start + run.len() as u64 != start {
                self.write_real(real, run_start, &run)?;
                run.clear();
                run_start = start;
            }
            run.extend_from_slice(&bytes[..]);
        }
        self.write_real(real, run_start, &run)?;
        if self.real_len != self.len {
            real.set_len(self.len)?;
            self.real_len = self.len;
        }
        real.sync_data()?;
        self.sectors.retain(|_, sector| sector.sync_failed);
        Ok(())
    }

    /// Records a failed sync: the buffered sectors will never be written.
    pub(super) fn mark_sync_failed(&mut self) {
        for sector in self.sectors.values_mut() {
            sector.sync_failed = true;
        }
    }
}

fn end_offset(offset: u64, len: usize) -> io::Result<u64> {
    offset.checked_add(len as u64).ok_or_else(|| io::Error::from(io::ErrorKind::FileTooLarge))
}
