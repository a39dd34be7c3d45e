//! An in-memory disk with deterministic fault injection, driven by scheduled faults and a seed. It
//! can lose, tear and reorder unsynced writes, return errors, flip bits, falsely acknowledge syncs,
//! run out of space, and add latency.
//!
//! It is always compiled, because the tests of other crates depend on it. Do not use it for real
//! data.

mod capacity;
mod content;
mod sparse;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use tracing_mutex::parkinglot::{MappedMutexGuard, Mutex, MutexGuard};

use self::content::{Content, Dir, SECTOR_BYTES};
use super::worker::{spawn_task, spawn_thread};
use super::{DirLock, Disk, DiskFile, Notifier, OpenMode, Space, Worker, WorkerHandle};
pub use quorate_types::rng::SeededRng;

thread_local! {
    /// Simulated disk latency that this thread has incurred and not yet slept for.
    static PENDING_LATENCY: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// An operation that a [`Fault`] can apply to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Opening or creating a file.
    Open,
    /// Reading from a file.
    Read,
    /// Writing to a file. Up to half of the data is still written, in whole sectors.
    Write,
    /// Changing a file's length.
    SetLen,
    /// Syncing a file; nothing becomes durable.
    Sync,
    /// Renaming or removing a file.
    RenameOrRemove,
    /// Syncing a directory.
    SyncDir,
}

/// The error that a failed operation returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultError {
    /// `EIO`.
    Io,
    /// `ENOSPC`.
    Full,
}

impl FaultError {
    fn to_io(self) -> io::Error {
        io::Error::from_raw_os_error(match self {
            Self::Io => 5,
            Self::Full => 28,
        })
    }
}

/// A scheduled failure.
#[derive(Clone, Debug)]
pub struct Fault {
    /// The kind of operation that fails.
    pub operation: Operation,
    /// The fault applies only to paths that contain this string.
    pub path_contains: String,
    /// Number of matching operations that succeed first.
    pub after: u64,
    /// Number of operations that then fail. [`u64::MAX`] means all.
    pub times: u64,
    /// The error to return.
    pub error: FaultError,
}

/// Cumulative counters of a simulated disk. They are not reset by power failures.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SimCounts {
    /// Bytes passed to write calls.
    pub bytes_written: u64,
    /// Those of them that only preallocated space.
    pub bytes_filled: u64,
    /// Successful file syncs.
    pub syncs: u64,
    /// Those of them that [`SimDisk::lose_sync_after`] has affected.
    pub lost_syncs: u64,
    /// Mutating operations, including syncs.
    pub operations: u64,
}

/// An in-memory disk. Clones share the same disk. A power failure invalidates all handles and the
/// files opened through them.
#[derive(Clone, Debug)]
pub struct SimDisk {
    shared: Arc<Mutex<State>>,
    generation: u64,
}

#[derive(Debug, Default)]
struct State {
    generation: u64,
    powered_off: bool,
    operations_until_cut: Option<u64>,
    dirs: BTreeMap<PathBuf, Dir>,
    files: BTreeMap<u64, Content>,
    last_file: u64,
    locks: BTreeSet<PathBuf>,
    faults: Vec<Fault>,
    lies_about_sync: bool,
    /// Number of honest file syncs before one is falsely acknowledged.
    lie_after: Option<u64>,
    /// See [`SimDisk::lose_sync_after`].
    lost_sync: Option<(String, u64)>,
    misdirection: Option<Misdirection>,
    /// The file that received a misdirected write. The power fails before it is synced.
    misdirected_file: Option<u64>,
    /// If set, the state that a power failure restores, regardless of later syncs.
    rollback_state: Option<DiskSnapshot>,
    sync_latency: Duration,
    /// A part of a path, and the additional sync latency of the files that match it.
    slow_files: Option<(String, Duration)>,
    is_stalled: bool,
    /// When the last of the workers' current steps ends.
    busy_until: Option<tokio::time::Instant>,
    /// See [`SimDisk::pause_at_syncs`].
    paused_syncs: Option<mpsc::Sender<mpsc::Sender<()>>>,
    /// `None` if the disk is unlimited.
    capacity_bytes: Option<u64>,
    /// Space that other programs have taken.
    foreign_bytes: u64,
    elapsed: Duration,
    counts: SimCounts,
    digest: u64,
}

/// A scheduled misdirected write.
#[derive(Clone, Debug)]
struct Misdirection {
    path_contains: String,
    after: u64,
    sectors: u64,
}

/// A snapshot of all directories and files.
#[derive(Clone, Debug)]
struct DiskSnapshot {
    dirs: BTreeMap<PathBuf, Dir>,
    files: BTreeMap<u64, Content>,
}

impl Default for SimDisk {
    fn default() -> Self {
        Self::new()
    }
}

impl SimDisk {
    /// An empty disk.
    pub fn new() -> Self {
        Self { shared: Arc::default(), generation: 0 }
    }

    /// Simulates a power failure and restart. Depending on `seed`, unsynced data and directory
    /// changes are lost, kept, or partly kept (torn at 512-byte boundaries and reordered). Only the
    /// returned handle works afterwards. Clears scheduled faults.
    #[must_use = "the old handle is no longer usable"]
    pub fn power_cut(&self, seed: u64) -> Self {
        let mut state = self.shared.lock();
        let mut rng = SeededRng::new(seed);
        if let Some(rollback_state) = state.rollback_state.take() {
            state.dirs = rollback_state.dirs;
            state.files = rollback_state.files;
        }
        for dir in state.dirs.values_mut() {
            dir.power_cut(&mut rng);
        }
        let linked: BTreeSet<u64> =
            state.dirs.values().flat_map(|dir| dir.names().values().copied()).collect();
        state.files.retain(|number, _| linked.contains(number));
        for content in state.files.values_mut() {
            content.power_cut(&mut rng);
        }
        state.locks.clear();
        state.faults.clear();
        state.operations_until_cut = None;
        state.misdirection = None;
        state.misdirected_file = None;
        state.powered_off = false;
        state.generation += 1;
        Self { shared: Arc::clone(&self.shared), generation: state.generation }
    }

    /// Simulates a process crash. Handles and locks are lost. Written data stays visible, but
    /// unsynced data is still not durable. Only the returned handle works afterwards. Clears
    /// scheduled faults.
    #[must_use = "the old handle is no longer usable"]
    pub fn process_kill(&self) -> Self {
        let mut state = self.shared.lock();
        state.locks.clear();
        state.faults.clear();
        state.operations_until_cut = None;
        state.generation += 1;
        Self { shared: Arc::clone(&self.shared), generation: state.generation }
    }

    /// A separate disk with the same contents, like a snapshot of a volume.
    #[must_use]
    pub fn snapshot(&self) -> Self {
        let state = self.shared.lock();
        let copy = State {
            dirs: state.dirs.clone(),
            files: state.files.clone(),
            last_file: state.last_file,
            sync_latency: state.sync_latency,
            ..State::default()
        };
        Self { shared: Arc::new(Mutex::new(copy)), generation: 0 }
    }

    /// Lets `operations` more mutating operations succeed, then fails the power during the next
    /// one. Every call then fails until [`SimDisk::power_cut`] restarts the disk.
    pub fn fail_power_after(&self, operations: u64) {
        self.shared.lock().operations_until_cut = Some(operations);
    }

    /// Whether a scheduled power failure has happened; see [`SimDisk::fail_power_after`].
    pub fn is_powered_off(&self) -> bool {
        self.shared.lock().powered_off
    }

    /// Schedules a fault.
    pub fn inject(&self, fault: Fault) {
        self.shared.lock().faults.push(fault);
    }

    /// Whether any [`Fault`] is scheduled.
    pub fn has_faults(&self) -> bool {
        !self.shared.lock().faults.is_empty()
    }

    /// Clears all scheduled faults, including power failures.
    pub fn clear_faults(&self) {
        let mut state = self.shared.lock();
        state.faults.clear();
        state.operations_until_cut = None;
        state.misdirection = None;
        state.misdirected_file = None;
    }

    /// Sets whether syncs report success without making anything durable. This is the negative
    /// control for every durability test.
    pub fn lie_about_sync(&self, lie: bool) {
        self.shared.lock().lies_about_sync = lie;
    }

    /// After `syncs` more file syncs, the next one reports success but persists nothing. Later
    /// syncs do not persist that data either, as on an OS that marks pages clean after a failed
    /// writeback.
    pub fn lie_once_after(&self, syncs: u64) {
        self.shared.lock().lie_after = Some(syncs);
    }

    /// After `syncs` more syncs of the files whose path contains `path_contains`, the writes of the next one are lost,
    /// provided that later writes to its file are synced. No program could detect the loss of a file's last writes.
    pub fn lose_sync_after(&self, path_contains: &str, syncs: u64) {
        self.shared.lock().lost_sync = Some((path_contains.to_owned(), syncs));
    }

    /// Makes the current state durable. All later writes, even if synced, are lost together at the
    /// next power failure. This models a cache that ignores syncs but writes back in order, so the
    /// files show no trace of the lost writes.
    pub fn drop_writes_from_now(&self) {
        let mut state = self.shared.lock();
        let mut rollback_state =
            DiskSnapshot { dirs: state.dirs.clone(), files: state.files.clone() };
        rollback_state.dirs.values_mut().for_each(Dir::sync);
        rollback_state.files.values_mut().for_each(Content::sync);
        state.rollback_state = Some(rollback_state);
    }

    /// Schedules a misdirected write. After `writes` more writes to paths that contain
    /// `path_contains`, the next one lands `sectors` sectors past its intended offset. The power
    /// then fails during that file's next sync.
    pub fn misdirect_after(&self, path_contains: &str, writes: u64, sectors: u64) {
        self.shared.lock().misdirection =
            Some(Misdirection { path_contains: path_contains.to_owned(), after: writes, sectors });
    }

    /// Sets the latency of a file sync. Workers sleep for it on tokio's clock.
    pub fn set_sync_latency(&self, latency: Duration) {
        self.shared.lock().sync_latency = latency;
    }

    /// How long the slowest of the workers' current steps will still wait for its syncs.
    pub fn busy_for(&self) -> Duration {
        self.shared.lock().busy_until.map_or(Duration::ZERO, |at| at - tokio::time::Instant::now())
    }

    /// See [`SimDisk::set_sync_latency`].
    pub fn sync_latency(&self) -> Duration {
        self.shared.lock().sync_latency
    }

    /// Adds `latency` to each sync of the files whose path contains `path_contains`, for example to
    /// slow down the engine's flushes but not the log. Replaces the previous setting.
    pub fn slow_down_files(&self, path_contains: &str, latency: Duration) {
        self.shared.lock().slow_files = Some((path_contains.to_owned(), latency));
    }

    /// While the receiver exists, each file sync sends it a guard, and blocks its thread until that is dropped.
    /// A test can thus read every state between the commits of a worker thread.
    pub fn pause_at_syncs(&self) -> mpsc::Receiver<mpsc::Sender<()>> {
        let (sender, receiver) = mpsc::channel();
        self.shared.lock().paused_syncs = Some(sender);
        receiver
    }

    /// Stalls or resumes the disk. While it is stalled, no sync with a latency completes.
    pub fn set_stalled(&self, is_stalled: bool) {
        self.shared.lock().is_stalled = is_stalled;
    }

    /// Whether the disk is stalled; see [`SimDisk::set_stalled`].
    pub fn is_stalled(&self) -> bool {
        self.shared.lock().is_stalled
    }

    /// Flips one bit of a file, durably.
    pub fn flip_bit(&self, path: &Path, offset: u64, bit: u8) -> io::Result<()> {
        let mut state = self.shared.lock();
        let number = state.find(path)?;
        state.content(number)?.flip_bit(position(offset)?, bit);
        Ok(())
    }

    /// The disk's cumulative counters.
    pub fn counts(&self) -> SimCounts {
        self.shared.lock().counts
    }

    /// An order-dependent hash of all changes so far: the location and data of writes, and syncs.
    pub fn digest(&self) -> u64 {
        self.shared.lock().digest
    }

    fn state(&self) -> io::Result<MutexGuard<'_, State>> {
        let state = self.shared.lock();
        state.check_power(self.generation)?;
        Ok(state)
    }

    fn change(&self, operation: Operation, path: &Path) -> io::Result<MutexGuard<'_, State>> {
        let mut state = self.state()?;
        state.check_faults(operation, path)?;
        state.count_operation()?;
        Ok(state)
    }
}

impl State {
    fn check_power(&self, generation: u64) -> io::Result<()> {
        if self.powered_off || self.generation != generation {
            return Err(powered_off_error());
        }
        Ok(())
    }

    /// Mixes a number into the hash of all changes, using the 64-bit FNV-1a prime.
    fn digest(&mut self, number: u64) {
        let mixed = (self.digest ^ number).wrapping_mul(0x0000_0100_0000_01b3);
        self.digest = mixed.rotate_left(29);
    }

    /// Counts a mutating operation, and fails if the power is scheduled to fail during it.
    fn count_operation(&mut self) -> io::Result<()> {
        self.counts.operations += 1;
        self.digest(self.counts.operations);
        match &mut self.operations_until_cut {
            Some(0) => {
                self.powered_off = true;
                Err(powered_off_error())
            }
            Some(left) => {
                *left -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// Fails if a scheduled fault applies.
    fn check_faults(&mut self, operation: Operation, path: &Path) -> io::Result<()> {
        let path = path.to_string_lossy();
        for fault in &mut self.faults {
            if fault.operation != operation || !path.contains(&fault.path_contains) {
                continue;
            }
            if fault.after > 0 {
                fault.after -= 1;
            } else if fault.times > 0 {
                fault.times = if fault.times == u64::MAX { u64::MAX } else { fault.times - 1 };
                return Err(fault.error.to_io());
            }
        }
        Ok(())
    }

    /// Fails if a scheduled fault applies to an open file. Matches the file's current name, or the
    /// name it was opened with if it has been unlinked.
    fn check_file_faults(&mut self, operation: Operation, file: &SimFile) -> io::Result<()> {
        if self.faults.is_empty() {
            return Ok(());
        }
        let (dir, _) = split(&file.path)?;
        let names = self.dir(dir)?.names();
        let name = names.iter().find(|(_, number)| **number == file.number);
        let path = name.map_or_else(|| file.path.clone(), |(name, _)| dir.join(name));
        self.check_faults(operation, &path)
    }

    /// Counts a file sync, and returns whether it is the one to acknowledge falsely.
    fn should_lose_sync(&mut self) -> bool {
        match self.lie_after {
            Some(0) => self.lie_after.take().is_some(),
            Some(left) => {
                self.lie_after = Some(left - 1);
                false
            }
            None => false,
        }
    }

    /// Counts a file sync, and returns whether it is the one of [`SimDisk::lose_sync_after`].
    fn should_withhold_sync(&mut self, path: &Path) -> bool {
        let due = self.lost_sync.take_if(|(part, left)| {
            path.to_string_lossy().contains(part.as_str())
                && std::mem::replace(left, left.saturating_sub(1)) == 0
        });
        self.counts.lost_syncs += u64::from(due.is_some());
        due.is_some()
    }

    /// Returns the actual offset of a write aimed at `start`, after any misdirection.
    fn actual_offset(&mut self, path: &Path, file: u64, start: usize) -> usize {
        let matches_path =
            |m: &&mut Misdirection| path.to_string_lossy().contains(&m.path_contains);
        match self.misdirection.as_mut().filter(matches_path) {
            Some(Misdirection { after: 0, sectors, .. }) => {
                let shift = usize::try_from(*sectors).unwrap_or(1) * SECTOR_BYTES;
                self.misdirection = None;
                self.misdirected_file = Some(file);
                start + shift
            }
            Some(misdirection) => {
                misdirection.after -= 1;
                start
            }
            None => start,
        }
    }

    fn dir(&mut self, dir: &Path) -> io::Result<&mut Dir> {
        self.dirs.get_mut(dir).ok_or_else(not_found)
    }

    fn content(&mut self, file: u64) -> io::Result<&mut Content> {
        self.files.get_mut(&file).ok_or_else(powered_off_error)
    }

    fn find(&mut self, path: &Path) -> io::Result<u64> {
        let (dir, name) = split(path)?;
        self.dir(dir)?.names().get(name).copied().ok_or_else(not_found)
    }

    fn create(&mut self, dir: &Path, name: &str) -> io::Result<u64> {
        self.count_operation()?;
        self.last_file += 1;
        let number = self.last_file;
        self.dir(dir)?.link(name, number);
        self.files.insert(number, Content::default());
        Ok(number)
    }
}

impl Disk for SimDisk {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state()?;
        for ancestor in dir.ancestors() {
            state.dirs.entry(ancestor.to_owned()).or_default();
        }
        Ok(())
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.state()?;
        state.check_faults(Operation::Open, path)?;
        let (dir, name) = split(path)?;
        let found = state.dir(dir)?.names().get(name).copied();
        let number = match (found, mode) {
            (Some(_), OpenMode::CreateNew) => {
                return Err(io::Error::from(io::ErrorKind::AlreadyExists));
            }
            (Some(number), _) => number,
            (None, OpenMode::CreateNew | OpenMode::OpenOrCreate) => state.create(dir, name)?,
            (None, OpenMode::Existing | OpenMode::ReadOnly) => return Err(not_found()),
        };
        Ok(Arc::new(SimFile {
            disk: self.clone(),
            path: path.to_owned(),
            number,
            read_only: mode == OpenMode::ReadOnly,
        }))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        Ok(self.state()?.dir(dir)?.names().keys().cloned().collect())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.change(Operation::RenameOrRemove, from)?;
        let (dir, from_name) = split(from)?;
        let (to_dir, to_name) = split(to)?;
        if dir != to_dir {
            return Err(io::Error::from(io::ErrorKind::CrossesDevices));
        }
        state.find(from)?;
        state.dir(dir)?.rename(from_name, to_name);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.change(Operation::RenameOrRemove, path)?;
        let (dir, name) = split(path)?;
        state.find(path)?;
        state.dir(dir)?.unlink(name);
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.change(Operation::SyncDir, dir)?;
        let lies = state.lies_about_sync;
        let dir = state.dir(dir)?;
        if !lies {
            dir.sync();
        }
        Ok(())
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        let mut state = self.state()?;
        Ok(state.dirs.contains_key(path) || state.find(path).is_ok())
    }

    fn lock_dir(&self, dir: &Path) -> io::Result<Box<dyn DirLock>> {
        let mut state = self.state()?;
        state.dir(dir)?;
        if !state.locks.insert(dir.to_owned()) {
            return Err(io::Error::from(io::ErrorKind::WouldBlock));
        }
        Ok(Box::new(SimLock { disk: self.clone(), dir: dir.to_owned() }))
    }

    fn spawn(
        &self,
        name: &str,
        bell: Notifier,
        worker: Box<dyn Worker>,
    ) -> io::Result<WorkerHandle> {
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) => {
                let (latency, disk) = (|| PENDING_LATENCY.take(), self.clone());
                let shared = self.shared.clone();
                let on_step = move |time| {
                    let until = &mut shared.lock().busy_until;
                    *until = (*until).max(Some(tokio::time::Instant::now() + time));
                };
                Ok(spawn_task(&runtime, bell, worker, latency, on_step, move || disk.is_stalled()))
            }
            Err(_) => spawn_thread(name, bell, worker),
        }
    }

    fn pause(&self, time: Duration) {
        if tokio::runtime::Handle::try_current().is_err() {
            std::thread::sleep(time);
        }
    }

    fn space(&self, _path: &Path) -> Option<Space> {
        self.shared.lock().space()
    }

    /// The total latency of all syncs so far.
    fn elapsed(&self) -> Duration {
        self.shared.lock().elapsed
    }
}

#[derive(Debug)]
struct SimLock {
    disk: SimDisk,
    dir: PathBuf,
}

impl DirLock for SimLock {}

impl Drop for SimLock {
    fn drop(&mut self) {
        // A power failure has already released the lock, and another owner may hold it now.
        if let Ok(mut state) = self.disk.state() {
            state.locks.remove(&self.dir);
        }
    }
}

#[derive(Debug)]
struct SimFile {
    disk: SimDisk,
    path: PathBuf,
    number: u64,
    read_only: bool,
}

impl SimFile {
    fn content(&self) -> io::Result<MappedMutexGuard<'_, Content>> {
        let state = self.disk.state()?;
        MutexGuard::try_map(state, |state| state.files.get_mut(&self.number))
            .map_err(|_| powered_off_error())
    }

    fn check_writable(&self) -> io::Result<()> {
        if self.read_only { Err(io::Error::from(io::ErrorKind::PermissionDenied)) } else { Ok(()) }
    }
}

impl DiskFile for SimFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.content()?.live().len() as u64)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.disk.state()?.check_file_faults(Operation::Read, self)?;
        let read = self.content()?.live().read(buffer, position(offset)?);
        read.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.check_writable()?;
        let mut state = self.disk.state()?;
        let start = position(offset)?;
        if let Err(error) = state.check_file_faults(Operation::Write, self) {
            // Each 512-byte sector is written atomically.
            let end = (start + data.len() / 2) / SECTOR_BYTES * SECTOR_BYTES;
            let written = &data[..end.saturating_sub(start)];
            state.content(self.number)?.write(start, written);
            return Err(error);
        }
        state.check_capacity(self.number, start..start + data.len())?;
        // A write that is interrupted by a power failure may still reach the disk.
        let result = state.count_operation();
        state.counts.bytes_written += data.len() as u64;
        let (location, sum) = (self.number << 40 ^ offset, crc32fast::hash(data));
        state.digest(location);
        state.digest(u64::from(sum));
        let start = state.actual_offset(&self.path, self.number, start);
        state.content(self.number)?.write(start, data);
        result
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        Ok(self.content()?.allocation.bytes())
    }

    fn allocate(&self, bytes: Range<u64>) -> io::Result<()> {
        let bytes = position(bytes.start)?..position(bytes.end)?;
        let mut state = self.disk.state()?;
        state.check_capacity(self.number, bytes.clone())?;
        let content = state.content(self.number)?;
        content.set_len(bytes.end.max(content.live().len()));
        content.allocation.allocate(bytes);
        Ok(())
    }

    fn punch_hole(&self, bytes: Range<u64>) -> io::Result<()> {
        self.check_writable()?;
        let mut state = self.disk.state()?;
        state.count_operation()?;
        state.content(self.number)?.punch_hole(position(bytes.start)?..position(bytes.end)?);
        Ok(())
    }

    fn fill(&self, zeros: &[u8], offset: u64) -> io::Result<()> {
        self.write_at(zeros, offset)?;
        self.disk.shared.lock().counts.bytes_filled += zeros.len() as u64;
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.check_writable()?;
        let mut state = self.disk.state()?;
        state.check_file_faults(Operation::SetLen, self)?;
        state.count_operation()?;
        state.content(self.number)?.set_len(position(len)?);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let paused_syncs = self.disk.state()?.paused_syncs.clone();
        if let Some(paused_syncs) = paused_syncs {
            let (guard, released) = mpsc::channel();
            drop(paused_syncs.send(guard));
            let _disconnected = released.recv();
        }
        let mut state = self.disk.state()?;
        state.check_file_faults(Operation::Sync, self)?;
        state.count_operation()?;
        if state.misdirected_file == Some(self.number) {
            state.powered_off = true;
            return Err(powered_off_error());
        }
        let lies = state.lies_about_sync;
        let loses = state.should_lose_sync();
        let withholds = state.should_withhold_sync(&self.path);
        let content = state.content(self.number)?;
        match (loses, lies) {
            (true, _) => content.lose_unsynced(),
            (false, true) => {}
            (false, false) if withholds => content.withhold_unsynced(),
            (false, false) => content.sync(),
        }
        state.counts.syncs += 1;
        let slow_files = state.slow_files.as_ref();
        let slow = slow_files.filter(|(part, _)| self.path.to_string_lossy().contains(part));
        let latency = state.sync_latency + slow.map_or(Duration::ZERO, |(_, added)| *added);
        state.elapsed += latency;
        PENDING_LATENCY.set(PENDING_LATENCY.get() + latency);
        Ok(())
    }
}

fn split(path: &Path) -> io::Result<(&Path, &str)> {
    let name = path.file_name().and_then(|name| name.to_str());
    path.parent().zip(name).ok_or_else(|| io::Error::from(io::ErrorKind::InvalidInput))
}

fn position(offset: u64) -> io::Result<usize> {
    usize::try_from(offset).map_err(|_| io::Error::from(io::ErrorKind::FileTooLarge))
}

fn not_found() -> io::Error {
    io::Error::from(io::ErrorKind::NotFound)
}

fn powered_off_error() -> io::Error {
    io::Error::other("the simulated disk is powered off")
}
