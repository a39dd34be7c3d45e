//! The engine on a finite disk: flushes stay within the free space, and deleted data returns its space.

#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_storage::disk::{Disk, RealDisk, ReservedDisk, SimDisk};
use quorate_storage::engine::{Changes, Engine, EngineError, EngineOptions, RangeTable, Reclaim};

use crate::engine_kit::{DIR, Model, RANGE, finish_background_work, interval};

const MIB: u64 = 1 << 20;

/// An engine with one range, and the model of that range.
struct Store {
    engine: Engine,
    table: RangeTable,
    model: Model,
}

impl Store {
    fn open_at(disk: Arc<dyn Disk>, dir: &Path, model: Model) -> Self {
        let options = EngineOptions {
            files: 1,
            // Reads must reach the file.
            cache_bytes: 128 << 10,
            flush_step_rows: 100,
            reclaim_bytes_min: 16 << 10,
            ..EngineOptions::default()
        };
        disk.create_dir_all(dir).unwrap();
        let engine = Engine::open(ReservedDisk::wrap(disk, dir, &[], None), dir, options).unwrap();
        let table = engine.open_range(RANGE, interval()).unwrap();
        Self { engine, table, model }
    }

    fn open(disk: &SimDisk, model: Model) -> Self {
        Self::open_at(Arc::new(disk.clone()), Path::new(DIR), model)
    }

    fn put(&mut self, keys: impl Iterator<Item = u64>, value_bytes: usize) {
        for key in keys {
            let change =
                self.model.put(key, vec![self.model.revision as u8 | 1; value_bytes].into());
            self.table.apply(self.model.position, vec![change]);
        }
    }

    fn delete(&mut self, keys: impl Iterator<Item = u64>) {
        for key in keys {
            let change = self.model.write(key, 1, None);
            self.table.apply(self.model.position, vec![change]);
        }
    }

    async fn flush(&self) -> Result<(), EngineError> {
        self.table.flush_all(Vec::new()).await.map(drop)
    }

    /// Raises the floor to the last revision, as an idle range does.
    async fn forget_history(&mut self) -> Result<(), EngineError> {
        self.model.set_floor(self.model.revision);
        self.table.set_floor(self.model.revision);
        self.model.position.index += 1;
        self.table.apply(self.model.position, Vec::new());
        self.flush().await
    }

    fn check(&self, keys: u64) {
        for key in (0..keys).map(|key| self.model.key(key)) {
            assert!(self.table.get(&key).unwrap() == self.model.get(&key, None), "{key:?}");
            assert!(
                self.table.history(&key, 9).unwrap() == self.model.history(&key, 9),
                "history of {key:?}"
            );
        }
    }

    fn count_changes(&self) -> u64 {
        let (changes, all, mut count) = (self.table.changes(0).unwrap(), Bytes::new(), 0);
        changes.walk((&all, &all), usize::MAX, &mut |_| count += 1).unwrap();
        count
    }
}

fn finite_disk() -> SimDisk {
    let disk = SimDisk::new();
    disk.set_capacity(8 * MIB);
    disk
}

#[tokio::test(start_paused = true)]
async fn deleted_rows_return_their_space_in_both_layouts() {
    for (is_aligned, value_bytes) in [(false, 15_000), (true, 15_000), (true, 200)] {
        let disk = SimDisk::new();
        let mut store = Store::open(&disk, Model::default());
        if is_aligned {
            store.engine.upgrade_format();
        }
        let keys = 5 * MIB / value_bytes;
        store.put(0..keys, value_bytes as usize);
        store.flush().await.unwrap();
        store.delete((0..keys).filter(|key| key % 5 > 1));
        store.flush().await.unwrap();
        store.forget_history().await.unwrap();
        assert!(disk.used_bytes() > 5 * MIB);
        for _ in 0..4 {
            store.engine.reclaim_space(Reclaim::Idle).await.unwrap();
        }
        assert_eq!(store.engine.stored_history().unwrap().blocks, 0);
        assert_eq!(store.engine.size_bytes(), disk.used_bytes());
        assert!(disk.used_bytes() < 3 * MIB, "{} with values of {value_bytes}", disk.used_bytes());
        Store::open(&disk.power_cut(value_bytes), store.model).check(keys);
    }
}

#[tokio::test(start_paused = true)]
async fn pages_that_were_emptied_before_a_restart_are_repacked() {
    let (disk, keys) = (SimDisk::new(), 5 * MIB / 200);
    let mut store = Store::open(&disk, Model::default());
    store.engine.upgrade_format();
    store.put(0..keys, 200);
    store.flush().await.unwrap();
    store.delete((0..keys).filter(|key| key % 5 > 1));
    store.flush().await.unwrap();
    store.forget_history().await.unwrap();
    store.engine.reclaim_space(Reclaim::Free).await.unwrap();
    assert!(disk.used_bytes() > 3 * MIB, "{}", disk.used_bytes());
    let disk = disk.process_kill();
    let store = Store::open(&disk, store.model);
    for _ in 0..6 {
        store.engine.reclaim_space(Reclaim::Idle).await.unwrap();
    }
    assert!(disk.used_bytes() < 3 * MIB, "{}", disk.used_bytes());
}

#[tokio::test(start_paused = true)]
async fn a_reader_keeps_its_blocks_and_a_dropped_range_does_not() {
    let disk = SimDisk::new();
    let mut store = Store::open(&disk, Model::default());
    store.put(0..200, 10_000);
    store.flush().await.unwrap();
    let expected: Vec<_> = store.table.export().unwrap().map(Result::unwrap).collect();
    let export = store.table.export().unwrap();
    store.engine.drop_range(RANGE).unwrap();
    store.engine.reclaim_space(Reclaim::Everything).await.unwrap();
    assert!(export.map(Result::unwrap).eq(expected));
    store.engine.reclaim_space(Reclaim::Free).await.unwrap();
    assert!(disk.used_bytes() < MIB / 4, "{}", disk.used_bytes());
}

#[tokio::test(start_paused = true)]
#[ignore = "extended"]
async fn deleting_and_reclaiming_on_a_full_disk_survive_power_failures() {
    const KEYS: u64 = 150;
    for operations in (0..).step_by(23) {
        let disk = finite_disk();
        let mut store = Store::open(&disk, Model::default());
        if operations % 2 == 0 {
            store.engine.upgrade_format();
        }
        store.put(0..KEYS, 7_000);
        store.flush().await.unwrap();
        store.put(KEYS..KEYS + 99, 50);
        store.flush().await.unwrap();
        let mut states = vec![store.model.clone()];
        disk.leave_free(0);
        disk.fail_power_after(operations);
        store.put((0..KEYS).step_by(3), 10);
        store.delete(5..KEYS);
        states.push(store.model.clone());
        let mut result = store.flush().await;
        if result.is_ok() {
            states.remove(0);
            result = store.forget_history().await;
            states.push(store.model.clone());
        }
        let result = result.and(store.engine.reclaim_space(Reclaim::Everything).await);
        let has_failed = disk.is_powered_off();
        assert!(has_failed || result.is_ok(), "{result:?}");
        let mut store = Store::open(&disk.power_cut(operations), Model::default());
        let state = states.into_iter().find(|it| Some(it.position) == store.table.durable());
        store.model =
            state.unwrap_or_else(|| panic!("wrong position after {operations} operations"));
        store.check(KEYS + 99);
        if !has_failed {
            assert!(store.engine.size_bytes() < MIB / 4, "{}", store.engine.size_bytes());
            return;
        }
    }
}

/// The numbers of puts and of deletes. No put may have lost its value.
fn count_writes(changes: &Changes) -> [u64; 2] {
    let (all, mut counts) = (Bytes::new(), [0; 2]);
    let walked = changes.walk((&all, &all), usize::MAX, &mut |write| {
        assert!(write.version().is_none_or(|it| !it.value.is_empty()));
        counts[usize::from(write.is_delete())] += 1;
    });
    walked.unwrap();
    counts
}

#[tokio::test(start_paused = true)]
async fn compaction_on_a_full_disk_frees_the_values_of_its_revision_and_keeps_its_deletes() {
    const KEYS: u64 = 400;
    for (is_flushed, operations) in
        [(false, 9_999), (true, 9_999), (true, 5), (true, 20), (true, 40)]
    {
        let disk = finite_disk();
        let mut store = Store::open(&disk, Model::default());
        store.engine.upgrade_format();
        finish_background_work(&store.engine).await;
        store.put(0..KEYS, 3_500);
        store.flush().await.unwrap();
        // One revision replaces the first key, keeps the second, and deletes the others.
        let mut changes = vec![store.model.put(0, "new".into())];
        let revision = store.model.revision;
        changes.extend((2..KEYS).map(|key| store.model.write(key, 0, None)));
        store.table.apply(store.model.position, changes);
        store.put(1..3, 10);
        disk.leave_free(0);
        if is_flushed {
            store.flush().await.unwrap();
        }
        store.model.set_floor(revision);
        store.table.compact(revision);
        store.put(3..4, 10);
        store.flush().await.unwrap();
        disk.fail_power_after(operations);
        let reclaimed = store.engine.reclaim_space(Reclaim::Everything).await;
        assert!(disk.is_powered_off() || reclaimed.is_ok(), "{reclaimed:?}");

        let store = Store::open(&disk.power_cut(operations), store.model);
        store.engine.reclaim_space(Reclaim::Everything).await.unwrap();
        let size = store.engine.size_bytes();
        assert!(size < MIB / 4, "{size} after {operations}, {is_flushed}");
        let copy = Store::open(&SimDisk::new(), store.model.clone());
        copy.table.import(store.table.export().unwrap()).unwrap();
        for store in [store, copy] {
            store.check(KEYS);
            let table = &store.table;
            assert_eq!(count_writes(&table.changes(revision - 1).unwrap()), [4, KEYS - 2]);
            assert_eq!(count_writes(&table.versions().unwrap()), [5, 0]);
            let before = table.get_at(&store.model.key(9), revision - 1);
            assert!(matches!(before, Err(EngineError::BelowFloor { .. })));
        }
    }
}

/// Without a runtime, the simulated disk runs the flush on a thread. Each of its commits waits for the reads.
#[test]
fn reads_during_a_flush_in_several_transactions_see_each_write_once() {
    const KEYS: u64 = 40;
    let disk = finite_disk();
    let mut store = Store::open(&disk, Model::default());
    for round in 0..2 {
        store.put(0..KEYS, if round == 0 { 7_000 } else { 10 });
        if round > 0 {
            store.delete(0..KEYS);
            disk.leave_free(0);
        }
        let syncs = disk.pause_at_syncs();
        store.table.freeze(Vec::new());
        while store.table.durable() != Some(store.model.position) {
            let _paused = syncs.recv_timeout(Duration::from_millis(50));
            assert!(store.engine.failed().is_none(), "{:?}", store.engine.failed());
            store.check(KEYS);
            assert_eq!(store.count_changes(), store.model.revision);
        }
    }
    store.check(KEYS);
}

#[tokio::test(start_paused = true)]
async fn a_long_reader_on_a_full_disk_delays_flushes_and_fails_nothing() {
    let disk = finite_disk();
    let mut store = Store::open(&disk, Model::default());
    store.put(0..200, 1_000);
    store.flush().await.unwrap();
    let export = store.table.export().unwrap();
    disk.leave_free(0);
    for key in 0..100 {
        store.delete([key, key + 100].into_iter());
        if let Ok(flushed) = tokio::time::timeout(Duration::from_secs(1), store.flush()).await {
            flushed.unwrap();
        }
        store.engine.reclaim_space(Reclaim::Free).await.unwrap();
    }
    drop(export);
    store.engine.reclaim_space(Reclaim::Free).await.unwrap();
    let flushed = tokio::time::timeout(Duration::from_secs(60), store.flush()).await;
    flushed.unwrap().unwrap();
    store.check(200);
}

#[test]
fn the_ballast_survives_a_power_failure() {
    for seed in 0..10 {
        let (disk, dir) = (finite_disk(), Path::new(DIR));
        disk.create_dir_all(dir).unwrap();
        drop(ReservedDisk::wrap(Arc::new(disk.clone()), dir, &[], None));
        assert_eq!(disk.power_cut(seed).used_bytes(), MIB, "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_flush_waits_for_space() {
    let disk = finite_disk();
    let mut store = Store::open(&disk, Model::default());
    store.put(0..200, 10_000);
    disk.leave_free(0);
    assert!(tokio::time::timeout(Duration::from_secs(60), store.flush()).await.is_err());
    store.check(200);
    disk.leave_free(u64::MAX);
    store.table.flushed(store.model.position).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_conversion_fills_no_holes() {
    let disk = SimDisk::new();
    let mut store = Store::open(&disk, Model::default());
    store.put(0..360, 15_000);
    store.flush().await.unwrap();
    store.delete((0..360).filter(|key| key % 60 < 40));
    store.forget_history().await.unwrap();
    store.engine.reclaim_space(Reclaim::Everything).await.unwrap();
    let before = disk.used_bytes();
    assert!(before < 3 * MIB, "{before}");
    store.engine.upgrade_format();
    finish_background_work(&store.engine).await;
    assert!(disk.used_bytes() < before + MIB / 8, "{before} became {}", disk.used_bytes());
    Store::open(&disk.power_cut(0), store.model).check(360);
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_real_file_shrinks_while_it_is_written() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = Store::open_at(RealDisk::shared(), dir.path(), Model::default());
    store.engine.upgrade_format();
    let engine = store.engine.clone();
    let reclaim = || engine.reclaim_space(Reclaim::Everything);
    for value_bytes in [100, 30_000, 3_000, 100_000, 100] {
        store.put(0..100, value_bytes);
        tokio::try_join!(store.flush(), reclaim()).unwrap();
        tokio::try_join!(reclaim(), store.forget_history()).unwrap();
        store.check(100);
    }
    reclaim().await.unwrap();
    assert!(engine.size_bytes() < MIB, "{}", engine.size_bytes());
    engine.close().await.unwrap();
    Store::open_at(RealDisk::shared(), dir.path(), store.model).check(100);
}
