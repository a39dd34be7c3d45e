//! Runtime behaviour of the engine: flush triggers, concurrent reads, idle cost, and benchmarks.

#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::engine_kit::{ABOVE, DIR, Model, TestEngine, bytes, interval, options};
use bytes::Bytes;
use quorate_storage::disk::{RealDisk, SimDisk};
use quorate_storage::engine::{
    Change, Engine, EngineError, EngineOptions, Position, RangeTable, ScanRequest, Version,
};
use quorate_types::Author;

fn put(key: Bytes, revision: u64, value: Bytes) -> Change {
    let version = Version { revision, expiry: None, value, causal: None };
    Change::Put { key, version, author: Author::NONE }
}

#[tokio::test(start_paused = true)]
async fn old_data_triggers_a_flush_but_idle_ranges_do_not() {
    let disk = SimDisk::new();
    let options = EngineOptions { flush_interval: Duration::from_secs(8), ..options() };
    let opened = TestEngine::new(&disk, options);
    for neighbour in &opened.neighbours {
        neighbour.flush_all(vec![]).await.unwrap();
    }
    let start = tokio::time::Instant::now();
    let hour = Duration::from_secs(3600);
    assert!(tokio::time::timeout(hour, opened.table.flush_due()).await.is_err());
    assert_eq!(start.elapsed(), hour, "nothing unflushed, nothing due");

    let mut model = Model::default();
    for _ in 0..3 {
        let start = tokio::time::Instant::now();
        let change = model.write(1, 1, Some(1));
        opened.table.apply(model.position, vec![change]);
        assert!(!opened.table.wants_flush());
        opened.table.flush_due().await;
        let waited = start.elapsed();
        assert!(
            waited >= Duration::from_secs(8) && waited <= Duration::from_secs(12),
            "{waited:?}"
        );
        assert!(opened.table.wants_flush());
        opened.table.flush_all(vec![]).await.unwrap();
        assert!(!opened.table.wants_flush());
    }
    assert!(!opened.neighbours[0].wants_flush());
}

#[tokio::test]
async fn memory_pressure_flushes_the_largest_ranges() {
    let disk = SimDisk::new();
    let options = EngineOptions { memory_bytes_max: 1 << 20, ..options() };
    let opened = TestEngine::new(&disk, options);
    let mut model = Model::default();
    let mut index = 0;
    // A large range that is no longer written to, and a small busy one.
    while opened.table.backlog_bytes() < 240 << 10 {
        let change = model.write(index, 1, Some(30));
        opened.table.apply(model.position, vec![change]);
        index += 1;
    }
    assert!(!opened.table.wants_flush());
    let busy = &opened.neighbours[0];
    while !opened.table.wants_flush() {
        assert!(opened.table.backlog_bytes() < 1 << 20, "no flush was requested");
        index += 1;
        let change = put(bytes(&format!("b{}", index % 50)), 1 << 40 | index, bytes("x"));
        busy.apply(Position { term: 1, index }, vec![change]);
        tokio::task::yield_now().await;
    }
    let backlog = opened.table.backlog_bytes();
    opened.table.flush_all(vec![]).await.unwrap();
    busy.flush_all(vec![]).await.unwrap();
    opened.neighbours[1].flush_all(vec![]).await.unwrap();
    assert!(backlog > 400 << 10);
    assert_eq!(opened.table.backlog_bytes(), 0, "memory is released");
    assert_eq!(opened.engine.stats().memory_bytes, 0);
    assert!(opened.engine.stats().flushes >= 3);
}

#[tokio::test(start_paused = true)]
async fn flushes_continue_if_writes_have_refilled_the_memory_meanwhile() {
    let options = EngineOptions { memory_bytes_max: 1 << 20, ..options() };
    let opened = TestEngine::new(&SimDisk::new(), options);
    let [below, above] = &opened.neighbours;
    let tables = [(below, "b"), (&opened.table, "k"), (above, "m")];
    let fill = |index| {
        for (table, key) in tables {
            let change = put(bytes(key), 1 << 40 | index, vec![0; 200 << 10].into());
            table.apply(Position { term: 1, index }, vec![change]);
        }
    };
    let are_due = || tables.iter().any(|(table, _)| table.wants_flush());
    fill(100);
    tokio::time::sleep(Duration::from_millis(10)).await;
    assert!(are_due());
    tables.iter().for_each(|(table, _)| table.freeze(vec![]));
    fill(101);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(are_due(), "{} bytes wait for the next tick", opened.table.backlog_bytes());
}

#[tokio::test(start_paused = true)]
async fn a_waiting_writer_resumes_when_another_range_frees_memory() {
    let options = EngineOptions { memory_bytes_max: 1 << 20, ..options() };
    let opened = TestEngine::new(&SimDisk::new(), options);
    let (table, other) = (&opened.table, &opened.neighbours[0]);
    let position = Position { term: 1, index: 99 };
    for (table, key) in [(table, "k1"), (other, "b1")] {
        let value = vec![0; 480 << 10].into();
        table.apply(position, vec![put(bytes(key), 1 << 40, value)]);
    }
    assert!(table.must_wait(88));
    let mut wait = std::pin::pin!(table.wait_for_memory(position, 88));
    let minute = Duration::from_secs(60);
    assert!(tokio::time::timeout(minute, &mut wait).await.is_err());

    let started = tokio::time::Instant::now();
    let (waited, flushed) =
        tokio::join!(tokio::time::timeout(minute, &mut wait), other.flush_all(vec![]));
    flushed.unwrap();
    waited.unwrap().unwrap();
    assert!(started.elapsed() < minute);
    assert!(table.durable() < Some(position));
}

#[tokio::test]
async fn old_history_is_collected_incrementally() {
    let disk = SimDisk::new();
    let opened = TestEngine::new(&disk, options());
    let mut model = Model::default();
    // Each flush leaves a run.
    for number in 0..400 {
        let change = model.write(number % 4, 1 << 24, Some(5));
        opened.table.apply(model.position, vec![change]);
        if number % 20 == 19 {
            opened.table.flush_all(vec![]).await.unwrap();
        }
    }
    let full = opened.table.export().unwrap().map(|chunk| chunk.unwrap().len()).sum::<usize>();
    model.set_floor(model.revision);
    opened.table.set_floor(model.revision);
    model.position.index += 1;
    opened.table.apply(model.position, vec![]);
    opened.table.flush_all(vec![]).await.unwrap();
    // Each step removes one block, and the flush has performed only the first step.
    let flushes = opened.engine.stats().flushes;
    let synced = opened.engine.stats().syncs;
    let deadline = Instant::now() + Duration::from_secs(20);
    loop {
        let syncs = opened.engine.stats().syncs;
        for _ in 0..20 {
            tokio::task::yield_now().await;
        }
        if opened.engine.stats().syncs == syncs && syncs > synced {
            break;
        }
        assert!(Instant::now() < deadline);
    }
    assert_eq!(opened.engine.stats().flushes, flushes);
    let left = opened.table.export().unwrap().map(|chunk| chunk.unwrap().len()).sum::<usize>();
    assert!(left < full / 10, "{left} of {full} bytes");
    for key in (0..4).map(|key| model.key(key)) {
        assert_eq!(opened.table.history(&key, 9).unwrap(), model.history(&key, 9));
    }
}

/// One writer, readers and flushes on threads: every read sees one applied
/// position, in which all keys have the same value.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn reads_during_flushes_see_consistent_snapshots() {
    let dir = tempfile::tempdir().unwrap();
    let options = EngineOptions { files: 1, ..options() };
    let engine = Engine::open(RealDisk::shared(), dir.path(), options).unwrap();
    let table = engine.open_range(1, interval()).unwrap();
    let keys: Vec<_> = (0..20).map(|key| bytes(&format!("k{key:03}"))).collect();
    let stop = Arc::new(AtomicBool::new(false));
    let applied = Arc::new(AtomicU64::new(0));
    let readers: Vec<_> = (0..3)
        .map(|reader| {
            let (table, stop, applied) = (table.clone(), stop.clone(), applied.clone());
            std::thread::spawn(move || {
                let mut reads = 0;
                while !stop.load(Ordering::Relaxed) {
                    check_consistent_read(&table, applied.load(Ordering::Acquire), reader);
                    let mut both = table.multi_get(&[b"k000", b"k019"]).unwrap();
                    assert_eq!(both.pop(), both.pop());
                    reads += 1;
                }
                reads
            })
        })
        .collect();
    for index in 1..1500_u64 {
        // Every tenth position deletes all keys.
        let change = |key: &Bytes| match index % 10 {
            0 => Change::Delete { key: key.clone(), revision: index << 20, author: Author::NONE },
            _ => put(key.clone(), index << 20, Bytes::copy_from_slice(&index.to_le_bytes())),
        };
        table.apply(Position { term: 1, index }, keys.iter().map(change).collect());
        applied.store(index, Ordering::Release);
        if index % 7 == 0 {
            table.freeze(vec![]);
        }
        if index % 100 == 0 {
            table.flush_all(vec![]).await.unwrap();
            table.set_floor((index - 50) << 20);
        }
    }
    stop.store(true, Ordering::Relaxed);
    for reader in readers {
        assert!(reader.join().unwrap() > 0);
    }
    engine.close().await.unwrap();
}

fn check_consistent_read(table: &RangeTable, applied: u64, reader: u64) {
    let at = (reader != 0 && applied > 0).then_some(applied << 20);
    let request = ScanRequest { at, reverse: reader == 2, ..ScanRequest::default() };
    let page = match table.scan(&request) {
        // The floor has passed the revision in the meantime.
        Err(EngineError::BelowFloor { .. }) if at.is_some() => return,
        scanned => scanned.unwrap(),
    };
    let revisions: Vec<_> = page.rows.iter().map(|(_, version)| version.revision).collect();
    let expected = if revisions.is_empty() { 0 } else { 20 };
    assert_eq!(revisions.len(), expected, "{at:?}");
    assert!(revisions.windows(2).all(|pair| pair[0] == pair[1]), "{revisions:?}");
    match at {
        Some(at) if applied.is_multiple_of(10) => assert!(page.rows.is_empty(), "{at}"),
        Some(at) => assert!(revisions.iter().all(|revision| *revision == at)),
        None => {}
    }
    if at.is_none() && applied % 10 != 9 && !applied.is_multiple_of(10) {
        let newest = table.get(b"k007").unwrap();
        assert!(newest.is_none_or(|newest| newest.revision >= applied << 20));
    }
}

#[tokio::test]
async fn a_real_dir_survives_an_engine_that_was_not_closed() {
    let dir = tempfile::tempdir().unwrap();
    let mut model = Model::default();
    for _ in 0..3 {
        let engine = open_when_free(dir.path());
        let table = engine.open_range(ABOVE, interval()).unwrap();
        assert_eq!(table.last_revision(), model.revision);
        for key in 0..50 {
            let key = model.key(key);
            assert_eq!(table.get(&key).unwrap(), model.get(&key, None));
        }
        for key in 0..50 {
            let change = model.write(key, 1000, Some(key));
            table.apply(model.position, vec![change]);
        }
        table.flush_all(vec![]).await.unwrap();
        drop((table, engine));
    }
}

#[tokio::test]
async fn handles_and_futures_are_send() {
    let disk = SimDisk::new();
    let opened = TestEngine::new(&disk, options());
    let (engine, table) = (opened.engine.clone(), opened.table.clone());
    let task = tokio::spawn(async move {
        table.apply(Position { term: 1, index: 1 }, vec![put(bytes("k"), 1, bytes("v"))]);
        let durable = table.flush_all(vec![]).await.unwrap();
        let due = tokio::time::timeout(Duration::ZERO, table.flush_due()).await;
        assert!(due.is_err());
        engine.close().await.unwrap();
        durable
    });
    assert_eq!(task.await.unwrap(), Some(Position { term: 1, index: 1 }));
    // After closing, the directory is unlocked although handles remain, and reads return `Closed`.
    assert!(TestEngine::try_new(&disk, options()).is_ok());
    let closed = opened.table.get(b"k");
    assert!(matches!(closed, Err(EngineError::Closed)), "{closed:?}");
    assert!(opened.engine.failed().is_none());
}

/// Opens a directory whose engine was just dropped, retrying until its workers have stopped.
fn open_when_free(dir: &Path) -> Engine {
    let deadline = Instant::now() + Duration::from_secs(20);
    loop {
        match Engine::open(RealDisk::shared(), dir, options()) {
            Ok(engine) => return engine,
            Err(EngineError::InUse) if Instant::now() < deadline => std::thread::yield_now(),
            Err(error) => panic!("{error}"),
        }
    }
}

/// This thread's CPU time, or zero if the OS does not report it.
fn cpu_time() -> Duration {
    let times = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let running = times.split(' ').next().and_then(|time| time.parse().ok());
    Duration::from_nanos(running.unwrap_or(0))
}

/// `cargo test --release -p quorate-storage engine_running:: -- --ignored --nocapture`
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "manual: prints timings; needs a release build and an idle machine"]
#[allow(clippy::print_stdout)]
async fn timings() {
    const COUNT: u64 = 60_000;
    let dir = tempfile::tempdir().unwrap();
    let options = EngineOptions { files: 1, memory_bytes_max: 1 << 30, ..EngineOptions::default() };
    let engine = Engine::open(RealDisk::shared(), &dir.path().join(&DIR[1..]), options).unwrap();
    let table = engine.open_range(1, interval()).unwrap();
    let value = Bytes::from(vec![7; 256]);
    let key = |number: u64| bytes(&format!("k{:020}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15)));
    let changes: Vec<_> =
        (1..=COUNT).map(|at| (at, put(key(at), at << 10, value.clone()))).collect();
    let report = |label: &str, count: u64, start: (Instant, Duration)| {
        let (time, used) = (start.0.elapsed(), cpu_time() - start.1);
        let each = |time: Duration| time.as_secs_f64() * 1e6 / count as f64;
        println!(
            "{label:20} {:>9.2} us each, {:>9.2} us of this thread's CPU",
            each(time),
            each(used)
        );
    };
    let now = || (Instant::now(), cpu_time());

    let start = now();
    for (index, change) in changes {
        table.apply(Position { term: 1, index }, vec![change]);
    }
    report("apply, 256 bytes", COUNT, start);
    let keys: Vec<_> = (1..=COUNT).map(key).collect();
    let get_all = || keys.iter().for_each(|key| assert!(table.get(key).unwrap().is_some()));
    let start = now();
    get_all();
    report("get, memory", keys.len() as u64, start);
    let start = now();
    table.flush_all(vec![]).await.unwrap();
    report("flush", COUNT, start);
    get_all();
    let start = now();
    get_all();
    report("get, file", keys.len() as u64, start);
    let start = now();
    let request = ScanRequest { rows_max: 50_000, bytes_max: usize::MAX, ..ScanRequest::default() };
    let rows = table.scan(&request).unwrap().rows.len() as u64;
    report("scan, file", rows, start);
    let start = now();
    table.hash().unwrap();
    report("hash, file", COUNT, start);
    let start = now();
    for index in 1..=64 {
        let change = put(key(index * 71), (COUNT + index) << 10, value.clone());
        table.apply(Position { term: 1, index: COUNT + index }, vec![change]);
    }
    table.flush_all(vec![]).await.unwrap();
    report("flush of 64 keys", 1, start);
    println!("{:?}", engine.stats());
    engine.close().await.unwrap();
}

/// Measures the flush throughput of randomly ordered keys as the file grows, and their peak memory
/// use. `KEYS` sets the number of keys, one million by default.
///
/// `cargo test --release -p quorate-storage --test integration random -- --ignored --nocapture`
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "manual: prints timings; needs a release build and an idle machine"]
#[allow(clippy::print_stdout)]
async fn random_keys() {
    const STEPS: u64 = 10;
    let keys = std::env::var("KEYS").ok().and_then(|keys| keys.parse().ok());
    let step = keys.unwrap_or(1_000_000_u64) / STEPS;
    let dir = tempfile::tempdir().unwrap();
    let options = EngineOptions::default();
    let memory_bytes_max = options.memory_bytes_max;
    let engine = Engine::open(RealDisk::shared(), &dir.path().join(&DIR[1..]), options).unwrap();
    let table = engine.open_range(1, interval()).unwrap();
    let value = Bytes::from(vec![7; 100]);
    let key = |number: u64| bytes(&format!("k{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15)));
    let (mut index, mut memory) = (0, 0);
    for _ in 0..STEPS {
        let (start, before) = (Instant::now(), engine.stats());
        for _ in 0..step {
            index += 1;
            let change = put(key(index), index << 10, value.clone());
            table.apply(Position { term: 1, index }, vec![change]);
            if table.wants_flush() {
                table.freeze(vec![]);
            }
            memory = memory.max(engine.backlog_bytes());
            while engine.backlog_bytes() > memory_bytes_max {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
        table.flush_all(vec![]).await.unwrap();
        let (time, stats) = (start.elapsed(), engine.stats());
        println!(
            "{index:>9} keys: {:>8.0} a second, {:>6.1} bytes written for each, {} flushes, {} MB at most",
            step as f64 / time.as_secs_f64(),
            (stats.written_bytes - before.written_bytes) as f64 / step as f64,
            stats.flushes - before.flushes,
            memory >> 20,
        );
    }
    engine.close().await.unwrap();
}
