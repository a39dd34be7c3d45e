//! Random transactions of etcd's API, and their meaning. Written from etcd's documentation, without the
//! state machine.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use quorate_proto::etcd::etcdserverpb::request_op::Request;
use quorate_proto::etcd::etcdserverpb::response_op::Response;
use quorate_proto::etcd::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest,
    RangeResponse, RequestOp, ResponseOp, TxnRequest, TxnResponse,
};
use quorate_proto::etcd::mvccpb::KeyValue;
use quorate_storage::disk::sim::SeededRng;

use crate::plan::one_of;

/// The prefix of the model's keys. The keyspace also has registers.
pub(super) const PREFIX: &str = "model/";
/// The keys form groups of two. Each operation of a branch writes to its own group, because etcd refuses a
/// transaction that changes a key twice.
const GROUPS: u64 = 3;

/// The model's keys at one revision.
pub(super) type Rows = BTreeMap<Bytes, KeyValue>;

/// A `key` and a `range_end`, as in etcd's requests.
#[derive(Clone, Debug)]
pub(super) struct Keys {
    pub(super) key: Bytes,
    pub(super) range_end: Bytes,
}

impl Keys {
    fn in_group(group: u64, is_single: bool, rng: &mut SeededRng) -> Keys {
        let name = |suffix| Bytes::from(format!("{PREFIX}{group}/{suffix}"));
        if is_single {
            return Keys { key: name(rng.below(2)), range_end: Bytes::new() };
        }
        Keys { key: name(0), range_end: name(2) }
    }

    /// One key, one group, or all keys of the model.
    pub(super) fn random(rng: &mut SeededRng) -> Keys {
        if rng.percent(25) {
            return Keys { key: PREFIX.into(), range_end: format!("{PREFIX}{GROUPS}").into() };
        }
        Keys::in_group(rng.below(GROUPS), rng.percent(60), rng)
    }
}

/// Whether `key` is among the keys from `start` to `range_end`.
pub(super) fn contains(start: &Bytes, range_end: &Bytes, key: &Bytes) -> bool {
    if range_end.is_empty() { key == start } else { (start..range_end).contains(&key) }
}

/// The parameters of one random transaction.
pub(super) struct TxnGenerator<'a> {
    pub(super) rng: &'a mut SeededRng,
    /// The value of its puts, which no other transaction has.
    pub(super) value: Bytes,
    /// The lease of its puts, or 0.
    pub(super) lease: i64,
    /// A revision that has been acknowledged.
    pub(super) recent: i64,
    pub(super) writes: bool,
    pub(super) serializable: bool,
}

impl TxnGenerator<'_> {
    pub(super) fn txn(&mut self) -> TxnRequest {
        let first = self.rng.below(GROUPS);
        let groups = (0..=self.rng.below(GROUPS)).map(|at| (first + at) % GROUPS);
        self.txn_on(&Vec::from_iter(groups))
    }

    fn txn_on(&mut self, groups: &[u64]) -> TxnRequest {
        let compare = (0..self.rng.below(3)).map(|_| self.compare()).collect();
        let mut branch =
            || groups.iter().map(|it| RequestOp { request: Some(self.operation(*it)) }).collect();
        TxnRequest { compare, success: branch(), failure: branch() }
    }

    fn past_revision(&mut self) -> i64 {
        (self.recent - self.rng.below(12) as i64).max(1)
    }

    fn compare(&mut self) -> Compare {
        let Keys { key, range_end } = Keys::random(self.rng);
        let (target, operand) = match self.rng.below(5) {
            0 => (CompareTarget::Version, TargetUnion::Version(self.rng.below(3) as i64)),
            1 => (CompareTarget::Create, TargetUnion::CreateRevision(self.past_revision())),
            2 => (CompareTarget::Mod, TargetUnion::ModRevision(self.past_revision())),
            3 => (CompareTarget::Lease, TargetUnion::Lease(self.lease)),
            _ => (CompareTarget::Value, TargetUnion::Value(self.value.clone())),
        };
        let result = self.rng.below(4) as i32;
        Compare { result, target: target.into(), key, range_end, target_union: Some(operand) }
    }

    fn operation(&mut self, group: u64) -> Request {
        match self.rng.below(10) {
            0..5 if self.writes => Request::RequestPut(PutRequest {
                key: Keys::in_group(group, true, self.rng).key,
                value: self.value.clone(),
                lease: self.lease,
                prev_kv: true,
                ..PutRequest::default()
            }),
            5 if self.writes => {
                let Keys { key, range_end } = Keys::in_group(group, self.rng.percent(50), self.rng);
                Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv: true })
            }
            6 if !self.serializable => Request::RequestTxn(self.txn_on(&[group])),
            _ => {
                let Keys { key, range_end } = Keys::random(self.rng);
                Request::RequestRange(RangeRequest {
                    key,
                    range_end,
                    limit: one_of(self.rng, &[0, 0, 1, 3]),
                    revision: if self.rng.percent(15) { self.past_revision() } else { 0 },
                    serializable: self.serializable,
                    ..RangeRequest::default()
                })
            }
        }
    }
}

/// The result of a transaction in the model. Its response has no headers.
pub(super) struct Evaluation {
    pub(super) response: TxnResponse,
    pub(super) rows: Rows,
    /// The oldest revision that a range has requested, if any has.
    pub(super) oldest_read: Option<i64>,
}

/// Runs a transaction on the last of `states`, which has the rows of each revision from 0 on.
pub(super) fn evaluate(txn: &TxnRequest, states: &[Rows]) -> Evaluation {
    let rows = states[states.len() - 1].clone();
    let mut result = Evaluation { response: TxnResponse::default(), rows, oldest_read: None };
    result.response = result.txn(txn, states);
    result
}

impl Evaluation {
    fn txn(&mut self, txn: &TxnRequest, states: &[Rows]) -> TxnResponse {
        // Nested compares also see the state before the outermost transaction.
        let succeeded = txn.compare.iter().all(|it| holds(it, &states[states.len() - 1]));
        let branch = if succeeded { &txn.success } else { &txn.failure };
        let requests = branch.iter().flat_map(|it| &it.request);
        let responses =
            requests.map(|it| ResponseOp { response: Some(self.operation(it, states)) });
        TxnResponse { header: None, succeeded, responses: responses.collect() }
    }

    fn operation(&mut self, request: &Request, states: &[Rows]) -> Response {
        match request {
            Request::RequestTxn(nested) => Response::ResponseTxn(self.txn(nested, states)),
            Request::RequestPut(put) => {
                let (before, revision) = (self.rows.get(&put.key), states.len() as i64);
                let row = KeyValue {
                    key: put.key.clone(),
                    create_revision: before.map_or(revision, |it| it.create_revision),
                    mod_revision: revision,
                    version: before.map_or(1, |it| it.version + 1),
                    value: put.value.clone(),
                    lease: put.lease,
                };
                let prev_kv = self.rows.insert(put.key.clone(), row);
                Response::ResponsePut(PutResponse { header: None, prev_kv })
            }
            Request::RequestDeleteRange(delete) => {
                let prev_kvs = select(&self.rows, &delete.key, &delete.range_end);
                self.rows.retain(|_, row| !prev_kvs.contains(row));
                let deleted = prev_kvs.len() as i64;
                Response::ResponseDeleteRange(DeleteRangeResponse {
                    header: None,
                    deleted,
                    prev_kvs,
                })
            }
            Request::RequestRange(range) => {
                let past = (range.revision > 0).then_some(range.revision);
                self.oldest_read = self.oldest_read.into_iter().chain(past).min();
                let rows = past.and_then(|it| states.get(it as usize)).unwrap_or(&self.rows);
                let mut kvs = select(rows, &range.key, &range.range_end);
                let count = kvs.len() as i64;
                let more = (1..count).contains(&range.limit);
                kvs.truncate(if more { range.limit } else { count } as usize);
                Response::ResponseRange(RangeResponse { header: None, kvs, more, count })
            }
        }
    }
}

fn select(rows: &Rows, key: &Bytes, range_end: &Bytes) -> Vec<KeyValue> {
    rows.values().filter(|row| contains(key, range_end, &row.key)).cloned().collect()
}

fn holds(compare: &Compare, rows: &Rows) -> bool {
    let mut rows = select(rows, &compare.key, &compare.range_end);
    if rows.is_empty() {
        if compare.target() == CompareTarget::Value {
            return false;
        }
        rows.push(KeyValue::default());
    }
    rows.iter().all(|row| {
        let order = match compare.target_union.as_ref().expect("the generator sets an operand") {
            TargetUnion::Version(version) => row.version.cmp(version),
            TargetUnion::CreateRevision(revision) => row.create_revision.cmp(revision),
            TargetUnion::ModRevision(revision) => row.mod_revision.cmp(revision),
            TargetUnion::Lease(lease) => row.lease.cmp(lease),
            TargetUnion::Value(value) => row.value.cmp(value),
        };
        match compare.result() {
            CompareResult::Equal => order.is_eq(),
            CompareResult::NotEqual => order.is_ne(),
            CompareResult::Greater => order.is_gt(),
            CompareResult::Less => order.is_lt(),
        }
    })
}

/// Removes the headers of a response and of its parts.
pub(super) fn remove_headers(txn: &mut TxnResponse) {
    txn.header = None;
    for response in txn.responses.iter_mut().flat_map(|it| &mut it.response) {
        match response {
            Response::ResponseRange(it) => it.header = None,
            Response::ResponsePut(it) => it.header = None,
            Response::ResponseDeleteRange(it) => it.header = None,
            Response::ResponseTxn(nested) => remove_headers(nested),
        }
    }
}

/// Whether a range in any branch requests a revision before `revision`.
pub(super) fn may_read_before(txn: &TxnRequest, revision: i64) -> bool {
    txn.success.iter().chain(&txn.failure).any(|operation| match &operation.request {
        Some(Request::RequestRange(range)) => (1..revision).contains(&range.revision),
        Some(Request::RequestTxn(nested)) => may_read_before(nested, revision),
        _ => false,
    })
}
