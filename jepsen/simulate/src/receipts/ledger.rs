//! Records every write of a run in true time, with the values that it can have seen.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_proto::v1::operation::Operation;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_types::{KeyInterval, NodeId, RangeId};
use tokio::time::Instant;

use super::Exchange;
use crate::node::node_index;
use crate::request::{PROBE_KEY, encode_key};
use crate::situations::Situation;
use crate::world::World;

/// The writes and scans of all keyspaces, by name.
#[derive(Default)]
pub(crate) struct Ledger(pub(super) BTreeMap<String, KeyspaceLedger>);

#[derive(Default)]
pub(super) struct KeyspaceLedger {
    /// By key, the writes that took effect or may have.
    pub(super) writes: BTreeMap<Bytes, Vec<RecordedWrite>>,
    /// The start time and revision of each linearizable scan of the whole keyspace.
    pub(super) scans: Vec<(Instant, u64)>,
    /// The keys of the writes, in order of completion.
    written_keys: Vec<Bytes>,
    /// By session token, the ranges that the session has used.
    sessions: BTreeMap<Bytes, Visits>,
}

/// By range: its keys, or `None` for all keys, and the time of a session's last response from it.
type Visits = BTreeMap<u64, (Option<KeyInterval>, Instant)>;

/// One attempt of a put or delete of one key.
#[derive(Clone)]
pub(super) struct RecordedWrite {
    /// `None` for a delete.
    pub(super) value: Option<Bytes>,
    /// Whether the value has a TTL or a lease.
    pub(super) expires: bool,
    /// The index of the node that received the request.
    pub(super) node: usize,
    pub(super) started: Instant,
    /// `None` if the outcome is unknown.
    pub(super) acknowledged: Option<Instant>,
    /// The revision, if the write replaced all committed values.
    pub(super) revision: Option<u64>,
    /// Whether its receipt said that the log has it.
    pub(super) is_committed: bool,
    /// Whether a delete reported that the key existed.
    pub(super) has_deleted: bool,
    /// The client ID and sequence number, which all attempts share.
    id: Option<(u64, u64)>,
    sight: Sight,
}

/// An upper bound on the values that a write has seen.
#[derive(Clone)]
enum Sight {
    Nothing,
    /// For each node, the values that clients sent to it up to this time.
    Until(Vec<Instant>),
    /// The write may have been applied at any later time.
    Anything,
}

impl RecordedWrite {
    /// Whether both are attempts of the same write.
    pub(super) fn is_same_write(&self, other: &RecordedWrite) -> bool {
        std::ptr::eq(self, other)
            || self.id.is_some() && self.id == other.id && self.value == other.value
    }

    /// Limits what an unanswered attempt can have seen to the writes that began before `other` was acknowledged.
    fn limit_sight(&mut self, other: &RecordedWrite, nodes: usize) {
        if let (Sight::Anything, Some(at), true) =
            (&self.sight, other.acknowledged, self.is_same_write(other))
        {
            self.sight = Sight::Until(vec![at; nodes]);
        }
    }

    pub(super) fn may_have_seen(&self, other: &RecordedWrite) -> bool {
        !self.is_same_write(other)
            && match &self.sight {
                Sight::Nothing => false,
                Sight::Until(horizon) => other.started <= horizon[other.node],
                Sight::Anything => true,
            }
    }
}

impl Ledger {
    /// The key that was written `writes_ago` writes before the latest, or else the first.
    pub(crate) fn recent_key(&self, keyspace: &str, writes_ago: usize) -> Option<Bytes> {
        let keys = &self.0.get(keyspace)?.written_keys;
        keys.get(keys.len().saturating_sub(writes_ago + 1)).cloned()
    }
}

/// The operations of a request that were executed, or may have been.
fn operations(exchange: &Exchange<'_>) -> Vec<Operation> {
    let put = |key: &Bytes, value: &Bytes, ttl_ms, lease| {
        vec![Operation::Put(v1::operation::Put {
            key: key.clone(),
            value: value.clone(),
            ttl_ms,
            lease,
        })]
    };
    let listed = |list: &[v1::Operation]| -> Vec<Operation> {
        list.iter().filter_map(|it| it.operation.clone()).collect()
    };
    match (exchange.request, exchange.result) {
        (_, Err(failure)) if !failure.may_have_effect => Vec::new(),
        (_, Ok(Response::CompareAndSet(done))) if !done.succeeded => Vec::new(),
        (Request::Put(it), _) => put(&it.key, &it.value, it.ttl_ms, it.lease),
        (Request::CompareAndSet(it), _) => put(&it.key, &it.value, it.ttl_ms, it.lease),
        (Request::Delete(it), _) if !it.prefix => {
            vec![Operation::Delete(v1::operation::Delete { key: it.key.clone() })]
        }
        (Request::Txn(it), Ok(Response::Txn(done))) if done.succeeded => listed(&it.then),
        (Request::Txn(it), Ok(_)) => listed(&it.otherwise),
        (Request::Txn(it), Err(_)) => [listed(&it.then), listed(&it.otherwise)].concat(),
        (Request::Batch(it), _) => listed(&it.operations),
        _ => Vec::new(),
    }
}

impl World {
    pub(super) fn record_exchange(
        &self,
        exchange: &Exchange<'_>,
        keyspace: &str,
        consistency: &v1::Consistency,
    ) {
        let mut ledger = self.ledger.lock();
        let ledger = ledger.0.entry(keyspace.to_owned()).or_default();
        let visits = ledger.sessions.get(&consistency.session_token).cloned().unwrap_or_default();
        let receipt = exchange.receipt();
        for (at, operation) in operations(exchange).into_iter().enumerate() {
            // Each operation of a batch has its own result.
            let result = if let Ok(Response::Batch(done)) = exchange.result {
                done.results.get(at)
            } else {
                None
            };
            let receipt = receipt.filter(|_| result.is_none_or(|it| it.error.is_none()));
            let (key, value, expires) = match operation {
                Operation::Put(put) => (put.key, Some(put.value), put.ttl_ms > 0 || put.lease > 0),
                Operation::Delete(delete) => (delete.key, None, false),
                Operation::Get(_) => continue,
            };
            if key == encode_key(PROBE_KEY) {
                continue;
            }
            self.reach(receipt.map_or(Situation::OutcomeUnknown, |_| Situation::WriteAcknowledged));
            let mut write = RecordedWrite {
                value,
                expires,
                node: exchange.node,
                started: exchange.first_started(),
                acknowledged: receipt.map(|_| Instant::now()),
                revision: receipt
                    .filter(|it| it.level.is_some_and(|it| it.level() == v1::Level::Linearizable))
                    .filter(|_| exchange.dot().is_none())
                    .filter(
                        |_| !matches!(exchange.request, Request::Put(it) if it.context.is_some()),
                    )
                    .map(|it| result.map_or(it.revision, |result| result.revision))
                    .filter(|it| *it > 0),
                is_committed: receipt.is_some_and(|it| !it.tentative && result.is_none()),
                id: exchange.request_id().map(|it| (it.client, it.sequence)),
                has_deleted: matches!(exchange.result, Ok(Response::Delete(it)) if it.deleted > 0),
                sight: self.sight(exchange, self.last_visit(&visits, keyspace, &key)),
            };
            ledger.written_keys.push(key.clone());
            let writes = ledger.writes.entry(key).or_default();
            for earlier in &mut *writes {
                earlier.limit_sight(&write, self.len());
                write.limit_sight(earlier, self.len());
            }
            writes.push(write);
        }
        if let Some(receipt) = receipt.filter(|it| !it.session_token.is_empty()) {
            let keys = self.visited_keys(exchange, receipt);
            let range = keys.as_ref().map_or(0, |_| receipt.range);
            // Different sessions can arrive at the same token.
            let known = ledger.sessions.entry(receipt.session_token.clone()).or_default();
            for (range, (keys, at)) in visits.into_iter().chain([(range, (keys, Instant::now()))]) {
                let visit = known.entry(range).or_insert((keys, at));
                visit.1 = visit.1.max(at);
            }
        }
        if let (Request::Scan(scan), Ok(Response::Scan(page))) = (exchange.request, exchange.result)
            && [&scan.prefix, &scan.start, &scan.end, &scan.page_token]
                .iter()
                .all(|it| it.is_empty())
            && consistency.rungs.iter().all(|it| it.level() == v1::Level::Linearizable)
            && scan.at_revision == 0
            && page.at_revision > 0
        {
            ledger.scans.push((exchange.started, page.at_revision));
        }
    }

    /// The keys of the range that served a single-key request; `None` for other requests.
    fn visited_keys(&self, exchange: &Exchange<'_>, receipt: &v1::Receipt) -> Option<KeyInterval> {
        let catalog = self.process(node_index(NodeId(receipt.node)))?.raft.catalog();
        let (_, range) = catalog.range(RangeId(receipt.range))?;
        matches!(exchange.request, Request::Get(_) | Request::Put(_) | Request::Delete(_))
            .then(|| range.interval.clone())
    }

    /// When a session last got a response from a range that contained `key`.
    fn last_visit(&self, visits: &Visits, keyspace: &str, key: &[u8]) -> Option<Instant> {
        visits.first_key_value()?;
        let catalog = self.any_process().map(|it| it.raft.catalog()).unwrap_or_default();
        let encoded = catalog.keyspace(keyspace).map(|it| it.route(key).1);
        let relevant = visits.values().filter(|(keys, _)| {
            keys.as_ref().zip(encoded.as_ref()).is_none_or(|(keys, key)| keys.contains(key))
        });
        relevant.map(|(_, at)| *at).max()
    }

    fn sight(&self, exchange: &Exchange<'_>, last_visit: Option<Instant>) -> Sight {
        let Some(receipt) = exchange.receipt() else {
            return Sight::Anything;
        };
        let (context, request_id) = match (exchange.request, exchange.dot()) {
            (Request::Put(it), dot) if dot.is_some() || it.context.is_some() => {
                (&it.context, it.request_id)
            }
            (Request::Delete(it), dot) if dot.is_some() || it.context.is_some() => {
                (&it.context, it.request_id)
            }
            _ => return Sight::Until(vec![Instant::now(); self.len()]),
        };
        match context {
            Some(context) if context.is_empty() => Sight::Nothing,
            Some(_) => Sight::Until(vec![exchange.started; self.len()]),
            // The gateway may have sent it to a second coordinator.
            None if request_id.is_none() => Sight::Anything,
            None => {
                let horizon = self.truth.lock().horizon(node_index(NodeId(receipt.node)));
                let with_session = |at: Instant| last_visit.map_or(at, |visit| at.max(visit));
                Sight::Until(horizon.into_iter().map(with_session).collect())
            }
        }
    }
}
