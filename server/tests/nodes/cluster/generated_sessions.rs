//! The session that a gateway starts for a request without a token does not change what the request does.

use std::time::Duration;

use quorate_gateway::Context;
use quorate_gateway::access::Principal;
use quorate_proto::v1;
use tokio::time::Instant;

use crate::cluster::world::with_cluster;
use crate::requests::{Call, Leveled, in_mode, put};

#[test]
fn a_forwarded_put_replaces_a_value_from_a_faster_clock() {
    with_cluster(310, |world| async move {
        world.create("loose", in_mode("eventual")).await;
        world.await_filled("loose").await;
        let outsider = world.stand_in("loose", "k");
        world.clocks[outsider].set_offset(-300_000);
        tokio::time::sleep(Duration::from_secs(1)).await;
        for value in ["first", "second"] {
            let request = put("loose", "k", value).at("eventual:all").untyped();
            let now = Instant::now();
            let (gateway, principal) = (world.gateways[outsider].boxed(), Principal::PROCESS);
            let context = Context::new(now, now + Duration::from_secs(5));
            let served = gateway.authorize_and_serve(&principal, request, context);
            let receipt = v1::PutRequest::typed(served.await.unwrap()).receipt.unwrap();
            assert!(receipt.siblings == 0 && !receipt.session_token.is_empty(), "{receipt:?}");
        }
    });
}
