//! Pipelines: responses are unordered, memory is bounded, and a client that never reads does no harm.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::{StreamExt, stream};
use quorate_gateway::{KvService, PIPELINE_IN_FLIGHT_MAX};
use quorate_proto::v1::{self, pipeline_response::Response};
use tonic::Status;

use crate::cluster::world::with_cluster;
use crate::requests::{Call, get, put};

type PipelineItem = Result<v1::PipelineRequest, Status>;

fn pipeline_item(id: u64, request: impl Call) -> PipelineItem {
    Ok(v1::PipelineRequest { id, request: Some(request.untyped()), timeout_ms: 30_000 })
}

#[test]
fn every_request_is_answered_once_by_its_id() {
    with_cluster(41, |world| async move {
        let service = KvService::new(world.gateways[1].clone());
        let puts = (0..3000).map(|id| pipeline_item(id, put("default", &format!("k{id}"), "v")));
        let empty = Ok(v1::PipelineRequest { id: 3000, request: None, timeout_ms: 0 });
        let requests = stream::iter(puts.chain([empty]));
        let mut responses = service.run_pipeline(requests);
        let mut seen: BTreeMap<u64, Response> = BTreeMap::new();
        while let Some(response) = responses.next().await {
            let response = response.unwrap();
            assert!(seen.insert(response.id, response.response.unwrap()).is_none());
        }
        assert_eq!(seen.len(), 3001);
        assert!((0..3000).all(|id| matches!(seen[&id], Response::Put(_))));
        let Response::Error(error) = &seen[&3000] else { panic!("{:?}", seen[&3000]) };
        assert_eq!((error.reason.as_str(), error.effect.as_str()), ("FIELD_INVALID", "none"));
        assert_eq!(world.value(2, "default", "k2999").await.as_deref(), Some("v"));
    });
}

#[test]
fn a_client_that_does_not_read_gets_backpressure() {
    with_cluster(42, |world| async move {
        world.put(0, "default", "k", &"v".repeat(100_000)).await;
        let service = KvService::new(world.gateways[0].clone());
        let taken = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&taken);
        let requests = stream::iter(0..100_000u64).map(move |id| {
            counter.fetch_add(1, Ordering::Relaxed);
            pipeline_item(id, get("default", "k"))
        });
        let mut responses = service.run_pipeline(requests);
        tokio::time::sleep(Duration::from_secs(20)).await;
        assert!(taken.load(Ordering::Relaxed) <= PIPELINE_IN_FLIGHT_MAX);
        // Reads whose responses did not fit in memory are rejected as overloaded.
        let (mut values, mut refused) = (0, 0);
        for _ in 0..PIPELINE_IN_FLIGHT_MAX {
            match responses.next().await.unwrap().unwrap().response.unwrap() {
                Response::Get(_) => values += 1,
                Response::Error(error) => {
                    assert_eq!(error.reason, "OVERLOADED");
                    refused += 1;
                }
                other => panic!("{other:?}"),
            }
        }
        assert!(values > 100 && refused > 500, "{values} values, {refused} refusals");
        // Other clients are still served.
        drop(responses);
        assert!(world.value(0, "default", "k").await.is_some());
    });
}

#[test]
fn a_stopping_node_ends_pipelines_after_pending_responses() {
    with_cluster(43, |world| async move {
        let service = KvService::new(world.gateways[0].clone());
        let (sender, receiver) = tokio::sync::mpsc::channel::<PipelineItem>(16);
        let requests = tokio_stream::wrappers::ReceiverStream::new(receiver);
        let mut responses = service.run_pipeline(requests);
        sender.send(pipeline_item(1, put("default", "k", "v"))).await.unwrap();
        assert_eq!(responses.next().await.unwrap().unwrap().id, 1);
        world.gateways[0].stop();
        assert!(responses.next().await.is_none());
    });
}
