//! An etcd keyspace under leader kills, power cuts, partitions and snapshots. Each acknowledged change has a
//! unique revision, at which every replica returns it until compaction, and all replicas have the same
//! revision counter. Counts of keys are exact. Includes a planted bug that the test must detect.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::etcd::etcdserverpb::compare::{CompareTarget, TargetUnion};
use quorate_proto::etcd::etcdserverpb::response_op::Response;
use quorate_proto::etcd::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, request_op,
};
use quorate_proto::internal::etcd_command::Request;
use quorate_proto::internal::{Command, EtcdCommand, LeaseGrant, command::Operation};
use quorate_raft::Group;
use quorate_raft::machine::ApplyOutcome;
use quorate_raft::machine::etcd::{EtcdOutcome, Revisions, key_value};
use quorate_types::planted::Bug;
use quorate_types::prefix_end;
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::simulation::clients::deadline_in;
use crate::simulation::world::{RECOVERY_TIMEOUT, Settings, SharedWorld, assert_detected, run_all};

const WRITERS: u64 = 6;
const KEYS: u64 = 8;
const LEASED_KEYS: u64 = 30;
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// Minimum number of revisions that a compaction retains.
const KEPT_REVISIONS: u64 = 40;

/// Acknowledged changes by revision: the key and its new value.
#[derive(Default)]
struct Ledger {
    acknowledged: Mutex<BTreeMap<i64, (Bytes, Option<Bytes>)>>,
    stop: AtomicBool,
}

impl Ledger {
    fn last(&self) -> i64 {
        let acknowledged = self.acknowledged.lock();
        acknowledged.last_key_value().map_or(0, |(last, _)| *last)
    }

    fn acknowledge(&self, world: &SharedWorld, revision: i64, key: Bytes, value: Option<Bytes>) {
        let mut acknowledged = self.acknowledged.lock();
        if acknowledged.insert(revision, (key, value)).is_some() {
            world.report_violation(format!("revision {revision} was acknowledged twice"));
        }
        world.count_completed();
    }
}

fn key(number: u64) -> Bytes {
    Bytes::from(format!("key-{number:02}"))
}

fn prefix(world: &SharedWorld, node: usize) -> Option<Bytes> {
    world.group_of(node, "default", b"").map(|(_, key)| key)
}

/// Proposes a request on the leader. Returns `None` if the outcome is unknown.
async fn propose(world: &SharedWorld, request: Request) -> Option<EtcdOutcome> {
    let node = world.leader()?;
    let command = Command {
        operation: Some(Operation::Etcd(EtcdCommand {
            prefix: prefix(world, node)?,
            request: Some(request),
            compacts_fully: true,
            limits: Some(quorate_raft::machine::etcd::ETCD_LIMITS),
        })),
        ..Command::default()
    };
    let proposed = world.group(node)?.propose(command, deadline_in(REQUEST_TIMEOUT)).await;
    match proposed.ok()?.applied.outcome {
        ApplyOutcome::Etcd(outcome) => Some(*outcome),
        other => {
            world.report_violation(format!("unexpected outcome of a change: {other:?}"));
            None
        }
    }
}

fn put(key: Bytes, value: Bytes) -> PutRequest {
    PutRequest { key, value, ..PutRequest::default() }
}

async fn change(world: &SharedWorld, ledger: &Ledger, value: Bytes) {
    let key = key(world.random_below(KEYS));
    match world.random_below(8) {
        0 => {
            let delete = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
            let Some(outcome) = propose(world, Request::DeleteRange(delete)).await else {
                return;
            };
            if let Ok(Some(Response::ResponseDeleteRange(response))) = outcome.response
                && response.deleted > 0
            {
                ledger.acknowledge(world, outcome.revision, key, None);
            }
        }
        1 => {
            let kept = world.random_below(KEPT_REVISIONS) + KEPT_REVISIONS;
            let compact = CompactionRequest {
                revision: ledger.last() - i64::try_from(kept).unwrap(),
                physical: false,
            };
            // A repeated or too early compaction is rejected.
            propose(world, Request::Compact(compact)).await;
        }
        2 | 3 => {
            let guard = Compare {
                target: CompareTarget::Version.into(),
                key: key.clone(),
                target_union: Some(TargetUnion::Version(0)),
                ..Compare::default()
            };
            let put_request = request_op::Request::RequestPut(put(key.clone(), value.clone()));
            let txn = TxnRequest {
                compare: vec![guard],
                success: vec![RequestOp { request: Some(put_request) }],
                failure: Vec::new(),
            };
            let Some(outcome) = propose(world, Request::Txn(txn)).await else {
                return;
            };
            if let Ok(Some(Response::ResponseTxn(response))) = outcome.response
                && response.succeeded
            {
                ledger.acknowledge(world, outcome.revision, key, Some(value));
            }
        }
        _ => {
            let request = Request::Put(put(key.clone(), value.clone()));
            if let Some(outcome) = propose(world, request).await {
                ledger.acknowledge(world, outcome.revision, key, Some(value));
            }
        }
    }
}

/// Checks that a linearizable read on a random node sees every revision acknowledged before it.
async fn check_read(world: &SharedWorld, ledger: &Ledger) {
    let acknowledged = ledger.last();
    let Some(group) = world.group(world.any_node()) else {
        return;
    };
    if group.read_barrier(deadline_in(REQUEST_TIMEOUT)).await.is_ok() {
        let seen = group.etcd(Revisions::current);
        if seen < acknowledged {
            world.report_violation(format!(
                "read revision {seen} after {acknowledged} was acknowledged"
            ));
        }
        world.count_completed();
    }
}

async fn write(world: SharedWorld, ledger: Arc<Ledger>, writer: u64) {
    let mut number = 0;
    while !ledger.stop.load(Ordering::Relaxed) {
        number += 1;
        change(&world, &ledger, Bytes::from(format!("{writer}-{number}"))).await;
        check_read(&world, &ledger).await;
        tokio::time::sleep(Duration::from_millis(1 + world.random_below(20))).await;
    }
}

/// Puts a key that soon expires with its lease.
async fn put_leased(world: &SharedWorld, id: u64) -> Option<EtcdOutcome> {
    let grant = LeaseGrant { id, ttl: 200_000, owner: 0 };
    let command = Command { operation: Some(Operation::LeaseGrant(grant)), ..Command::default() };
    let group = world.group(world.leader()?)?;
    group.propose(command, deadline_in(REQUEST_TIMEOUT)).await.ok()?;
    let leased =
        PutRequest { lease: id.cast_signed(), ..put(key(KEYS + id % LEASED_KEYS), Bytes::new()) };
    propose(world, Request::Put(leased)).await
}

/// Compares a count at a recent revision with reads of single keys. Returns `None` if the node cannot serve it.
fn check_count(world: &SharedWorld, node: usize) -> Option<()> {
    let (group, prefix) = (world.group(node)?, prefix(world, node)?);
    let age = world.random_below(KEPT_REVISIONS).cast_signed();
    let at = group.etcd(|it| it.to_log_revision(it.current() - age)).ok()?;
    let stored = |number| Bytes::from([&prefix[..], &key(number)[..]].concat());
    let (first, mut expected) = (world.random_below(KEYS), 0);
    for number in first..KEYS + LEASED_KEYS {
        expected += usize::from(group.table().get_at(&stored(number), at.0).ok()?.is_some());
    }
    let mut counter = group.count_keys(stored(first)..prefix_end(&prefix), at);
    let count = loop {
        if let Some(count) = counter.step().ok()? {
            break count;
        }
    };
    if count != expected {
        world.report_violation(format!("node {node} counts {count} keys at {at}, not {expected}"));
    }
    Some(())
}

async fn count_keys(world: SharedWorld, ledger: Arc<Ledger>) {
    let mut lease = 0;
    while !ledger.stop.load(Ordering::Relaxed) {
        lease += 1;
        put_leased(&world, lease).await;
        for node in world.all() {
            check_count(&world, node);
        }
        tokio::time::sleep(Duration::from_millis(30)).await;
    }
}

async fn inject_fault(world: &SharedWorld) {
    tokio::time::sleep(Duration::from_millis(300 + world.random_below(1_000))).await;
    match world.random_below(4) {
        0 => world.all().for_each(|node| world.cut_power(node)),
        1 => world.isolate(world.leader().unwrap_or_default()),
        2 => world.cut_power(world.any_node()),
        _ => world.kill(world.leader().unwrap_or_default()),
    }
    tokio::time::sleep(Duration::from_millis(world.random_below(2_000))).await;
    world.heal_all().await;
}

/// Checks a replica's final state against the acknowledged changes.
fn check_replica(world: &SharedWorld, node: usize, group: &Group, ledger: &Ledger) {
    let Some(prefix) = prefix(world, node) else {
        return world.report_violation(format!("node {node} lacks the keyspace"));
    };
    for (revision, (key, value)) in ledger.acknowledged.lock().iter() {
        let (compacted, log_revision) =
            group.etcd(|revisions| (revisions.compacted(), revisions.to_log_revision(*revision)));
        if *revision < compacted {
            continue;
        }
        let Ok(log_revision) = log_revision else {
            return world
                .report_violation(format!("revision {revision} is unknown to node {node}"));
        };
        let stored: Bytes = [&prefix[..], &key[..]].concat().into();
        let version = group.table().get_at(&stored, log_revision.0);
        let shown = version.unwrap().map(|version| key_value(key.clone(), version).unwrap());
        let actual = shown.as_ref().map(|row| (row.mod_revision, &row.value));
        let expected = value.as_ref().map(|value| (*revision, value));
        if actual != expected {
            world.report_violation(format!(
                "at revision {revision} node {node} shows {shown:?}, not {value:?}"
            ));
        }
    }
}

async fn etcd(world: SharedWorld) {
    let ledger = Arc::new(Ledger::default());
    let writers =
        (0..WRITERS).map(|writer| tokio::spawn(write(world.clone(), ledger.clone(), writer)));
    let mut writers: Vec<_> = writers.collect();
    writers.push(tokio::spawn(count_keys(world.clone(), ledger.clone())));
    for _ in 0..6 {
        inject_fault(&world).await;
    }
    ledger.stop.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await.unwrap();
    }
    world.heal_all().await;
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    // A new leader may not yet have applied the entries that its predecessor acknowledged.
    let last = loop {
        let leader = world.await_leader().await;
        let group = world.group(leader);
        if let Some(group) = group
            && let Ok(point) = group.read_barrier(deadline_in(REQUEST_TIMEOUT)).await
        {
            break point.index;
        }
        if Instant::now() > deadline {
            return world.report_violation("no leader serves reads".to_owned());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    };
    // Proposals that have timed out may still commit.
    let applied = |node| world.group(node).map_or(0, |group| group.applied().index);
    while !world.all().all(|node| applied(node) >= last && applied(node) == applied(0)) {
        if Instant::now() > deadline {
            return world.report_violation("the replicas did not reach the same index".to_owned());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let mut counters = Vec::new();
    for node in world.all() {
        let group = world.group(node).unwrap();
        counters.push(group.etcd(|revisions| (revisions.current(), revisions.compacted())));
        check_replica(&world, node, &group, &ledger);
    }
    if counters.iter().any(|count| *count != counters[0]) {
        world.report_violation(format!("revision counters differ: {counters:?}"));
    }
    if counters[0].0 < ledger.last() || ledger.last() < 50 {
        world.report_violation(format!("{} acknowledged of {counters:?}", ledger.last()));
    }
}

fn acknowledged_etcd_revisions_never_change() {
    run_all(8, &Settings::default(), etcd);
}

#[test]
#[ignore = "extended: searches for a planted bug"]
fn unpersisted_revision_counter_is_detected() {
    let settings = Settings { planted: Bug::ForgetRevisions.into(), ..Settings::default() };
    let went_back = |it: &str| it.contains("revision") && it.contains("was acknowledged");
    assert_detected(10, &settings, went_back, etcd);
}

quorate_seeds::seeded_tests!(acknowledged_etcd_revisions_never_change);
