//! Page tokens: the position at which a scan or a prefix deletion resumes. A token is bound to the request's
//! other parameters, so a token from another scan is rejected instead of returning wrong rows.
//!
//! A token contains everything that the next page needs. Nodes keep no state for a scan.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quorate_cluster::catalog::KeyspaceView;
use quorate_proto::v1;
use quorate_types::{KeyspaceId, Revision, stable_hash};

use crate::request::errors::GatewayError;
use crate::request::opaque::{self, ClusterTag, Kind};

/// The next page's start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PageToken {
    /// A hash of the parameters that must not change between pages; see [`Fingerprint`].
    pub fingerprint: u64,
    /// The snapshot revision of all pages; zero: each page reads the latest state.
    pub at: Revision,
    /// For deletions: the next bucket. For reads: the rung of the ladder that chose the snapshot.
    pub bucket: u16,
    /// Forward: the first user key of the next page. Backward: its exclusive upper bound.
    pub key: Bytes,
}

impl PageToken {
    /// The token's bytes.
    pub fn encode(&self, kind: Kind, cluster: ClusterTag) -> Bytes {
        opaque::seal(kind, cluster, |body| {
            body.put_u64(self.fingerprint);
            body.put_u64(self.at.0);
            body.put_u16(self.bucket);
            body.put_slice(&self.key);
        })
    }

    /// Decodes a token for a request whose parameters have this fingerprint.
    ///
    /// # Errors
    ///
    /// `PAGE_TOKEN_MISMATCH`: it is corrupt, or belongs to another cluster, kind or request.
    pub fn decode(
        kind: Kind,
        cluster: ClusterTag,
        fingerprint: u64,
        sealed: &Bytes,
    ) -> Result<PageToken, GatewayError> {
        let invalid = |problem| GatewayError::PageToken { problem };
        let body = opaque::open(kind, cluster, sealed).map_err(invalid)?;
        let token = Self::decode_body(body).ok_or_else(|| invalid("malformed token"))?;
        if token.fingerprint != fingerprint {
            return Err(GatewayError::PageTokenOfOtherRequest);
        }
        Ok(token)
    }

    fn decode_body(mut body: Bytes) -> Option<PageToken> {
        Some(PageToken {
            fingerprint: body.try_get_u64().ok()?,
            at: Revision(body.try_get_u64().ok()?),
            bucket: body.try_get_u16().ok()?,
            key: body,
        })
    }
}

/// Collects the parameters of a request that a page token is bound to.
pub struct Fingerprint(BytesMut);

impl Fingerprint {
    /// Starts with the keyspace's identity, so that dropping, restoring or recovering it invalidates its tokens.
    pub fn for_keyspace(keyspace: &KeyspaceView) -> Fingerprint {
        Fingerprint::new(keyspace.id, keyspace.history_start)
    }

    fn new(keyspace: KeyspaceId, history_start: Revision) -> Fingerprint {
        let mut bytes = BytesMut::with_capacity(128);
        bytes.put_u32(keyspace.0);
        if !history_start.is_none() {
            bytes.put_u64(history_start.0);
        }
        Fingerprint(bytes)
    }

    /// Adds bytes with a length prefix, so that adjacent fields are unambiguous.
    pub fn bytes(mut self, bytes: &[u8]) -> Fingerprint {
        self.0.put_u64(bytes.len() as u64);
        self.0.put_slice(bytes);
        self
    }

    /// Adds a number or a flag.
    pub fn number(mut self, number: u64) -> Fingerprint {
        self.0.put_u64(number);
        self
    }

    /// Adds the levels of a ladder.
    pub fn levels(self, consistency: Option<&v1::Consistency>) -> Fingerprint {
        let rungs = consistency.iter().flat_map(|consistency| &consistency.rungs);
        rungs.fold(self, |all, rung| all.number(rung.level.cast_unsigned().into()))
    }

    /// The fingerprint of all that was added.
    pub fn finish(self) -> u64 {
        stable_hash(&self.0)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn tag() -> ClusterTag {
        ClusterTag::from_id(b"cluster")
    }

    fn fingerprint(start: &[u8], end: &[u8]) -> u64 {
        Fingerprint::new(KeyspaceId(3), Revision::ZERO).bytes(start).bytes(end).number(1).finish()
    }

    #[test]
    fn token_is_valid_only_for_the_same_request() {
        let token = PageToken {
            fingerprint: fingerprint(b"a", b"bc"),
            at: Revision(99),
            bucket: 0,
            key: Bytes::from_static(b"abc"),
        };
        let bytes = token.encode(Kind::Scan, tag());
        let read = PageToken::decode(Kind::Scan, tag(), fingerprint(b"a", b"bc"), &bytes).unwrap();
        assert_eq!(read, token);
        for other in [fingerprint(b"ab", b"c"), fingerprint(b"a", b"b")] {
            let error = PageToken::decode(Kind::Scan, tag(), other, &bytes).unwrap_err();
            assert_eq!(error.reason(), Some(quorate_types::Reason::PageTokenMismatch));
        }
        let wrong_kind = PageToken::decode(Kind::DeletePrefix, tag(), token.fingerprint, &bytes);
        assert!(wrong_kind.is_err());
    }
}
