//! Tests of `FaultDisk`: write buffering, data loss on a kill, sync errors and a full disk. A kill
//! is simulated by reading the real files, which hold only the data that was passed through.

#![allow(clippy::unwrap_used)]

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::log_support::{IDENTITY, append, entry};
use quorate_storage::disk::fault::stats_path;
use quorate_storage::disk::{Disk, DiskFile, FaultDisk, OpenMode, RealDisk};
use quorate_storage::log::{LogOptions, NodeLog};
use tempfile::TempDir;

struct Fixture {
    dir: TempDir,
    disk: FaultDisk,
}

impl Fixture {
    fn new() -> Self {
        let dir = TempDir::new().unwrap();
        let disk = FaultDisk::new(&dir.path().join("orders"), 1).unwrap();
        Self { dir, disk }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn set_faults(&self, text: &str) {
        std::fs::write(self.path("orders"), text).unwrap();
    }

    fn stat(&self, counter: &str) -> u64 {
        let text = std::fs::read_to_string(stats_path(&self.path("orders"))).unwrap();
        let mut lines = text.lines().filter_map(|line| line.split_once(' '));
        let (_, number) = lines.find(|(name, _)| *name == counter).unwrap();
        number.parse().unwrap()
    }

    fn open(&self, name: &str) -> Arc<dyn DiskFile> {
        self.disk.open(&self.path(name), OpenMode::OpenOrCreate).unwrap()
    }

    fn on_disk(&self, name: &str) -> Vec<u8> {
        std::fs::read(self.path(name)).unwrap()
    }
}

fn read_all(file: &dyn DiskFile) -> Vec<u8> {
    let mut bytes = vec![0; file.len().unwrap() as usize];
    file.read_at(&mut bytes, 0).unwrap();
    bytes
}

#[test]
fn unsynced_writes_are_readable_but_not_on_disk() {
    let fixture = Fixture::new();
    let file = fixture.open("file");
    file.write_at(b"synced", 0).unwrap();
    file.sync_data().unwrap();
    file.write_at(b"held", 2).unwrap();
    file.write_at(b"further", 2000).unwrap();
    assert_eq!(file.len().unwrap(), 2007);
    assert_eq!(&read_all(&*file)[..6], b"syheld");
    assert_eq!(read_all(&*fixture.open("file")), read_all(&*file), "another handle");
    assert_eq!(fixture.on_disk("file"), b"synced", "a power cut leaves this");
    assert_eq!(fixture.stat("held"), 2 * 512);
    file.sync_data().unwrap();
    assert_eq!(fixture.on_disk("file"), read_all(&*file));
    assert_eq!(fixture.stat("held"), 0);
}

#[test]
fn truncation_is_buffered_until_sync() {
    let fixture = Fixture::new();
    let file = fixture.open("file");
    file.write_at(&[7; 3000], 0).unwrap();
    file.sync_data().unwrap();
    file.set_len(100).unwrap();
    file.set_len(1500).unwrap();
    let expected = [vec![7; 100], vec![0; 1400]].concat();
    assert_eq!(read_all(&*file), expected, "truncated data must not reappear");
    assert_eq!(fixture.on_disk("file"), [7; 3000]);
    file.sync_data().unwrap();
    assert_eq!(fixture.on_disk("file"), expected);
}

#[test]
fn rename_keeps_buffered_writes() {
    let fixture = Fixture::new();
    fixture.open("new").write_at(b"held", 0).unwrap();
    fixture.disk.rename(&fixture.path("new"), &fixture.path("name")).unwrap();
    assert_eq!(read_all(&*fixture.open("name")), b"held");
    // Renaming before syncing means that the name survives a power failure but the data does not.
    assert_eq!(fixture.on_disk("name"), b"");
    fixture.disk.remove(&fixture.path("name")).unwrap();
    assert_eq!(fixture.stat("held"), 0);
    fixture.disk.write_atomically(&fixture.path("name"), b"whole").unwrap();
    assert_eq!(fixture.on_disk("name"), b"whole");
}

#[test]
fn writes_to_a_removed_file_are_not_counted() {
    let fixture = Fixture::new();
    let file = fixture.open("file");
    file.write_at(b"held", 0).unwrap();
    fixture.disk.remove(&fixture.path("file")).unwrap();
    file.sync_data().unwrap();
    file.write_at(b"more", 0).unwrap();
    assert_eq!(fixture.stat("held"), 0);
}

#[test]
fn data_of_a_failed_sync_is_never_written() {
    let fixture = Fixture::new();
    let file = fixture.open("file");
    file.write_at(b"lost", 0).unwrap();
    fixture.set_faults("sync-error");
    assert!(file.sync_data().is_err());
    assert!(fixture.disk.sync_dir(fixture.dir.path()).is_err());
    assert_eq!(fixture.stat("failed"), 2);
    fixture.set_faults("");
    // As with the OS page cache, the next sync succeeds but writes nothing.
    file.sync_data().unwrap();
    assert_eq!(read_all(&*file), b"lost");
    assert_ne!(fixture.on_disk("file"), b"lost");
    file.write_at(b"done", 0).unwrap();
    file.sync_data().unwrap();
    assert_eq!(fixture.on_disk("file"), b"done");
}

#[test]
fn full_disk_rejects_writes_and_keeps_data() {
    let fixture = Fixture::new();
    let file = fixture.open("file");
    file.write_at(b"first", 0).unwrap();
    fixture.set_faults("full");
    let full = |result: io::Result<()>| result.unwrap_err().kind() == io::ErrorKind::StorageFull;
    assert!(full(file.write_at(b"second", 5)));
    assert!(full(file.set_len(9000)));
    let created = fixture.disk.open(&fixture.path("other"), OpenMode::CreateNew);
    assert!(full(created.map(drop)));
    assert_eq!(fixture.stat("refused"), 3);
    file.sync_data().unwrap();
    assert_eq!(fixture.on_disk("file"), b"first");
    fixture.set_faults("");
    file.write_at(b"second", 5).unwrap();
}

#[test]
fn slow_disk_delays_only_syncs() {
    const SYNC_DELAY: Duration = Duration::from_millis(300);
    let fixture = Fixture::new();
    let file = fixture.open("file");
    fixture.set_faults("sync-ms 300");
    file.write_at(b"bytes", 0).unwrap();
    let begin = Instant::now();
    std::thread::scope(|scope| {
        scope.spawn(|| file.sync_data().unwrap());
        // During the delay, the bytes are not on disk yet.
        assert_eq!(fixture.on_disk("file"), b"");
        assert_eq!(read_all(&*file), b"bytes");
    });
    assert!(begin.elapsed() >= SYNC_DELAY);
    assert_eq!(fixture.stat("slowed"), 1);
}

#[test]
fn some_sectors_reach_the_disk_early() {
    let fixture = Fixture::new();
    fixture.set_faults("write-back 50");
    let file = fixture.open("file");
    file.write_at(&[9; 64 * 512], 0).unwrap();
    let held = fixture.stat("held") / 512;
    assert!((10..54).contains(&held), "{held} of 64 sectors are buffered");
    let early = fixture.on_disk("file");
    let early = early.chunks(512).filter(|sector| **sector == [9; 512]);
    assert_eq!(early.count() as u64, 64 - held);
    file.sync_data().unwrap();
    assert_eq!(fixture.on_disk("file"), [9; 64 * 512]);
}

/// Acknowledged entries are on disk immediately, however many other sectors were written back
/// early.
#[tokio::test]
async fn acknowledged_entries_survive_a_kill() {
    for early in [0, 30, 100] {
        let fixture = Fixture::new();
        fixture.set_faults(&format!("write-back {early}"));
        let disk = Arc::new(fixture.disk.clone());
        let open = |disk, name: &str| {
            let options = LogOptions::small(64 << 10);
            NodeLog::open(disk, &fixture.path(name), IDENTITY, options).unwrap()
        };
        let log = open(disk, "log");
        for index in 1..=200 {
            let entries = vec![entry(1, index, vec![index as u8; 700])];
            append(&log.group(1), entries).await.unwrap();
            if index % 40 == 0 {
                let copy = format!("copy-{index}");
                copy_dir(&fixture.path("log"), &fixture.path(&copy));
                let after = open(RealDisk::shared(), &copy);
                let found = after.group(1).read(1..index + 1, u64::MAX).unwrap();
                assert_eq!(found.len() as u64, index, "early {early}");
                after.close().await;
            }
        }
        log.close().await;
    }
}

#[test]
fn empty_write_does_not_extend_the_file() {
    let fixture = Fixture::new();
    std::fs::write(fixture.path("orders"), "write-back 0").unwrap();
    let file = fixture.open("file");
    file.write_at(&[], 1).unwrap();
    assert_eq!(read_all(&*file), Vec::<u8>::new());
}

/// Copies a directory as a kill would leave it. Starts over if the log renames or removes a file
/// during the copy.
fn copy_dir(from: &std::path::Path, to: &std::path::Path) {
    let copy = || -> io::Result<()> {
        std::fs::create_dir_all(to)?;
        for file in std::fs::read_dir(from)? {
            let file = file?;
            std::fs::copy(file.path(), to.join(file.file_name()))?;
        }
        Ok(())
    };
    while let Err(error) = copy() {
        assert_eq!(error.kind(), io::ErrorKind::NotFound, "{error}");
        std::fs::remove_dir_all(to).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_slow_sync_does_not_stall_other_tasks() {
    let fixture = Fixture::new();
    let file = fixture.open("file");
    fixture.set_faults("sync-ms 2000");
    let syncing = tokio::spawn(async move {
        let other = tokio::spawn(async {});
        file.sync_data().unwrap();
        other.is_finished()
    });
    assert!(syncing.await.unwrap());
}
