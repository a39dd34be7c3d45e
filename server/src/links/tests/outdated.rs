//! Links with a cluster whose version is below [`OLDEST_VERSION`].

use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use futures::{FutureExt, stream};
use http_body_util::StreamBody;
use hyper::body::Frame;
use hyper::{HeaderMap, Response};
use prost::Message;
use quorate_client::simulate_in_thread;
use quorate_cluster::environment::SimulatedClock;
use quorate_gateway::request::handler::Handler;
use quorate_proto::v1::link_step_request::{Read, Step};
use quorate_simulate::{ClientNetwork, EPOCH};
use tokio::sync::watch;
use tonic::Status;

use super::*;

const ADDRESS: &str = "west:7450";
const FIX: &str = "`quorate upgrade finish`";

/// A cluster that responds to every link step with its outdated version.
fn outdated_cluster() -> Handler {
    let described =
        v1::LinkStepResponse { cluster_version: OLDEST_VERSION.0 - 1, ..Default::default() };
    let length = (described.encoded_len() as u32).to_be_bytes();
    let message = Bytes::from([&[0][..], &length, &described.encode_to_vec()].concat());
    Handler::new(move |call| {
        let mut trailers = HeaderMap::new();
        Status::ok("").add_header(&mut trailers).unwrap();
        let frames = [Frame::data(message.clone()), Frame::trailers(trailers)];
        let response = if call.uri().path().ends_with("/LinkStep") {
            Response::new(Body::new(StreamBody::new(stream::iter(frames.map(Ok::<_, Status>)))))
        } else {
            Status::unimplemented("").into_http()
        };
        std::future::ready(response).boxed()
    })
}

async fn wait_until(what: &str, holds: impl AsyncFn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !holds().await {
        assert!(Instant::now() < deadline, "timed out until {what}");
        tokio::time::sleep(SETTLE_TIME).await;
    }
}

#[test]
fn a_link_pauses_with_an_alarm_and_resumes_with_its_state() {
    seeded_runtime(3).block_on(async {
        let world = LinkedClusters::start(3, "mixed", "siblings").await;
        world.put(1, "deleted").await;
        world.run_link(3 * SETTLE_TIME).await;
        assert!(world.get(0, "deleted").await.found);
        world.delete(0, "deleted").await;
        world.put(1, "new").await;

        let network = ClientNetwork::new(3, SimulatedClock::new(EPOCH));
        simulate_in_thread(Some(Arc::new(network.clone())));
        let (_process, alive) = watch::channel(());
        network.listen(ADDRESS.to_owned(), outdated_cluster(), alive.clone());
        let (gateway, endpoints) = (world.gateway(0), vec![ADDRESS.to_owned()]);
        let link = v1::Link {
            kind: Kind::BothWays.into(),
            endpoints: endpoints.clone(),
            ..world.link.clone()
        };
        let worker = tokio::spawn(run_link(gateway.clone(), link));
        let status = async || gateway.node().local_report(false, "").await.node.unwrap();
        let has_alarm = async || status().await.alarms.iter().any(|kind| kind == "task-failing");
        wait_until("the alarm is raised", &has_alarm).await;
        let trouble = status().await.trouble;
        assert!(
            trouble.contains("a link keeps failing: link l is paused") && trouble.contains(FIX),
            "{trouble}"
        );

        let request = v1::CreateLinkRequest {
            name: "other".to_owned(),
            keyspace: "other".to_owned(),
            endpoints,
            ..v1::CreateLinkRequest::default()
        };
        let refused = create_link(gateway, request, Instant::now() + TIMEOUT).await.unwrap_err();
        assert!(refused.to_string().contains(FIX), "{refused}");
        assert!(gateway.node().catalog().keyspace("other").is_none());

        network.listen(ADDRESS.to_owned(), crate::grpc_handler(world.gateway(1)).unwrap(), alive);
        wait_until("the write arrives", async || world.get(0, "new").await.found).await;
        // Without its stored pair, the link would copy the value back.
        wait_until("the delete arrives", async || !world.get(1, "deleted").await.found).await;
        wait_until("the alarm is cleared", async || !has_alarm().await).await;
        worker.abort();
    });
    simulate_in_thread(None);
}

#[test]
fn an_outdated_cluster_cannot_run_a_bidirectional_link() {
    seeded_runtime(4).block_on(async {
        let world = LinkedClusters::start(4, "mixed", "siblings").await;
        let side = Side::local(world.gateway(0), &world.link);
        let read =
            |accepts_amendments| Step::Read(Read { positions: Vec::new(), accepts_amendments });
        side.step(read(true)).await.unwrap();
        let refused = side.step(read(false)).await.unwrap_err();
        assert!(refused.to_string().contains(FIX), "{refused}");
    });
}
