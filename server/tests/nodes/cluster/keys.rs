//! Single-key reads and writes, batches, transactions and request IDs, through every node.

use bytes::Bytes;
use quorate_proto::v1::{self, expect::State, outcome_response, pipeline_request::Request};
use quorate_server::admin::Administer;
use quorate_types::{Effect, Reason};
use tonic::Code;

use crate::cluster::world::{TestCluster, deadline, with_cluster};
use crate::requests::{
    Call, Retryable, alter_keyspace, batch, compare_and_set, delete, expect, get, hashed, in_mode,
    new_keyspace, op_delete, op_get, op_put, put,
};
use crate::tasks::holds_by;

async fn cas(
    world: &TestCluster,
    node: usize,
    state: State,
    value: &'static str,
) -> v1::CompareAndSetResponse {
    world.call(node, compare_and_set("default", "k", state, value)).await
}

#[test]
fn any_node_serves_any_request() {
    with_cluster(1, |world| async move {
        for node in world.all() {
            let value = format!("from {node}");
            let written = world.put(node, "default", "k", &value).await;
            let receipt = written.receipt.unwrap();
            assert_eq!(receipt.revision, written.revision);
            assert_eq!(receipt.role, v1::Role::Leader as i32);
            // The receipt lists a majority of the three replicas.
            assert!(receipt.replicas.len() >= 2, "{receipt:?}");
            assert!(receipt.range > 1);
            for reader in world.all() {
                let response = world.call(reader, get("default", "k")).await;
                let entry = response.entry.unwrap();
                assert_eq!(entry.value, value);
                assert_eq!(entry.revision, written.revision);
                assert_eq!(response.receipt.unwrap().staleness_ms, Some(0));
            }
        }
        let delete = delete("default", "k");
        let deleted = world.call(3, delete).await;
        assert_eq!(deleted.deleted, 1);
        assert_eq!(world.value(0, "default", "k").await, None);
    });
}

#[test]
fn compare_and_set_and_conditional_delete() {
    with_cluster(2, |world| async move {
        let created = cas(&world, 0, State::Absent(true), "one").await;
        assert!(created.succeeded);
        let refused = cas(&world, 1, State::Absent(true), "two").await;
        assert!(!refused.succeeded);
        assert_eq!(refused.revision, 0);
        let current = refused.current.unwrap();
        assert_eq!((&current.key[..], &current.value[..]), (&b"k"[..], &b"one"[..]));
        assert!(cas(&world, 2, State::Revision(created.revision), "two").await.succeeded);
        assert!(cas(&world, 3, State::Value("two".into()), "three").await.succeeded);

        let delete = |if_revision| v1::DeleteRequest { if_revision, ..delete("default", "k") };
        let error = world.request(1, delete(created.revision)).await.unwrap_err();
        assert_eq!(error.reason(), Some(Reason::CompareFailed));
        assert_eq!((error.code(), error.effect()), (Code::FailedPrecondition, Effect::None));
        let now = world.call(0, get("default", "k")).await.entry.unwrap().revision;
        assert!(world.request(1, delete(now)).await.is_ok());
        assert_eq!(world.value(2, "default", "k").await, None);
    });
}

#[test]
fn single_range_transactions_are_atomic() {
    with_cluster(3, |world| async move {
        world.put(0, "default", "a", "1").await;
        let txn = |compared: &'static str| v1::TxnRequest {
            keyspace: "default".to_owned(),
            compare: vec![v1::Compare {
                key: "a".into(),
                expect: expect(State::Value(compared.into())),
            }],
            then: vec![op_put("b", "2"), op_get("b"), op_delete("a")],
            otherwise: vec![op_get("a")],
            ..Default::default()
        };
        for (node, compared, succeeded) in [(1, "9", false), (2, "1", true)] {
            let done = world.call(node, txn(compared)).await;
            assert_eq!(done.succeeded, succeeded);
            let seen = done.results.iter().find_map(|result| result.entry.clone()).unwrap();
            let expected = if succeeded { ("b", "2") } else { ("a", "1") };
            assert_eq!(
                (&seen.key[..], &seen.value[..]),
                (expected.0.as_bytes(), expected.1.as_bytes())
            );
        }
        assert_eq!(world.value(3, "default", "a").await, None);
        assert_eq!(world.value(3, "default", "b").await.as_deref(), Some("2"));
    });
}

#[test]
fn a_batch_reaches_all_its_ranges_and_answers_in_order() {
    with_cluster(4, |world| async move {
        world.create("spread", hashed(8)).await;
        let batch = |operations| batch("spread", operations);
        let keys = ["a", "b", "c", "d", "e", "f", "g", "h"];
        let puts = keys.iter().map(|key| op_put(key, key)).collect();
        let written = world.call(1, batch(puts)).await;
        assert!(written.results.iter().all(|result| result.error.is_none() && result.revision > 0));
        for node in world.all() {
            let mut gets: Vec<_> = keys.iter().map(|key| op_get(key)).collect();
            gets.push(op_get("nothing"));
            let read = world.call(node, batch(gets)).await;
            for (key, result) in keys.iter().zip(&read.results) {
                assert_eq!(result.entry.as_ref().unwrap().value, key.as_bytes());
            }
            assert!(!read.results[keys.len()].found);
        }
        let mixed = vec![
            op_delete("a"),
            op_get("a"),
            op_delete("nothing"),
            op_put("b", "new"),
            op_get("b"),
        ];
        let mixed = world.call(2, batch(mixed)).await;
        let found: Vec<bool> = mixed.results.iter().map(|result| result.found).collect();
        assert_eq!(found, [true, false, false, false, true]);
        assert_eq!(mixed.results[4].entry.as_ref().unwrap().value, "new");
    });
}

#[test]
fn a_write_with_a_request_id_is_applied_once_and_has_an_outcome() {
    with_cluster(5, |world| async move {
        let put_with_id =
            |sequence, value| put("default", "k", value).with_id(world.request_id(77, sequence));
        let first = world.call(0, put_with_id(1, "first")).await;
        world.put(1, "default", "k", "second").await;
        let again = world.call(2, put_with_id(1, "first")).await;
        assert!(again.receipt.as_ref().unwrap().replayed);
        assert_eq!(again.revision, first.revision);
        assert_eq!(world.value(3, "default", "k").await.as_deref(), Some("second"));

        let range = first.receipt.unwrap().range;
        let outcome = |sequence: u64| {
            let handle = format!("r{range}-{:016x}-{sequence}", 77);
            v1::OutcomeRequest { handle }
        };
        let state_of = async |node, sequence| {
            let outcome = world.call(node, outcome(sequence)).await;
            (outcome.state(), outcome.revision)
        };
        let applied = outcome_response::State::Applied;
        assert_eq!(state_of(3, 1).await, (applied, first.revision));
        let not_applied = outcome_response::State::NotApplied;
        assert_eq!(state_of(1, 2).await.0, not_applied);
        // The outcome query closed the request ID, so a delayed duplicate has no effect.
        let late = world.request(0, put_with_id(2, "late")).await.unwrap_err();
        assert_eq!((late.reason(), late.effect()), (Some(Reason::BelowWindow), Effect::None));
        assert_eq!(state_of(2, 2).await.0, not_applied);
        assert_eq!(world.value(3, "default", "k").await.as_deref(), Some("second"));
    });
}

#[test]
fn keys_with_a_ttl_expire_through_the_log() {
    with_cluster(8, |world| async move {
        let mut short = put("default", "k", "short");
        short.ttl_ms = 2_000;
        world.call(0, short).await;
        let entry = world.call(1, get("default", "k")).await.entry.unwrap();
        assert!(entry.expires_at >= entry.revision + 2_000_000);
        let is_gone = async || world.value(3, "default", "k").await.is_none();
        assert!(holds_by(deadline(), 100, is_gone).await, "it never expired");
        for node in world.all() {
            assert_eq!(world.value(node, "default", "k").await, None);
        }
    });
}

#[test]
fn invalid_requests_are_rejected_without_effect() {
    with_cluster(6, |world| async move {
        let check = async |request: Request, reason: Reason, word: &str| {
            for node in [0, 3] {
                let error = world.request(node, request.clone()).await.unwrap_err();
                assert_eq!(error.reason(), Some(reason), "{error}");
                assert_eq!(error.effect(), Effect::None);
                assert!(error.to_string().contains(word), "`{error}` lacks `{word}`");
            }
        };
        for (request, reason, word) in [
            (put("default", "", "v"), Reason::KeyEmpty, "key"),
            (put("default", &"k".repeat(5000), "v"), Reason::KeyTooLong, "4096"),
            (put("default", "k", &"v".repeat(1_048_577)), Reason::ValueTooLong, "1048576"),
            (put("nowhere", "k", "v"), Reason::KeyspaceNotFound, "nowhere"),
            (put("No Name", "k", "v"), Reason::FieldInvalid, "keyspace"),
        ] {
            check(request.untyped(), reason, word).await;
        }
        let handle = "what".to_owned();
        let outcome = v1::OutcomeRequest { handle };
        check(outcome.untyped(), Reason::FieldInvalid, "handle").await;
        // Keys and values are bytes, kept exactly.
        let bytes = Bytes::from_static(&[0xff, 0, 0xfe]);
        let mut exact = put("default", "", "");
        (exact.key, exact.value) = (bytes.clone(), bytes.clone());
        world.call(1, exact).await;
        let read = v1::GetRequest { key: bytes.clone(), ..get("default", "") };
        assert_eq!(world.call(2, read).await.entry.unwrap().value, bytes);
    });
}

#[test]
fn keyspaces_are_created_altered_and_dropped() {
    with_cluster(7, |world| async move {
        let (admin, deadline) = (|node: usize| world.gateways[node].admin(), deadline());
        let created = world.create("spread", hashed(4)).await;
        assert_eq!(created.ranges.len(), 4);
        let again = v1::CreateKeyspaceRequest {
            name: "spread".to_owned(),
            options: None,
            ..v1::CreateKeyspaceRequest::default()
        };
        let error = admin(1).create_keyspace(again, deadline).await.unwrap_err();
        assert_eq!(error.reason(), Some(Reason::KeyspaceExists));
        let bad = new_keyspace("bad", hashed(0));
        let error = admin(1).create_keyspace(bad, deadline).await.unwrap_err();
        assert!(error.to_string().contains("partitioning"), "{error}");

        let alter = |options| alter_keyspace("spread", options);
        let mode = in_mode("strong");
        let error = admin(2).alter_keyspace(alter(mode), deadline).await.unwrap_err();
        assert!(error.to_string().starts_with("options.mode"), "{error}");
        let limit = v1::KeyspaceOptions { value_max_bytes: Some(4), ..Default::default() };
        admin(2).alter_keyspace(alter(limit), deadline).await.unwrap();
        let error = world.request(2, put("spread", "k", "12345")).await.unwrap_err();
        assert_eq!(error.reason(), Some(Reason::ValueTooLong));

        let drop = |name: &str| v1::DropKeyspaceRequest { name: name.to_owned() };
        assert!(admin(0).drop_keyspace(drop("default"), deadline).await.is_err());
        admin(0).drop_keyspace(drop("spread"), deadline).await.unwrap();
        let error = world.request(0, put("spread", "k", "v")).await.unwrap_err();
        assert_eq!(error.reason(), Some(Reason::KeyspaceNotFound));
    });
}
