//! Extracts the etcd snapshot from a zip archive, as k3s, RKE2 and RKE write them, in constant memory.
//!
//! The snapshot is recognized by its content. The names in the archive are never used.

mod directory;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom, Write};
use std::path::Path;

use flate2::bufread::DeflateDecoder;

use crate::error::TransferError;
use crate::input::{BUFFER_BYTES, unpacked_max_bytes};
use crate::records::invalid;
use directory::{Entry, corrupt};

/// The magic number of bbolt, etcd's storage engine, and the offset at which it ends.
const BOLT_MAGIC: [u8; 4] = 0xED0C_DAED_u32.to_le_bytes();
const BOLT_MAGIC_END: u64 = 20;
/// Compression methods.
const STORED: u64 = 0;
const DEFLATED: u64 = 8;

/// Whether a path names a zip archive, by its extension.
pub fn is_zip(path: &Path) -> bool {
    path.extension().is_some_and(|it| it.eq_ignore_ascii_case("zip")) && path.is_file()
}

/// Writes the archive's only etcd snapshot to `target`, which is a file in `target_dir`.
///
/// # Errors
///
/// [`TransferError::InvalidRecords`] if the archive is corrupt, exceeds a limit, or does not have exactly one
/// snapshot; [`TransferError::File`] if opening or writing fails. `target` may then be incomplete.
pub fn unzip_snapshot(
    path: &Path,
    target: &mut dyn Write,
    target_dir: &Path,
) -> Result<(), TransferError> {
    let file = File::open(path).map_err(|error| TransferError::file("open", path, error))?;
    let refuse = |error: io::Error| invalid(path, error.to_string());
    let entry = find_snapshot(&file).map_err(refuse)?;
    // One byte more reveals an entry that is larger than it claims.
    let mut content = open_entry(&file, &entry).map_err(refuse)?.take(entry.unpacked_bytes + 1);
    let (mut buffer, mut hasher) = (vec![0; BUFFER_BYTES], crc32fast::Hasher::new());
    while let length @ 1.. = content.read(&mut buffer).map_err(refuse)? {
        hasher.update(&buffer[..length]);
        let written = target.write_all(&buffer[..length]);
        written.map_err(|error| TransferError::file("extract a snapshot to", target_dir, error))?;
    }
    if content.limit() != 1 || u64::from(hasher.finalize()) != entry.crc {
        return Err(refuse(corrupt()));
    }
    Ok(())
}

/// Finds the only snapshot, and checks its declared size.
fn find_snapshot(file: &File) -> io::Result<Entry> {
    let refuse = |problem: &str| io::Error::other(format!("{problem}; extract the archive first"));
    let mut found = None;
    for entry in directory::entries(file)? {
        if entry.is_encrypted || ![STORED, DEFLATED].contains(&entry.method) {
            return Err(refuse("a file is encrypted, or compressed other than with Deflate"));
        }
        let mut start = Vec::new();
        open_entry(file, &entry)?.take(BOLT_MAGIC_END).read_to_end(&mut start)?;
        let is_snapshot = start.len() as u64 == BOLT_MAGIC_END && start.ends_with(&BOLT_MAGIC);
        if is_snapshot && found.replace(entry).is_some() {
            return Err(refuse("it has several etcd snapshots"));
        }
    }
    let entry = found.ok_or_else(|| refuse("it has no etcd snapshot"))?;
    let max_bytes = unpacked_max_bytes(file.metadata()?.len());
    if entry.unpacked_bytes > max_bytes {
        let size_bytes = entry.unpacked_bytes;
        return Err(refuse(&format!(
            "its snapshot has {size_bytes} bytes, and the limit for this archive is {max_bytes}"
        )));
    }
    Ok(entry)
}

fn open_entry<'a>(mut file: &'a File, entry: &Entry) -> io::Result<Box<dyn Read + 'a>> {
    file.seek(SeekFrom::Start(entry.offset))?;
    let packed = BufReader::with_capacity(BUFFER_BYTES, file.take(entry.packed_bytes));
    Ok(match entry.method {
        STORED => Box::new(packed),
        _ => Box::new(DeflateDecoder::new(packed)),
    })
}
