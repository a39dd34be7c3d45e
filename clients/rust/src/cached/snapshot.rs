//! A snapshot of one prefix at one revision, and its file format. No I/O.
//!
//! A file contains `QRCOPY01`, the CRC-32 of the rest, the time when the copy was last known to be
//! current, the revision, keyspace and prefix, the number of keys, and each key, value and
//! revision. It ends with the keyspace's incarnation, which earlier releases omit. Numbers are
//! little-endian; strings and bytes are length-prefixed. Any corruption invalidates the whole file.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_types::{Revision, Timestamp};
use thiserror::Error;

const MAGIC: &[u8; 8] = b"QRCOPY01";

/// A prefix's values as of one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Snapshot {
    pub keyspace: String,
    /// The keyspace's incarnation, or 0 if it is unknown.
    pub incarnation: u64,
    pub prefix: Bytes,
    pub revision: Revision,
    /// When the copy was last known to match the servers.
    pub true_at: Timestamp,
    pub entries: BTreeMap<Bytes, (Bytes, Revision)>,
}

/// Why a file could not be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub(super) enum DecodeError {
    /// The file has another format or version.
    #[error("unsupported cache file format")]
    UnknownFormat,
    /// The file is corrupt.
    #[error("checksum mismatch")]
    Checksum,
}

impl Snapshot {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut body = Vec::new();
        body.extend_from_slice(&self.true_at.0.to_le_bytes());
        body.extend_from_slice(&self.revision.0.to_le_bytes());
        put_bytes(&mut body, self.keyspace.as_bytes());
        put_bytes(&mut body, &self.prefix);
        body.extend_from_slice(&(self.entries.len() as u64).to_le_bytes());
        for (key, (value, revision)) in &self.entries {
            put_bytes(&mut body, key);
            put_bytes(&mut body, value);
            body.extend_from_slice(&revision.0.to_le_bytes());
        }
        body.extend_from_slice(&self.incarnation.to_le_bytes());
        let mut file = MAGIC.to_vec();
        file.extend_from_slice(&crc32fast::hash(&body).to_le_bytes());
        file.extend_from_slice(&body);
        file
    }

    pub(super) fn decode(file: &Bytes) -> Result<Snapshot, DecodeError> {
        let header_len = MAGIC.len() + size_of::<u32>();
        if file.len() < header_len || !file.starts_with(MAGIC) {
            return Err(DecodeError::UnknownFormat);
        }
        let body = file.slice(header_len..);
        if file[MAGIC.len()..header_len] != crc32fast::hash(&body).to_le_bytes() {
            return Err(DecodeError::Checksum);
        }
        Snapshot::decode_body(Reader(body)).ok_or(DecodeError::UnknownFormat)
    }

    fn decode_body(mut body: Reader) -> Option<Snapshot> {
        let (valid_at, revision) = (Timestamp(body.number()?), Revision(body.number()?));
        let keyspace = String::from_utf8(body.bytes()?.to_vec()).ok()?;
        let prefix = body.bytes()?;
        let mut entries = BTreeMap::new();
        for _ in 0..body.number()? {
            let (key, value) = (body.bytes()?, body.bytes()?);
            entries.insert(key, (value, Revision(body.number()?)));
        }
        let incarnation = body.number().unwrap_or(0);
        body.0.is_empty().then_some(Snapshot {
            keyspace,
            incarnation,
            prefix,
            revision,
            true_at: valid_at,
            entries,
        })
    }
}

fn put_bytes(body: &mut Vec<u8>, bytes: &[u8]) {
    body.extend_from_slice(&(bytes.len() as u64).to_le_bytes());
    body.extend_from_slice(bytes);
}

struct Reader(Bytes);

impl Reader {
    fn take(&mut self, count: usize) -> Option<Bytes> {
        (count <= self.0.len()).then(|| self.0.split_to(count))
    }

    fn number(&mut self) -> Option<u64> {
        let bytes = self.take(size_of::<u64>())?;
        Some(u64::from_le_bytes(bytes[..].try_into().ok()?))
    }

    fn bytes(&mut self) -> Option<Bytes> {
        let count = usize::try_from(self.number()?).ok()?;
        self.take(count)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn sample() -> Snapshot {
        let entry = |value: &'static [u8]| (Bytes::from_static(value), Revision(7));
        Snapshot {
            keyspace: "default".to_owned(),
            incarnation: 3,
            prefix: "app/".into(),
            revision: Revision(9),
            true_at: Timestamp(1_000_000),
            entries: BTreeMap::from([
                ("app/a".into(), entry(b"\x00\xff")),
                ("app/b".into(), entry(b"")),
            ]),
        }
    }

    #[test]
    fn snapshot_round_trips() {
        let copy = sample();
        assert_eq!(Snapshot::decode(&copy.encode().into()), Ok(copy));
    }

    #[test]
    fn files_of_earlier_releases_have_no_incarnation() {
        let file = Bytes::from(sample().encode());
        let body = file.slice(MAGIC.len() + 4..file.len() - 8);
        let expected = Snapshot { incarnation: 0, ..sample() };
        assert_eq!(Snapshot::decode_body(Reader(body)), Some(expected));
    }

    #[test]
    fn bit_flips_and_truncation_are_detected() {
        let file = sample().encode();
        for at in 0..file.len() {
            let mut flipped = file.clone();
            flipped[at] ^= 1;
            Snapshot::decode(&flipped.into()).unwrap_err();
            Snapshot::decode(&file[..at].to_vec().into()).unwrap_err();
        }
        let mut longer = file;
        longer.push(0);
        assert_eq!(Snapshot::decode(&longer.into()), Err(DecodeError::Checksum));
    }
}
