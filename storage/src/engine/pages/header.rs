//! The first sector of a file, which holds redb's header and the state of the block layer.
//!
//! It is overwritten in place. A sector is written atomically, so a power failure leaves either the old
//! header or the new one.

use std::ops::Range;

use super::checksums::Digest;
use super::layout::Layout;

/// Size of the encoded header.
pub(super) const SECTOR_BYTES: usize = 512;
/// The newest layout version. A file keeps version 1 until its conversion starts.
pub(super) const LAYOUT_VERSION: u32 = 2;

const MAGIC: [u8; 8] = *b"QUORENG\n";
const VERSION_OFFSET: usize = 8;
const ALIGNED_GROUPS_OFFSET: usize = 12;
const REDB_HEADER: Range<usize> = 16..492;
const HAS_JOURNAL_OFFSET: usize = 492;
const JOURNAL_CRC_OFFSET: usize = 496;
const DIGEST_TABLES_OFFSET: usize = 500;
const DIGEST_CRC_OFFSET: usize = 504;
const CRC_OFFSET: usize = 508;

/// Why a sector is not a valid header.
pub(super) enum HeaderError {
    Corrupt,
    UnknownVersion(u32),
}

/// The decoded first sector.
pub(super) struct Header {
    /// redb's header, padded with zeros.
    pub(super) redb: [u8; REDB_HEADER.end - REDB_HEADER.start],
    pub(super) layout: Layout,
    /// The CRC-32 of the journal, while the first packed group is being overwritten from it.
    pub(super) journal_crc: Option<u32>,
    /// Covers only durable checksum tables, and none while they are being overwritten.
    pub(super) digest: Digest,
}

impl Default for Header {
    fn default() -> Self {
        Self {
            redb: [0; REDB_HEADER.end - REDB_HEADER.start],
            layout: Layout::default(),
            journal_crc: None,
            digest: Digest::EMPTY,
        }
    }
}

impl Header {
    pub(super) fn encode(&self) -> [u8; SECTOR_BYTES] {
        let is_version_1 = self.layout == Layout::default() && self.journal_crc.is_none();
        let mut sector = [0; SECTOR_BYTES];
        sector[..MAGIC.len()].copy_from_slice(&MAGIC);
        sector[REDB_HEADER].copy_from_slice(&self.redb);
        for (offset, number) in [
            (VERSION_OFFSET, if is_version_1 { 1 } else { LAYOUT_VERSION }),
            (ALIGNED_GROUPS_OFFSET, self.layout.aligned_groups),
            (HAS_JOURNAL_OFFSET, self.journal_crc.is_some().into()),
            (JOURNAL_CRC_OFFSET, self.journal_crc.unwrap_or(0)),
            (DIGEST_TABLES_OFFSET, self.digest.tables),
            (DIGEST_CRC_OFFSET, self.digest.crc),
        ] {
            sector[offset..offset + 4].copy_from_slice(&number.to_le_bytes());
        }
        let crc = crc32fast::hash(&sector[..CRC_OFFSET]);
        sector[CRC_OFFSET..].copy_from_slice(&crc.to_le_bytes());
        sector
    }

    /// Decodes either version. Version 1 has zeros in the fields that version 2 adds.
    pub(super) fn decode(sector: &[u8; SECTOR_BYTES]) -> Result<Self, HeaderError> {
        let number =
            |offset: usize| u32::from_le_bytes(std::array::from_fn(|at| sector[offset + at]));
        if !sector.starts_with(&MAGIC) {
            return Err(HeaderError::Corrupt);
        }
        if !(1..=LAYOUT_VERSION).contains(&number(VERSION_OFFSET)) {
            return Err(HeaderError::UnknownVersion(number(VERSION_OFFSET)));
        }
        if number(CRC_OFFSET) != crc32fast::hash(&sector[..CRC_OFFSET]) {
            return Err(HeaderError::Corrupt);
        }
        Ok(Self {
            redb: std::array::from_fn(|at| sector[REDB_HEADER.start + at]),
            layout: Layout { aligned_groups: number(ALIGNED_GROUPS_OFFSET) },
            journal_crc: (number(HAS_JOURNAL_OFFSET) != 0).then(|| number(JOURNAL_CRC_OFFSET)),
            digest: Digest { tables: number(DIGEST_TABLES_OFFSET), crc: number(DIGEST_CRC_OFFSET) },
        })
    }
}
