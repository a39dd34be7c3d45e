//! A retry with the same request ID returns the results of the first attempt, not the current values.

use bytes::Bytes;
use quorate_proto::v1::operation::{self, Operation as Of};
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};

use crate::cluster::world::{TestCluster, with_cluster};

fn key(name: &'static str) -> Bytes {
    Bytes::from_static(name.as_bytes())
}

fn get(name: &'static str) -> v1::Operation {
    let get = operation::Get { key: key(name) };
    v1::Operation {
        operation: Some(Of::Get(get)),
    }
}

fn put(name: &'static str, value: &'static str) -> v1::Operation {
    let put = operation::Put {
        key: key(name),
        value: key(value),
        ..operation::Put::default()
    };
    v1::Operation {
        operation: Some(Of::Put(put)),
    }
}

fn delete(name: &'static str) -> v1::Operation {
    let delete = operation::Delete { key: key(name) };
    v1::Operation {
        operation: Some(Of::Delete(delete)),
    }
}

fn batch_with_id(
    world: &TestCluster,
    sequence: u64,
    keyspace: &str,
    operations: Vec<v1::Operation>,
) -> v1::BatchRequest {
    v1::BatchRequest {
        keyspace: keyspace.to_owned(),
        operations,
        request_id: Some(v1::RequestId {
            client: 7,
            sequence,
            first_tried: world.nodes[0].now().0,
            retry_age_us: None,
        }),
        ..v1::BatchRequest::default()
    }
}

async fn batch(world: &TestCluster, request: &v1::BatchRequest) -> v1::BatchResponse {
    match world
        .request(0, Request::Batch(request.clone()))
        .await
        .unwrap()
    {
        Response::Batch(batch) => batch,
        other => panic!("{other:?}"),
    }
}

/// The result of each operation: whether it found the key, and the value.
fn outcomes(response: &v1::BatchResponse) -> Vec<(bool, Option<Bytes>)> {
    let results = response.results.iter();
    let outcomes = results.map(|one| (one.found, one.entry.clone().map(|entry| entry.value)));
    outcomes.collect()
}

fn mixed_operations() -> Vec<v1::Operation> {
    vec![
        get("a"),
        put("a", "second"),
        get("a"),
        put("a", "third"),
        get("a"),
        delete("b"),
        get("b"),
    ]
}

#[test]
fn a_retried_batch_returns_its_original_results() {
    with_cluster(95, |world| async move {
        batch(
            &world,
            &batch_with_id(
                &world,
                1,
                "default",
                vec![put("a", "first"), put("b", "there")],
            ),
        )
        .await;
        let request = batch_with_id(&world, 2, "default", mixed_operations());
        let first = batch(&world, &request).await;
        let value = |value: &'static str| (true, Some(key(value)));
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

        let other = vec![put("a", "later"), put("b", "again")];
        batch(&world, &batch_with_id(&world, 3, "default", other)).await;
        let again = batch(&world, &request).await;
        assert!(again.receipt.as_ref().unwrap().replayed);
        assert_eq!(outcomes(&again), wanted);
    });
}

#[test]
fn a_retried_batch_without_history_reports_collected_reads() {
    with_cluster(96, |world| async move {
        let options = v1::KeyspaceOptions {
            history_ms: Some(0),
            ..v1::KeyspaceOptions::default()
        };
        world.create("short", options).await;
        batch(
            &world,
            &batch_with_id(&world, 1, "short", vec![put("a", "first")]),
        )
        .await;
        let request = batch_with_id(&world, 2, "short", vec![get("a"), put("a", "second")]);
        batch(&world, &request).await;
        let mut sequence = 2;
        let again = loop {
            // The history floor only advances with later entries.
            sequence += 1;
            let other = vec![put("c", "c")];
            batch(&world, &batch_with_id(&world, sequence, "short", other)).await;
            let again = batch(&world, &request).await;
            if again.results[0].error.is_some() {
                break again;
            }
            assert_eq!(outcomes(&again)[0], (true, Some(key("first"))));
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        };
        let error = again.results[0].error.as_ref().unwrap();
        assert_eq!(error.reason, "REVISION_COLLECTED");
        assert_eq!(again.results[1].error, None);
    });
}
