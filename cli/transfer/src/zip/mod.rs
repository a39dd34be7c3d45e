//! Extracts the etcd snapshot from a zip archive, as k3s, RKE2 and RKE write them.
//!
//! The snapshot is recognized by its content. It is streamed, and no name in the archive is used as a path.

#[cfg(test)]
mod tests;

use std::fmt::Display;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;

use zip::ZipArchive;
use zip::read::{ArchiveOffset, Config};
use zip::result::ZipError;

use crate::error::TransferError;
use crate::input::{BUFFER_BYTES, unpacked_max_bytes};
use crate::records::invalid;

/// The magic number of bbolt, etcd's storage engine, and the offset at which it ends.
const BOLT_MAGIC: [u8; 4] = 0xED0C_DAED_u32.to_le_bytes();
const BOLT_MAGIC_END: u64 = 20;
/// Maximum number of files in an archive.
const ENTRIES_MAX: usize = 1000;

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
    let max_bytes = unpacked_max_bytes(file.metadata().map_err(refuse)?.len());
    // Nothing may precede the archive, or a truncated one could be mistaken for an archive stored inside it.
    let config = Config { archive_offset: ArchiveOffset::Known(0) };
    let mut archive = ZipArchive::with_config(config, file).map_err(corrupt).map_err(refuse)?;
    let index = find_snapshot(&mut archive).map_err(refuse)?;
    let entry = archive.by_index(index).map_err(corrupt).map_err(refuse)?;
    let size_bytes = entry.size();
    if size_bytes > max_bytes {
        return Err(refuse(unsupported(format!(
            "its snapshot has {size_bytes} bytes, and the limit for this archive is {max_bytes}"
        ))));
    }
    // One byte more reveals an entry that is larger than it claims. The read at its end verifies the checksum.
    let (mut content, mut buffer) = (entry.take(size_bytes + 1), vec![0; BUFFER_BYTES]);
    while let length @ 1.. = content.read(&mut buffer).map_err(corrupt).map_err(refuse)? {
        let written = target.write_all(&buffer[..length]);
        written.map_err(|error| TransferError::file("extract a snapshot to", target_dir, error))?;
    }
    if content.limit() != 1 {
        return Err(refuse(corrupt("the snapshot does not have its declared size")));
    }
    Ok(())
}

/// Returns the index of the only snapshot.
fn find_snapshot(archive: &mut ZipArchive<File>) -> io::Result<usize> {
    if archive.len() > ENTRIES_MAX {
        return Err(unsupported(format!("it has more than {ENTRIES_MAX} files")));
    }
    let mut found = None;
    for index in 0..archive.len() {
        let entry = archive.by_index(index).map_err(|error| match error {
            ZipError::Io(_) | ZipError::InvalidArchive(_) => corrupt(error),
            _ => unsupported("a file is encrypted, or compressed other than with Deflate"),
        })?;
        let mut start = Vec::new();
        entry.take(BOLT_MAGIC_END).read_to_end(&mut start).map_err(corrupt)?;
        let is_snapshot = start.len() as u64 == BOLT_MAGIC_END && start.ends_with(&BOLT_MAGIC);
        if is_snapshot && found.replace(index).is_some() {
            return Err(unsupported("it has several etcd snapshots"));
        }
    }
    found.ok_or_else(|| unsupported("it has no etcd snapshot"))
}

fn corrupt(cause: impl Display) -> io::Error {
    io::Error::other(format!("the zip archive is truncated or corrupt: {cause}"))
}

fn unsupported(problem: impl Display) -> io::Error {
    io::Error::other(format!("{problem}; extract the archive first"))
}
