//! After power failures, disk errors and flipped bits, the engine returns a state that once
//! existed, or an error.

#![allow(clippy::unwrap_used)]

use crate::engine_kit;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::engine_kit::{DIR, Model, TestEngine, bytes, options};
use quorate_seeds::seeds;
use quorate_storage::disk::sim::{Fault, FaultError, Operation, SeededRng};
use quorate_storage::disk::{Disk, SimDisk};
use quorate_storage::engine::{EngineError, EngineOptions, RangeTable, ScanRequest};

const KEYS: u64 = 16;
/// The size of the header, a checksum table and a block; see docs/internals/format-engine.md.
const BLOCK_BYTES: usize = 4096;

/// The frozen states by log index, which are the only valid states after a crash.
#[derive(Default)]
struct Expected {
    frozen: BTreeMap<u64, Model>,
    /// The highest index whose flush was acknowledged.
    reported: u64,
}

/// Compares a whole range with a model. Errors count as differences only when
/// `allow_errors` is false.
fn compare(table: &RangeTable, model: &Model, allow_errors: bool) -> Result<(), String> {
    let mut different = Vec::new();
    let mut check = |label: String, same: Result<bool, EngineError>| match same {
        Ok(true) => {}
        Ok(false) => different.push(label),
        Err(_) if allow_errors => {}
        Err(error) => different.push(format!("{label}: {error}")),
    };
    let mut times = vec![None, Some(model.floor()), Some(model.revision)];
    times.extend(model.revisions().filter(|at| *at >= model.floor()).step_by(7).map(Some));
    for key in (0..KEYS).map(|key| model.key(key)) {
        for at in &times {
            let found = match at {
                None => table.get(&key),
                Some(at) => table.get_at(&key, *at),
            };
            check(format!("{key:?} at {at:?}"), found.map(|found| found == model.get(&key, *at)));
        }
        let found = table.history(&key, usize::MAX);
        check(
            format!("history of {key:?}"),
            found.map(|found| found == model.history(&key, usize::MAX)),
        );
    }
    for (at, reverse) in times.iter().flat_map(|at| [(*at, false), (*at, true)]) {
        let request = ScanRequest { at, reverse, ..ScanRequest::default() };
        let found = table.scan(&request);
        check(format!("{request:?}"), found.map(|page| page.rows == model.scan(&request)));
    }
    if different.is_empty() { Ok(()) } else { Err(different.join("\n")) }
}

/// Reopens the engine after a power failure, and reports any difference from the expected state.
fn recover(disk: &SimDisk, expected: &Expected) -> Result<(TestEngine, Model), String> {
    let opened = TestEngine::try_new(disk, options()).map_err(|error| error.to_string())?;
    let durable = opened.table.durable().map_or(0, |position| position.index);
    if durable < expected.reported {
        return Err(format!("durable is {durable}, {} was reported", expected.reported));
    }
    let model = match expected.frozen.get(&durable) {
        Some(model) => model.clone(),
        None if durable == 0 => Model::default(),
        None => return Err(format!("{durable} was never frozen")),
    };
    if durable > 0 {
        if opened.table.durable() != Some(model.position) {
            return Err("term mismatch".to_owned());
        }
        let note = opened.table.meta(b"m").map_err(|error| error.to_string())?;
        if note != Some(bytes(&durable.to_string())) {
            return Err(format!("metadata {note:?} at {durable}"));
        }
    }
    if opened.table.floor() != model.floor() || opened.table.last_revision() != model.revision {
        return Err("floor or revision mismatch".to_owned());
    }
    compare(&opened.table, &model, false)?;
    Ok((opened, model))
}

/// Writes and flushes until the power fails, several times over.
async fn run_with_power_cuts(seed: u64, lie: bool) -> Result<(), String> {
    let mut rng = SeededRng::new(seed);
    let mut disk = SimDisk::new();
    let mut expected = Expected::default();
    for cut in 0..4 {
        // Also fail the power during the first open, which creates the files.
        disk.fail_power_after(rng.below(if cut == 0 { 60 } else { 400 }));
        match recover(&disk, &expected) {
            Ok((opened, model)) => {
                disk.lie_about_sync(lie);
                work(&opened, model, &mut expected, &mut rng, &disk).await;
            }
            Err(_) if disk.is_powered_off() => {}
            Err(different) => return Err(different),
        }
        // Workers stop when they see that the disk is gone, as the process would.
        disk = disk.power_cut(rng.next_u64());
    }
    disk.lie_about_sync(false);
    let (opened, mut model) = recover(&disk, &expected)?;
    let change = model.write(1, 1, Some(1));
    opened.table.apply(model.position, vec![change]);
    opened.table.flush_all(vec![]).await.map_err(|error| error.to_string())?;
    opened.engine.close().await.map_err(|error| error.to_string())
}

async fn work(
    opened: &TestEngine,
    mut model: Model,
    expected: &mut Expected,
    rng: &mut SeededRng,
    disk: &SimDisk,
) {
    let table = &opened.table;
    for _ in 0..400 {
        if disk.is_powered_off() {
            return;
        }
        match rng.below(20) {
            0 | 1 => {
                expected.frozen.insert(model.position.index, model.clone());
                let note = Some(bytes(&model.position.index.to_string()));
                table.freeze(vec![(bytes("m"), note)]);
                let waits = model.position.index > 0 && rng.percent(60);
                let flushed = waits && table.flushed(model.position).await.is_ok();
                if flushed {
                    expected.reported = model.position.index;
                }
            }
            2 => tokio::task::yield_now().await,
            3 if rng.percent(30) => {
                let floor = model.floor() + (model.revision - model.floor()) / 2;
                model.set_floor(floor);
                model.position.index += 1;
                table.apply(model.position, vec![]);
                table.set_floor(floor);
            }
            4 if rng.percent(10) => {
                let keep = rng.percent(60);
                model.set_history(keep);
                model.position.index += 1;
                table.apply(model.position, vec![]);
                table.set_history(keep);
            }
            5 => opened.neighbours[0].freeze(vec![]),
            _ => {
                let value = rng.percent(80).then(|| rng.below(2000));
                let by = if rng.percent(50) { 1 } else { 1 << rng.below(27) };
                let change = model.write(rng.below(KEYS), by, value);
                table.apply(model.position, vec![change]);
            }
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn a_power_cut_leaves_the_state_of_one_position() {
    for seed in seeds(60) {
        if let Err(different) = run_with_power_cuts(seed, false).await {
            panic!("seed {seed}: {different}");
        }
    }
}

#[tokio::test]
async fn ignored_syncs_are_detected() {
    for seed in 0..100 {
        if run_with_power_cuts(seed, true).await.is_err() {
            return;
        }
    }
    panic!("the test above would not notice a missing sync");
}

#[tokio::test]
async fn failed_sync_is_fatal_but_memory_stays_readable() {
    for operation in [Operation::Sync, Operation::Write] {
        let disk = SimDisk::new();
        let opened = TestEngine::new(&disk, options());
        let mut model = Model::default();
        let change = model.write(1, 1, Some(7));
        opened.table.apply(model.position, vec![change]);
        disk.inject(Fault {
            operation,
            path_contains: "engine-0".to_owned(),
            after: 0,
            times: 1,
            error: FaultError::Io,
        });
        let error = opened.table.flush_all(vec![]).await.unwrap_err();
        assert!(error.is_fatal(), "{error}");
        assert!(opened.engine.failed().is_some());
        assert!(opened.engine.on_failure().borrow().is_some());
        let change = model.write(2, 1, Some(8));
        opened.table.apply(model.position, vec![change]);
        for key in 1..3 {
            let key = model.key(key);
            assert_eq!(opened.table.get(&key).unwrap(), model.get(&key, None));
        }
        assert!(opened.table.flush_all(vec![]).await.is_err());
        assert_eq!(opened.table.durable(), None);
        assert!(opened.engine.drop_range(engine_kit::RANGE).is_err());
        assert!(opened.engine.close().await.is_err());
    }
}

/// A closed engine full of records of every kind, and its model.
async fn filled() -> (SimDisk, Model) {
    let disk = SimDisk::new();
    let opened = TestEngine::new(&disk, options());
    let mut model = Model::default();
    for number in 0..600_u64 {
        let value = (number % 5 != 0).then_some(number * 7 % 2000);
        let change = model.write(number * 13 % KEYS, 1 << (number % 24), value);
        opened.table.apply(model.position, vec![change]);
        if number % 100 == 99 {
            let note = Some(bytes("note"));
            opened.table.flush_all(vec![(bytes("m"), note)]).await.unwrap();
        }
    }
    assert!(opened.engine.stats().delta_runs > 0);
    opened.engine.close().await.unwrap();
    (disk, model)
}

#[tokio::main(flavor = "current_thread")]
async fn flipped_bit_never_returns_wrong_data() {
    let (disk, model) = filled().await;
    let names = ["engine-0.redb", "engine-1.redb"].map(|name| Path::new(DIR).join(name));
    let files = names.clone().map(|path| disk.read_whole(&path).unwrap());
    let (mut rejected, mut served) = (0, 0);
    for seed in seeds(200) {
        let disk = SimDisk::new();
        disk.create_dir_all(Path::new(DIR)).unwrap();
        for (path, data) in names.iter().zip(&files) {
            disk.write_atomically(path, data).unwrap();
        }
        let mut rng = SeededRng::new(seed);
        // The first blocks hold the header and the roots.
        let len = files[0].len() as u64;
        let reach = if rng.percent(30) { len.min(16 << 10) } else { len };
        let (offset, bit) = (rng.below(reach), rng.below(8) as u8);
        disk.flip_bit(&names[0], offset, bit).unwrap();
        match TestEngine::try_new(&disk, options()) {
            Ok(opened) => {
                let same = compare(&opened.table, &model, true);
                assert_eq!(same, Ok(()), "seed {seed}, bit {bit} of byte {offset}");
                let whole = compare(&opened.table, &model, false).is_ok();
                served += u64::from(whole);
                rejected += u64::from(!whole);
            }
            Err(_) => rejected += 1,
        }
    }
    let tried = rejected + served;
    assert!(
        tried == 1 || rejected > tried / 20,
        "refused {rejected} of {tried}: do reads reach the disk?"
    );
}

/// Zeros simulate a block that the disk lost, or that a copy of the file omitted.
#[tokio::test]
async fn zeroed_block_is_corruption() {
    let (disk, model) = filled().await;
    let names = ["engine-0.redb", "engine-1.redb"].map(|name| Path::new(DIR).join(name));
    let [first, second] = names.clone().map(|path| disk.read_whole(&path).unwrap());
    let mut corrupt = 0;
    for at in (BLOCK_BYTES..first.len()).step_by(BLOCK_BYTES) {
        let block = at..(at + BLOCK_BYTES).min(first.len());
        if first[block.clone()].iter().all(|byte| *byte == 0) {
            continue;
        }
        let disk = SimDisk::new();
        disk.create_dir_all(Path::new(DIR)).unwrap();
        let mut zeroed = first.clone();
        zeroed[block].fill(0);
        for (path, data) in names.iter().zip([&zeroed, &second]) {
            disk.write_atomically(path, data).unwrap();
        }
        let error = match TestEngine::try_new(&disk, options()) {
            Ok(opened) => {
                let same = compare(&opened.table, &model, true);
                assert_eq!(same, Ok(()), "zeros from byte {at} on");
                opened.engine.failed().map(|error| (*error).clone())
            }
            Err(error) => Some(error),
        };
        if let Some(error) = error {
            let is_corruption = matches!(error, EngineError::CorruptFile { .. });
            assert!(is_corruption, "zeros from byte {at} on: {error:?}");
            corrupt += 1;
        }
    }
    assert!(corrupt > 10, "only {corrupt} blocks were read");
}

/// A stale block is one whose last write the disk lost, despite a sync.
#[tokio::test]
#[ignore = "extended"]
async fn stale_block_never_returns_wrong_data() {
    let (disk, mut model) = filled().await;
    let names = ["engine-0.redb", "engine-1.redb"].map(|name| Path::new(DIR).join(name));
    let images = || names.clone().map(|path| disk.read_whole(&path).unwrap());
    let opened = TestEngine::new(&disk, options());
    let mut states = vec![(images(), model.clone())];
    for number in 0..80 {
        let change = model.write(number * 7 % KEYS, 1, Some(number * 13 % 2000));
        opened.table.apply(model.position, vec![change]);
        if number % 10 == 9 {
            opened.table.flush_all(vec![]).await.unwrap();
            states.push((images(), model.clone()));
        }
    }
    let mut rejected = 0;
    for (number, ([newer, second], model)) in states.iter().enumerate() {
        let mut tried = BTreeSet::new();
        for ([older, _], _) in &states[..number] {
            let len = older.len().min(newer.len());
            for at in (BLOCK_BYTES..len).step_by(BLOCK_BYTES) {
                let block = at..(at + BLOCK_BYTES).min(len);
                let old = &older[block.clone()];
                if *old == newer[block.clone()] || !tried.insert((at, old)) {
                    continue;
                }
                let disk = SimDisk::new();
                disk.create_dir_all(Path::new(DIR)).unwrap();
                let mut stale = newer.clone();
                stale[block].copy_from_slice(old);
                for (path, data) in names.iter().zip([&stale, second]) {
                    disk.write_atomically(path, data).unwrap();
                }
                let result = match TestEngine::try_new(&disk, options()) {
                    Ok(reopened) => {
                        for key in (0..KEYS).map(|key| model.key(key)) {
                            if let Ok(history) = reopened.table.history(&key, usize::MAX) {
                                assert!(history == model.history(&key, usize::MAX), "at {at}");
                            }
                        }
                        reopened.engine.close().await
                    }
                    Err(error) => Err(error),
                };
                if let Err(error) = result {
                    assert!(matches!(error, EngineError::CorruptFile { .. }), "{error:?}");
                    rejected += 1;
                }
            }
        }
    }
    assert!(rejected > 0, "no older block was noticed");
}

#[tokio::test]
async fn truncated_file_is_reported_as_corrupt() {
    let (disk, _) = filled().await;
    let path = Path::new(DIR).join("engine-0.redb");
    let whole = disk.read_whole(&path).unwrap();
    let blocks = (0..whole.len()).step_by(BLOCK_BYTES);
    for len in blocks.chain([100, 512, 5000, whole.len() - 1]) {
        disk.write_atomically(&path, &whole[..len]).unwrap();
        let error = TestEngine::try_new(&disk, options()).err();
        let is_corruption = matches!(error, Some(EngineError::CorruptFile { .. }));
        assert!(is_corruption, "cut to {len} bytes: {error:?}");
        assert!(disk.read_whole(&path).unwrap() == whole[..len], "{len}");
    }
}

#[tokio::test]
async fn locked_or_incomplete_directory_is_rejected() {
    let (disk, _) = filled().await;
    let again = TestEngine::new(&disk, options());
    assert!(matches!(TestEngine::try_new(&disk, options()), Err(EngineError::InUse)));
    again.engine.close().await.unwrap();
    drop(again);
    // The `files` option is ignored for an existing directory.
    let other = TestEngine::new(&disk, EngineOptions { files: 5, ..options() });
    assert!(other.table.durable().is_some());
    other.engine.close().await.unwrap();
    drop(other);
    let second = Path::new(DIR).join("engine-1.redb");
    disk.remove(&second).unwrap();
    assert!(matches!(TestEngine::try_new(&disk, options()), Err(EngineError::Dir { .. })));
    disk.remove(&Path::new(DIR).join("engine-0.redb")).unwrap();
    assert!(TestEngine::try_new(&disk, options()).is_ok());
}

#[tokio::test]
async fn unknown_file_version_is_rejected() {
    let (disk, _) = filled().await;
    let path = Path::new(DIR).join("engine-0.redb");
    disk.flip_bit(&path, 8, 0).unwrap();
    let error = TestEngine::try_new(&disk, options()).err().unwrap();
    assert!(matches!(error, EngineError::Version { found: 3, known: 2, .. }), "{error}");
}

quorate_seeds::seeded_tests!(
    a_power_cut_leaves_the_state_of_one_position,
    flipped_bit_never_returns_wrong_data
);
