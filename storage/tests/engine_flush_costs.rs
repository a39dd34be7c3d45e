//! What a flush costs for large values, and for keys that are in no cache.

#![allow(clippy::unwrap_used, clippy::print_stdout)]

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_storage::disk::{
    DirLock, Disk, DiskFile, Notifier, OpenMode, RealDisk, SimDisk, Space, Worker, WorkerHandle,
};
use quorate_storage::engine::{Change, Engine, EngineOptions, Position, RangeTable, Version};
use quorate_types::Author;

fn key(number: usize) -> Bytes {
    format!("key/{number:08}").into()
}

/// Puts `keys` at one revision, and flushes them.
async fn put_all(table: &RangeTable, keys: impl Iterator<Item = usize>, value: &Bytes) {
    let revision = table.last_revision() + 1;
    let version = Version { revision, expiry: None, value: value.clone(), causal: None };
    let put =
        |number| Change::Put { key: key(number), version: version.clone(), author: Author::NONE };
    table.apply(Position { term: 1, index: revision }, keys.map(put).collect());
    table.flush_all(Vec::new()).await.unwrap();
}

#[tokio::test]
async fn large_values_are_written_once() {
    const TOTAL_BYTES: usize = 32 << 20;
    // redb rounds a leaf up to a power of two.
    for (value_bytes, percent_max) in [(4096, 240), (20_000, 200), (100_000, 170)] {
        let options = EngineOptions::default();
        let engine = Engine::open(Arc::new(SimDisk::new()), Path::new("/e"), options).unwrap();
        let table = engine.open_range(2, Default::default()).unwrap();
        // The history gets a copy of each overwritten value.
        for copies in [1, 2] {
            let before = engine.stats().written_bytes;
            put_all(&table, 0..TOTAL_BYTES / value_bytes, &vec![7; value_bytes].into()).await;
            let percent = (engine.stats().written_bytes - before) * 100 / TOTAL_BYTES as u64;
            assert!(percent <= percent_max * copies, "{value_bytes} bytes: {percent} %");
        }
    }
}

#[tokio::test]
async fn the_previous_records_of_cold_keys_are_read_concurrently() {
    const KEYS: usize = 4096;
    // Each flushed key is on a leaf of its own.
    const DISTANCE: usize = 8;
    let (dir, disk) = (tempfile::tempdir().unwrap(), Arc::new(SlowDisk::default()));
    let open = || {
        let engine = Engine::open(disk.clone(), dir.path(), EngineOptions::default()).unwrap();
        let table = engine.open_range(2, Default::default()).unwrap();
        (engine, table)
    };
    let (old, new) = (Bytes::from(vec![1; 400]), Bytes::from(vec![2; 400]));
    let (engine, table) = open();
    put_all(&table, 0..KEYS * DISTANCE, &old).await;
    engine.close().await.unwrap();
    drop((engine, table));

    let (engine, table) = open();
    engine.upgrade_format();
    disk.0.is_slow.store(true, Ordering::Relaxed);
    let (keys, started) = ((0..KEYS).map(|number| number * DISTANCE), Instant::now());
    put_all(&table, keys.clone(), &new).await;
    println!("flushed {KEYS} cold keys in {:?}", started.elapsed());
    disk.0.is_slow.store(false, Ordering::Relaxed);
    let (alone, overlapped) = (&disk.0.alone, &disk.0.overlapped);
    assert!(alone.load(Ordering::Relaxed) * 4 < overlapped.load(Ordering::Relaxed), "{disk:?}");
    for number in keys {
        assert_eq!(table.get_at(&key(number), 1).unwrap().unwrap().value, old);
        assert_eq!(table.get(&key(number)).unwrap().unwrap().value, new);
    }
    engine.close().await.unwrap();
}

/// Counts the slow reads by whether another was in flight.
#[derive(Debug, Default)]
struct Reads {
    is_slow: AtomicBool,
    in_flight: AtomicUsize,
    alone: AtomicUsize,
    overlapped: AtomicUsize,
}

/// A real disk whose reads can take a millisecond.
#[derive(Debug, Default)]
struct SlowDisk(Arc<Reads>);

impl Disk for SlowDisk {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        RealDisk.create_dir_all(dir)
    }
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(SlowFile(RealDisk.open(path, mode)?, self.0.clone())))
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        RealDisk.list(dir)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealDisk.rename(from, to)
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        RealDisk.remove(path)
    }
    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }
    fn exists(&self, path: &Path) -> io::Result<bool> {
        RealDisk.exists(path)
    }
    fn lock_dir(&self, dir: &Path) -> io::Result<Box<dyn DirLock>> {
        RealDisk.lock_dir(dir)
    }
    fn spawn(&self, name: &str, bell: Notifier, work: Box<dyn Worker>) -> io::Result<WorkerHandle> {
        RealDisk.spawn(name, bell, work)
    }
    fn run_concurrently(&self, threads: usize, work: &(dyn Fn() + Sync)) {
        RealDisk.run_concurrently(threads, work);
    }
    fn space(&self, _: &Path) -> Option<Space> {
        None
    }
    fn elapsed(&self) -> Duration {
        RealDisk.elapsed()
    }
}

#[derive(Debug)]
struct SlowFile(Arc<dyn DiskFile>, Arc<Reads>);

impl DiskFile for SlowFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let reads = &self.1;
        if reads.is_slow.load(Ordering::Relaxed) {
            let others = reads.in_flight.fetch_add(1, Ordering::Relaxed);
            let count = if others == 0 { &reads.alone } else { &reads.overlapped };
            count.fetch_add(1, Ordering::Relaxed);
            std::thread::sleep(Duration::from_millis(1));
            reads.in_flight.fetch_sub(1, Ordering::Relaxed);
        }
        self.0.read_at(buffer, offset)
    }
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }
    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_at(data, offset)
    }
    fn allocated_bytes(&self) -> io::Result<u64> {
        self.0.allocated_bytes()
    }
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }
    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }
}
