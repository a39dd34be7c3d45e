//! Segment files: naming, creation and retirement.
//!
//! A segment is prepared under a spare name: it is filled with zeros, and its header is written and
//! synced. Only then is it renamed. A file with a segment name therefore has a complete header, or
//! is corrupt.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use tracing_mutex::parkinglot::RwLock;

use super::format::{SECTOR_BYTES, check_identity, decode_segment_header, encode_segment_header};
use super::{LogError, LogIdentity};
use crate::disk::{Disk, DiskFile, OpenMode};

/// An open segment.
#[derive(Clone, Debug)]
pub(super) struct Segment {
    pub(super) number: u64,
    pub(super) file: Arc<dyn DiskFile>,
    /// Size of the file, header included.
    pub(super) bytes: u64,
}

/// All open segments by number. The commit worker modifies the map, and readers look up files in
/// it.
pub(super) type Segments = Arc<RwLock<BTreeMap<u64, Segment>>>;

/// The log's directory.
#[derive(Clone, Debug)]
pub(super) struct LogDir {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) path: PathBuf,
}

/// The segments and spares found in a directory.
#[derive(Debug, Default)]
pub(super) struct Listing {
    /// Numbers of segments, ascending.
    pub(super) segments: Vec<u64>,
    /// Numbers in the names of spares, ascending.
    pub(super) spares: Vec<u64>,
}

const SEGMENT_PREFIX: &str = "segment-";
const SPARE_PREFIX: &str = "spare-";
const SUFFIX: &str = ".log";

/// The number of a spare that has never been a segment. Segments are numbered from 1 and keep their
/// number as spares, so file names never collide.
pub(super) const NEW_SPARE: u64 = 0;

impl LogDir {
    pub(super) fn segment_path(&self, number: u64) -> PathBuf {
        self.path.join(format!("{SEGMENT_PREFIX}{number:016x}{SUFFIX}"))
    }

    fn fallback_path(&self, number: u64) -> PathBuf {
        self.path.join(format!("{SPARE_PREFIX}{number:016x}{SUFFIX}"))
    }

    /// Lists segments and spares, and ignores other files.
    pub(super) fn list(&self) -> io::Result<Listing> {
        let mut listing = Listing::default();
        for name in self.disk.list(&self.path)? {
            listing.segments.extend(parse_number(&name, SEGMENT_PREFIX));
            listing.spares.extend(parse_number(&name, SPARE_PREFIX));
        }
        listing.segments.sort_unstable();
        listing.spares.sort_unstable();
        Ok(listing)
    }

    /// Opens a segment and validates its header, including against `identity` if given.
    pub(super) fn open(
        &self,
        number: u64,
        mode: OpenMode,
        identity: Option<&LogIdentity>,
    ) -> Result<(Segment, LogIdentity), LogError> {
        let file = self
            .disk
            .open(&self.segment_path(number), mode)
            .map_err(LogError::disk("open a segment"))?;
        let len = file.len().map_err(LogError::disk("get a segment's size"))?;
        let mut start = vec![0; len.min(SECTOR_BYTES) as usize];
        file.read_at(&mut start, 0).map_err(LogError::disk("read a segment's header"))?;
        let header = decode_segment_header(&start, number)?;
        if let Some(identity) = identity {
            check_identity(&header, identity)?;
        }
        if header.segment_bytes > len {
            let detail = "the file is shorter than the size in its header";
            return Err(LogError::Corrupt { segment: number, offset: len, detail });
        }
        Ok((Segment { number, file, bytes: header.segment_bytes }, header.identity))
    }

    /// Renames a segment to a spare if `keep` is set, and deletes it otherwise. Call this for the
    /// oldest segment first.
    pub(super) fn retire(&self, number: u64, keep: bool) -> Result<(), LogError> {
        let path = self.segment_path(number);
        if keep {
            self.disk.rename(&path, &self.fallback_path(number))
        } else {
            self.disk.remove(&path)
        }
        // Sync before retiring the next one: segments must disappear in order.
        .and_then(|()| self.disk.sync_dir(&self.path))
        .map_err(LogError::disk("retire a segment"))
    }

    /// The size of a spare, or 0 if it cannot be read.
    pub(super) fn spare_bytes(&self, number: u64) -> u64 {
        let file = self.disk.open(&self.fallback_path(number), OpenMode::ReadOnly);
        file.and_then(|file| file.len()).unwrap_or(0)
    }

    pub(super) fn remove_spare(&self, number: u64) -> Result<(), LogError> {
        self.disk
            .remove(&self.fallback_path(number))
            .map_err(LogError::disk("remove a spare segment"))
    }
}

fn parse_number(name: &str, prefix: &str) -> Option<u64> {
    let digits = name.strip_prefix(prefix)?.strip_suffix(SUFFIX)?;
    (digits.len() == 16).then(|| u64::from_str_radix(digits, 16).ok()).flatten()
}

/// A file that is being preallocated as a segment.
#[derive(Debug)]
pub(super) struct Preallocation {
    file: Arc<dyn DiskFile>,
    spare: u64,
    filled: u64,
    zeros: Vec<u8>,
}

impl Preallocation {
    /// Opens the spare with this number, creating it if necessary.
    pub(super) fn start(dir: &LogDir, spare: u64, step_bytes: u64) -> Result<Self, LogError> {
        let begin = || {
            let file = dir.disk.open(&dir.fallback_path(spare), OpenMode::OpenOrCreate)?;
            let filled = file.len()? / SECTOR_BYTES * SECTOR_BYTES;
            Ok(Self { file, spare, filled, zeros: vec![0; step_bytes as usize] })
        };
        begin().map_err(LogError::disk("create a segment"))
    }

    /// Size reached so far.
    pub(super) fn bytes(&self) -> u64 {
        self.filled
    }

    /// Writes the next block of zeros, up to `target` at most. Setting the file length is not
    /// enough, because syncing a write into unwritten space must also sync file system metadata.
    /// Each step is synced separately, so that no commit waits for the whole file.
    pub(super) fn step(&mut self, target: u64) -> Result<(), LogError> {
        let step = target.saturating_sub(self.filled).min(self.zeros.len() as u64);
        self.file
            .fill(&self.zeros[..step as usize], self.filled)
            .and_then(|()| self.file.sync_data())
            .map_err(LogError::disk("fill a segment"))?;
        self.filled += step;
        Ok(())
    }

    /// Tries to reach `target` without writing zeros. If the disk refuses, [`Preallocation::step`] remains.
    pub(super) fn try_allocate(&mut self, target: u64) {
        if self.filled < target && self.file.allocate(self.filled..target).is_ok() {
            self.filled = target;
        }
    }

    /// Writes the header and renames the file to segment `number`.
    pub(super) fn finish(
        self,
        dir: &LogDir,
        identity: &LogIdentity,
        number: u64,
    ) -> Result<Segment, LogError> {
        let header = encode_segment_header(identity, number, self.filled);
        let mut sector = [0; SECTOR_BYTES as usize];
        sector[..header.len()].copy_from_slice(&header);
        self.file
            .write_at(&sector, 0)
            .and_then(|()| self.file.sync_data())
            .and_then(|()| {
                let spare = dir.fallback_path(self.spare);
                dir.disk.rename(&spare, &dir.segment_path(number))
            })
            .and_then(|()| dir.disk.sync_dir(&dir.path))
            .map_err(LogError::disk("initialize a segment"))?;
        Ok(Segment { number, file: self.file, bytes: self.filled })
    }
}
