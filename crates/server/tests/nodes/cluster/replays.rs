//! A retry with the same request ID returns the results of the first attempt, not the current values.

use bytes::Bytes;
use quorate_proto::v1;

use crate::cluster::world::with_cluster;
use crate::requests::{Retryable, batch, op_delete, op_get, op_put};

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
