//! Request digests, which tell a retry from a different write that reuses its request ID.
//!
//! The gateway that receives a request computes the digest once, and every forwarded copy and every part of
//! a batch carries it. It is therefore the same wherever range boundaries lie.
//!
//! A digest covers what the write does. It omits what may differ between attempts: the consistency level,
//! session and page tokens, causal contexts, and `first_tried`, which the Rust client sets anew when its
//! caller retries with a request ID alone. Lease grants and increments do include `first_tried`: forked
//! processes send them with identical content, yet each must take effect separately.
//! It also omits `expires_at`, as stored digests do.
//!
//! Ranges store digests, so the encoding must never change. CRC-32 is enough: the digest detects accidents,
//! and a client that forges a collision only loses its own write.

use quorate_proto::changes;
use quorate_proto::v1::{self, change, expect, operation, pipeline_request::Request};

use super::secret_cipher::is_sealed;

/// The digest of a write that has a request ID, which is never 0; 0 for any other request.
pub(crate) fn digest_of(request: &Request) -> u32 {
    try_digest(request).map_or(0, |digest| digest.0.finalize().max(1))
}

fn try_digest(request: &Request) -> Option<Digest> {
    let mut digest = Digest::default();
    match request {
        Request::Put(put) => {
            put.request_id?;
            digest.number(1).bytes(&put.keyspace).bytes(&put.key);
            digest.value(&put.value).number(put.ttl_ms).number(put.lease).flag(put.keep_ttl);
        }
        Request::Delete(delete) => {
            delete.request_id?;
            digest.number(2).bytes(&delete.keyspace).bytes(&delete.key);
            digest.number(delete.if_revision).number(delete.prefix.into());
        }
        Request::CompareAndSet(cas) => {
            cas.request_id?;
            digest.number(3).bytes(&cas.keyspace).bytes(&cas.key);
            digest.value(&cas.value).number(cas.ttl_ms).number(cas.lease);
            digest.expectation(cas.expect.as_ref()).flag(cas.keep_ttl);
        }
        Request::Touch(touch) => {
            touch.request_id?;
            digest.number(9).bytes(&touch.keyspace).bytes(&touch.key).number(touch.ttl_ms);
        }
        Request::Batch(batch) => {
            batch.request_id?;
            digest.number(4).bytes(&batch.keyspace);
            digest.operations(&batch.operations);
        }
        Request::Txn(txn) => {
            txn.request_id?;
            digest.number(5).bytes(&txn.keyspace).count(txn.compare.len());
            for compare in &txn.compare {
                digest.bytes(&compare.key).expectation(compare.expect.as_ref());
            }
            digest.operations(&txn.then).operations(&txn.otherwise);
        }
        Request::Update(update) => {
            let id = update.request_id?;
            digest.number(6).bytes(&update.keyspace).bytes(&update.key);
            digest.change(update.change.as_ref());
            if changes::increments(update.change.as_ref()) {
                digest.number(id.first_tried);
            }
            if update.ttl_ms > 0 {
                digest.number(update.ttl_ms);
            }
        }
        Request::LeaseGrant(grant) => {
            let id = grant.request_id?;
            digest.number(7).bytes(&grant.keyspace).number(grant.id);
            digest.number(grant.ttl_ms).number(id.first_tried);
        }
        Request::LeaseRevoke(revoke) => {
            revoke.request_id?;
            digest.number(8).bytes(&revoke.keyspace).number(revoke.id);
        }
        Request::Get(_)
        | Request::Scan(_)
        | Request::Query(_)
        | Request::Aggregate(_)
        | Request::History(_)
        | Request::Outcome(_)
        | Request::AwaitConverged(_)
        | Request::LeaseKeepAlive(_)
        | Request::LeaseShow(_) => return None,
    }
    Some(digest)
}

/// Hashes fields unambiguously: each variant starts with a tag, each string and list with its length.
#[derive(Default)]
struct Digest(crc32fast::Hasher);

impl Digest {
    fn number(&mut self, number: u64) -> &mut Self {
        self.0.update(&number.to_be_bytes());
        self
    }

    /// Adds a last field that stored digests may lack. Unset, it leaves the digest unchanged.
    fn flag(&mut self, is_set: bool) -> &mut Self {
        if is_set { self.number(1) } else { self }
    }

    fn count(&mut self, count: usize) -> &mut Self {
        self.number(count as u64)
    }

    fn bytes(&mut self, bytes: &impl AsRef<[u8]>) -> &mut Self {
        self.count(bytes.as_ref().len()).0.update(bytes.as_ref());
        self
    }

    /// Covers only the length of a secret: its ciphertext differs between attempts, and a checksum of its
    /// plain value would let a reader of the log test guesses.
    fn value(&mut self, value: &[u8]) -> &mut Self {
        if is_sealed(value) { self.count(value.len()) } else { self.bytes(&value) }
    }

    fn expectation(&mut self, expect: Option<&v1::Expect>) -> &mut Self {
        match expect.and_then(|expect| expect.state.as_ref()) {
            None => self.number(0),
            Some(expect::State::Revision(revision)) => self.number(1).number(*revision),
            Some(expect::State::Value(value)) => self.number(2).bytes(value),
            Some(expect::State::Absent(_)) => self.number(3),
            Some(expect::State::Present(_)) => self.number(4),
        }
    }

    fn operations(&mut self, operations: &[v1::Operation]) -> &mut Self {
        self.count(operations.len());
        for operation in operations {
            match &operation.operation {
                None => self.number(0),
                Some(operation::Operation::Put(put)) => {
                    self.number(1).bytes(&put.key).value(&put.value);
                    self.number(put.ttl_ms).number(put.lease)
                }
                Some(operation::Operation::Delete(delete)) => self.number(2).bytes(&delete.key),
                Some(operation::Operation::Get(get)) => self.number(3).bytes(&get.key),
            };
        }
        self
    }

    /// The protobuf decoder's recursion limit bounds the depth.
    fn change(&mut self, change: Option<&v1::Change>) -> &mut Self {
        match change.and_then(|change| change.change.as_ref()) {
            None => self.number(0),
            Some(change::Change::Put(value)) => self.number(1).bytes(value),
            Some(change::Change::PutLatest(value)) => self.number(2).bytes(value),
            Some(change::Change::Delete(_)) => self.number(3),
            Some(change::Change::Increment(by)) => self.number(4).number(by.cast_unsigned()),
            Some(change::Change::Add(added)) => self.number(5).elements(added),
            Some(change::Change::Remove(removed)) => self.number(6).elements(removed),
            Some(change::Change::Fields(map)) => {
                self.number(7).count(map.fields.len());
                for field in &map.fields {
                    self.bytes(&field.name).change(field.change.as_ref());
                }
                self
            }
        }
    }

    fn elements(&mut self, list: &change::Elements) -> &mut Self {
        self.count(list.elements.len());
        for element in &list.elements {
            self.bytes(element);
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_is_stable() {
        let put = v1::PutRequest {
            keyspace: "default".to_owned(),
            key: "key".into(),
            value: "value".into(),
            ttl_ms: 5,
            lease: 6,
            request_id: Some(v1::RequestId::default()),
            ..v1::PutRequest::default()
        };
        assert_eq!(digest_of(&Request::Put(put)), 155_243_728);
    }
}
