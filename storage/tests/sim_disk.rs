//! The simulated disk's rarer faults: a falsely acknowledged sync, and a misdirected write.

#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::sync::Arc;

use quorate_storage::disk::{Disk, DiskFile, OpenMode, SimDisk};

const SECTOR_BYTES: usize = 512;

fn open_file(disk: &SimDisk) -> Arc<dyn DiskFile> {
    let dir = Path::new("/d");
    disk.create_dir_all(dir).unwrap();
    let file = disk.open(&dir.join("f"), OpenMode::OpenOrCreate).unwrap();
    disk.sync_dir(dir).unwrap();
    file
}

fn read_file(disk: &SimDisk) -> Vec<u8> {
    disk.read_whole(Path::new("/d/f")).unwrap()
}

#[test]
fn falsely_synced_data_is_lost_despite_later_syncs() {
    let disk = SimDisk::new();
    let file = open_file(&disk);
    disk.lie_once_after(1);
    for (sector, byte) in [1, 2, 3].into_iter().enumerate() {
        let offset = sector * SECTOR_BYTES;
        file.write_at(&[byte; SECTOR_BYTES], offset as u64).unwrap();
        file.sync_data().unwrap();
    }
    assert_eq!(read_file(&disk)[SECTOR_BYTES], 2);
    let after = disk.power_cut(1);
    let starts = |sector| read_file(&after)[sector * SECTOR_BYTES];
    assert_eq!([starts(0), starts(1), starts(2)], [1, 0, 3]);
}

#[test]
fn misdirected_write_misses_its_target_and_is_never_synced() {
    let mut landed = 0;
    for seed in 0..20 {
        let disk = SimDisk::new();
        let file = open_file(&disk);
        file.write_at(&[1; 2 * SECTOR_BYTES], 0).unwrap();
        file.sync_data().unwrap();
        disk.misdirect_after("/f", 0, 1);
        file.write_at(&[2; SECTOR_BYTES], 0).unwrap();
        assert!(file.sync_data().is_err());
        assert!(disk.is_powered_off());
        let bytes = read_file(&disk.power_cut(seed));
        assert_eq!(bytes[0], 1);
        landed += u32::from(bytes[SECTOR_BYTES] == 2);
    }
    assert!((1..20).contains(&landed), "{landed} of 20 were written");
}
