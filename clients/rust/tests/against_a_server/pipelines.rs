//! Many requests on one stream: ordering, stream failures and in-flight limits.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use quorate_client::limits::PIPELINE_IN_FLIGHT_MAX;
use quorate_client::{Request, Response};
use quorate_proto::v1;
use quorate_types::{Effect, Reason};
use tokio::sync::Notify;

use crate::cluster::{Cluster, Fault};
use crate::leases::wait_until;

fn put(key: &str) -> Request {
    Request::Put(v1::PutRequest {
        key: key.to_owned().into(),
        value: "v".into(),
        ..v1::PutRequest::default()
    })
}

#[tokio::test]
async fn responses_are_matched_in_any_order() {
    let cluster = Cluster::start(1);
    let pipeline = cluster.client().pipeline();
    let release = Arc::new(Notify::new());
    cluster.faults([Fault::Hold(Arc::clone(&release))]);
    let slow = async { pipeline.put("slow", "1").await.unwrap().revision };
    let fast = async {
        // Send this request only after the slow one has reached the server.
        while cluster.received().is_empty() {
            tokio::task::yield_now().await;
        }
        let response = pipeline.put("fast", "2").await.unwrap();
        release.notify_one();
        response.revision
    };
    let (slow, fast) = join(slow, fast).await;
    assert!(fast < slow, "the fast one was applied first");
}

#[tokio::test]
async fn a_stream_lost_in_the_middle_loses_and_repeats_nothing() {
    let cluster = Cluster::start(2);
    let pipeline = cluster.client().pipeline();
    let mut faults = vec![Fault::None; 20];
    faults.push(Fault::LoseResponse);
    faults.extend(vec![Fault::None; 20]);
    faults.push(Fault::LoseRequest);
    cluster.faults(faults);
    let keys: Vec<String> = (0..100).map(|index| format!("k{index}")).collect();
    let puts = keys.iter().map(|key| pipeline.put(key.clone(), "v"));
    for response in join_all(puts).await {
        response.unwrap();
    }
    for key in &keys {
        assert_eq!(cluster.applied(key), 1, "{key}");
    }
    assert!(cluster.received().len() > 100, "some requests were resent");
}

#[tokio::test]
async fn a_killed_server_loses_no_pipelined_request() {
    let mut cluster = Cluster::start(3);
    let pipeline = cluster.client().pipeline();
    cluster.faults(vec![Fault::Delay(Duration::from_millis(50)); 60]);
    let keys: Vec<String> = (0..60).map(|index| format!("k{index}")).collect();
    let puts = join_all(keys.iter().map(|key| pipeline.put(key.clone(), "v")));
    let kill = async {
        while cluster.received().len() < 30 {
            tokio::task::yield_now().await;
        }
        cluster.kill(0);
    };
    let (responses, ()) = join(puts, kill).await;
    for response in responses {
        response.unwrap();
    }
    for key in &keys {
        assert_eq!(cluster.applied(key), 1, "{key}");
    }
}

#[tokio::test]
async fn hung_stream_fails_over() {
    let cluster = Cluster::start(2);
    cluster.hang(0);
    let client =
        cluster.client_with(|options| options.attempt_timeout = Duration::from_millis(200));
    let pipeline = client.pipeline();
    for _ in 0..4 {
        pipeline.put("k", "v").await.unwrap();
    }
    assert!(cluster.received().iter().all(|seen| seen.server == 1));
}

#[tokio::test]
async fn in_band_errors_are_handled_like_statuses() {
    let cluster = Cluster::start(1);
    let pipeline = cluster.client().pipeline();
    cluster.faults([Fault::Refuse("KEY_TOO_LONG", "none")]);
    let error = pipeline.get("k").await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::KeyTooLong));
    assert_eq!(error.effect(), Effect::None);
    cluster.faults([Fault::Refuse("NO_LEADER", "none")]);
    pipeline.get("k").await.unwrap();
}

#[tokio::test]
async fn raw_requests_get_keyspace_and_request_id() {
    let cluster = Cluster::start(1);
    let client = cluster.client().keyspace("other").unwrap();
    let response = client.pipeline().send(put("k")).await.unwrap();
    assert!(matches!(response, Response::Put(_)), "{response:?}");
    let seen = &cluster.received()[0];
    assert_eq!(seen.request_id().sequence, 1);
    assert!(matches!(&seen.request, Request::Put(put) if put.keyspace == "other"));
}

#[tokio::test]
async fn in_flight_requests_are_bounded() {
    let cluster = Cluster::start(1);
    let timeout = Duration::from_secs(600);
    let client =
        cluster.client_with(|options| (options.timeout, options.retries) = (timeout, false));
    let pipeline = client.pipeline();
    // The first responses open the window, and the other requests then fill it.
    cluster.faults(vec![Fault::None; 2 * PIPELINE_IN_FLIGHT_MAX]);
    cluster.faults(vec![Fault::HangAfter; 2 * PIPELINE_IN_FLIGHT_MAX]);
    let gets = (0..4 * PIPELINE_IN_FLIGHT_MAX).map(|index| pipeline.get(format!("k{index}")));
    let filled = async {
        wait_until("the window is full", || cluster.in_flight_peak() >= PIPELINE_IN_FLIGHT_MAX)
            .await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    tokio::select! {
        _ = join_all(gets) => panic!("half of the requests get no response"),
        () = filled => assert_eq!(cluster.in_flight_peak(), PIPELINE_IN_FLIGHT_MAX),
    }
}

#[tokio::test]
async fn each_pipeline_has_its_own_client_id() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    let (one, two) = (client.pipeline(), client.pipeline());
    assert_ne!(one.client_id(), two.client_id());
    one.put("a", "1").await.unwrap();
    two.put("b", "1").await.unwrap();
    assert_eq!(cluster.applied("b"), 1, "not deduplicated against the first pipeline's write");
}
