//! Encoding and checksums of the records in the engine's tables.
//!
//! Each checksum covers both the record and the key it is stored under, and is verified on
//! decoding. `docs/internals/format-engine.md` describes the format.

use bytes::Bytes;
use quorate_types::{Author, invariant};

use super::error::EngineError;
use super::{Position, Version};

/// Format version of the records.
pub(super) const RECORD_VERSION: u8 = 1;

const HAS_EXPIRY: u8 = 1;
const HAS_CAUSAL: u8 = 2;
const HAS_ENDING: u8 = 4;
const ENDED_BY_DELETE: u8 = 8;
const HAS_AUTHOR: u8 = 16;
const HAS_DELETER: u8 = 32;
const KNOWN_FLAGS: u8 =
    HAS_EXPIRY | HAS_CAUSAL | HAS_ENDING | ENDED_BY_DELETE | HAS_AUTHOR | HAS_DELETER;

/// When and how a version was superseded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ending {
    /// Revision of the write that replaced it.
    pub(super) revision: u64,
    /// Whether that write was a delete.
    pub(super) by_delete: bool,
    /// The author of that delete. Stored here because deletes have no record of their own.
    pub(super) deleter: Author,
}

/// One version as it is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Record<'a> {
    pub(super) revision: u64,
    pub(super) expiry: Option<u64>,
    pub(super) author: Author,
    /// The encoded dots of the writes that this version represents, unless it represents only its
    /// own write.
    pub(super) causal: Option<&'a [u8]>,
    /// Set only for records in history.
    pub(super) ending: Option<Ending>,
    pub(super) value: &'a [u8],
}

impl Record<'_> {
    pub(super) fn version(&self) -> Version {
        Version {
            revision: self.revision,
            expiry: self.expiry,
            value: Bytes::copy_from_slice(self.value),
            causal: self.causal.map(Bytes::copy_from_slice),
        }
    }

    /// The record as the history keeps it: without its value if no read can return that.
    pub(super) fn superseded(self, ending: Ending, read_floor: u64) -> Self {
        if ending.revision > read_floor { self } else { self.without_value() }
    }

    fn without_value(self) -> Self {
        Self { value: &[], ..self }
    }

    /// The version with an empty value, for keys-only reads.
    pub(super) fn version_without_value(&self) -> Version {
        self.without_value().version()
    }

    /// Encodes the record for storage under `key`, replacing the contents of `out`.
    pub(super) fn encode(&self, key: &[u8], out: &mut Vec<u8>) {
        out.clear();
        out.extend([RECORD_VERSION, self.flags()]);
        out.extend(self.revision.to_le_bytes());
        out.extend(self.expiry.map(u64::to_le_bytes).into_iter().flatten());
        let ending = self.ending.map(|ending| ending.revision.to_le_bytes());
        out.extend(ending.into_iter().flatten());
        for author in [self.author, self.deleter()] {
            if author.is_known() {
                out.extend(author.0.to_le_bytes());
            }
        }
        if let Some(causal) = self.causal {
            let len = u32::try_from(causal.len()).expect("causal metadata is far below 4 GiB");
            out.extend(len.to_le_bytes());
            out.extend_from_slice(causal);
        }
        out.extend_from_slice(self.value);
        let sum = checksum(key, out);
        out.extend(sum);
    }

    fn deleter(&self) -> Author {
        self.ending.map_or(Author::NONE, |ending| ending.deleter)
    }

    fn flags(&self) -> u8 {
        let mut flags = 0;
        flags |= if self.author.is_known() { HAS_AUTHOR } else { 0 };
        flags |= if self.deleter().is_known() { HAS_DELETER } else { 0 };
        flags |= if self.expiry.is_some() { HAS_EXPIRY } else { 0 };
        flags |= if self.causal.is_some() { HAS_CAUSAL } else { 0 };
        if let Some(ending) = self.ending {
            flags |= HAS_ENDING;
            flags |= if ending.by_delete { ENDED_BY_DELETE } else { 0 };
        }
        flags
    }
}

/// Reads a record that was stored under `key`.
pub(super) fn decode<'a>(key: &[u8], stored: &'a [u8]) -> Result<Record<'a>, EngineError> {
    let body = verify_checksum(key, stored)?;
    let mut fields = FieldReader { key, rest: body };
    let [version, flags] = fields.array()?;
    if version != RECORD_VERSION || flags & !KNOWN_FLAGS != 0 {
        return Err(EngineError::Version {
            what: "a record",
            found: version.into(),
            known: RECORD_VERSION.into(),
        });
    }
    let revision = fields.number()?;
    let expiry = (flags & HAS_EXPIRY != 0).then(|| fields.number()).transpose()?;
    let ended_at = (flags & HAS_ENDING != 0).then(|| fields.number()).transpose()?;
    let mut read_author = |flag: u8| match flags & flag {
        0 => Ok(Author::NONE),
        _ => fields.array().map(u32::from_le_bytes).map(Author),
    };
    let (author, deleter) = (read_author(HAS_AUTHOR)?, read_author(HAS_DELETER)?);
    let causal = (flags & HAS_CAUSAL != 0).then(|| fields.prefixed_bytes()).transpose()?;
    Ok(Record {
        revision,
        expiry,
        author,
        causal,
        ending: ended_at.map(|revision| Ending {
            revision,
            by_delete: flags & ENDED_BY_DELETE != 0,
            deleter,
        }),
        value: fields.rest,
    })
}

/// Reads a record's revision without verifying the checksum; 0 if the record is too short. Use it
/// only to locate a record that is then decoded.
pub(super) fn unverified_revision(stored: &[u8]) -> u64 {
    let revision = stored.get(2..10).and_then(|bytes| bytes.try_into().ok());
    revision.map_or(0, u64::from_le_bytes)
}

/// Decodes a history record, which must have an ending.
pub(super) fn decode_history<'a>(
    key: &[u8],
    stored: &'a [u8],
) -> Result<(Record<'a>, Ending), EngineError> {
    let record = decode(key, stored)?;
    let ending = record
        .ending
        .ok_or_else(|| EngineError::corrupt(key, "history record has no end revision"))?;
    Ok((record, ending))
}

/// The engine's metadata for a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeMeta {
    /// The last log entry whose effects are in the file.
    pub position: Option<Position>,
    /// The inclusive start key and exclusive end key (empty: unbounded).
    pub interval: (Bytes, Bytes),
    /// Highest revision up to that position.
    pub last_revision: u64,
    /// The writes after this revision can be listed.
    pub floor: u64,
    /// Oldest revision that can be read: `floor`, or the next one after [`super::RangeTable::compact`].
    pub read_floor: u64,
    /// Whether superseded versions are kept.
    pub keeps_history: bool,
    /// Whether successor ranges have taken over the keys, leaving only the log position and
    /// metadata.
    pub has_ended: bool,
    /// The ancestor ranges, most recent last. Older history is stored under their IDs.
    pub ancestors: Vec<Ancestor>,
}

/// An ancestor range: an ended range whose history a successor still needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ancestor {
    /// The ancestor's range ID.
    pub range: u64,
    /// The ancestor's last history run. The ancestor is no longer needed once the floor reaches it.
    pub last_run: u64,
}

const HAS_POSITION: u8 = 1;
const KEEPS_HISTORY: u8 = 2;
const HAS_ENDED: u8 = 4;
const HAS_ANCESTORS: u8 = 8;
const IS_COMPACTED: u8 = 16;

impl RangeMeta {
    /// Encodes the record for storage under `key` in the metadata table.
    pub(super) fn encode(&self, key: &[u8]) -> Vec<u8> {
        let position = self.position.unwrap_or_default();
        let mut out = vec![RECORD_VERSION, 0];
        out[1] |= if self.position.is_some() { HAS_POSITION } else { 0 };
        out[1] |= if self.keeps_history { KEEPS_HISTORY } else { 0 };
        out[1] |= if self.has_ended { HAS_ENDED } else { 0 };
        invariant!(self.read_floor - self.floor <= 1, "one flag must describe the read floor");
        out[1] |= if self.read_floor > self.floor { IS_COMPACTED } else { 0 };
        out[1] |= if self.ancestors.is_empty() { 0 } else { HAS_ANCESTORS };
        for number in [position.term, position.index, self.last_revision, self.floor] {
            out.extend(number.to_le_bytes());
        }
        for bound in [&self.interval.0, &self.interval.1] {
            let len = u32::try_from(bound.len()).expect("keys are bounded far below 4 GiB");
            out.extend(len.to_le_bytes());
            out.extend_from_slice(bound);
        }
        for ancestor in &self.ancestors {
            out.extend(ancestor.range.to_le_bytes());
            out.extend(ancestor.last_run.to_le_bytes());
        }
        let sum = checksum(key, &out);
        out.extend(sum);
        out
    }

    pub(super) fn decode(key: &[u8], stored: &[u8]) -> Result<Self, EngineError> {
        let mut fields = FieldReader { key, rest: verify_checksum(key, stored)? };
        let [version, flags] = fields.array()?;
        expect_version("a range record", version)?;
        let (term, index) = (fields.number()?, fields.number()?);
        let (last_revision, floor) = (fields.number()?, fields.number()?);
        let interval = (
            Bytes::copy_from_slice(fields.prefixed_bytes()?),
            Bytes::copy_from_slice(fields.prefixed_bytes()?),
        );
        let mut ancestors = Vec::new();
        while flags & HAS_ANCESTORS != 0 && !fields.rest.is_empty() {
            ancestors.push(Ancestor { range: fields.number()?, last_run: fields.number()? });
        }
        Ok(Self {
            position: (flags & HAS_POSITION != 0).then_some(Position { term, index }),
            last_revision,
            floor,
            interval,
            read_floor: floor.saturating_add(u64::from(flags & IS_COMPACTED != 0)),
            keeps_history: flags & KEEPS_HISTORY != 0,
            has_ended: flags & HAS_ENDED != 0,
            ancestors,
        })
    }
}

/// Adds a version byte and a checksum to a metadata value.
pub(super) fn encode_checksummed(key: &[u8], bytes: &[u8]) -> Vec<u8> {
    encode_versioned(key, RECORD_VERSION, bytes)
}

/// As [`encode_checksummed`], for a value that has several versions.
pub(super) fn encode_versioned(key: &[u8], version: u8, bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(bytes.len() + 5);
    out.push(version);
    out.extend_from_slice(bytes);
    let sum = checksum(key, &out);
    out.extend(sum);
    out
}

/// Verifies and unwraps a value encoded by [`encode_checksummed`].
pub(super) fn decode_checksummed<'a>(
    key: &[u8],
    stored: &'a [u8],
) -> Result<&'a [u8], EngineError> {
    decode_versioned(key, RECORD_VERSION, stored)
}

/// As [`decode_checksummed`], but accepts all versions up to `version_max`.
pub(super) fn decode_versioned<'a>(
    key: &[u8],
    version_max: u8,
    stored: &'a [u8],
) -> Result<&'a [u8], EngineError> {
    let mut fields = FieldReader { key, rest: verify_checksum(key, stored)? };
    let [version] = fields.array()?;
    if !(RECORD_VERSION..=version_max).contains(&version) {
        return Err(EngineError::Version {
            what: "a metadata record",
            found: version.into(),
            known: version_max.into(),
        });
    }
    Ok(fields.rest)
}

fn expect_version(what: &'static str, found: u8) -> Result<(), EngineError> {
    if found == RECORD_VERSION {
        return Ok(());
    }
    Err(EngineError::Version { what, found: found.into(), known: RECORD_VERSION.into() })
}

/// Verifies the trailing checksum and returns the bytes before it.
fn verify_checksum<'a>(key: &[u8], stored: &'a [u8]) -> Result<&'a [u8], EngineError> {
    let split = stored.len().checked_sub(4);
    let (body, sum) = split
        .map(|at| stored.split_at(at))
        .ok_or_else(|| EngineError::corrupt(key, "too short for a checksum"))?;
    if sum != checksum(key, body) {
        return Err(EngineError::corrupt(key, "checksum mismatch"));
    }
    Ok(body)
}

/// Seeds the CRC with the key's length, so that the boundary between key and body is covered too.
fn checksum(key: &[u8], body: &[u8]) -> [u8; 4] {
    let mut sum = crc32fast::Hasher::new_with_initial(key.len() as u32);
    sum.update(key);
    sum.update(body);
    sum.finalize().to_le_bytes()
}

/// A cursor that reads fields from the front of a record.
struct FieldReader<'k, 'a> {
    key: &'k [u8],
    rest: &'a [u8],
}

impl<'a> FieldReader<'_, 'a> {
    fn take(&mut self, len: usize) -> Result<&'a [u8], EngineError> {
        let (taken, rest) = self
            .rest
            .split_at_checked(len)
            .ok_or_else(|| EngineError::corrupt(self.key, "truncated field"))?;
        self.rest = rest;
        Ok(taken)
    }

    fn array<const LEN: usize>(&mut self) -> Result<[u8; LEN], EngineError> {
        let taken = self.take(LEN)?;
        Ok(taken.try_into().expect("take returns exactly LEN bytes"))
    }

    fn number(&mut self) -> Result<u64, EngineError> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    /// Reads a length-prefixed byte string.
    fn prefixed_bytes(&mut self) -> Result<&'a [u8], EngineError> {
        let len = u32::from_le_bytes(self.array()?);
        self.take(len as usize)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn records_round_trip() {
        let ending = Ending { revision: 99, by_delete: true, deleter: Author(9) };
        for (expiry, causal, ending) in [
            (None, None, None),
            (Some(5), Some(b"causal".as_slice()), Some(ending)),
            (None, Some(b"".as_slice()), None),
        ] {
            let record = Record {
                revision: 7,
                expiry,
                causal,
                ending,
                value: b"value",
                author: Author::NONE,
            };
            let mut bytes = Vec::new();
            record.encode(b"key", &mut bytes);
            assert_eq!(decode(b"key", &bytes).unwrap(), record);
        }
    }

    #[test]
    fn wrong_key_or_flipped_bit_is_rejected() {
        let record = Record {
            revision: 7,
            expiry: Some(8),
            causal: None,
            ending: None,
            value: b"value",
            author: Author::NONE,
        };
        let mut bytes = Vec::new();
        record.encode(b"key", &mut bytes);
        assert!(decode(b"keyx", &bytes).is_err());
        for bit in 0..bytes.len() * 8 {
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(matches!(decode(b"key", &bytes), Err(EngineError::Corrupt { .. })));
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
        for len in 0..bytes.len() {
            assert!(decode(b"key", &bytes[..len]).is_err());
        }
    }

    #[test]
    fn metadata_round_trips() {
        let meta = RangeMeta {
            position: Some(Position { term: 3, index: 9 }),
            interval: (Bytes::from_static(b"a"), Bytes::new()),
            last_revision: 77,
            floor: 5,
            read_floor: 6,
            keeps_history: true,
            has_ended: true,
            ancestors: [3, 5].map(|range| Ancestor { range, last_run: range * 10 }).into(),
        };
        let stored = meta.encode(b"name");
        assert_eq!(RangeMeta::decode(b"name", &stored).unwrap(), meta);
        assert!(RangeMeta::decode(b"other", &stored).is_err());
        let sealed = encode_checksummed(b"name", b"bytes");
        assert_eq!(decode_checksummed(b"name", &sealed).unwrap(), b"bytes");
    }
}
