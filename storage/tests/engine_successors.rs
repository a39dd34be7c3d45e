//! Range splits: a range ends, and its successors take over its keys.

#![allow(clippy::unwrap_used)]

use crate::engine_kit;
use crate::engine_kit::{Model, RANGE, TestEngine, bytes, interval, options};
use bytes::Bytes;
use quorate_storage::disk::SimDisk;
use quorate_storage::disk::sim::SeededRng;
use quorate_storage::engine::{Change, EngineError, Position, RangeTable, ScanRequest, Successor};
use quorate_types::Author;

const KEYS: u64 = 40;
/// Successors of the model's range. By ID alone, one of them would belong in another file.
const LEFT: u64 = 11;
const RIGHT: u64 = 12;

fn split_key() -> Bytes {
    bytes("k00005")
}

fn successors() -> Vec<Successor> {
    let successor = |range, start, end, meta: &str| Successor {
        range,
        interval: (start, end),
        meta: vec![(bytes("of"), bytes(meta))],
    };
    let (start, end) = interval();
    vec![successor(LEFT, start, split_key(), "left"), successor(RIGHT, split_key(), end, "right")]
}

async fn fill(opened: &TestEngine, rng: &mut SeededRng, count: u64) -> Model {
    let mut model = Model::default();
    for number in 0..count {
        let value = rng.percent(80).then(|| rng.below(2000));
        let change = model.write(rng.below(KEYS), 1 << rng.below(26), value);
        opened.table.apply(model.position, vec![change]);
        if number % 97 == 0 {
            opened.table.flush_all(vec![]).await.unwrap();
        }
    }
    opened.table.flush_all(vec![]).await.unwrap();
    model
}

/// Checks that each successor has the parent's values and history for its own keys.
fn assert_split(tables: &[RangeTable; 2], model: &Model) {
    let bounds = successors().into_iter().map(|successor| successor.interval);
    for (table, (start, end)) in tables.iter().zip(bounds) {
        assert_eq!(table.last_revision(), model.revision);
        for key in (0..KEYS).map(|key| model.key(key)) {
            let is_own = key >= start && key < end;
            let history = table.history(&key, usize::MAX).unwrap();
            let expected = if is_own { model.history(&key, usize::MAX) } else { Vec::new() };
            assert_eq!(history, expected, "{key:?}");
        }
        for at in model.revisions().step_by(20).map(Some).chain([None]) {
            let request = ScanRequest {
                start: start.clone(),
                end: end.clone(),
                at,
                ..ScanRequest::default()
            };
            let rows = table.scan(&request).unwrap().rows;
            assert_eq!(rows, model.scan(&request), "at {at:?}");
        }
    }
}

fn open_successors(opened: &TestEngine) -> [RangeTable; 2] {
    let open = |successor: Successor| {
        let table = opened.engine.open_range(successor.range, successor.interval).unwrap();
        assert_eq!(table.meta_scan(b"").unwrap(), successor.meta);
        assert_eq!(table.durable(), Some(Position::default()));
        table
    };
    let [left, right] = successors().try_into().unwrap();
    [open(left), open(right)]
}

#[tokio::test]
async fn successors_inherit_keys_and_history() {
    let disk = SimDisk::new();
    let opened = TestEngine::new(&disk, options());
    let model = fill(&opened, &mut SeededRng::new(1), 600).await;
    opened.table.end(successors()).await.unwrap();
    let tables = open_successors(&opened);
    assert_split(&tables, &model);
    // The parent rejects reads and ignores applied changes.
    let read = opened.table.get(&model.key(1));
    assert!(matches!(read, Err(EngineError::Ended { range: RANGE })));
    let late =
        Change::Delete { key: model.key(1), revision: model.revision + 1, author: Author::NONE };
    let at = Position { term: 99, index: model.position.index + 1 };
    opened.table.apply(at, vec![late]);
    assert_eq!(opened.table.flush_all(vec![]).await.unwrap(), Some(at));
    assert_split(&tables, &model);
    // Ending it again changes nothing, and dropping it leaves the successors' keys intact.
    opened.table.end(successors()).await.unwrap();
    opened.engine.drop_range(RANGE).unwrap();
    opened.engine.close().await.unwrap();
    drop((tables, opened));
    let engine = quorate_storage::engine::Engine::open(
        std::sync::Arc::new(disk.clone()),
        std::path::Path::new(engine_kit::DIR),
        options(),
    );
    let engine = engine.unwrap();
    let [left, right] = successors().try_into().unwrap();
    let open =
        |successor: Successor| engine.open_range(successor.range, successor.interval).unwrap();
    let tables = [open(left), open(right)];
    let started = std::time::Instant::now();
    while engine.ranges().unwrap().iter().any(|(id, _)| *id == RANGE) {
        assert!(started.elapsed().as_secs() < 10);
    }
    assert_split(&tables, &model);
    engine.close().await.unwrap();
}

/// The right half is split again, written to, and exported to another node. Then its history is
/// collected.
#[tokio::test]
async fn history_outlives_ancestors_until_floors_pass_it() {
    let disk = SimDisk::new();
    let opened = TestEngine::new(&disk, options());
    let mut model = fill(&opened, &mut SeededRng::new(5), 600).await;
    opened.table.end(successors()).await.unwrap();
    let [left, right] = open_successors(&opened);
    opened.engine.drop_range(RANGE).unwrap();
    let (split_key, end) = (bytes("k00007"), interval().1);
    let halves = [(20, right.interval().0, split_key.clone()), (21, split_key, end)];
    let halves = halves.map(|(range, start, end)| Successor {
        range,
        interval: (start, end),
        meta: Vec::new(),
    });
    right.end(halves.to_vec()).await.unwrap();
    let open = |successor: &Successor| {
        opened.engine.open_range(successor.range, successor.interval.clone())
    };
    let last = open(&halves[1]).unwrap();
    // New runs sort after those of the ancestors.
    for (index, key) in (1..60).zip((28..40).cycle()) {
        let change = model.write(key, 3, Some(index));
        let at = Position { term: 1, index };
        last.apply(at, vec![change]);
        if index % 20 == 0 {
            last.flush_all(vec![]).await.unwrap();
        }
    }
    last.flush_all(vec![]).await.unwrap();
    let other = TestEngine::new(&SimDisk::new(), options());
    other.engine.drop_range(RANGE).unwrap();
    let copy = other.engine.open_range(33, halves[1].interval.clone()).unwrap();
    let chunks: Vec<_> = last.export().unwrap().collect();
    copy.import(chunks.into_iter()).unwrap();
    for key in (28..40).map(|key| model.key(key)) {
        for table in [&last, &copy] {
            let history = table.history(&key, usize::MAX).unwrap();
            assert_eq!(history, model.history(&key, usize::MAX), "{key:?}");
            for at in model.revisions().step_by(50) {
                assert_eq!(table.get_at(&key, at).unwrap(), model.get(&key, Some(at)));
            }
        }
    }
    // The history is removed once no range can read it.
    let stored = opened.engine.stored_history().unwrap().blocks;
    let first = open(&halves[0]).unwrap();
    for table in [&left, &first, &last] {
        table.set_floor(u64::MAX / 2);
        table.freeze(Vec::new());
    }
    let started = std::time::Instant::now();
    while opened.engine.stored_history().unwrap().blocks > 0 {
        assert!(started.elapsed().as_secs() < 10, "history of {stored} blocks was not collected");
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        last.freeze(Vec::new());
    }
    opened.engine.close().await.unwrap();
}

#[tokio::test]
async fn a_crash_leaves_the_parent_or_its_successors() {
    let mut found = [0, 0];
    for seed in 0..40 {
        let disk = SimDisk::new();
        let opened = TestEngine::new(&disk, options());
        let mut model = fill(&opened, &mut SeededRng::new(seed), 120).await;
        let last = model.write(2, 1, Some(5));
        opened.table.apply(model.position, vec![last]);
        opened.table.freeze_for_split(Vec::new());
        disk.fail_power_after(seed);
        // This fails if the power fails before it completes.
        let _ = opened.table.end(successors()).await;
        let disk = disk.power_cut(seed);
        drop(opened);
        let opened = TestEngine::new(&disk, options());
        if opened.engine.has_range(LEFT).unwrap() {
            found[1] += 1;
            assert!(opened.engine.has_range(RIGHT).unwrap());
            assert_split(&open_successors(&opened), &model);
        } else {
            found[0] += 1;
            assert!(!opened.engine.has_range(RIGHT).unwrap());
            let key = model.key(1);
            let history = opened.table.history(&key, usize::MAX).unwrap();
            assert_eq!(history, model.history(&key, usize::MAX));
        }
    }
    assert!(found.iter().all(|count| *count > 0), "{found:?}");
}

#[tokio::test]
async fn split_requires_all_data_frozen() {
    let opened = TestEngine::new(&SimDisk::new(), options());
    let mut model = fill(&opened, &mut SeededRng::new(3), 10).await;
    let change = model.write(1, 1, Some(5));
    opened.table.apply(model.position, vec![change]);
    let ended = opened.table.end(successors()).await;
    assert!(matches!(ended, Err(EngineError::Unflushed { range: RANGE })));
    opened.table.freeze_for_split(Vec::new());
    opened.table.end(successors()).await.unwrap();
    assert_eq!(opened.table.durable(), Some(model.position));
    let neighbour_bytes = opened.neighbours.iter().map(RangeTable::memory_bytes);
    assert_eq!(opened.table.backlog_bytes(), neighbour_bytes.sum::<usize>());
    assert_split(&open_successors(&opened), &model);
}
