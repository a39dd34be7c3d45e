//! Tests changes to an etcd keyspace through the state machine.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use quorate_proto::etcd::etcdserverpb::compare::{CompareTarget, TargetUnion};
use quorate_proto::etcd::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse,
    RequestOp, TxnRequest, TxnResponse, request_op,
};
use quorate_proto::internal::{
    Command, LeaseGrant, LeaseRevoke, PrefixLimits, RangeOptions, command::Operation,
};
use quorate_types::Author;

use super::*;
use crate::machine::Applied;

const PREFIX: &[u8] = b"\x00\x07";

/// All versions of all keys. `None` is a deletion.
#[derive(Default)]
struct VersionedStore {
    versions: BTreeMap<Bytes, Vec<(u64, Option<Version>)>>,
    floor: u64,
}

impl VersionedStore {
    fn at(&self, key: &[u8], at: u64) -> Option<Version> {
        let versions = self.versions.get(key)?.iter().rev();
        versions.clone().find(|(revision, _)| *revision <= at)?.1.clone()
    }
}

impl Store for VersionedStore {
    fn term(&self) -> u64 {
        1
    }
    fn get(&mut self, key: &[u8]) -> Result<Option<Version>, EngineError> {
        Ok(self.at(key, u64::MAX))
    }
    fn keys(&mut self, _: &Bytes, _: &Bytes, _: usize) -> Result<Vec<Bytes>, EngineError> {
        Ok(Vec::new())
    }
    fn scan(
        &mut self,
        start: &Bytes,
        end: &Bytes,
        at: Option<Revision>,
        visit: &mut dyn FnMut(Bytes, Version) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        let at = at.map_or(u64::MAX, |at| at.0);
        assert!(at >= self.floor);
        for key in self.versions.range(start.clone()..end.clone()).map(|(key, _)| key) {
            if let Some(version) = self.at(key, at)
                && visit(key.clone(), version).is_break()
            {
                break;
            }
        }
        Ok(())
    }
    fn stored_bytes(&mut self) -> Result<u64, EngineError> {
        Ok(0)
    }
    fn set_author(&mut self, _: Author) {}

    fn put(&mut self, key: Bytes, version: Version) {
        let versions = self.versions.entry(key).or_default();
        versions.push((version.revision, Some(version)));
    }
    fn delete(&mut self, key: Bytes, revision: Revision) {
        self.versions.entry(key).or_default().push((revision.0, None));
    }
    fn collect_below(&mut self, floor: Revision) {
        self.floor = floor.0;
    }
    fn keep_history(&mut self, _: bool) {}
}

#[derive(Default)]
struct Keyspace {
    machine: Machine,
    store: VersionedStore,
    entries: u64,
}

impl Keyspace {
    fn apply(&mut self, operation: Operation) -> Applied {
        self.entries += 1;
        let command = Command {
            proposed: self.entries * 1_000,
            operation: Some(operation),
            ..Command::default()
        };
        let applied = self.machine.apply(command, &mut self.store).unwrap();
        self.machine.validate().unwrap();
        applied
    }

    fn request(&mut self, request: Request) -> (i64, Result<Option<Response>, EtcdRefusal>) {
        let command = EtcdCommand {
            prefix: Bytes::from_static(PREFIX),
            request: Some(request),
            limits: Some(ETCD_LIMITS),
            compacts_fully: true,
        };
        match self.apply(Operation::Etcd(command)).outcome {
            ApplyOutcome::Etcd(outcome) => (outcome.revision, outcome.response),
            other => panic!("{other:?}"),
        }
    }

    fn put(&mut self, key: &'static str, value: &'static str) -> i64 {
        let (revision, response) = self.request(Request::Put(put(key, value)));
        response.unwrap();
        revision
    }

    fn txn(&mut self, txn: TxnRequest) -> TxnResponse {
        match self.request(Request::Txn(txn)).1.unwrap() {
            Some(Response::ResponseTxn(response)) => response,
            other => panic!("{other:?}"),
        }
    }

    fn range(&mut self, range: RangeRequest) -> RangeResponse {
        let mut response = self.txn(TxnRequest {
            success: vec![operation(request_op::Request::RequestRange(range))],
            ..TxnRequest::default()
        });
        match response.responses.remove(0).response {
            Some(Response::ResponseRange(range)) => range,
            other => panic!("{other:?}"),
        }
    }
}

fn put(key: &'static str, value: &'static str) -> PutRequest {
    PutRequest {
        key: Bytes::from_static(key.as_bytes()),
        value: Bytes::from_static(value.as_bytes()),
        ..PutRequest::default()
    }
}

fn operation(request: request_op::Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

fn all() -> RangeRequest {
    RangeRequest {
        key: Bytes::from_static(b"\0"),
        range_end: Bytes::from_static(b"\0"),
        ..RangeRequest::default()
    }
}

fn summarize(response: &RangeResponse) -> Vec<(String, i64, i64, i64)> {
    let show = |row: &KeyValue| {
        let key = String::from_utf8(row.key.to_vec()).unwrap();
        (key, row.create_revision, row.mod_revision, row.version)
    };
    response.kvs.iter().map(show).collect()
}

#[test]
fn the_first_revision_is_readable_after_the_empty_store_was_collected() {
    let mut keyspace = Keyspace::default();
    keyspace.apply(Operation::CollectBelow(500));
    keyspace.put("a", "1");
    assert_eq!(keyspace.store.floor, 500);
    assert_eq!(keyspace.range(RangeRequest { revision: 1, ..all() }).count, 0);
}

#[test]
fn revisions_are_gapless_and_readable_until_compacted() {
    let mut keyspace = Keyspace::default();
    assert_eq!(keyspace.put("a", "1"), 2);
    assert_eq!(keyspace.put("b", "2"), 3);
    assert_eq!(keyspace.put("a", "3"), 4);
    let nothing =
        DeleteRangeRequest { key: Bytes::from_static(b"c"), ..DeleteRangeRequest::default() };
    let (revision, _) = keyspace.request(Request::DeleteRange(nothing));
    assert_eq!(revision, 4, "a no-op does not advance the revision");
    let old = |revision| RangeRequest { revision, ..all() };
    assert_eq!(summarize(&keyspace.range(old(2))), [("a".to_owned(), 2, 2, 1)]);
    let newest = [("a".to_owned(), 2, 4, 2), ("b".to_owned(), 3, 3, 1)];
    assert_eq!(summarize(&keyspace.range(all())), newest);

    let compact = |revision| Request::Compact(CompactionRequest { revision, physical: false });
    let future = EtcdRefusal::Future { requested: 5, current: 4 };
    assert_eq!(keyspace.request(compact(5)).1, Err(future));
    assert_eq!(keyspace.request(compact(3)).1, Ok(None));
    let compacted = |asked| EtcdRefusal::Compacted { requested: asked, compacted: 3 };
    assert_eq!(keyspace.request(compact(3)).1, Err(compacted(3)));
    let at_two = TxnRequest {
        success: vec![operation(request_op::Request::RequestRange(old(2)))],
        ..TxnRequest::default()
    };
    assert_eq!(keyspace.request(Request::Txn(at_two)).1, Err(compacted(2)));
    assert_eq!(summarize(&keyspace.range(old(3))).len(), 2);
}

#[test]
fn recovery_skips_the_lost_revisions_once_and_survives_a_restart() {
    let (mut keyspace, mut stored) = (Keyspace::default(), BTreeMap::new());
    let mut restart = |keyspace: &mut Keyspace| {
        stored.extend(keyspace.machine.take_meta());
        let records = stored.clone().into_iter().filter_map(|(name, value)| Some((name, value?)));
        keyspace.machine = Machine::restore(records).unwrap();
    };
    let last = (0..300).map(|_| keyspace.put("a", "1")).last().unwrap();
    restart(&mut keyspace);
    // The lost replicas had 500,000 revisions of the log to issue etcd revisions.
    keyspace.entries += 499;
    for _ in 0..2 {
        keyspace.apply(Operation::SkipEtcdRevisions(800_000));
        restart(&mut keyspace);
    }
    assert_eq!(keyspace.machine.etcd().unwrap().compacted(), last + 500_000);
    assert_eq!(keyspace.put("b", "2"), last + 500_001);
    assert_eq!(summarize(&keyspace.range(all()))[0], ("a".to_owned(), 2, last, 300));
}

#[test]
fn transaction_reads_own_writes_but_compares_prior_state() {
    let mut keyspace = Keyspace::default();
    keyspace.put("a", "1");
    keyspace.put("b", "1");
    let inner = TxnRequest {
        // Compares see the state before the transaction, so this holds although `a` is 2 by then.
        compare: vec![Compare {
            target: CompareTarget::Value.into(),
            key: Bytes::from_static(b"a"),
            target_union: Some(TargetUnion::Value(Bytes::from_static(b"1"))),
            ..Compare::default()
        }],
        success: vec![operation(request_op::Request::RequestRange(all()))],
        failure: Vec::new(),
    };
    let delete = DeleteRangeRequest {
        key: Bytes::from_static(b"b"),
        prev_kv: true,
        ..DeleteRangeRequest::default()
    };
    let response = keyspace.txn(TxnRequest {
        success: vec![
            operation(request_op::Request::RequestPut(put("a", "2"))),
            operation(request_op::Request::RequestDeleteRange(delete)),
            operation(request_op::Request::RequestPut(put("c", "1"))),
            operation(request_op::Request::RequestTxn(inner)),
        ],
        ..TxnRequest::default()
    });
    let Some(Response::ResponseTxn(inner)) = &response.responses[3].response else {
        panic!("{response:?}");
    };
    assert!(inner.succeeded);
    let Some(Response::ResponseRange(seen)) = &inner.responses[0].response else {
        panic!("{inner:?}");
    };
    let expected = [("a".to_owned(), 2, 4, 2), ("c".to_owned(), 4, 4, 1)];
    assert_eq!(summarize(seen), expected);
    assert_eq!(response.header.unwrap().revision, 4);
    assert_eq!(summarize(&keyspace.range(all())), expected);
}

#[test]
fn rejected_change_has_no_effect() {
    let mut keyspace = Keyspace::default();
    keyspace.put("a", "1");
    let leased = PutRequest { lease: 77, ..put("b", "1") };
    let txn = TxnRequest {
        success: vec![
            operation(request_op::Request::RequestPut(put("a", "2"))),
            operation(request_op::Request::RequestPut(leased)),
        ],
        ..TxnRequest::default()
    };
    let (revision, response) = keyspace.request(Request::Txn(txn));
    assert_eq!((revision, response), (2, Err(EtcdRefusal::LeaseNotFound)));
    assert_eq!(summarize(&keyspace.range(all())), [("a".to_owned(), 2, 2, 1)]);
    let kept = PutRequest { ignore_value: true, ..put("b", "") };
    let (_, response) = keyspace.request(Request::Put(kept));
    assert_eq!(response, Err(EtcdRefusal::KeyNotFound));
}

#[test]
fn keys_only_omits_leases_unless_sorted_by_value() {
    let mut keyspace = Keyspace::default();
    let grant = LeaseGrant { id: 77, ttl: 5_000_000, owner: 0 };
    keyspace.apply(Operation::LeaseGrant(grant));
    let leased = PutRequest { lease: 77, ..put("a", "1") };
    keyspace.request(Request::Put(leased)).1.unwrap();
    for (sort_target, lease) in [(0, 0), (1, 0), (4, 77)] {
        let keys = keyspace.range(RangeRequest { keys_only: true, sort_target, ..all() });
        assert_eq!(keys.kvs[0].lease, lease);
        assert!(keys.kvs[0].value.is_empty());
    }
}

#[test]
fn missing_lease_is_reported_before_missing_key() {
    let mut keyspace = Keyspace::default();
    let both = PutRequest { lease: 77, ignore_value: true, ..put("b", "") };
    let (_, response) = keyspace.request(Request::Put(both));
    assert_eq!(response, Err(EtcdRefusal::LeaseNotFound));
}

#[test]
fn nested_transaction_has_an_empty_header() {
    let mut keyspace = Keyspace::default();
    keyspace.put("a", "1");
    let inner = request_op::Request::RequestTxn(TxnRequest::default());
    let outer =
        keyspace.txn(TxnRequest { success: vec![operation(inner)], ..TxnRequest::default() });
    assert_eq!(outer.header.unwrap().revision, 2);
    match &outer.responses[0].response {
        Some(Response::ResponseTxn(inner)) => {
            assert_eq!(inner.header.as_ref().unwrap().revision, 0);
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn lease_revoke_uses_one_revision() {
    let mut keyspace = Keyspace::default();
    let grant = LeaseGrant { id: 77, ttl: 5_000_000, owner: 0 };
    keyspace.apply(Operation::LeaseGrant(grant));
    for key in ["a", "b"] {
        let leased = PutRequest { lease: 77, ..put(key, "1") };
        keyspace.request(Request::Put(leased)).1.unwrap();
    }
    keyspace.put("c", "1");
    keyspace.apply(Operation::LeaseRevoke(LeaseRevoke { id: 77 }));
    let left = keyspace.range(all());
    assert_eq!(summarize(&left), [("c".to_owned(), 4, 4, 1)]);
    assert_eq!(left.header.unwrap().revision, 5);
}

#[test]
fn revision_counter_survives_restore() {
    let mut keyspace = Keyspace::default();
    let mut stored = BTreeMap::new();
    for round in 0..400 {
        keyspace.put("a", "1");
        if round % 150 == 149 {
            let compact = CompactionRequest {
                revision: keyspace.machine.etcd().unwrap().current() - 20,
                physical: false,
            };
            keyspace.request(Request::Compact(compact)).1.unwrap();
        }
        if round % 7 != 0 {
            continue;
        }
        for (name, value) in keyspace.machine.take_meta() {
            match value {
                Some(value) => stored.insert(name, value),
                None => stored.remove(&name),
            };
        }
        let restored = Machine::restore(stored.clone()).unwrap();
        let etcd = restored.etcd().unwrap();
        let kept = keyspace.machine.etcd().unwrap();
        assert_eq!(etcd.current(), kept.current());
        assert_eq!(etcd.compacted(), kept.compacted());
        for revision in etcd.compacted().max(1)..=etcd.current() {
            assert_eq!(
                etcd.to_log_revision(revision),
                kept.to_log_revision(revision),
                "{revision}"
            );
            let moment = etcd.to_log_revision(revision).unwrap();
            assert_eq!(etcd.to_etcd_revision(moment), revision);
        }
    }
}

#[test]
fn ranges_sort_filter_and_count() {
    use quorate_proto::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
    let mut keyspace = Keyspace::default();
    for (key, value) in [("a", "3"), ("b", "1"), ("c", "2"), ("a", "0")] {
        keyspace.put(key, value);
    }
    let keys = |response: &RangeResponse| -> Vec<String> {
        summarize(response).into_iter().map(|row| row.0).collect()
    };
    let limited = keyspace.range(RangeRequest { limit: 2, ..all() });
    assert_eq!((keys(&limited).len(), limited.more, limited.count), (2, true, 3));
    let by_value = keyspace.range(RangeRequest {
        sort_target: SortTarget::Value.into(),
        sort_order: SortOrder::Descend.into(),
        keys_only: true,
        limit: 2,
        ..all()
    });
    assert_eq!(keys(&by_value), ["c", "b"]);
    assert!(by_value.kvs.iter().all(|row| row.value.is_empty()));
    let filtered =
        keyspace.range(RangeRequest { min_mod_revision: 4, max_create_revision: 3, ..all() });
    assert_eq!((keys(&filtered), filtered.count), (vec!["a".to_owned()], 3));
    let count = keyspace.range(RangeRequest { count_only: true, ..all() });
    assert_eq!((count.kvs.len(), count.count), (0, 3));
    let inverted = keyspace.range(RangeRequest {
        key: Bytes::from_static(b"c"),
        range_end: Bytes::from_static(b"a"),
        ..RangeRequest::default()
    });
    assert_eq!(inverted.count, 0);
}

/// Sets a quota on the prefix `app/`.
fn limited(max_keys: u64, max_bytes: u64) -> Operation {
    let limits = PrefixLimits {
        prefix: [PREFIX, b"app/"].concat().into(),
        unseen: u32::try_from(PREFIX.len()).unwrap(),
        history_of: Bytes::new(),
        max_keys,
        max_bytes,
    };
    Operation::Options(RangeOptions {
        history: 1,
        window: 100,
        prefixes: vec![limits],
        ..RangeOptions::default()
    })
}

#[test]
fn prefix_quota_counts_client_visible_sizes() {
    let mut keyspace = Keyspace::default();
    keyspace.put("app/a", "12345");
    keyspace.put("b", "12345");
    keyspace.apply(limited(3, 40));
    let assert_usage = |keyspace: &Keyspace, keys: u64, bytes: u64| {
        let uses = keyspace.machine.prefix_usage();
        assert_eq!((uses[0].keys, uses[0].bytes), (keys, bytes));
    };
    assert_usage(&keyspace, 1, 10);
    let before = keyspace.put("app/b", "12345");
    let refused = |keyspace: &mut Keyspace, put: PutRequest| {
        let (revision, response) = keyspace.request(Request::Put(put));
        let Err(EtcdRefusal::PrefixFull(full)) = response else {
            panic!("{response:?}");
        };
        assert_eq!(full.prefix, "app/");
        revision
    };
    let at = refused(&mut keyspace, put("app/c", "1234567890123456"));
    assert_eq!(at, before, "a rejected put has no effect");
    assert_usage(&keyspace, 2, 20);
    keyspace.put("app/c", "123456789012345");
    refused(&mut keyspace, put("app/d", ""));
    refused(&mut keyspace, put("app/a", "123456"));
    keyspace.put("b", "as long as it likes, which is much longer than that");
    keyspace.put("app/a", "1234");
    assert_usage(&keyspace, 3, 39);
    // One key is deleted and one is added. The branch that does not run would add many.
    let many = ["app/x", "app/y", "app/z"];
    let many = many.map(|key| operation(request_op::Request::RequestPut(put(key, "1"))));
    let delete = DeleteRangeRequest { key: "app/c".into(), ..DeleteRangeRequest::default() };
    keyspace.apply(Operation::LeaseGrant(LeaseGrant { id: 7, ttl: 5, owner: 0 }));
    let leased = PutRequest { lease: 7, ..put("app/d", "1") };
    keyspace.txn(TxnRequest {
        success: vec![
            operation(request_op::Request::RequestDeleteRange(delete)),
            operation(request_op::Request::RequestPut(leased)),
        ],
        failure: many.to_vec(),
        ..TxnRequest::default()
    });
    assert_usage(&keyspace, 3, 25);
    keyspace.apply(Operation::LeaseRevoke(LeaseRevoke { id: 7 }));
    assert_usage(&keyspace, 2, 19);
    let meta = keyspace.machine.take_meta().into_iter();
    let kept = meta.filter_map(|(name, value)| Some((name, value?)));
    let restored = Machine::restore(kept).unwrap();
    assert_eq!(restored.prefix_usage(), keyspace.machine.prefix_usage());
    // Recounting from scratch gives the same result.
    keyspace.apply(Operation::Options(RangeOptions::default()));
    keyspace.apply(limited(3, 40));
    assert_usage(&keyspace, 2, 19);
}
