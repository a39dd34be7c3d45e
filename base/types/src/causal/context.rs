//! A key's causal context as clients carry it: opaque bytes, bound to the key.
//!
//! The binding and the checksum catch mistakes: a context that belongs to another key, is truncated, or is
//! sent to another cluster. They are not a signature; [`refuse_unwritten`](Context::refuse_unwritten) limits
//! what a forged context can claim. Not here: session tokens.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::encoding::{DecodeError, Reader, Writer};
use super::{Actor, Dot, Dots};
use crate::ids::RangeId;
use crate::stable_hash::stable_hash;

const VERSION: u8 = 1;

/// Maximum size of a context accepted from a client.
pub const CONTEXT_MAX_BYTES: usize = 64 << 10;

const CHECKSUM_BYTES: usize = 4;
const SHORT_HASH_BYTES: usize = 4;
const KEY_HASH_BYTES: usize = 8;
/// Enough for the dots of the log and three nodes.
const TYPICAL_BODY_BYTES: usize = 112;

/// Which dots of a key a reader has seen. Opaque to clients, who send it back with their
/// next write of that key; as text it is hexadecimal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Context(#[serde(with = "crate::hex")] pub Bytes);

/// Identifies the key that a context belongs to. Different clusters and keyspaces must have different bytes;
/// a restored keyspace counts as a different one.
#[derive(Clone, Copy, Debug)]
pub struct Binding<'a> {
    /// The cluster's identity.
    pub cluster: &'a [u8],
    /// The keyspace's identity and incarnation.
    pub keyspace: &'a [u8],
    /// The key that was read.
    pub key: &'a [u8],
}

/// Where a context was issued, and what its reader was shown. Contexts issued before cluster
/// version 9 do not record it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ContextSource {
    /// The range that issued the context. Its dots are valid there and in that range's successors.
    pub range: RangeId,
    /// The dot of one value that the reader was shown; `None` if the key was absent.
    pub shown: Option<Dot>,
}

/// Why a context was rejected. Nothing was stored, and a retry with the same context fails again: read the
/// key to get a new one.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ContextError {
    /// The context is shorter than its length field states.
    #[error("the context is truncated: found {found} bytes, expected {expected}")]
    Truncated {
        /// The actual length in bytes.
        found: usize,
        /// The expected length in bytes.
        expected: usize,
    },
    /// The context exceeds the size limit.
    #[error("the context is {found} bytes long; the limit is {CONTEXT_MAX_BYTES}")]
    TooLong {
        /// The actual length in bytes.
        found: usize,
    },
    /// Another version of Quorate wrote it.
    #[error("the context has version {found}, which this version of Quorate does not support")]
    Version {
        /// The context's version byte.
        found: u8,
    },
    /// The checksum does not match: the context was modified in transit.
    #[error("the context is corrupt: checksum mismatch")]
    Damaged,
    /// The context belongs to another cluster.
    #[error("the context belongs to another cluster")]
    OtherCluster,
    /// The context belongs to another keyspace, or predates a restore or recovery.
    #[error("the context belongs to another keyspace, or predates a restore or recovery")]
    OtherKeyspace,
    /// The context belongs to another key.
    #[error("the context belongs to another key")]
    OtherKey,
    /// The checksum matches, but the body is not a valid set of dots.
    #[error("failed to decode the context")]
    Malformed(#[source] DecodeError),
    /// It claims to have seen a write that was never made.
    #[error("the context is forged: it refers to write {0}, which was never made")]
    Unwritten(Dot),
}

impl Context {
    /// Encodes the dots that a reader of a key has seen. Layout: version byte, length of the rest, CRC-32 of
    /// the bytes after the checksum, short hashes of cluster, keyspace and key, dots, the source's range, and
    /// its dot if there is one.
    pub fn seal(seen: &Dots, binding: &Binding<'_>, source: ContextSource) -> Self {
        let mut body = Writer::unversioned(TYPICAL_BODY_BYTES);
        body.raw(&short_hash(binding.cluster));
        body.raw(&short_hash(binding.keyspace));
        body.raw(&stable_hash(binding.key).to_be_bytes());
        seen.encode(&mut body);
        body.number(source.range.0);
        if let Some(dot) = source.shown {
            body.dot(dot);
        }
        let body = body.finish_vec();
        let mut sealed = Writer::with_capacity(VERSION, 1 + CHECKSUM_BYTES + body.len());
        sealed.count(CHECKSUM_BYTES + body.len());
        sealed.raw(&crc32fast::hash(&body).to_be_bytes());
        sealed.raw(&body);
        Self(sealed.finish())
    }

    /// Decodes the dots that the reader had seen.
    ///
    /// # Errors
    ///
    /// [`ContextError`] unless [`Context::seal`] produced the context for this binding.
    pub fn open(&self, binding: &Binding<'_>) -> Result<Dots, ContextError> {
        let mut reader = self.unsealed()?;
        let mut field_matches = |length, expected: &[u8]| {
            let found = reader.raw("context", length).map_err(ContextError::Malformed)?;
            Ok(found == expected)
        };
        if !field_matches(SHORT_HASH_BYTES, &short_hash(binding.cluster))? {
            return Err(ContextError::OtherCluster);
        }
        if !field_matches(SHORT_HASH_BYTES, &short_hash(binding.keyspace))? {
            return Err(ContextError::OtherKeyspace);
        }
        if !field_matches(KEY_HASH_BYTES, &stable_hash(binding.key).to_be_bytes())? {
            return Err(ContextError::OtherKey);
        }
        let seen = Dots::decode(&mut reader).map_err(ContextError::Malformed)?;
        decode_source(reader).map_err(ContextError::Malformed)?;
        Ok(seen)
    }

    /// The source of a context of any keyspace and key of `cluster`. Returns `None` if the context
    /// records none, is corrupt, or belongs to another cluster.
    pub fn source(&self, cluster: &[u8]) -> Option<ContextSource> {
        let mut reader = self.unsealed().ok()?;
        if reader.raw("context", SHORT_HASH_BYTES).ok()? != short_hash(cluster)[..] {
            return None;
        }
        reader.raw("context", SHORT_HASH_BYTES + KEY_HASH_BYTES).ok()?;
        Dots::decode(&mut reader).ok()?;
        decode_source(reader).ok()?
    }

    /// Checks length, version and checksum, and returns the body.
    fn unsealed(&self) -> Result<Reader, ContextError> {
        let found = self.0.len();
        if found > CONTEXT_MAX_BYTES {
            return Err(ContextError::TooLong { found });
        }
        let truncated = |_| ContextError::Truncated { found, expected: found + 1 };
        let mut reader = Reader::new(&self.0);
        match reader.byte("context").map_err(truncated)? {
            VERSION => {}
            other => return Err(ContextError::Version { found: other }),
        }
        let length = reader.number("context").map_err(truncated)?;
        let rest = reader.rest();
        if (rest.len() as u64) < length {
            let missing = usize::try_from(length - rest.len() as u64).unwrap_or(usize::MAX);
            let expected = found.saturating_add(missing);
            return Err(ContextError::Truncated { found, expected });
        }
        let mut reader = Reader::new(&rest);
        let checksum = reader.raw("checksum", CHECKSUM_BYTES).map_err(truncated)?;
        let body = reader.rest();
        if rest.len() as u64 > length || crc32fast::hash(&body).to_be_bytes() != *checksum {
            return Err(ContextError::Damaged);
        }
        Ok(Reader::new(&body))
    }

    /// Rejects a context that contains a dot of `actor` above `last`, or a dot of a later incarnation of its
    /// disk.
    ///
    /// The coordinator knows which dots it has issued and runs this check on client contexts, because such
    /// dots would mark future writes as dead.
    ///
    /// # Errors
    ///
    /// [`ContextError::Unwritten`] with the highest such dot of the first offending actor.
    pub fn refuse_unwritten(seen: &Dots, actor: Actor, last: u64) -> Result<(), ContextError> {
        let later = |other: Actor| other.disk == actor.disk && other.start > actor.start;
        for (other, counters) in seen.actors() {
            if later(other) || (other == actor && counters.top() > last) {
                return Err(ContextError::Unwritten(Dot::new(other, counters.top())));
            }
        }
        if seen.is_closed(actor) {
            return Err(ContextError::Unwritten(Dot::new(actor, u64::MAX)));
        }
        Ok(())
    }
}

/// Decodes the bytes that follow the dots.
fn decode_source(mut reader: Reader) -> Result<Option<ContextSource>, DecodeError> {
    if reader.is_at_end() {
        return Ok(None);
    }
    let range = RangeId(reader.number("range")?);
    let shown = (!reader.is_at_end()).then(|| reader.dot()).transpose()?;
    reader.finish()?;
    Ok(Some(ContextSource { range, shown }))
}

fn short_hash(bytes: &[u8]) -> [u8; SHORT_HASH_BYTES] {
    (stable_hash(bytes) as u32).to_be_bytes()
}
