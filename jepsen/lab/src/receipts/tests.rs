//! Negative controls: each kind of false receipt is detected.

use quorate_client::{Request, Response};
use quorate_proto::v1;

use super::*;

fn rung(level: v1::Level) -> v1::Rung {
    v1::Rung {
        level: level as i32,
        staleness_max_ms: 60_000,
        copies: v1::Copies::Quorum as i32,
        ..v1::Rung::default()
    }
}

fn receipt(level: v1::Rung) -> v1::Receipt {
    v1::Receipt {
        level: Some(level),
        replicas: vec![1],
        stand_ins: vec![4],
        revision: 7,
        ..v1::Receipt::default()
    }
}

/// Checks a get that returns `revision`, ten seconds after a put at revision 7.
fn violations(rungs: &[v1::Rung], claimed: &v1::Receipt, revision: u64) -> String {
    violations_after_put(&[], rungs, claimed, revision)
}

fn violations_after_put(
    put_rungs: &[v1::Rung],
    rungs: &[v1::Rung],
    claimed: &v1::Receipt,
    revision: u64,
) -> String {
    let keyspace = KeyspaceOptions { replication: 3, ..KeyspaceOptions::default() };
    let checker = ReceiptChecker::new(keyspace, Duration::ZERO);
    checker.observe(&Exchange {
        request: &Request::Put(v1::PutRequest::default()),
        rungs: put_rungs,
        response: &Response::Put(v1::PutResponse::default()),
        receipt: Some(&receipt(rung(v1::Level::Linearizable))),
        started: Instant::now(),
    });
    let entry = Some(v1::KeyValue { revision, ..v1::KeyValue::default() });
    checker.observe(&Exchange {
        request: &Request::Get(v1::GetRequest::default()),
        rungs,
        response: &Response::Get(v1::GetResponse { entry, ..v1::GetResponse::default() }),
        receipt: Some(claimed),
        started: Instant::now() + Duration::from_secs(10),
    });
    checker.report().violations.concat()
}

#[test]
fn delivered_level_must_be_the_reported_rung() {
    let ladder = [v1::Level::Linearizable, v1::Level::Stale].map(rung);
    let mut claimed = receipt(ladder[1]);
    assert!(violations(&ladder, &claimed, 7).contains("stale was delivered"));
    assert!(violations(&[], &claimed, 7).contains("stale was delivered"));
    claimed.rung = 1;
    assert!(violations(&ladder, &claimed, 7).contains("after 0 failures"));
    claimed.failed.push("no majority".to_owned());
    assert_eq!(violations(&ladder, &claimed, 7), "");
    assert!(violations(&ladder[1..], &claimed, 7).contains("no rung 1"));
}

#[test]
fn quorum_needs_distinct_eligible_nodes() {
    let mut quorum = rung(v1::Level::Eventual);
    let mut claimed = receipt(quorum);
    assert_eq!(violations(&[quorum], &claimed, 7), "");
    claimed.stand_ins = vec![1];
    assert!(violations(&[quorum], &claimed, 7).contains("needs 2 copies"));
    quorum.strict = true;
    assert!(violations(&[quorum], &receipt(quorum), 7).contains("needs 2 copies"));
}

#[test]
fn staleness_bound_must_cover_missed_writes() {
    let bounded = rung(v1::Level::Bounded);
    let check = |staleness_ms, revision| {
        violations(&[bounded], &v1::Receipt { staleness_ms, ..receipt(bounded) }, revision)
    };
    assert_eq!(check(Some(9_000), 7), "");
    assert_eq!(check(Some(60_000), 6), "");
    assert!(check(Some(9_000), 6).contains("revision 7 was acknowledged"));
    assert!(check(Some(60_001), 7).contains("exceeds bounded"));
    assert!(check(None, 7).contains("no staleness"));
}

#[test]
fn value_of_a_ladder_may_have_been_absorbed_at_an_earlier_revision() {
    let ladder = [v1::Level::Linearizable, v1::Level::Eventual].map(rung);
    let read_at = |revision| {
        let claimed = v1::Receipt { staleness_ms: Some(0), revision, ..receipt(ladder[0]) };
        violations_after_put(&ladder, &[], &claimed, 6)
    };
    assert_eq!(read_at(7), "");
    assert!(read_at(6).contains("revision 7 was acknowledged"));
}
