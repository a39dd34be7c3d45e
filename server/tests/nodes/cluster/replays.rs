//! A retry with the same request ID returns the results of the first attempt, not the current values.

use bytes::Bytes;
use quorate_proto::v1;
use quorate_types::{Effect, Reason};

use crate::cluster::indexes::{build, by_town, in_town};
use crate::cluster::splits::KEYSPACE;
use crate::cluster::world::with_cluster;
use crate::requests::{
    Retryable, batch, compare_and_set, delete, op_delete, op_get, op_put, put, strong,
};

/// The result of each operation: whether it found the key, and the value.
fn outcomes(response: &v1::BatchResponse) -> Vec<(bool, Option<Bytes>)> {
    let results = response.results.iter();
    let outcomes = results.map(|one| (one.found, one.entry.clone().map(|entry| entry.value)));
    outcomes.collect()
}

fn mixed_operations() -> Vec<v1::Operation> {
    vec![
        op_get("a"),
        op_put("a", "second"),
        op_get("a"),
        op_put("a", "third"),
        op_get("a"),
        op_delete("b"),
        op_get("b"),
    ]
}

#[test]
fn a_retried_batch_returns_its_original_results() {
    with_cluster(95, |world| async move {
        let numbered = |sequence, operations| {
            batch("default", operations).with_id(world.request_id(7, sequence))
        };
        let first = vec![op_put("a", "first"), op_put("b", "there")];
        world.call(0, numbered(1, first)).await;
        let request = numbered(2, mixed_operations());
        let first = world.call(0, request.clone()).await;
        let value = |value: &'static str| (true, Some(Bytes::from(value)));
        let wanted = vec![
            value("first"),
            (false, None),
            value("second"),
            (false, None),
            value("third"),
            (true, None),
            (false, None),
        ];
        assert_eq!(outcomes(&first), wanted);

        let other = vec![op_put("a", "later"), op_put("b", "again")];
        world.call(0, numbered(3, other)).await;
        let again = world.call(0, request.clone()).await;
        assert!(again.receipt.as_ref().unwrap().replayed);
        assert_eq!(outcomes(&again), wanted);
    });
}

#[test]
fn a_retried_condition_reports_the_version_on_which_it_failed() {
    with_cluster(95, |world| async move {
        let first = world.call(0, put("default", "lock", "held")).await.revision;
        let absent = v1::expect::State::Absent(true);
        let take =
            compare_and_set("default", "lock", absent, "mine").with_id(world.request_id(7, 1));
        let release = v1::DeleteRequest { if_revision: 1, ..delete("default", "lock") };
        let release = release.with_id(world.request_id(7, 2));
        for _ in 0..2 {
            let failed = world.call(0, take.clone()).await;
            assert_eq!(
                (failed.succeeded, failed.current.map(|it| it.revision)),
                (false, Some(first))
            );
            let error = world.request(0, release.clone()).await.unwrap_err();
            assert!(error.to_string().contains(&first.to_string()), "{error}");
            world.call(0, delete("default", "lock")).await;
        }
    });
}

#[test]
fn a_retried_batch_without_history_reports_collected_reads() {
    with_cluster(96, |world| async move {
        let options = v1::KeyspaceOptions { history_ms: Some(0), ..v1::KeyspaceOptions::default() };
        world.create("short", options).await;
        let numbered = |sequence, operations| {
            batch("short", operations).with_id(world.request_id(7, sequence))
        };
        world.call(0, numbered(1, vec![op_put("a", "first")])).await;
        let request = numbered(2, vec![op_get("a"), op_put("a", "second")]);
        world.call(0, request.clone()).await;
        let mut sequence = 2;
        let again = loop {
            // The history floor only advances with later entries.
            sequence += 1;
            let other = vec![op_put("c", "c")];
            world.call(0, numbered(sequence, other)).await;
            let again = world.call(0, request.clone()).await;
            if again.results[0].error.is_some() {
                break again;
            }
            assert_eq!(outcomes(&again)[0], (true, Some("first".into())));
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        };
        let error = again.results[0].error.as_ref().unwrap();
        assert_eq!(error.reason, "REVISION_COLLECTED");
        assert_eq!(again.results[1].error, None);
    });
}

#[test]
fn a_resent_write_repeats_its_first_rejection_even_at_a_new_leader() {
    with_cluster(96, |world| async move {
        let options = v1::KeyspaceOptions { quota_bytes: Some(1_000), ..strong("ordered") };
        world.create(KEYSPACE, options).await;
        build(&world, KEYSPACE, v1::Index { unique: true, ..by_town() }).await;
        world.call(0, put(KEYSPACE, "a", &in_town("x"))).await;
        let (leader, [follower, _]) = world.followers(KEYSPACE, "b").await;
        // A client gives the age of its first attempt if it has lost a response.
        let rejection = async |sequence, value: &str, retry_age_us| {
            let id = v1::RequestId { retry_age_us, ..world.request_id(7, sequence) };
            let request = put(KEYSPACE, "b", value).with_id(id);
            let error = world.request(follower, request).await.unwrap_err();
            assert_eq!(error.effect(), Effect::None, "{error}");
            (error.reason().unwrap(), error.to_string())
        };
        let (duplicate, large) = (in_town("x"), "v".repeat(2_000));
        let not_unique = rejection(1, &duplicate, None).await;
        let over_quota = rejection(2, &large, None).await;
        assert_eq!((not_unique.0, over_quota.0), (Reason::AlreadyExists, Reason::QuotaExceeded));

        // A new write of the duplicate would succeed now, so only a remembered rejection can be repeated.
        world.call(0, put(KEYSPACE, "a", &in_town("elsewhere"))).await;
        for has_new_leader in [false, true] {
            if has_new_leader {
                world.isolate(leader);
            }
            assert_eq!(rejection(1, &duplicate, None).await, not_unique);
            assert_eq!(rejection(1, &duplicate, Some(1)).await, not_unique);
            assert_eq!(rejection(2, &large, None).await, over_quota);
            assert_eq!(rejection(2, &large, Some(1)).await, over_quota);
        }
    });
}
