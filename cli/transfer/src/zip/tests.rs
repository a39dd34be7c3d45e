//! Valid, corrupt and oversized archives.

use flate2::read::DeflateEncoder;
use flate2::{Compression, Crc};

use super::*;
use crate::input::ANY_RATIO_MAX_BYTES;

/// Compression methods.
const STORED: u64 = 0;
const DEFLATED: u64 = 8;

/// How [`archive`] writes its entries.
#[derive(Clone, Copy, Default)]
struct Layout {
    is_stored: bool,
    is_zip64: bool,
    claimed_bytes: Option<u64>,
}

/// Encodes pairs of a number and its width in bytes.
fn numbers(fields: &[(u64, usize)]) -> Vec<u8> {
    let bytes = |&(number, width): &(u64, usize)| number.to_le_bytes().into_iter().take(width);
    fields.iter().flat_map(bytes).collect()
}

/// Builds an archive without sizes in its local headers, like a streaming writer. Its names are unsafe paths.
fn archive(files: &[&[u8]], layout: Layout) -> Vec<u8> {
    let (mut bytes, mut directory) = (Vec::new(), Vec::new());
    let narrow = |number: u64| if layout.is_zip64 { u64::MAX } else { number };
    for (index, file) in files.iter().enumerate() {
        let name = format!("../{index:04}").into_bytes();
        let (method, packed) = if layout.is_stored {
            (STORED, file.to_vec())
        } else {
            let mut packed = Vec::new();
            DeflateEncoder::new(*file, Compression::fast()).read_to_end(&mut packed).unwrap();
            (DEFLATED, packed)
        };
        let size = layout.claimed_bytes.unwrap_or(file.len() as u64);
        let (packed_size, offset) = (packed.len() as u64, bytes.len() as u64);
        bytes.extend([&b"PK\x03\x04"[..], &[0; 22], &[7, 0, 0, 0], &name, &packed].concat());
        let mut extra = numbers(&[(0x5455, 2), (1, 2), (0, 1)]);
        if layout.is_zip64 {
            extra.extend(numbers(&[(1, 2), (24, 2), (size, 8), (packed_size, 8), (offset, 8)]));
        }
        let mut crc = Crc::new();
        crc.update(file);
        directory.extend(b"PK\x01\x02");
        directory.extend(numbers(&[(0, 4), (8, 2), (method, 2), (0, 4), (crc.sum().into(), 4)]));
        directory.extend(numbers(&[(narrow(packed_size), 4), (narrow(size), 4), (7, 2)]));
        directory.extend(numbers(&[(extra.len() as u64, 2), (0, 2), (0, 8), (narrow(offset), 4)]));
        directory.extend([name, extra].concat());
    }
    let (count, start) = (files.len() as u64, bytes.len() as u64);
    let directory_bytes = directory.len() as u64;
    bytes.extend(directory);
    if layout.is_zip64 {
        let end = bytes.len() as u64;
        bytes.extend(b"PK\x06\x06");
        bytes.extend(numbers(&[(44, 8), (0, 4), (0, 8)]));
        bytes.extend(numbers(&[(count, 8), (count, 8), (directory_bytes, 8), (start, 8)]));
        bytes.extend(b"PK\x06\x07");
        bytes.extend(numbers(&[(0, 4), (end, 8), (1, 4)]));
    }
    bytes.extend(b"PK\x05\x06");
    bytes.extend(numbers(&[(0, 4), (narrow(count), 2), (narrow(count), 2)]));
    bytes.extend(numbers(&[(narrow(directory_bytes), 4), (narrow(start), 4), (2, 2)]));
    bytes.extend(b"hi");
    bytes
}

fn snapshot(length: u64) -> Vec<u8> {
    let pages = (0..length).map(|index| (index * index / 1000) as u8);
    [0; 16].into_iter().chain(BOLT_MAGIC).chain(pages).collect()
}

/// Returns the bytes that were written, and the result.
fn unzip(archive: &[u8]) -> (Vec<u8>, Result<(), String>) {
    let (file, mut target) = (tempfile::NamedTempFile::new().unwrap(), Vec::new());
    std::fs::write(&file, archive).unwrap();
    let result = unzip_snapshot(file.path(), &mut target, Path::new("tmp"));
    (target, result.map_err(|error| error.to_string()))
}

#[test]
fn the_snapshot_is_found_among_other_files() {
    let snapshot = snapshot(200_000);
    for (is_stored, is_zip64) in [(false, false), (true, false), (false, true)] {
        let layout = Layout { is_stored, is_zip64, claimed_bytes: None };
        let (written, result) = unzip(&archive(&[b"", &snapshot, b"{}"], layout));
        assert_eq!(result, Ok(()));
        assert!(written == snapshot);
    }
}

#[test]
fn an_archive_needs_exactly_one_snapshot() {
    let (snapshot, layout) = (snapshot(10), Layout::default());
    assert!(unzip(&archive(&[b"text"], layout)).1.unwrap_err().contains("no etcd snapshot"));
    assert!(unzip(&archive(&[&snapshot, &snapshot], layout)).1.unwrap_err().contains("several"));
}

#[test]
fn the_number_of_files_is_limited() {
    let (snapshot, layout) = (snapshot(10), Layout { is_stored: true, ..Layout::default() });
    let mut files = vec![&b""[..]; ENTRIES_MAX];
    files[0] = &snapshot;
    assert_eq!(unzip(&archive(&files, layout)).1, Ok(()));
    files.push(b"");
    assert!(unzip(&archive(&files, layout)).1.unwrap_err().contains("more than 1000 files"));
}

#[test]
fn errors_name_the_cause() {
    let intact = archive(&[&snapshot(100)], Layout::default());
    let header = intact.windows(4).rposition(|it| it == b"PK\x01\x02").unwrap();
    // The flags, the compression method and the checksum in the directory.
    for (offset, expected) in [(8, "encrypted"), (10, "other than with Deflate"), (16, "checksum")]
    {
        let mut changed = intact.clone();
        changed[header + offset] ^= 1;
        let error = unzip(&changed).1.unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    assert!(unzip(&intact[..header]).1.unwrap_err().contains("truncated"));
}

#[test]
fn a_truncated_archive_is_not_mistaken_for_one_inside_it() {
    let inner = archive(&[&snapshot(100)], Layout::default());
    let outer = archive(&[&inner], Layout { is_stored: true, ..Layout::default() });
    assert!(unzip(&outer[..outer.len() - 30]).1.unwrap_err().contains("truncated"));
}

#[test]
fn a_bomb_is_refused_whatever_size_it_claims() {
    let snapshot = snapshot(200_000);
    for (claimed, expected, written_bytes) in
        [(ANY_RATIO_MAX_BYTES + 1, "limit", 0), (u64::MAX, "limit", 0), (100, "corrupt", 101)]
    {
        let layout = Layout { is_stored: false, is_zip64: true, claimed_bytes: Some(claimed) };
        let (written, result) = unzip(&archive(&[&snapshot], layout));
        assert!(result.unwrap_err().contains(expected), "{claimed}");
        assert_eq!(written.len(), written_bytes);
    }
}

#[test]
fn corruption_never_yields_another_snapshot() {
    let snapshot = snapshot(100);
    for is_zip64 in [false, true] {
        let intact = archive(&[&snapshot], Layout { is_zip64, ..Layout::default() });
        for index in 0..intact.len() {
            let mut flipped = intact.clone();
            flipped[index] ^= 0xff;
            for bytes in [&flipped[..], &intact[..index]] {
                let (written, result) = unzip(bytes);
                assert!(result.is_err() || written == snapshot, "{index}");
            }
        }
    }
}
