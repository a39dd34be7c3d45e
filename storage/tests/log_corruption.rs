//! Corruption on disk: the log returns exactly the data that was written, or an error. It never
//! returns wrong data or silently loses any.

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use crate::log_support::{Model, append, dir, entry, finish, open, shared, simulate};
use quorate_seeds::seeds;
use quorate_storage::disk::sim::SeededRng;
use quorate_storage::disk::{Disk, OpenMode, SimDisk};
use quorate_storage::log::{LogError, LogId, LogOptions, NodeLog, Vote, inspect};

const GROUPS: u64 = 4;

fn options() -> LogOptions {
    // Disable the cache, so that every read goes to the disk.
    LogOptions { cache_bytes_max: 0, ..LogOptions::small(32 << 10) }
}

/// Fills several segments with entries, votes, truncations and purges.
async fn fill(log: &NodeLog, rng: &mut SeededRng) {
    for round in 0..40 {
        let group = log.group(rng.below(GROUPS));
        let next = group.last().map_or(1, |last| last.index + 1);
        let payload = |rng: &mut SeededRng| {
            let len = rng.below(1500);
            (0..len).map(|_| rng.next_u64() as u8).collect::<Vec<u8>>()
        };
        let entries = (next..next + 1 + rng.below(3))
            .map(|index| entry(round, index, payload(rng)))
            .collect();
        append(&group, entries).await.unwrap();
        match rng.below(10) {
            0 => {
                let vote = Vote { term: round, node: rng.below(3), committed: true };
                finish(|done| group.save_vote(vote, done)).await.unwrap();
            }
            1 => finish(|done| group.truncate_after(Some(next), done)).await.unwrap(),
            2 => {
                let id = LogId { term: round, index: next };
                finish(|done| group.purge(id, done)).await.unwrap();
            }
            _ => {}
        }
    }
}

/// Picks a random offset in a segment, biased towards the first headers.
fn random_offset(disk: &SimDisk, rng: &mut SeededRng) -> (std::path::PathBuf, u64) {
    let names = disk.list(dir()).unwrap();
    let names: Vec<_> = names.iter().filter(|name| name.starts_with("segment")).collect();
    let path = dir().join(names[rng.below(names.len() as u64) as usize]);
    let file = disk.open(&path, OpenMode::ReadOnly).unwrap();
    let bound = match rng.below(10) {
        0 => 64,
        1 => 4096 + 128,
        _ => file.len().unwrap(),
    };
    (path, rng.below(bound))
}

fn is_corruption(error: &LogError) -> bool {
    matches!(error, LogError::Corrupt { .. })
}

/// Flips one bit in a sealed log and reopens it. Returns whether that was reported as corruption.
async fn flip(seed: u64) -> bool {
    let mut rng = SeededRng::new(seed);
    let disk = SimDisk::new();
    let log = open(&disk, options()).unwrap();
    fill(&log, &mut rng).await;
    // Wait for the seal to be written.
    tokio::time::sleep(Duration::from_secs(5)).await;
    let written = Model::from_log(&log, 0..GROUPS).unwrap();
    let disk = disk.power_cut(rng.next_u64());
    let (path, offset) = random_offset(&disk, &mut rng);
    disk.flip_bit(&path, offset, rng.below(8) as u8).unwrap();

    let report = inspect(&shared(&disk), dir()).unwrap();
    match open(&disk, options()) {
        Ok(log) => {
            assert_eq!(
                Model::from_log(&log, 0..GROUPS).unwrap(),
                written,
                "seed {seed}: wrong data"
            );
            assert!(
                report.corruption.is_none(),
                "seed {seed}: the report shows corruption in a valid log"
            );
            false
        }
        Err(error) => {
            assert!(is_corruption(&error), "seed {seed}: {error}");
            assert!(report.corruption.is_some(), "seed {seed}: the report misses the corruption");
            true
        }
    }
}

#[test]
fn flipped_bit_is_harmless_or_detected() {
    let seeds = seeds(300);
    let tried = seeds.end - seeds.start;
    let corrupt = seeds.filter(|seed| simulate(flip(*seed))).count() as u64;
    assert!(tried == 1 || corrupt > tried / 10, "only {corrupt} of {tried} flips hit anything");
}

#[test]
fn a_flipped_bit_under_an_open_log_is_never_read() {
    for seed in seeds(200) {
        simulate(async {
            let mut rng = SeededRng::new(seed);
            let disk = SimDisk::new();
            let log = open(&disk, options()).unwrap();
            fill(&log, &mut rng).await;
            let written = Model::from_log(&log, 0..GROUPS).unwrap();
            let (path, offset) = random_offset(&disk, &mut rng);
            disk.flip_bit(&path, offset, rng.below(8) as u8).unwrap();
            match Model::from_log(&log, 0..GROUPS) {
                Ok(found) => assert_eq!(found, written, "seed {seed}: wrong data"),
                Err(error) => assert!(is_corruption(&error), "seed {seed}: {error}"),
            }
        });
    }
}

/// The seal after the last batch distinguishes corruption in that batch from a torn write.
#[test]
fn corrupt_last_batch_is_distinguished_from_a_torn_tail() {
    simulate(async {
        let disk = SimDisk::new();
        let log = open(&disk, options()).unwrap();
        append(&log.group(1), vec![entry(1, 1, vec![5; 3000])]).await.unwrap();
        tokio::time::sleep(Duration::from_secs(5)).await;
        let report = inspect(&shared(&disk), dir()).unwrap();
        let (segment, end) = report.end;
        let disk = disk.power_cut(1);
        let path = dir().join(format!("segment-{segment:016x}.log"));
        disk.flip_bit(&path, end - 1500, 0).unwrap();
        let error = open(&disk, options()).unwrap_err();
        assert!(is_corruption(&error), "{error}");
    });
}

#[test]
fn missing_segment_is_corruption() {
    for lost in 0..3 {
        simulate(async {
            let disk = SimDisk::new();
            let log = open(&disk, options()).unwrap();
            for index in 1..100 {
                append(&log.group(1), vec![entry(1, index, vec![1; 1000])]).await.unwrap();
            }
            log.close().await;
            let mut names = disk.list(dir()).unwrap();
            names.retain(|name| name.starts_with("segment"));
            assert!(names.len() > 3);
            disk.remove(&dir().join(&names[lost])).unwrap();
            let error = open(&disk, options()).unwrap_err();
            assert!(is_corruption(&error), "{error}");
        });
    }
}

#[test]
fn truncated_segment_is_corruption() {
    simulate(async {
        let disk = SimDisk::new();
        let log = open(&disk, options()).unwrap();
        append(&log.group(1), vec![entry(1, 1, vec![1; 100])]).await.unwrap();
        log.close().await;
        let path = dir().join("segment-0000000000000001.log");
        let file = disk.open(&path, OpenMode::Existing).unwrap();
        file.set_len(file.len().unwrap() / 2).unwrap();
        let error = open(&disk, options()).unwrap_err();
        assert!(is_corruption(&error), "{error}");
    });
}

/// Even without a seal, corruption in a single-sector last batch cannot be mistaken for a torn
/// write.
#[test]
fn corrupt_single_sector_batch_is_detected_without_a_seal() {
    let mut unsealed = 0;
    for seed in 0..60 {
        simulate(async {
            let disk = SimDisk::new();
            let log = open(&disk, options()).unwrap();
            append(&log.group(1), vec![entry(1, 1, vec![5; 300])]).await.unwrap();
            let report = inspect(&shared(&disk), dir()).unwrap();
            let (segment, end) = report.end;
            let disk = disk.power_cut(seed);
            let path = dir().join(format!("segment-{segment:016x}.log"));
            let file = disk.open(&path, OpenMode::ReadOnly).unwrap();
            let mut next = [0; 512];
            file.read_at(&mut next, end).unwrap();
            unsealed += u64::from(next == [0; 512]);
            let mut rng = SeededRng::new(seed);
            disk.flip_bit(&path, end - 512 + rng.below(400), rng.below(8) as u8).unwrap();
            let error = open(&disk, options()).unwrap_err();
            assert!(is_corruption(&error), "{error}");
        });
    }
    assert!(unsealed > 10, "only {unsealed} power failures lost the seal");
}

/// A record with a valid checksum is written over another record.
#[test]
fn misplaced_record_is_rejected() {
    simulate(async {
        let disk = SimDisk::new();
        let log = open(&disk, options()).unwrap();
        let payloads = [vec![0xA1; 200], vec![0xB2; 200]];
        for (index, payload) in (1..).zip(&payloads) {
            append(&log.group(1), vec![entry(1, index, payload.clone())]).await.unwrap();
        }
        let path = dir().join("segment-0000000000000001.log");
        let bytes = disk.read_whole(&path).unwrap();
        let [to, from] = payloads
            .map(|payload| bytes.windows(200).position(|window| window == payload).unwrap() - 36);
        let file = disk.open(&path, OpenMode::Existing).unwrap();
        file.write_at(&bytes[from..from + 236], to as u64).unwrap();
        let error = log.group(1).read(1..3, 1000).unwrap_err();
        assert!(is_corruption(&error), "{error}");
        assert_eq!(log.group(1).read(2..3, 1000).unwrap().len(), 1);
    });
}

#[test]
fn a_lost_batch_is_detected_even_if_a_seal_remains_in_its_place() {
    simulate(async {
        let disk = SimDisk::new();
        let log = open(&disk, options()).unwrap();
        append(&log.group(1), vec![entry(1, 1, "sealed")]).await.unwrap();
        tokio::time::sleep(Duration::from_secs(5)).await;
        disk.lose_sync_after("", 0);
        append(&log.group(1), vec![entry(1, 2, "lost")]).await.unwrap();
        append(&log.group(1), vec![entry(1, 3, "stored")]).await.unwrap();
        let reopened = open(&disk.power_cut(0), options());
        assert!(matches!(reopened, Err(LogError::Corrupt { .. })), "{reopened:?}");
    });
}
