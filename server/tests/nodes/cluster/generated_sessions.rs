//! The session that a gateway starts for a request without a token does not change what the request does.

use std::time::Duration;

use quorate_gateway::Context;
use quorate_gateway::access::Principal;
use quorate_proto::v1::{self, pipeline_response::Response};
use tokio::time::Instant;

use crate::cluster::world::{at_level, put, with_cluster};

#[test]
fn a_forwarded_put_replaces_a_value_from_a_faster_clock() {
    with_cluster(310, |world| async move {
        let options = v1::KeyspaceOptions {
            mode: "eventual".to_owned(),
            ..v1::KeyspaceOptions::default()
        };
        world.create("loose", options).await;
        world.await_filled("loose").await;
        let replicas = world.replicas("loose", "k").0;
        let outsider = (0..world.nodes.len())
            .find(|node| !replicas.contains(node))
            .unwrap();
        world.clocks[outsider].set_offset(-300_000);
        tokio::time::sleep(Duration::from_secs(1)).await;
        for value in ["first", "second"] {
            let (request, now) = (
                at_level(put("loose", "k", value), "eventual:all"),
                Instant::now(),
            );
            let (gateway, principal) = (world.gateways[outsider].boxed(), Principal::PROCESS);
            let context = Context::new(now, now + Duration::from_secs(5));
            let Response::Put(done) = gateway
                .authorize_and_serve(&principal, request, context)
                .await
                .unwrap()
            else {
                panic!("unexpected response");
            };
            let receipt = done.receipt.unwrap();
            assert!(
                receipt.siblings == 0 && !receipt.session_token.is_empty(),
                "{receipt:?}"
            );
        }
    });
}
