//! The files of every format version, stored in `golden/`, remain readable.
//!
//! For a new format version, `cargo test --workspace --test storage engine_golden:: -- --ignored`
//! writes its golden files.

#![allow(clippy::unwrap_used)]

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::engine_kit::{DIR, Model, RANGE, bytes, finish_background_work, interval, options};
use bytes::Bytes;
use quorate_storage::disk::sim::{Fault, FaultError, Operation};
use quorate_storage::disk::{Disk, SimDisk};
use quorate_storage::engine::{Engine, EngineOptions, RangeTable, ScanRequest};

fn golden(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name)
}

fn open(disk: &SimDisk) -> (Engine, RangeTable) {
    let options = EngineOptions { files: 1, ..options() };
    let engine = Engine::open(Arc::new(disk.clone()), Path::new(DIR), options).unwrap();
    let table = engine.open_range(RANGE, interval()).unwrap();
    (engine, table)
}

/// Writes the contents of the golden files: values with and without expiry, a large value, deletes,
/// and history on both sides of a floor.
fn fill(table: &RangeTable) -> Model {
    let mut model = Model::default();
    model.is_anonymous = true;
    for number in 0..60_u64 {
        let value = (number % 6 != 0).then_some(number);
        let mut changes = vec![model.write(number % 8, 1 << 23, value)];
        if number == 30 {
            changes.push(model.put(9, vec![9; 6000].into()));
            model.set_floor(model.revision);
        }
        table.apply(model.position, changes);
        if number == 30 {
            table.set_floor(model.floor());
        }
    }
    model
}

fn assert_is_filled(table: &RangeTable) {
    let disk = SimDisk::new();
    let (_, other) = open(&disk);
    let model = fill(&other);
    assert_eq!(table.durable(), Some(model.position));
    assert_eq!(table.floor(), model.floor());
    assert_eq!(table.last_revision(), model.revision);
    assert_eq!(table.meta(b"name").unwrap(), Some(bytes("golden")));
    let rows = table.scan(&ScanRequest::default()).unwrap().rows;
    assert_eq!(rows, model.scan(&ScanRequest::default()));
    for key in (0..10).map(|key| model.key(key)) {
        assert_eq!(table.history(&key, 99).unwrap(), model.history(&key, 99));
    }
    assert_eq!(table.hash().unwrap(), other.hash().unwrap());
}

fn disk_with(name: &str) -> SimDisk {
    let disk = SimDisk::new();
    disk.create_dir_all(Path::new(DIR)).unwrap();
    let file = std::fs::read(golden(name)).unwrap();
    disk.write_atomically(&Path::new(DIR).join("engine-0.redb"), &file).unwrap();
    disk
}

#[tokio::test]
async fn a_file_with_a_delta_run_opens() {
    for name in ["engine-v2.redb", "engine-v2-aligned.redb"] {
        let (engine, table) = open(&disk_with(name));
        assert_eq!(engine.stats().delta_runs, 1);
        assert_is_filled(&table);
        engine.close().await.unwrap();
    }
}

#[tokio::test]
async fn layout_is_converted_only_when_allowed() {
    for name in ["engine-v1.redb", "engine-v2.redb"] {
        let disk = disk_with(name);
        for (is_allowed, layout_version) in [(false, 1), (true, 2), (false, 2)] {
            let (engine, table) = open(&disk);
            if is_allowed {
                engine.upgrade_format();
            }
            finish_background_work(&engine).await;
            assert_is_filled(&table);
            engine.close().await.unwrap();
            let file = disk.read_whole(&Path::new(DIR).join("engine-0.redb"));
            assert_eq!(file.unwrap()[8], layout_version);
        }
    }
}

/// Closing a file commits. Recovery would overwrite that commit's blocks from the journal.
#[tokio::test]
async fn failed_conversion_loses_nothing() {
    for operation in [Operation::Write, Operation::Sync] {
        for after in 0.. {
            let disk = disk_with("engine-v1.redb");
            let (engine, table) = open(&disk);
            disk.inject(Fault {
                operation,
                path_contains: "engine-0".to_owned(),
                after,
                times: 1,
                error: FaultError::Io,
            });
            engine.upgrade_format();
            finish_background_work(&engine).await;
            if engine.failed().is_none() {
                assert!(after > 2);
                break;
            }
            assert!(engine.close().await.unwrap_err().is_fatal());
            drop((engine, table));
            let disk = disk.process_kill();
            let restarted = open(&disk);
            assert_is_filled(&restarted.1);
            assert_is_filled(&open(&disk.power_cut(after)).1);
        }
    }
}

#[tokio::test]
async fn a_file_of_version_1_takes_delta_runs() {
    let disk = disk_with("engine-v1.redb");
    let (engine, table) = open(&disk);
    engine.upgrade_format();
    let mut model = fill(&open(&SimDisk::new()).1);
    for key in 4..12 {
        let change = model.write(key, 1, Some(key));
        table.apply(model.position, vec![change]);
    }
    table.flush_all(vec![]).await.unwrap();
    engine.close().await.unwrap();
    let (engine, table) = open(&disk);
    assert_eq!(engine.stats().delta_runs, 1);
    for key in (0..12).map(|key| model.key(key)) {
        assert_eq!(table.history(&key, 99).unwrap(), model.history(&key, 99));
    }
    engine.close().await.unwrap();
}

#[tokio::test]
async fn a_file_of_version_1_opens_and_takes_writes() {
    let (engine, table) = open(&disk_with("engine-v1.redb"));
    assert_is_filled(&table);
    // Nodes of different versions compare this hash, so it must not change.
    let hash: String = table.hash().unwrap().1.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hash, "760ad7521ee28a8ecb04332d90974c20");
    table.flush_all(vec![(bytes("more"), Some(bytes("meta")))]).await.unwrap();
    engine.close().await.unwrap();
}

#[tokio::test]
async fn an_export_of_version_1_imports() {
    let disk = SimDisk::new();
    let (engine, table) = open(&disk);
    let chunk = std::fs::read(golden("engine-export-v1.chunk")).unwrap();
    table.import([Ok(Bytes::from(chunk))].into_iter()).unwrap();
    assert_is_filled(&table);
    engine.close().await.unwrap();
}

#[tokio::test]
#[ignore = "manual: writes the golden files"]
async fn write_golden_files() {
    let disk = SimDisk::new();
    let (engine, table) = open(&disk);
    engine.upgrade_format();
    fill(&table);
    table.flush_all(vec![(bytes("name"), Some(bytes("golden")))]).await.unwrap();
    engine.close().await.unwrap();
    let file = disk.read_whole(&Path::new(DIR).join("engine-0.redb")).unwrap();
    std::fs::write(golden("engine-v2-aligned.redb"), file).unwrap();
}
