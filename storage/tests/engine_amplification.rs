//! Read and write amplification under uniformly random puts of 256 bytes, with and without delta runs.
//!
//! The load is a scale model of 10 million keys with the default memory: the keys, the memtables and
//! the cache shrink by the same factor. To print the costs on a real disk, on Linux:
//! `cargo test --workspace --test storage print_costs -- --ignored --nocapture --test-threads 1`.

#![allow(clippy::unwrap_used, clippy::print_stdout)]

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_seeds::number_from;
use quorate_storage::disk::sim::SeededRng;
use quorate_storage::disk::{Disk, RealDisk, SimDisk};
use quorate_storage::engine::{
    Change, DeltaOptions, Engine, EngineOptions, Position, RangeTable, ScanRequest, Version,
};
use quorate_types::Author;

const KEYS: u64 = 10_000_000;
/// The puts that fill a memtable of 32 MiB.
const PUTS_PER_FLUSH: u64 = 62_500;
/// A period has 2.5 million puts at full scale. History is kept for one period.
const FLUSHES_PER_PERIOD: u64 = 40;

struct Load {
    engine: Engine,
    table: RangeTable,
    rng: SeededRng,
    /// The factor by which the model is smaller.
    scale: u64,
    puts: u64,
}

impl Load {
    fn new(disk: Arc<dyn Disk>, dir: &Path, scale: u64, use_runs: bool) -> Self {
        let defaults = EngineOptions::default();
        let options = EngineOptions {
            cache_bytes: defaults.cache_bytes / scale as usize,
            deltas: DeltaOptions {
                run_rows_min: defaults.deltas.run_rows_min / scale as usize,
                ..defaults.deltas
            },
            ..defaults
        };
        let engine = Engine::open(disk, dir, options).unwrap();
        if use_runs {
            engine.upgrade_format();
        }
        let table = engine.open_range(2, Default::default()).unwrap();
        Self { engine, table, rng: SeededRng::new(1), scale, puts: 0 }
    }

    fn random_key(&mut self) -> Bytes {
        format!("bench/{:014}", self.rng.below(KEYS / self.scale)).into()
    }

    fn puts_per_period(&self) -> u64 {
        PUTS_PER_FLUSH / self.scale * FLUSHES_PER_PERIOD
    }

    /// Returns the bytes that the engine wrote per put.
    async fn run_period(&mut self) -> u64 {
        let before = self.engine.stats().written_bytes;
        for _ in 0..FLUSHES_PER_PERIOD {
            for _ in 0..PUTS_PER_FLUSH / self.scale {
                self.puts += 1;
                let version = Version {
                    revision: self.puts,
                    expiry: None,
                    value: Bytes::from_static(&[7; 256]),
                    causal: None,
                };
                let put = Change::Put { key: self.random_key(), version, author: Author::NONE };
                self.table.apply(Position { term: 1, index: self.puts }, vec![put]);
            }
            self.table.set_floor(self.puts.saturating_sub(self.puts_per_period()));
            self.table.flush_all(vec![]).await.unwrap();
        }
        (self.engine.stats().written_bytes - before) / self.puts_per_period()
    }

    /// The mean CPU time of a read that starts at a random key.
    fn time_reads(&mut self, count: u32, read: impl Fn(&RangeTable, Bytes)) -> Duration {
        let before = thread_cpu_time(Path::new("/proc/thread-self"));
        for _ in 0..count {
            let key = self.random_key();
            read(&self.table, key);
        }
        (thread_cpu_time(Path::new("/proc/thread-self")) - before) / count
    }
}

#[tokio::test(start_paused = true)]
async fn delta_runs_reduce_the_bytes_written_by_random_puts() {
    let bytes_per_put = async |use_runs| {
        let mut load = Load::new(Arc::new(SimDisk::new()), Path::new("/e"), 50, use_runs);
        load.run_period().await
    };
    let (in_place, with_runs) = (bytes_per_put(false).await, bytes_per_put(true).await);
    assert!(with_runs * 10 < in_place * 6, "{with_runs} of {in_place}");
}

/// The bytes that one flush reads per key, if its keys are spread over many more rows than the cache holds.
async fn bytes_read_per_flushed_key(keeps_history: bool) -> u64 {
    const ROWS: u64 = 50_000;
    const DISTANCE: usize = 25;
    let Load { engine, table, .. } = Load::new(Arc::new(SimDisk::new()), Path::new("/e"), 50, true);
    table.set_history(keeps_history);
    let write = async |revision, distance| {
        let value = Bytes::from_static(&[7; 256]);
        let version = Version { revision, expiry: None, value, causal: None };
        let puts = (0..ROWS).step_by(distance).map(|number| Change::Put {
            key: format!("bench/{number:014}").into(),
            version: version.clone(),
            author: Author::NONE,
        });
        table.apply(Position { term: 1, index: revision }, puts.collect());
        table.flush_all(vec![]).await.unwrap();
        engine.stats()
    };
    let (before, after) = (write(1, 1).await, write(2, DISTANCE).await);
    assert_eq!((before.delta_runs, after.delta_runs), (0, 1));
    (after.read_bytes - before.read_bytes) / (after.flushed_rows - before.flushed_rows)
}

#[tokio::test(start_paused = true)]
async fn a_flush_without_history_does_not_read_the_rows_that_it_replaces() {
    let (with_history, without) =
        (bytes_read_per_flushed_key(true).await, bytes_read_per_flushed_key(false).await);
    assert!(with_history > 2_048, "the rows are cached: {with_history}");
    assert!(without < 1_024, "{without}");
}

fn thread_cpu_time(task: &Path) -> Duration {
    let stats = std::fs::read_to_string(task.join("schedstat")).unwrap();
    Duration::from_nanos(stats.split(' ').next().unwrap().parse().unwrap())
}

fn process_cpu_time() -> Duration {
    let tasks = std::fs::read_dir("/proc/self/task").unwrap();
    tasks.map(|task| thread_cpu_time(&task.unwrap().path())).sum()
}

/// The bytes of the page cache that this process has dirtied.
fn kernel_written_bytes() -> u64 {
    let io = std::fs::read_to_string("/proc/self/io").unwrap();
    let bytes = io.lines().find_map(|line| line.strip_prefix("write_bytes: "));
    bytes.unwrap().parse().unwrap()
}

/// `QUORATE_SCALE` and `QUORATE_PERIODS` override the size of the model and the length of the run.
async fn print_costs(use_runs: bool) {
    let dir = tempfile::tempdir().unwrap();
    let scale = number_from("QUORATE_SCALE").unwrap_or(10);
    let mut load = Load::new(RealDisk::shared(), dir.path(), scale, use_runs);
    let puts = load.puts_per_period();
    for period in 1..=number_from("QUORATE_PERIODS").unwrap_or(10) {
        let (kernel, cpu) = (kernel_written_bytes(), process_cpu_time());
        let engine = load.run_period().await;
        let kernel = (kernel_written_bytes() - kernel) / puts;
        let cpu = (process_cpu_time() - cpu) / puts as u32;
        let runs = load.engine.stats().delta_runs;
        println!("period {period}: {runs} runs; per put: {engine} B (kernel: {kernel} B), {cpu:?}");
    }
    let get = load.time_reads(50_000, |table, key| drop(table.get(&key).unwrap()));
    println!("get: {get:?}");
    for rows_max in [10, 1000] {
        let scan = load.time_reads(500, |table, start| {
            table.scan(&ScanRequest { start, rows_max, ..ScanRequest::default() }).unwrap();
        });
        println!("scan of {rows_max} rows: {scan:?}");
    }
    load.engine.close().await.unwrap();
}

#[tokio::test]
#[ignore = "manual: a benchmark"]
async fn print_costs_in_place() {
    print_costs(false).await;
}

#[tokio::test]
#[ignore = "manual: a benchmark"]
async fn print_costs_with_runs() {
    print_costs(true).await;
}
