//! Metrics and estimates of mixed traffic: conflicts per keyspace, ladder rungs, and staleness of eventual
//! reads.

use std::time::Duration;

use bytes::Bytes;
use quorate_gateway::recorder;
use quorate_proto::v1;
use quorate_simulate::node_id;

use crate::cluster::world::{TestCluster, eventually, with_cluster};
use crate::requests::{Causal, Leveled, ONE, get, put};

/// Number of writes after which replicas have latency samples for each other.
const PUTS: usize = 40;
const PUT_INTERVAL: Duration = Duration::from_millis(5);

/// A put with an empty context, which replaces nothing.
async fn add_sibling(world: &TestCluster, node: usize, key: &str, value: &str, at: &str) {
    let request = put("default", key, value).at(at).with_context(Bytes::new());
    world.call(node, request).await;
}

#[test]
fn conflicts_and_rungs_are_counted() {
    let recorder = recorder().unwrap();
    // The recorder is thread-local; the whole cluster runs on this thread.
    let _recorder_guard = metrics::set_default_local_recorder(&recorder);
    let pages = recorder.handle();
    with_cluster(87, |world| async move {
        let holder = world.replicas("default", "k").0[0];
        let assert_metric = |line: &str| {
            let all = pages.render();
            assert!(all.lines().any(|one| one == line), "{line} in {all}");
        };
        for value in ["one", "two"] {
            // The two writes are concurrent.
            add_sibling(&world, holder, "k", value, "eventual:one").await;
        }
        assert_metric(r#"quorate_conflicts_made_total{keyspace="default"} 1"#);
        let got = world.call(holder, get("default", "k").at(ONE)).await;
        assert_eq!(got.siblings.len(), 1);
        assert_metric(r#"quorate_conflicts_seen_total{keyspace="default"} 1"#);

        world.isolate(holder);
        let ladder = "linearizable@200 > eventual:one";
        add_sibling(&world, holder, "other", "value", ladder).await;
        assert_metric(r#"quorate_gateway_rungs_total{op="put",level="eventual",rung="1"} 1"#);
        assert_metric(r#"quorate_gateway_rungs_total{op="put",level="eventual",rung="0"} 2"#);
    });
}

#[test]
fn eventual_read_receipts_estimate_staleness() {
    with_cluster(88, |world| async move {
        let holders = world.replicas("default", "k").0;
        let coordinator = holders[0];
        let first = world.call(coordinator, get("default", "k").at(ONE)).await;
        let estimate = |got: v1::GetResponse| got.receipt.unwrap().visible_after_us;
        assert_eq!(estimate(first), None, "no samples yet");
        let keys = (0..).map(|key: u32| format!("{key}"));
        // The node coordinates only keys that it holds.
        let held = keys.filter(|key| world.replicas("default", key).0.contains(&coordinator));
        for key in held.take(PUTS) {
            add_sibling(&world, coordinator, &key, "v", ONE).await;
            // Puts that arrive together are replicated in one batch and yield only one sample.
            tokio::time::sleep(PUT_INTERVAL).await;
        }
        // The previous estimate is cached for a second.
        tokio::time::sleep(Duration::from_secs(2)).await;
        let after = estimate(world.call(coordinator, get("default", "k").at(ONE)).await);
        assert!(after.is_some_and(|micros| micros < 1_000_000), "{after:?}");

        let isolated = node_id(holders[1]);
        world.isolate(holders[1]);
        eventually("the peer is marked unreachable", || {
            !world.nodes[coordinator].peer_reachable(isolated)
        })
        .await;
        let partitioned = estimate(world.call(coordinator, get("default", "k").at(ONE)).await);
        assert_eq!(partitioned, None, "an unreachable replica's lag is unbounded");
    });
}
