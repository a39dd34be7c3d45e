//! Replicates touches and rewrites, which change a value without replacing it.
//!
//! The cluster with the earlier copy of a pair amends it through its log, so the value keeps its identity there too.
//! A copy that misses a touch expires early. Its removal looks like a delete, and must not spread: the link asks that
//! cluster's history which it was, and copies the value again if it expired.

use bytes::Bytes;
use prost::Message;
use quorate_cluster::catalog::KeyspaceView;
use quorate_gateway::{Context, Gateway, GatewayError};
use quorate_proto::internal::Rewrite;
use quorate_proto::v1::link_step_request::expired;
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_types::causal::{Value, log_dot};
use quorate_types::{Reason, Revision, decode_key, key_at, stable_hash};
use tokio::time::Instant;

use super::execute_for_link;
use super::pairs::dot_from_wire;

/// Most touches that [`has_expired`] follows.
const TOUCHES_MAX: usize = 64;

/// The change that gives `copy` the later amendments of `other`, if that has any.
pub(super) fn missing_amendment(copy: &Value, other: &Value) -> Option<v1::ValueAmendment> {
    let (own, theirs) = (copy.amendments, other.amendments);
    let (is_touched, is_rewritten) =
        (theirs.touched > own.touched, theirs.rewritten > own.rewritten);
    (is_touched || is_rewritten).then(|| v1::ValueAmendment {
        written_at: copy.timestamp.0,
        payload_hash: stable_hash(&copy.payload),
        touched_at: theirs.touched.0,
        expires_at: other.expiry.map_or(0, |at| at.0),
        rewritten_at: theirs.rewritten.0,
        payload: is_rewritten.then(|| other.payload.clone()),
    })
}

fn user_key(keyspace: &KeyspaceView, position: &[u8]) -> Result<Bytes, GatewayError> {
    let decoded = decode_key(&keyspace.options.partitioning, &key_at(keyspace.id, position));
    Ok(decoded.ok_or_else(|| GatewayError::field("position", "is not a valid key position"))?.1)
}

/// Applies the amendments of a change. A fence first commits the values, which the link writes eventually.
pub(super) async fn amend(
    gateway: &Gateway,
    keyspace: &KeyspaceView,
    change: &v1::LinkChange,
    deadline: Instant,
) -> Result<(), GatewayError> {
    let rewrite = Rewrite { amendments: change.amendments.clone(), ..Rewrite::default() };
    let request = Request::CompareAndSet(v1::CompareAndSetRequest {
        keyspace: keyspace.name.clone(),
        key: user_key(keyspace, &change.position)?,
        expect: Some(v1::Expect { state: Some(v1::expect::State::Present(true)) }),
        value: rewrite.encode_to_vec().into(),
        consistency: Some(v1::Consistency { fence: true, ..v1::Consistency::default() }),
        ..v1::CompareAndSetRequest::default()
    });
    let context = Context { is_rewrite: true, ..Context::new(Instant::now(), deadline) };
    Box::pin(gateway.boxed().execute_through_splits(request, context)).await.map(drop)
}

/// Whether the history shows that a value stayed until it expired. If it cannot tell, the value counts as replaced,
/// because a touch must never undo a delete.
pub(super) async fn has_expired(
    gateway: &Gateway,
    keyspace: &KeyspaceView,
    value: expired::Value,
    deadline: Instant,
) -> Result<bool, GatewayError> {
    let (key, dot) = (user_key(keyspace, &value.position)?, value.dot.map(dot_from_wire));
    let is_value = |entry: &v1::KeyValue| match &entry.dot[..] {
        "" => dot == Some(log_dot(Revision(entry.revision))),
        text => dot.is_some_and(|dot| dot.to_string() == text),
    };
    let mut expiry = value.expiry;
    for _ in 0..TOUCHES_MAX {
        if expiry <= 1 || expiry > gateway.node().now().0 {
            break;
        }
        let get = Request::Get(v1::GetRequest {
            keyspace: keyspace.name.clone(),
            key: key.clone(),
            at_revision: expiry - 1,
            ..v1::GetRequest::default()
        });
        let found = match execute_for_link::<v1::GetResponse>(gateway, get, deadline).await {
            Ok(found) => found.entry.into_iter().chain(found.siblings).find(is_value),
            Err(error) => match error.reason() {
                Some(Reason::RevisionCollected | Reason::KeyTooLong) => None,
                _ => return Err(error),
            },
        };
        match found.map(|entry| entry.expires_at) {
            Some(at) if at == expiry => return Ok(true),
            // It was touched in this cluster too.
            Some(at) if at > expiry => expiry = at,
            Some(_) | None => break,
        }
    }
    Ok(false)
}
