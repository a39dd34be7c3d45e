//! Range merges: two adjacent ranges end, and one successor takes over their keys.

#![allow(clippy::unwrap_used)]

use crate::engine_kit::{Model, TestEngine, bytes, finish_background_work, interval, options};
use bytes::Bytes;
use quorate_storage::disk::SimDisk;
use quorate_storage::disk::sim::SeededRng;
use quorate_storage::engine::{EngineError, Position, RangeTable, ScanRequest, Successor};

const KEYS: u64 = 40;
const MERGED: u64 = 14;
/// IDs for the right range: created by the split, imported into the other file, and imported into
/// the left range's file.
const RIGHT: [u64; 3] = [12, 13, 16];

fn split_key() -> Bytes {
    bytes("k00005")
}

fn successor(range: u64, interval: (Bytes, Bytes)) -> Successor {
    Successor { range, interval, meta: vec![(bytes("of"), bytes("it"))] }
}

/// The model's keys in two ranges that were split from one and then written to independently.
struct Pair {
    opened: TestEngine,
    model: Model,
    tables: [RangeTable; 2],
}

async fn pair(disk: &SimDisk, right: u64, seed: u64) -> Pair {
    let opened = TestEngine::new(disk, options());
    let mut rng = SeededRng::new(seed);
    let mut model = Model::default();
    for _ in 0..80 {
        let change = model.write(rng.below(KEYS), 9, Some(rng.below(2000)));
        opened.table.apply(model.position, vec![change]);
    }
    opened.table.flush_all(vec![]).await.unwrap();
    let (start, end) = interval();
    let halves = [(11, start, split_key()), (12, split_key(), end)];
    let halves = halves.map(|(range, start, end)| successor(range, (start, end)));
    opened.table.end(halves.to_vec()).await.unwrap();
    let open = |half: &Successor| {
        let table = opened.engine.open_range(half.range, half.interval.clone());
        table.unwrap()
    };
    let mut tables = halves.each_ref().map(open);
    if right != 12 {
        // Simulate a replica imported from another node.
        let chunks: Vec<_> = tables[1].export().unwrap().collect();
        opened.engine.drop_range(12).unwrap();
        tables[1] = open(&successor(right, halves[1].interval.clone()));
        tables[1].import(chunks.into_iter()).unwrap();
    }
    let mut indexes = [0, 0];
    for number in 0..200 {
        let key = rng.below(KEYS);
        let side = usize::from(model.key(key) >= split_key());
        let value = rng.percent(80).then(|| rng.below(2000));
        let change = model.write(key, 9, value);
        indexes[side] += 1;
        let at = Position { term: 1, index: indexes[side] };
        tables[side].apply(at, vec![change]);
        if number % 23 == 0 {
            tables[side].flush_all(vec![]).await.unwrap();
        }
    }
    for table in &tables {
        table.flush_all(vec![]).await.unwrap();
    }
    Pair { opened, model, tables }
}

fn assert_matches_model(table: &RangeTable, model: &Model) {
    assert_eq!(table.last_revision(), model.revision);
    for key in (0..KEYS).map(|key| model.key(key)) {
        let history = table.history(&key, usize::MAX).unwrap();
        assert_eq!(history, model.history(&key, usize::MAX), "{key:?}");
    }
    for at in model.revisions().step_by(9).map(Some).chain([None]) {
        let request = ScanRequest { at, ..ScanRequest::default() };
        let rows = table.scan(&request).unwrap().rows;
        assert_eq!(rows, model.scan(&request), "at {at:?}");
        for key in (0..KEYS).map(|key| model.key(key)) {
            let found = at.map(|at| table.get_at(&key, at).unwrap());
            assert_eq!(found, at.map(|at| model.get(&key, Some(at))));
        }
    }
}

#[tokio::test]
async fn merged_range_has_both_histories_from_any_file() {
    for (seed, right) in (1..).zip(RIGHT) {
        let disk = SimDisk::new();
        let Pair { opened, mut model, tables: [one, two] } = pair(&disk, right, seed).await;
        let whole = successor(MERGED, interval());
        let early = opened.engine.merge(whole.clone(), &one, &two).await;
        assert!(matches!(early, Err(EngineError::Unflushed { .. })));
        one.prepare_merge();
        let read = one.get(&model.key(1));
        assert!(matches!(read, Err(EngineError::Ended { .. })));
        two.prepare_merge();
        for _ in 0..2 {
            opened.engine.merge(whole.clone(), &one, &two).await.unwrap();
        }
        let open = |opened: &TestEngine| opened.engine.open_range(MERGED, interval()).unwrap();
        let merged = open(&opened);
        assert_matches_model(&merged, &model);
        for index in 1..60 {
            let change = model.write(index % KEYS, 9, Some(index));
            merged.apply(Position { term: 1, index }, vec![change]);
            if index % 20 == 0 {
                merged.flush_all(vec![]).await.unwrap();
            }
        }
        merged.flush_all(vec![]).await.unwrap();
        // Drop the parents, as happens once their logs are gone.
        for range in [11, right] {
            opened.engine.drop_range(range).unwrap();
        }
        let exists = |opened: &TestEngine, id: u64| opened.engine.has_range(id).unwrap();
        assert!(!exists(&opened, right));
        opened.engine.close().await.unwrap();
        drop((opened, merged, one, two));
        let opened = TestEngine::new(&disk, options());
        let merged = open(&opened);
        assert_matches_model(&merged, &model);
        assert_eq!(merged.meta_scan(b"").unwrap(), whole.meta);
        // Cleaning up the dropped ranges must not remove the successor's data.
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        merged.flush_all(vec![]).await.unwrap();
        assert_matches_model(&merged, &model);
        // A replica imported from it has the same history.
        let elsewhere = TestEngine::new(&SimDisk::new(), options());
        elsewhere.table.import(merged.export().unwrap()).unwrap();
        assert_matches_model(&elsewhere.table, &model);
        opened.engine.close().await.unwrap();
    }
}

#[tokio::test]
async fn crash_leaves_both_parents_or_the_merged_range() {
    let mut found = [0, 0];
    for seed in 0..40 {
        let disk = SimDisk::new();
        let right = RIGHT[seed as usize % 3];
        let Pair { opened, model, tables } = pair(&disk, right, seed).await;
        tables.iter().for_each(RangeTable::prepare_merge);
        finish_background_work(&opened.engine).await;
        disk.fail_power_after(seed / 2);
        let whole = successor(MERGED, interval());
        // This fails if the power fails before it completes.
        let _ = opened.engine.merge(whole, &tables[0], &tables[1]).await;
        let disk = disk.power_cut(seed);
        drop((opened, tables));
        let opened = TestEngine::new(&disk, options());
        if opened.engine.has_range(MERGED).unwrap() {
            found[1] += 1;
            let merged = opened.engine.open_range(MERGED, interval()).unwrap();
            assert_matches_model(&merged, &model);
        } else {
            found[0] += 1;
            let (start, end) = interval();
            let sides = [(11, (start, split_key())), (right, (split_key(), end))];
            let sides = sides.map(|(id, keys)| opened.engine.open_range(id, keys).unwrap());
            for key in (0..KEYS).map(|key| model.key(key)) {
                let side = usize::from(key >= split_key());
                let history = sides[side].history(&key, usize::MAX).unwrap();
                assert_eq!(history, model.history(&key, usize::MAX), "{key:?}");
            }
        }
    }
    assert!(found.iter().all(|count| *count > 0), "{found:?}");
}
