//! A keyspace serves requests as soon as it has been created, although some nodes learn of it later.

use std::time::Duration;

use quorate_gateway::Limits;
use quorate_proto::internal::envelope::Body;
use quorate_server::admin::Administer;
use quorate_simulate::node_id;
use quorate_types::RangeId;

use crate::cluster::world::{TestCluster, deadline, run_simulated};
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
            let meta = |at: usize| world.nodes[at].group(RangeId::META).unwrap();
            let lagging = (1..3).find(|at| !meta(*at).is_leader()).unwrap();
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
