//! Reads the central directory of a zip archive (PKWARE's APPNOTE, section 4.3), including Zip64.
//!
//! Only the directory has reliable sizes: a streaming writer omits them from the local headers. Numbers are
//! little-endian, and all are untrusted.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// Maximum number of files in an archive.
const ENTRIES_MAX: u64 = 1000;
const END_BYTES: usize = 22;
const COMMENT_MAX_BYTES: u64 = 0xffff;
const ZIP64_LOCATOR_BYTES: usize = 20;
const ZIP64_END_BYTES: usize = 56;
const CENTRAL_HEADER_BYTES: usize = 46;
const LOCAL_HEADER_BYTES: usize = 30;
/// The ID of the extra field that holds 64-bit sizes and offsets.
const ZIP64_FIELD: u64 = 1;
/// A size or offset with this value is in that field.
const IN_ZIP64_FIELD: u64 = 0xffff_ffff;

/// One file of an archive.
pub(super) struct Entry {
    pub is_encrypted: bool,
    pub method: u64,
    pub crc: u64,
    pub packed_bytes: u64,
    pub unpacked_bytes: u64,
    /// The offset of its data in the archive.
    pub offset: u64,
}

pub(super) fn corrupt() -> io::Error {
    io::Error::other("the zip archive is truncated or corrupt")
}

fn number(bytes: &[u8]) -> u64 {
    bytes.iter().rfold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// Reads a record, which must start with `signature`.
fn record(file: &File, offset: u64, length: usize, signature: &[u8]) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    file.read_exact_at(&mut bytes, offset).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidInput => corrupt(),
        _ => error,
    })?;
    if bytes.starts_with(signature) { Ok(bytes) } else { Err(corrupt()) }
}

/// Lists the files of an archive.
pub(super) fn entries(file: &File) -> io::Result<Vec<Entry>> {
    let length = file.metadata()?.len();
    let tail_bytes = length.min(COMMENT_MAX_BYTES + (ZIP64_LOCATOR_BYTES + END_BYTES) as u64);
    let tail = record(file, length - tail_bytes, tail_bytes as usize, b"")?;
    let end = tail.windows(END_BYTES).rposition(|it| it.starts_with(b"PK\x05\x06"));
    let (before, end) = tail.split_at(end.ok_or_else(corrupt)?);
    let (count, mut offset) = match before.last_chunk::<ZIP64_LOCATOR_BYTES>() {
        Some(locator) if locator.starts_with(b"PK\x06\x07") => {
            let end = record(file, number(&locator[8..16]), ZIP64_END_BYTES, b"PK\x06\x06")?;
            (number(&end[32..40]), number(&end[48..56]))
        }
        _ => (number(&end[10..12]), number(&end[16..20])),
    };
    if count > ENTRIES_MAX {
        return Err(io::Error::other(format!("the archive has more than {ENTRIES_MAX} files")));
    }
    (0..count).map(|_| read_entry(file, &mut offset)).collect()
}

/// Reads the directory's entry at `offset`, and advances that to the next one.
fn read_entry(file: &File, offset: &mut u64) -> io::Result<Entry> {
    let header = record(file, *offset, CENTRAL_HEADER_BYTES, b"PK\x01\x02")?;
    let [name_bytes, extra_bytes, comment_bytes] =
        [28, 30, 32].map(|at| number(&header[at..at + 2]));
    *offset += CENTRAL_HEADER_BYTES as u64 + name_bytes;
    let extra = record(file, *offset, extra_bytes as usize, b"")?;
    *offset += extra_bytes + comment_bytes;

    let mut wide = zip64_field(&extra).unwrap_or_default().as_chunks::<8>().0.iter();
    let mut field = |at: usize| match number(&header[at..at + 4]) {
        IN_ZIP64_FIELD => wide.next().map(|bytes| number(bytes)).ok_or_else(corrupt),
        narrow => Ok(narrow),
    };
    // In the order of the Zip64 field.
    let (unpacked_bytes, packed_bytes, local_offset) = (field(24)?, field(20)?, field(42)?);
    let local = record(file, local_offset, LOCAL_HEADER_BYTES, b"PK\x03\x04")?;
    let local_bytes = LOCAL_HEADER_BYTES as u64 + number(&local[26..28]) + number(&local[28..30]);
    Ok(Entry {
        is_encrypted: header[8] & 1 != 0,
        method: number(&header[10..12]),
        crc: number(&header[16..20]),
        packed_bytes,
        unpacked_bytes,
        offset: local_offset + local_bytes,
    })
}

fn zip64_field(mut extra: &[u8]) -> Option<&[u8]> {
    loop {
        let (header, rest) = extra.split_at_checked(4)?;
        let (data, rest) = rest.split_at_checked(number(&header[2..]) as usize)?;
        if number(&header[..2]) == ZIP64_FIELD {
            return Some(data);
        }
        extra = rest;
    }
}
