//! Tests what entries that exceed their budget read, return and write.

#![allow(clippy::unwrap_used)]

use std::ops::ControlFlow;

use quorate_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use quorate_proto::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use quorate_proto::etcd::etcdserverpb::{self as etcd, request_op::Request, response_op::Response};
use quorate_proto::internal::command::Operation;
use quorate_proto::internal::{
    Command, EtcdCommand, EtcdLimits, RangeOptions, Transaction, TransactionOperation, Write,
    etcd_command, transaction_operation,
};
use quorate_proto::v1::{Compare, Expect, expect::State};
use quorate_storage::engine::{EngineError, Version};
use quorate_types::{Author, Revision};

use super::*;
use crate::machine::etcd::{ETCD_LIMITS, EtcdLimit, EtcdRefusal};
use crate::machine::plain_store::PlainStore;
use crate::machine::{ApplyOutcome, Machine, Store};

const VALUE_BYTES: usize = 1_000_000;
const ETCD_ROWS: usize = 10;

/// A store that counts the rows that are read.
#[derive(Default)]
struct CountingStore {
    keys: PlainStore,
    reads: usize,
}

impl Store for CountingStore {
    fn get(&mut self, key: &[u8]) -> Result<Option<Version>, EngineError> {
        self.reads += 1;
        self.keys.get(key)
    }
    fn keys(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<Vec<Bytes>, EngineError> {
        self.keys.keys(from, to, limit)
    }
    fn scan(
        &mut self,
        start: &Bytes,
        end: &Bytes,
        at: Option<Revision>,
        visit: &mut dyn FnMut(Bytes, Version) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        self.keys.scan(start, end, at, &mut |key, version| {
            self.reads += 1;
            visit(key, version)
        })
    }
    fn stored_bytes(&mut self) -> Result<u64, EngineError> {
        self.keys.stored_bytes()
    }
    fn term(&self) -> u64 {
        1
    }
    fn set_author(&mut self, _: Author) {}
    fn put(&mut self, key: Bytes, version: Version) {
        self.keys.put(key, version);
    }
    fn delete(&mut self, key: Bytes, revision: Revision) {
        self.keys.delete(key, revision);
    }
    fn collect_below(&mut self, _: Revision) {}
    fn keep_history(&mut self, _: bool) {}
}

/// A leader and a follower that apply the same entries.
#[derive(Default)]
struct Replicas {
    machines: [Machine; 2],
    stores: [CountingStore; 2],
    sequence: u64,
}

impl Replicas {
    /// Applies an entry to both, checks that their states are equal, and returns the leader's outcome.
    fn apply(&mut self, operation: Operation) -> ApplyOutcome {
        self.sequence += 1;
        let command = Command {
            client: 1,
            sequence: self.sequence,
            operation: Some(operation),
            ..Command::default()
        };
        let [leader, _] = [(0, Results::Wanted), (1, Results::Unwanted)].map(|(at, results)| {
            self.stores[at].reads = 0;
            let applied =
                self.machines[at].apply_for(results, command.clone(), &mut self.stores[at]);
            applied.unwrap().outcome
        });
        assert!(self.machines[0] == self.machines[1]);
        assert!(self.stores[0].keys.0 == self.stores[1].keys.0);
        leader
    }

    /// Rows that the leader and the follower read for the last entry.
    fn reads(&self) -> [usize; 2] {
        self.stores.each_ref().map(|store| store.reads)
    }

    fn has(&self, key: &str) -> bool {
        self.stores[0].keys.0.contains_key(key.as_bytes())
    }

    /// Replicas of an etcd keyspace with the large rows `k0` to `k9`.
    fn with_etcd_rows() -> Replicas {
        let mut replicas = Replicas::default();
        let puts = (0..ETCD_ROWS).map(|number| {
            Request::RequestPut(etcd::PutRequest {
                key: format!("k{number}").into(),
                value: vec![number as u8 % 3; VALUE_BYTES].into(),
                ..etcd::PutRequest::default()
            })
        });
        replicas.etcd(txn(puts), None).unwrap();
        replicas
    }

    fn etcd(
        &mut self,
        txn: etcd::TxnRequest,
        limits: Option<EtcdLimits>,
    ) -> Result<Vec<Response>, EtcdRefusal> {
        let outcome = self.apply(Operation::Etcd(EtcdCommand {
            prefix: "/".into(),
            request: Some(etcd_command::Request::Txn(txn)),
            compacts_fully: false,
            limits,
        }));
        let ApplyOutcome::Etcd(outcome) = outcome else {
            panic!("expected an etcd outcome");
        };
        let Some(Response::ResponseTxn(txn)) = outcome.response? else {
            panic!("not a transaction");
        };
        Ok(txn.responses.into_iter().flat_map(|it| it.response).collect())
    }
}

fn write(key: &'static str, bytes: usize) -> Write {
    Write { key: key.into(), value: vec![7; bytes].into(), ..Write::default() }
}

fn txn(requests: impl IntoIterator<Item = Request>) -> etcd::TxnRequest {
    let operation = |request| etcd::RequestOp { request: Some(request) };
    etcd::TxnRequest {
        success: requests.into_iter().map(operation).collect(),
        ..etcd::TxnRequest::default()
    }
}

fn all_rows() -> etcd::RangeRequest {
    etcd::RangeRequest { key: "k".into(), range_end: "l".into(), ..etcd::RangeRequest::default() }
}

/// A transaction with `copies` range requests, followed by a put of `written`.
fn ranges_and_put(range: etcd::RangeRequest, copies: usize) -> etcd::TxnRequest {
    let put = Request::RequestPut(etcd::PutRequest {
        key: "written".into(),
        ..etcd::PutRequest::default()
    });
    txn(vec![Request::RequestRange(range); copies].into_iter().chain([put]))
}

fn delete_all(prev_kv: bool) -> Request {
    Request::RequestDeleteRange(etcd::DeleteRangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        prev_kv,
    })
}

fn over_limit(limit: EtcdLimit, limit_bytes: u64, is_applied: bool) -> Option<EtcdRefusal> {
    Some(EtcdRefusal::OverLimit { limit, limit_bytes, is_applied })
}

#[test]
fn a_transaction_reads_each_key_a_few_times_and_writes_whatever_it_omits() {
    let mut replicas = Replicas::default();
    replicas.apply(Operation::Put(write("large", VALUE_BYTES)));
    replicas.apply(Operation::Options(RangeOptions {
        quota: u64::MAX,
        window: 10,
        ..RangeOptions::default()
    }));
    let operation = |operation| TransactionOperation { operation: Some(operation) };
    let mut then = vec![operation(transaction_operation::Operation::Get("large".into())); 9_999];
    then.push(operation(transaction_operation::Operation::Put(write("written", 1))));
    let state = Some(State::Present(true));
    let compare = Compare { key: "large".into(), expect: Some(Expect { state }) };
    let outcome = replicas.apply(Operation::Transaction(Transaction {
        compare: vec![compare; 10_000],
        then,
        otherwise: Vec::new(),
    }));
    let ApplyOutcome::Transacted { succeeded, results } = outcome else {
        panic!("not a transaction");
    };
    let fitting = RESPONSE_MAX_BYTES / VALUE_BYTES;
    assert!(succeeded && replicas.has("written"));
    assert!(results[..fitting].iter().all(|result| result.found));
    assert!(results[fitting..9_999].iter().all(|result| result.is_omitted));
    // The compares and the quota of the put each read twice; only the leader reads for the gets.
    assert_eq!(replicas.reads(), [5, 4]);
}

#[test]
fn an_etcd_entry_without_limits_is_applied_and_loses_only_its_response() {
    let mut replicas = Replicas::with_etcd_rows();
    let refusal = replicas.etcd(ranges_and_put(all_rows(), 127), None).err();
    assert_eq!(refusal, over_limit(EtcdLimit::Response, ETCD_LIMITS.response_bytes, true));
    assert!(replicas.has("/written"));
    assert_eq!(replicas.reads(), [68 + 1, 1]);
}

#[test]
fn an_etcd_entry_that_exceeds_its_limits_changes_nothing() {
    let mut replicas = Replicas::with_etcd_rows();
    let limits = Some(ETCD_LIMITS);
    let too_much_read = over_limit(EtcdLimit::Read, ETCD_LIMITS.read_bytes, false);
    let refusal = replicas.etcd(ranges_and_put(all_rows(), 127), limits).err();
    assert_eq!(refusal, over_limit(EtcdLimit::Response, ETCD_LIMITS.response_bytes, false));

    let counting = etcd::RangeRequest { count_only: true, ..all_rows() };
    let refusal = replicas.etcd(ranges_and_put(counting, 127), limits).err();
    assert_eq!((refusal, replicas.reads()), (too_much_read.clone(), [269; 2]));

    let compares = (1..=128).map(|number| etcd::Compare {
        key: "k".into(),
        range_end: "l".into(),
        result: CompareResult::Greater.into(),
        target: CompareTarget::Version.into(),
        target_union: Some(TargetUnion::Version(-number)),
    });
    let comparing =
        etcd::TxnRequest { compare: compares.collect(), ..ranges_and_put(all_rows(), 0) };
    assert_eq!(replicas.etcd(comparing.clone(), limits).err(), too_much_read);
    assert!(!replicas.has("/written"));
    // Without limits its compares decide as in earlier versions.
    let refusal = replicas.etcd(comparing, None).err();
    assert_eq!(refusal, over_limit(EtcdLimit::Read, ETCD_LIMITS.read_bytes, true));
    assert!(replicas.has("/written"));
}

#[test]
fn previous_and_copied_values_count_as_response() {
    let mut replicas = Replicas::with_etcd_rows();
    let response_bytes = 3 * VALUE_BYTES as u64;
    let limits = Some(EtcdLimits { response_bytes, ..ETCD_LIMITS });
    let puts = |prev_kv: bool| {
        txn((0..ETCD_ROWS).map(|number| {
            Request::RequestPut(etcd::PutRequest {
                key: format!("k{number}").into(),
                prev_kv,
                ignore_value: !prev_kv,
                ..etcd::PutRequest::default()
            })
        }))
    };
    let before = replicas.stores[0].keys.0.clone();
    for change in [puts(true), puts(false), txn([delete_all(true)])] {
        let refusal = replicas.etcd(change, limits).err();
        assert_eq!(refusal, over_limit(EtcdLimit::Response, response_bytes, false));
    }
    assert!(replicas.stores[0].keys.0 == before);
}

#[test]
fn overlapping_deletes_read_each_row_once_and_have_no_limit() {
    let mut replicas = Replicas::with_etcd_rows();
    let limits = Some(EtcdLimits::default());
    let responses = replicas.etcd(txn(vec![delete_all(false); 128]), limits);
    let deleted = responses.unwrap().into_iter().map(|response| match response {
        Response::ResponseDeleteRange(delete) => delete.deleted,
        _ => -1,
    });
    assert_eq!(deleted.collect::<Vec<_>>(), [&[10][..], &[0; 127]].concat());
    assert_eq!(replicas.reads(), [ETCD_ROWS; 2]);
    assert!(!replicas.has("/k0"));
}

#[test]
fn a_sorted_range_holds_no_more_than_twice_its_limit() {
    let mut replicas = Replicas::with_etcd_rows();
    let limits = Some(EtcdLimits { response_bytes: 4 * VALUE_BYTES as u64, ..ETCD_LIMITS });
    let greatest = Request::RequestRange(etcd::RangeRequest {
        limit: 2,
        sort_order: SortOrder::Descend.into(),
        sort_target: SortTarget::Value.into(),
        ..all_rows()
    });
    let responses = replicas.etcd(txn([greatest]), limits).unwrap();
    let [Response::ResponseRange(range)] = &responses[..] else {
        panic!("not a range");
    };
    let keys: Vec<&[u8]> = range.kvs.iter().map(|row| &row.key[..]).collect();
    assert_eq!(keys, [b"k2", b"k5"]);
    assert_eq!((range.count, range.more), (10, true));
}
