//! A keyspace serves requests as soon as it has been created, although some nodes learn of it later.

use std::time::Duration;

use quorate_gateway::Limits;
use quorate_proto::internal::Forward;
use quorate_proto::internal::envelope::Body;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_server::admin::Administer;
use quorate_simulate::node_id;
use quorate_types::{Effect, RangeId, Reason};

use crate::cluster::world::{TestCluster, deadline, eventually, run_simulated};
use crate::requests::{Leveled, get, in_mode, new_keyspace, put};

const ALL: &str = "eventual:all";
const CATALOG_DELAY: Duration = Duration::from_millis(300);

#[test]
fn the_first_request_at_all_waits_for_a_replica_that_lacks_the_keyspace() {
    let has_catalog = |body: &Body| matches!(body, Body::Append(_) | Body::Catalog(_));
    for (mode, is_write) in
        [("eventual", true), ("eventual", false), ("mixed", true), ("mixed", false)]
    {
        run_simulated(async {
            let world = TestCluster::with_nodes(1, Limits::default(), 3).await;
            world.await_filled("default").await;
            let lagging = follower_of_meta(&world);
            world.network.lose_matching(node_id(lagging), has_catalog, 10 * CATALOG_DELAY);
            let request = new_keyspace("new", in_mode(mode));
            world.gateways[0].admin().create_keyspace(request, deadline()).await.unwrap();
            assert!(world.nodes[lagging].catalog().keyspace("new").is_none());
            world.network.lose_matching(node_id(lagging), has_catalog, CATALOG_DELAY);
            if is_write {
                world.call(0, put("new", "k", "v").at(ALL)).await;
            } else {
                world.call(0, get("new", "k").at(ALL)).await;
            }
        });
    }
}

#[test]
fn an_isolated_node_serves_what_it_knows_and_denies_no_keyspace() {
    run_simulated(async {
        let world = TestCluster::with_nodes(1, Limits::default(), 3).await;
        world.await_filled("default").await;
        let isolated = follower_of_meta(&world);
        world.isolate(isolated);
        let request = new_keyspace("new", in_mode("mixed"));
        world.gateways[0].admin().create_keyspace(request, deadline()).await.unwrap();

        world.call(isolated, get("default", "k").at("stale")).await;
        let error = world.request(isolated, get("new", "k")).await.unwrap_err();
        assert_eq!((error.reason(), error.effect()), (Some(Reason::NoLeader), Effect::None));
        assert!(error.retry_after().is_some() && error.to_string().contains("no keyspace `new`"));

        world.network.heal();
        let is_connected = || world.nodes[isolated].peer_reachable(node_id(0));
        eventually("the node is connected", is_connected).await;
        world.call(isolated, get("new", "k")).await;
        let error = world.request(isolated, get("other", "k")).await.unwrap_err();
        assert_eq!(error.reason(), Some(Reason::KeyspaceNotFound));
    });
}

/// With its sender's epoch, the request needs no response from the meta leader. A sender of 0.6.0 omits the epoch.
#[test]
fn a_forwarded_request_waits_for_the_catalog_of_its_sender() {
    for has_epoch in [true, false] {
        run_simulated(async {
            let world = TestCluster::with_nodes(1, Limits::default(), 3).await;
            world.await_filled("default").await;
            let lagging = follower_of_meta(&world);
            let has_catalog = |body: &Body| {
                matches!(body, Body::Append(_) | Body::Catalog(_) | Body::CatalogUpdated(_))
            };
            world.network.lose_matching(node_id(lagging), has_catalog, 100 * CATALOG_DELAY);
            let request = new_keyspace("new", in_mode("eventual"));
            world.gateways[0].admin().create_keyspace(request, deadline()).await.unwrap();
            assert!(world.nodes[lagging].catalog().keyspace("new").is_none());
            world.network.lose_matching(node_id(lagging), has_catalog, 5 * CATALOG_DELAY);

            let catalog = world.nodes[0].catalog();
            let range = catalog.keyspace("new").unwrap().ranges[0].id;
            let request = Some(Request::Get(get("new", "k").at("eventual:one")));
            let forward = Forward {
                range: range.0,
                timeout_ms: 5_000,
                request: Some(v1::PipelineRequest { request, ..Default::default() }),
                catalog_epoch: if has_epoch { catalog.epoch() } else { 0 },
                ..Forward::default()
            };
            let call =
                world.nodes[0].call_peer(node_id(lagging), range, forward, 20 * CATALOG_DELAY);
            let response = call.await.unwrap().response.unwrap().response;
            assert!(matches!(response, Some(Response::Get(_))), "{response:?}");
        });
    }
}

/// A node other than the first that does not lead the meta range.
fn follower_of_meta(world: &TestCluster) -> usize {
    (1..3).find(|at| !world.nodes[*at].group(RangeId::META).unwrap().is_leader()).unwrap()
}
