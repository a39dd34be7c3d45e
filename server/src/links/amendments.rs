//! Replicates touches and rewrites, which change a value without replacing it.
//!
//! The cluster with the earlier copy of a pair amends it through its log, so the value keeps its identity there too.
//! A copy that misses a touch expires early. Its removal looks like a delete, and must not spread: the link asks that
//! cluster's history which it was, and copies the value again unless it was a delete. `retention` keeps that history.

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

/// The key at a position.
pub(super) fn user_key(keyspace: &KeyspaceView, position: &[u8]) -> Result<Bytes, GatewayError> {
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

/// What the history shows about a value that is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    /// It stayed until it expired.
    Expired,
    /// It was gone before its expiry.
    Replaced,
    /// The history does not reach back far enough.
    Unknown,
}

/// Finds out what has become of a value.
pub(super) async fn fate_of(
    gateway: &Gateway,
    keyspace: &KeyspaceView,
    value: expired::Value,
    deadline: Instant,
) -> Result<Fate, GatewayError> {
    let (key, dot) = (user_key(keyspace, &value.position)?, value.dot.map(dot_from_wire));
    let is_value = |entry: &v1::KeyValue| match &entry.dot[..] {
        "" => dot == Some(log_dot(Revision(entry.revision))),
        text => dot.is_some_and(|dot| dot.to_string() == text),
    };
    let mut search = Search::new(value.expiry, gateway.node().now().0);
    loop {
        let Some(at_revision) = search.next_revision() else { return Ok(Fate::Replaced) };
        let get = Request::Get(v1::GetRequest {
            keyspace: keyspace.name.clone(),
            key: key.clone(),
            at_revision,
            ..v1::GetRequest::default()
        });
        let found = match execute_for_link::<v1::GetResponse>(gateway, get, deadline).await {
            Ok(found) => found.entry.into_iter().chain(found.siblings).find(is_value),
            Err(error) => {
                return match error.reason() {
                    Some(Reason::RevisionCollected | Reason::KeyTooLong) => Ok(Fate::Unknown),
                    _ => Err(error),
                };
            }
        };
        if let Some(fate) = search.record(at_revision, found.map(|entry| entry.expires_at)) {
            return Ok(fate);
        }
    }
}

/// Searches a value's history for its end. The value may have been touched any number of times, so reads just before
/// its last known expiry alternate with those of a binary search.
struct Search {
    /// The latest expiry that the value is known to have had.
    expiry: u64,
    /// A revision at which it is gone.
    gone_at: u64,
    is_bisecting: bool,
}

impl Search {
    const fn new(expiry: u64, gone_at: u64) -> Search {
        Search { expiry, gone_at, is_bisecting: false }
    }

    /// The revision to read next. `None`: the value was gone before its expiry.
    fn next_revision(&self) -> Option<u64> {
        let is_possible = 1 < self.expiry && self.expiry <= self.gone_at;
        let middle = self.expiry.midpoint(self.gone_at);
        is_possible.then(|| if self.is_bisecting { middle } else { self.expiry - 1 })
    }

    /// Records the value's expiry at a revision, or that it was gone. Returns its fate once that is known.
    const fn record(&mut self, revision: u64, found: Option<u64>) -> Option<Fate> {
        match found {
            Some(expiry) if expiry > revision + 1 => self.expiry = expiry,
            Some(expiry) if expiry >= self.expiry => return Some(Fate::Expired),
            None if self.is_bisecting => self.gone_at = revision,
            Some(_) | None => return Some(Fate::Replaced),
        }
        self.is_bisecting = !self.is_bisecting;
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_value_is_found_after_any_number_of_touches() {
        for touches in [0, 1, 2, 63, 64, 65, 1_000_000] {
            // A touch every 10 ticks gives the value 25 more.
            let last_expiry = touches * 10 + 25;
            for (end, expected) in [
                (last_expiry - 5, Fate::Replaced),
                (last_expiry, Fate::Expired),
                (last_expiry + 3, Fate::Expired),
            ] {
                let expiry_at = |at: u64| (at < end).then_some((at / 10).min(touches) * 10 + 25);
                let mut search = Search::new(25, 1 << 40);
                let fate = (0..100).find_map(|_| match search.next_revision() {
                    Some(at) => search.record(at, expiry_at(at)),
                    None => Some(Fate::Replaced),
                });
                assert_eq!(fate, Some(expected), "{touches} touches, gone at {end}");
            }
        }
    }
}
