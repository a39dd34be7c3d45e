//! Delta runs that span many pages: reads, power failures, removal of ranges, and when runs are
//! written and compacted. The other engine tests cover small runs, which their fixture enables.

#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::engine_kit::{Model, RANGE, TestEngine, interval, options};
use quorate_seeds::seeds;
use quorate_storage::disk::sim::SeededRng;
use quorate_storage::disk::{RealDisk, SimDisk};
use quorate_storage::engine::{
    Change, DeltaOptions, Engine, EngineError, EngineOptions, Position, RangeTable, ScanRequest,
    Successor, Version,
};
use quorate_types::Author;

const KEYS: u64 = 1500;

fn large_steps() -> EngineOptions {
    EngineOptions { flush_step_rows: 100, ..options() }
}

/// Applies random puts and deletes.
fn write(table: &RangeTable, model: &mut Model, rng: &mut SeededRng, count: u64) {
    for _ in 0..count {
        let key = rng.below(KEYS);
        let change = match rng.below(10) {
            0 => model.write(key, 1, None),
            1 => model.write(key, 1, Some(1900 + rng.below(100))),
            _ => model.put(key, vec![7; rng.below(400) as usize].into()),
        };
        table.apply(model.position, vec![change]);
    }
}

fn assert_matches(table: &RangeTable, model: &Model) {
    for key in (0..KEYS).map(|key| model.key(key)) {
        assert_eq!(table.get(&key).unwrap(), model.get(&key, None), "{key:?}");
    }
    let past = Some(model.revision.saturating_sub(300));
    for (reverse, at) in [(false, None), (true, None), (false, past)] {
        let request = ScanRequest {
            start: model.key(model.revision % 100),
            end: model.key(KEYS - model.revision % 70),
            reverse,
            at,
            rows_max: usize::MAX,
            bytes_max: usize::MAX,
            keys_only: false,
        };
        let rows = table.scan(&request).unwrap().rows;
        assert!(rows == model.scan(&request), "{request:?}");
    }
}

/// An engine with rows in several runs and below them.
async fn with_runs(disk: &SimDisk, seed: u64) -> (TestEngine, Model) {
    let opened = TestEngine::new(disk, large_steps());
    let (mut model, mut rng) = (Model::default(), SeededRng::new(seed));
    for _ in 0..8 {
        write(&opened.table, &mut model, &mut rng, 200);
        opened.table.flush_all(vec![]).await.unwrap();
    }
    assert!(opened.engine.stats().delta_runs >= 3);
    (opened, model)
}

/// Advances the paused clock until idle compaction has finished.
async fn compact_all(opened: &TestEngine) {
    tokio::time::sleep(options().flush_interval * 2 + Duration::from_secs(1)).await;
    assert_eq!(opened.engine.stats().delta_runs, 0);
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn power_failures_during_flushes_and_compactions_lose_nothing() {
    for seed in seeds(4) {
        let (mut disk, mut rng) = (SimDisk::new(), SeededRng::new(!seed));
        let (mut opened, mut model) = with_runs(&disk, seed).await;
        for _ in 0..6 {
            disk.fail_power_after(rng.below(1500));
            let mut acknowledged = model.clone();
            loop {
                // The smallest flushes write in place, and must supersede the runs.
                let count = if rng.percent(30) { 2 } else { 200 };
                write(&opened.table, &mut model, &mut rng, count);
                if opened.table.flush_all(vec![]).await.is_err() {
                    break;
                }
                acknowledged = model.clone();
                assert!(opened.engine.stats().delta_runs <= options().deltas.runs_max());
            }
            disk = disk.power_cut(rng.next_u64());
            opened = TestEngine::new(&disk, large_steps());
            if opened.table.durable() != Some(model.position) {
                model = acknowledged;
            }
            assert_eq!(opened.table.durable(), Some(model.position), "seed {seed}");
            assert_matches(&opened.table, &model);
        }
        compact_all(&opened).await;
        assert_matches(&opened.table, &model);
    }
}

/// An engine that keeps many runs, with all keys written once.
async fn with_slow_compaction(disk: &SimDisk, cleaned_runs_max: usize) -> (TestEngine, Model) {
    let options = EngineOptions {
        deltas: DeltaOptions { runs_per_pass: 40, cleaned_runs_max, ..options().deltas },
        collect_records_max: 8,
        ..large_steps()
    };
    let (opened, mut model) = (TestEngine::new(disk, options), Model::default());
    for key in 0..KEYS {
        let change = model.put(key, vec![7; 200].into());
        opened.table.apply(model.position, vec![change]);
    }
    opened.table.flush_all(vec![]).await.unwrap();
    (opened, model)
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn copied_rows_that_await_removal_never_hide_a_write() {
    for seed in seeds(2) {
        let (opened, mut model) = with_slow_compaction(&SimDisk::new(), 2).await;
        let mut rng = SeededRng::new(seed);
        for _ in 0..50 {
            write(&opened.table, &mut model, &mut rng, 150);
            opened.table.flush_all(vec![]).await.unwrap();
            assert_matches(&opened.table, &model);
        }
        assert!(opened.engine.stats().delta_runs > 10);
        compact_all(&opened).await;
        assert_matches(&opened.table, &model);
    }
}

/// Returns the bytes that these flushes and their compactions wrote.
async fn flush_random_puts(opened: &TestEngine, model: &mut Model, flushes: u64, rows: u64) -> u64 {
    let mut rng = SeededRng::new(model.revision);
    let before = opened.engine.stats().written_bytes;
    for _ in 0..flushes {
        for _ in 0..rows {
            let change = model.put(rng.below(KEYS), vec![7; 200].into());
            opened.table.apply(model.position, vec![change]);
        }
        opened.table.flush_all(vec![]).await.unwrap();
    }
    tokio::time::sleep(Duration::from_millis(1)).await;
    opened.engine.stats().written_bytes - before
}

#[tokio::test(start_paused = true)]
async fn a_small_run_causes_less_compaction_than_a_large_one() {
    let (opened, mut model) = with_slow_compaction(&SimDisk::new(), 2).await;
    flush_random_puts(&opened, &mut model, 15, 300).await;
    let large = flush_random_puts(&opened, &mut model, 4, 300).await;
    let small = flush_random_puts(&opened, &mut model, 4, 10).await;
    assert!(small * 3 < large, "{small} of {large}");
}

#[tokio::test(start_paused = true)]
async fn a_busy_file_at_the_limit_of_runs_keeps_compacting() {
    let disk = SimDisk::new();
    let (opened, mut model) = with_slow_compaction(&disk, 2).await;
    flush_random_puts(&opened, &mut model, 30, 50).await;
    let runs_max = large_steps().deltas.runs_max();
    assert!(opened.engine.stats().delta_runs > runs_max);
    let opened = TestEngine::new(&disk.power_cut(1), large_steps());
    flush_random_puts(&opened, &mut model, 3, 50).await;
    assert!(opened.engine.stats().delta_runs < runs_max);
    assert_matches(&opened.table, &model);
}

#[tokio::test(start_paused = true)]
async fn cleaning_few_runs_per_step_writes_fewer_bytes() {
    let written_bytes = async |cleaned_runs_max| {
        let (opened, mut model) = with_slow_compaction(&SimDisk::new(), cleaned_runs_max).await;
        flush_random_puts(&opened, &mut model, 60, 150).await;
        compact_all(&opened).await;
        opened.engine.stats().written_bytes
    };
    let (all, few) = (written_bytes(usize::MAX).await, written_bytes(4).await);
    assert!(few * 10 < all * 8, "{few} of {all}");
}

#[tokio::test(start_paused = true)]
async fn import_replaces_the_rows_in_runs() -> Result<(), EngineError> {
    let (source, model) = with_runs(&SimDisk::new(), 1).await;
    let (target, _) = with_runs(&SimDisk::new(), 2).await;
    target.table.import(source.table.export()?)?;
    assert_matches(&target.table, &model);
    assert_eq!(target.table.split_point().await?, source.table.split_point().await?);
    compact_all(&target).await;
    assert_eq!(target.table.hash()?, source.table.hash()?);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn compaction_does_not_resurrect_a_dropped_range() {
    let (opened, _) = with_runs(&SimDisk::new(), 1).await;
    opened.engine.drop_range(RANGE).unwrap();
    let table = opened.engine.open_range(RANGE, interval()).unwrap();
    assert_matches(&table, &Model::default());
    compact_all(&opened).await;
    assert_matches(&table, &Model::default());
}

/// Whether puts to `keys` go to a run, in a range that has all keys. `read` runs before each flush.
async fn has_run(
    memory_bytes_max: usize,
    keys: impl Iterator<Item = u64>,
    value_bytes: usize,
    read: impl Fn(&RangeTable),
) -> bool {
    let options = EngineOptions {
        deltas: DeltaOptions { run_rows_min: 50, ..DeltaOptions::default() },
        memory_bytes_max,
        ..large_steps()
    };
    let opened = TestEngine::new(&SimDisk::new(), options);
    let (table, mut model) = (&opened.table, Model::default());
    for keys in [Vec::from_iter(0..KEYS), keys.collect()] {
        for key in keys {
            let change = model.put(key, vec![7; value_bytes].into());
            table.apply(model.position, vec![change]);
        }
        read(table);
        table.flush_all(vec![]).await.unwrap();
    }
    opened.engine.stats().delta_runs > 0
}

const AMPLE_MEMORY: usize = 64 << 20;

fn every(step: usize) -> impl Iterator<Item = u64> {
    (0..KEYS).step_by(step)
}

#[tokio::test]
async fn only_many_scattered_small_rows_go_to_a_run() {
    let has_run = async |keys, bytes| has_run(AMPLE_MEMORY, every(keys), bytes, |_| {}).await;
    assert!(has_run(10, 256).await);
    assert!(!has_run(2, 256).await, "dense keys");
    assert!(!has_run(100, 256).await, "few keys");
    assert!(!has_run(10, 1500).await, "large values");
    let appended = self::has_run(AMPLE_MEMORY, KEYS..2 * KEYS, 256, |_| {}).await;
    assert!(!appended, "appended keys");
}

#[tokio::test]
async fn scans_prevent_a_run_only_for_clients_and_while_flushes_keep_up() {
    let request = ScanRequest::default();
    let scans = |table: &RangeTable| (0..3).for_each(|_| drop(table.scan(&request).unwrap()));
    assert!(!has_run(AMPLE_MEMORY, every(10), 256, scans).await);
    assert!(has_run(64 << 10, every(10), 256, scans).await);
    let checks = |table: &RangeTable| {
        (0..3).for_each(|_| drop(table.maintenance_scan(&request).unwrap()));
    };
    assert!(has_run(AMPLE_MEMORY, every(10), 256, checks).await);
}

#[tokio::test]
async fn several_memtables_in_one_flush_keep_every_version() {
    let (opened, mut model) = with_runs(&SimDisk::new(), 1).await;
    let mut rng = SeededRng::new(2);
    // The memtables share keys, and `assert_matches` reads at a revision within them.
    for _ in 0..4 {
        write(&opened.table, &mut model, &mut rng, 200);
        opened.table.freeze_for_split(vec![]);
    }
    opened.table.flush_all(vec![]).await.unwrap();
    assert_matches(&opened.table, &model);
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn prefetches_between_writes_and_flushes_keep_every_version() {
    for seed in seeds(4) {
        let disk = SimDisk::new();
        let (opened, mut model) = with_runs(&disk, seed).await;
        let (table, mut rng) = (&opened.table, SeededRng::new(!seed));
        // Flushes of older memtables, and compactions, end between a prefetch and its flush.
        disk.set_sync_latency(Duration::from_millis(10));
        for _ in 0..60 {
            match rng.below(6) {
                0 | 1 => write(table, &mut model, &mut rng, 60),
                2 => table.prefetch().await.unwrap(),
                3 => table.freeze(vec![]),
                4 => table.flush_urgently().await.unwrap(),
                _ => tokio::time::sleep(Duration::from_millis(rng.below(100))).await,
            }
        }
        assert_matches(table, &model);
        table.flush_all(vec![]).await.unwrap();
        assert_matches(table, &model);
    }
}

/// Simulated workers never interleave within a step, so this uses real threads.
#[tokio::test]
async fn urgent_flushes_that_race_with_the_worker_keep_every_version() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Engine::open(RealDisk::shared(), dir.path(), large_steps()).unwrap();
    engine.upgrade_format();
    let table = engine.open_range(RANGE, interval()).unwrap();
    let (mut model, mut rng) = (Model::default(), SeededRng::new(1));
    for _ in 0..10 {
        for _ in 0..3 {
            write(&table, &mut model, &mut rng, 60);
            table.freeze(vec![]);
        }
        table.flush_urgently().await.unwrap();
        table.flushed(model.position).await.unwrap();
        assert_eq!(table.backlog_bytes(), 0);
        assert_matches(&table, &model);
    }
    engine.close().await.unwrap();
}

#[tokio::test]
async fn the_final_flush_of_a_split_writes_a_run_for_fewer_rows() {
    let written_bytes = async |is_split| {
        let options = EngineOptions {
            deltas: DeltaOptions { run_rows_min: 1000, ..DeltaOptions::default() },
            ..large_steps()
        };
        let opened = TestEngine::new(&SimDisk::new(), options);
        let (table, mut model) = (&opened.table, Model::default());
        let mut put_every = |step| {
            for key in every(step) {
                let change = model.put(key, vec![7; 256].into());
                table.apply(model.position, vec![change]);
            }
        };
        put_every(1);
        table.flush_all(vec![]).await.unwrap();
        put_every(15);
        let before = opened.engine.stats().written_bytes;
        if is_split {
            let successor = Successor { range: 10, interval: interval(), meta: Vec::new() };
            table.freeze_for_split(vec![]);
            table.end(vec![successor]).await.unwrap();
            assert_matches(&opened.engine.open_range(10, interval()).unwrap(), &model);
        } else {
            table.flush_all(vec![]).await.unwrap();
        }
        opened.engine.stats().written_bytes - before
    };
    let (normal, split) = (written_bytes(false).await, written_bytes(true).await);
    assert!(split * 2 < normal, "{split} of {normal}");
}

#[tokio::test(start_paused = true)]
async fn an_urgent_flush_does_not_wait_for_compaction() {
    let flush_time = async |is_urgent| {
        let disk = SimDisk::new();
        let (opened, mut model) = with_runs(&disk, 1).await;
        let (table, mut rng) = (&opened.table, SeededRng::new(2));
        disk.set_sync_latency(Duration::from_millis(10));
        // This flush adds a run, which compaction must make up for.
        write(table, &mut model, &mut rng, 1000);
        table.flush_all(vec![]).await.unwrap();
        let started = tokio::time::Instant::now();
        write(table, &mut model, &mut rng, 10);
        table.freeze(vec![]);
        if is_urgent {
            table.flush_urgently().await.unwrap();
        }
        table.flushed(model.position).await.unwrap();
        let elapsed = started.elapsed();
        disk.set_sync_latency(Duration::ZERO);
        compact_all(&opened).await;
        assert_matches(table, &model);
        elapsed
    };
    let (normal, urgent) = (flush_time(false).await, flush_time(true).await);
    assert!(urgent < normal, "{urgent:?}, {normal:?}");
}

#[tokio::test(start_paused = true)]
async fn busy_ranges_of_a_file_become_due_together() {
    let options = EngineOptions { files: 1, ..EngineOptions::default() };
    let tick = options.flush_interval / 2;
    let engine = Engine::open(Arc::new(SimDisk::new()), Path::new("/e"), options).unwrap();
    let mut tables = Vec::new();
    for (id, start, end) in [(1, "a", "b"), (2, "b", "c")] {
        let table = engine.open_range(id, (start.into(), end.into())).unwrap();
        let put = Change::Put {
            key: start.into(),
            version: Version {
                revision: 1,
                expiry: None,
                value: vec![7; 600_000].into(),
                causal: None,
            },
            author: Author::NONE,
        };
        table.apply(Position { term: 1, index: 1 }, vec![put]);
        tables.push(table);
        tokio::time::sleep(tick / 2).await;
    }
    tables[0].flush_due().await;
    assert!(tables[1].wants_flush());
}

#[tokio::test]
async fn several_memtables_cost_no_more_to_flush_than_one() {
    let written_bytes = async |memtables: u64| {
        let opened = TestEngine::new(&SimDisk::new(), large_steps());
        let (mut model, mut rng) = (Model::default(), SeededRng::new(1));
        for _ in 0..memtables {
            write(&opened.table, &mut model, &mut rng, 1200 / memtables);
            opened.table.freeze(vec![]);
        }
        opened.table.flushed(model.position).await.unwrap();
        assert_matches(&opened.table, &model);
        opened.engine.stats().written_bytes
    };
    assert_eq!(written_bytes(4).await, written_bytes(1).await);
}

/// Without a runtime, the simulated disk runs the flush on a thread.
#[test]
fn a_range_reports_the_flush_of_another_range_in_its_file() {
    let (disk, timeout) = (SimDisk::new(), Duration::from_secs(30));
    let options = EngineOptions { files: 1, ..EngineOptions::default() };
    let engine = Engine::open(Arc::new(disk.clone()), Path::new("/e"), options).unwrap();
    let table = engine.open_range(RANGE, interval()).unwrap();
    let other = engine.open_range(RANGE + 1, (interval().1, "".into())).unwrap();
    write(&table, &mut Model::default(), &mut SeededRng::new(1), 100);
    let (bytes, syncs) = (table.memory_bytes(), disk.pause_at_syncs());
    table.freeze(vec![]);
    loop {
        let _paused = syncs.recv_timeout(timeout).unwrap();
        if other.file_flushing_bytes() == bytes {
            break;
        }
    }
    drop(syncs);
    let deadline = std::time::Instant::now() + timeout;
    while other.file_flushing_bytes() > 0 {
        assert!(std::time::Instant::now() < deadline);
        std::thread::yield_now();
    }
    assert!(table.durable().is_some());
}

quorate_seeds::seeded_tests!(
    power_failures_during_flushes_and_compactions_lose_nothing,
    copied_rows_that_await_removal_never_hide_a_write,
    prefetches_between_writes_and_flushes_keep_every_version
);
