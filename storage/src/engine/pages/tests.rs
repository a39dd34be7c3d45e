//! Tests of the block layer, with files of several groups in every stage of conversion.

#![allow(clippy::unwrap_used)]

use super::*;
use crate::disk::SimDisk;

const PATH: &str = "/engine/pages.redb";
/// One full group and a partial one.
const BLOCKS: u64 = GROUP_BLOCKS as u64 + 9;
/// Four blocks from here on span both groups.
const COMMITTED: u64 = GROUP_BLOCKS as u64 - 1;
/// A free block in each group.
const FREE: [u64; 2] = [5, BLOCKS - 1];

fn shared(disk: &SimDisk) -> Arc<dyn Disk> {
    Arc::new(disk.clone())
}

fn open(disk: &SimDisk) -> Result<Pages, EngineError> {
    Pages::open(&shared(disk), Path::new(PATH))
}

fn committed_data() -> Vec<u8> {
    (0..4 * BLOCK_BYTES).map(|at| (at % 251) as u8).collect()
}

/// Commits in two phases, as redb does. The header is `number`.
fn commit(pages: &Pages, number: u8) -> io::Result<()> {
    pages.sync()?;
    pages.write_header(&[number])?;
    pages.sync()
}

/// Commits `number` as the contents of the free blocks.
fn update(pages: &Pages, number: u8) -> io::Result<()> {
    for block in FREE {
        pages.write_blocks(block, &[number; BLOCK_BYTES])?;
    }
    commit(pages, number)
}

fn filled(converted_groups: usize) -> (SimDisk, Pages) {
    let disk = SimDisk::new();
    disk.create_dir_all(Path::new("/engine")).unwrap();
    let pages = Pages::create(&shared(&disk), Path::new(PATH)).unwrap();
    disk.sync_dir(Path::new("/engine")).unwrap();
    pages.resize(BLOCKS).unwrap();
    (0..converted_groups).for_each(|_| pages.convert_group().unwrap());
    pages.write_blocks(COMMITTED, &committed_data()).unwrap();
    commit(&pages, 0).unwrap();
    (disk, pages)
}

fn convert(pages: &Pages) -> io::Result<()> {
    while !pages.is_aligned() {
        pages.convert_group()?;
    }
    Ok(())
}

/// Returns the data, or the number of the corrupt block.
fn read(pages: &Pages, first: u64, blocks: usize) -> Result<Vec<u8>, u64> {
    let mut out = vec![0; blocks * BLOCK_BYTES];
    let result = pages.read_blocks(first, &mut out);
    match result.map_err(|error| damage_of(EngineError::wrapped_in(&error))) {
        Ok(()) => Ok(out),
        Err(FileDamage::Block(number)) => Err(number),
        Err(other) => panic!("{other}"),
    }
}

fn damage_of(error: Option<EngineError>) -> FileDamage {
    match error {
        Some(EngineError::CorruptFile { damage, .. }) => damage,
        other => panic!("{other:?}"),
    }
}

fn assert_intact(pages: &Pages) {
    assert_eq!(pages.block_count().unwrap(), BLOCKS);
    assert!(read(pages, COMMITTED, 4).unwrap() == committed_data());
    let mut number = [0];
    pages.read_header(0, &mut number).unwrap();
    for block in FREE.into_iter().filter(|_| number != [0]) {
        assert!(read(pages, block, 1).unwrap() == number.repeat(BLOCK_BYTES));
    }
}

fn assert_rejected(disk: &SimDisk, damage: FileDamage) {
    assert_eq!(damage_of(open(disk).err()), damage);
}

/// Fails the power at every disk operation of `work`, and calls `check` with the reopened file.
fn crash_everywhere(
    converted_groups: usize,
    work: impl Fn(&Pages) -> io::Result<()>,
    check: impl Fn(&Pages),
) {
    const SEEDS_PER_OPERATION: u64 = 6;
    for seed in 0.. {
        let (disk, pages) = filled(converted_groups);
        disk.fail_power_after(seed / SEEDS_PER_OPERATION);
        let is_complete = work(&pages).is_ok();
        let disk = disk.power_cut(seed);
        // Interrupt the recovery too.
        disk.fail_power_after(seed % SEEDS_PER_OPERATION);
        drop(open(&disk));
        let disk = disk.power_cut(!seed);
        check(&open(&disk).unwrap());
        assert_eq!(disk.list(Path::new("/engine")).unwrap(), ["pages.redb"]);
        if is_complete {
            return;
        }
    }
}

#[test]
fn block_counts_round_trip() {
    for aligned_groups in [0, 1, 2, u32::MAX] {
        let layout = Layout { aligned_groups };
        for blocks in 0..4 * GROUP_BLOCKS as u64 {
            assert_eq!(layout.block_count(layout.file_len(blocks)), blocks);
        }
    }
}

#[test]
fn blocks_round_trip_and_unwritten_ones_are_corrupt() {
    for converted_groups in 0..=2 {
        let (disk, pages) = filled(converted_groups);
        for pages in [pages, open(&disk).unwrap()] {
            assert_intact(&pages);
            assert_eq!(FREE.map(|block| read(&pages, block, 1)), FREE.map(Err));
        }
        let version = disk.read_whole(Path::new(PATH)).unwrap()[8];
        assert_eq!(version, if converted_groups == 0 { 1 } else { 2 });
    }
}

#[test]
fn incremental_sync_splits_large_writes() {
    let (_, pages) = filled(2);
    let syncs_after = |blocks: usize| {
        pages.counts.syncs.store(0, Ordering::Relaxed);
        for block in 1..=blocks {
            pages.write_blocks(block as u64, &[7; BLOCK_BYTES]).unwrap();
        }
        pages.counts.syncs.load(Ordering::Relaxed)
    };
    let piece = UNSYNCED_BYTES_MAX / BLOCK_BYTES;
    assert_eq!(syncs_after(2 * piece), 0);
    pages.counts.incremental_sync.store(true, Ordering::Relaxed);
    assert_eq!(syncs_after(1), 1);
    assert_eq!(syncs_after(piece - 1), 0);
    assert_eq!(syncs_after(2 * piece), 2);
}

#[test]
fn flipped_bit_in_a_block_is_detected_before_and_after_conversion() {
    for byte in [0, 4095, 4096, 4099] {
        let (disk, pages) = filled(0);
        let offset = Layout::default().offset(Slot::of(COMMITTED + 1)) + byte;
        disk.flip_bit(Path::new(PATH), offset, 3).unwrap();
        assert_eq!(read(&pages, COMMITTED, 4), Err(COMMITTED + 1));
        convert(&pages).unwrap();
        assert_eq!(read(&pages, COMMITTED, 4), Err(COMMITTED + 1));
    }
}

#[test]
fn flipped_bit_in_the_header_or_a_table_is_detected() {
    let (disk, _) = filled(2);
    let header = [0, 12, 100, 500, 511].map(|at| (at, FileDamage::Header));
    let tables =
        [group_offset(0), group_offset(1) + 4095].map(|at| (at, FileDamage::ChecksumTables));
    for (offset, damage) in header.into_iter().chain(tables) {
        disk.flip_bit(Path::new(PATH), offset, 3).unwrap();
        assert_rejected(&disk, damage);
        disk.flip_bit(Path::new(PATH), offset, 3).unwrap();
    }
    assert_intact(&open(&disk).unwrap());
}

#[test]
fn misplaced_packed_block_is_detected() {
    let (_, pages) = filled(0);
    let offset = |block| Layout::default().offset(Slot::of(block));
    let mut block = [0; PACKED_BLOCK_BYTES];
    pages.file.read_at(&mut block, offset(COMMITTED)).unwrap();
    pages.file.write_at(&block, offset(2)).unwrap();
    assert_eq!(read(&pages, 2, 1), Err(2));
}

#[test]
fn lost_writes_of_a_block_and_its_checksum_are_detected() {
    let (disk, pages) = filled(2);
    update(&pages, 1).unwrap();
    let old = disk.read_whole(Path::new(PATH)).unwrap();
    update(&pages, 2).unwrap();
    let lose = |offset: u64| {
        let page = &old[offset as usize..][..BLOCK_BYTES];
        pages.file.write_at(page, offset).unwrap();
    };
    lose(Layout::ALIGNED.offset(Slot::of(FREE[1])));
    assert_eq!(read(&open(&disk).unwrap(), FREE[1], 1), Err(FREE[1]));
    lose(group_offset(1));
    assert_eq!(read(&pages, FREE[1], 1), Err(FREE[1]));
    assert_rejected(&disk, FileDamage::ChecksumTables);
}

#[test]
fn commit_survives_power_failures() {
    crash_everywhere(2, |pages| update(pages, 1), assert_intact);
}

#[test]
fn conversion_with_commits_survives_power_failures() {
    let work = |pages: &Pages| {
        pages.convert_group()?;
        update(pages, 1)?;
        convert(pages)
    };
    crash_everywhere(0, work, |pages| {
        assert_intact(pages);
        convert(pages).unwrap();
        assert_intact(pages);
    });
}

#[test]
#[ignore = "extended"]
fn shrinking_and_growing_survive_power_failures() {
    let work = |pages: &Pages| {
        pages.resize(COMMITTED + 1)?;
        convert(pages)?;
        pages.resize(BLOCKS)?;
        update(pages, 1)
    };
    for converted_groups in 0..=2 {
        crash_everywhere(converted_groups, work, |pages| {
            convert(pages).unwrap();
            assert!([COMMITTED + 1, BLOCKS].contains(&pages.block_count().unwrap()));
            assert!(read(pages, COMMITTED, 1).unwrap() == committed_data()[..BLOCK_BYTES]);
        });
    }
}

#[test]
fn missing_or_corrupt_journal_is_detected() {
    let (disk, pages) = filled(0);
    let mut header = pages.header.lock();
    header.journal_crc = Some(1);
    pages.persist_header(&header).unwrap();
    assert_rejected(&disk, FileDamage::Journal);
    let journal = Path::new("/engine/pages.journal");
    disk.write_atomically(journal, &[0; BLOCK_BYTES]).unwrap();
    assert_rejected(&disk, FileDamage::Journal);
}

#[test]
fn reads_succeed_during_conversion() {
    let (_, pages) = filled(0);
    std::thread::scope(|scope| {
        let conversion = scope.spawn(|| convert(&pages).unwrap());
        while !conversion.is_finished() {
            assert!(read(&pages, COMMITTED, 4).unwrap() == committed_data());
        }
    });
    assert_intact(&pages);
}
