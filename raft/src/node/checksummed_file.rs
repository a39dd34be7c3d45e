//! Small checksummed files that a node replaces atomically. A flipped bit must not be mistaken for a
//! different catalog.
//!
//! Each file is one protobuf message. The checksum is its last field, with a number that no message uses.
//! Older releases skip the field, and their files, which lack it, are accepted unchecked.

use std::io;
use std::path::Path;

use prost::Message;
use quorate_storage::disk::{Disk, run_in_background};

/// The protobuf tag of field 2047, a fixed 32-bit value.
const CHECKSUM_TAG: [u8; 2] = [0xfd, 0x7f];
const TRAILER_BYTES: usize = CHECKSUM_TAG.len() + 4;

fn encode_with_checksum(message: &impl Message) -> Vec<u8> {
    let mut bytes = message.encode_to_vec();
    let sum = crc32fast::hash(&bytes);
    bytes.extend_from_slice(&CHECKSUM_TAG);
    bytes.extend_from_slice(&sum.to_le_bytes());
    bytes
}

fn decode_checked<M: Message + Default>(bytes: &[u8]) -> Result<M, String> {
    if let Some((message, trailer)) = bytes.split_last_chunk::<TRAILER_BYTES>()
        && let Some(sum) = trailer.strip_prefix(&CHECKSUM_TAG)
        && sum != crc32fast::hash(message).to_le_bytes()
    {
        return Err("checksum mismatch".to_string());
    }
    M::decode(bytes).map_err(|error| error.to_string())
}

/// Replaces a file atomically. It is durable when this returns.
pub(crate) fn write(disk: &dyn Disk, path: &Path, message: &impl Message) -> io::Result<()> {
    disk.write_atomically(path, &encode_with_checksum(message))
}

/// Reads a file. Returns `None` if it is missing or corrupt, and logs corruption.
///
/// # Errors
/// Disk I/O errors.
pub(crate) fn read<M: Message + Default>(disk: &dyn Disk, path: &Path) -> io::Result<Option<M>> {
    if !disk.exists(path)? {
        return Ok(None);
    }
    match decode_checked(&disk.read_whole(path)?) {
        Ok(message) => Ok(Some(message)),
        Err(problem) => {
            let path = path.display();
            tracing::warn!("ignoring corrupt file {path}: {problem}");
            Ok(None)
        }
    }
}

/// Runs a blocking `write` on a thread named `name`, and returns its result.
pub(crate) async fn write_in_background(
    disk: &dyn Disk,
    name: &str,
    write: impl FnOnce() -> io::Result<()> + Send + 'static,
) -> io::Result<()> {
    let written = run_in_background(disk, name, write).await?;
    written.unwrap_or_else(|| Err(io::Error::other("the writer thread panicked")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_proto::internal::{Catalog, CatalogKeyspace};

    fn catalog() -> Catalog {
        Catalog {
            epoch: 300,
            keyspaces: vec![CatalogKeyspace {
                id: 1,
                name: "default".to_string(),
                ..CatalogKeyspace::default()
            }],
            ..Catalog::default()
        }
    }

    #[test]
    fn bit_flip_never_yields_a_different_catalog() {
        let intact = encode_with_checksum(&catalog());
        assert_eq!(decode_checked(&intact), Ok(catalog()));
        for bit in 0..intact.len() * 8 {
            let mut corrupt = intact.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            if let Ok(read) = decode_checked::<Catalog>(&corrupt) {
                assert_eq!(read, catalog(), "bit {bit}");
            }
        }
    }

    #[test]
    fn format_is_compatible_across_versions() {
        assert_eq!(decode_checked(&catalog().encode_to_vec()), Ok(catalog()));
        assert_eq!(Catalog::decode(&encode_with_checksum(&catalog())[..]), Ok(catalog()));
    }
}
