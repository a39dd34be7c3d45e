//! Small checksummed files that a node replaces atomically. A flipped bit must not be mistaken for a
//! different catalog.
//!
//! Each file is one protobuf message. The checksum is its last field, with a number that no message uses.
//! Older releases skip the field, and their files, which lack it, are accepted unchecked.

use std::io;
use std::path::Path;

use prost::Message;
use quorate_storage::disk::Disk;

/// The protobuf tag of field 2047, a fixed 32-bit value.
const SEAL_TAG: [u8; 2] = [0xfd, 0x7f];
const SEAL_BYTES: usize = SEAL_TAG.len() + 4;

fn sealed(message: &impl Message) -> Vec<u8> {
    let mut bytes = message.encode_to_vec();
    let sum = crc32fast::hash(&bytes);
    bytes.extend_from_slice(&SEAL_TAG);
    bytes.extend_from_slice(&sum.to_le_bytes());
    bytes
}

fn unsealed<M: Message + Default>(bytes: &[u8]) -> Result<M, String> {
    if let Some((message, seal)) = bytes.split_last_chunk::<SEAL_BYTES>()
        && let Some(sum) = seal.strip_prefix(&SEAL_TAG)
        && sum != crc32fast::hash(message).to_le_bytes()
    {
        return Err("checksum mismatch".to_string());
    }
    M::decode(bytes).map_err(|error| error.to_string())
}

/// Replaces a file atomically. It is durable when this returns.
pub(crate) fn write(disk: &dyn Disk, path: &Path, message: &impl Message) -> io::Result<()> {
    disk.write_atomically(path, &sealed(message))
}

/// Reads a file. Returns `None` if it is missing or corrupt, and logs corruption.
///
/// # Errors
/// Disk I/O errors.
pub(crate) fn read<M: Message + Default>(disk: &dyn Disk, path: &Path) -> io::Result<Option<M>> {
    if !disk.exists(path)? {
        return Ok(None);
    }
    match unsealed(&disk.read_whole(path)?) {
        Ok(message) => Ok(Some(message)),
        Err(problem) => {
            let path = path.display();
            tracing::warn!("ignoring corrupt file {path}: {problem}");
            Ok(None)
        }
    }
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
    fn no_changed_bit_makes_another_catalog() {
        let whole = sealed(&catalog());
        assert_eq!(unsealed(&whole), Ok(catalog()));
        for bit in 0..whole.len() * 8 {
            let mut damaged = whole.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            if let Ok(read) = unsealed::<Catalog>(&damaged) {
                assert_eq!(read, catalog(), "bit {bit}");
            }
        }
    }

    #[test]
    fn files_go_to_and_fro_between_versions() {
        assert_eq!(unsealed(&catalog().encode_to_vec()), Ok(catalog()));
        assert_eq!(Catalog::decode(&sealed(&catalog())[..]), Ok(catalog()));
    }
}
