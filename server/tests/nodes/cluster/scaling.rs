//! Scaling a cluster down and up again, replacing a node, and the metrics that alerts rely on meanwhile.

use std::time::Duration;

use quorate_cluster::catalog::next_epoch;
use quorate_gateway::{GatewayError, Limits, recorder};
use quorate_proto::v1;
use quorate_raft::ReplaceError;
use quorate_server::admin::{Administer, is_scaled_down};
use quorate_types::{NodeId, RangeId};
use tokio::time::{Instant, sleep};

use crate::cluster::world::{TIMEOUT, TestCluster, deadline, eventually, run_simulated};
use crate::requests::{in_mode, new_keyspace};

/// Long enough for failures to be detected and gauges to be updated.
const SETTLE: Duration = Duration::from_secs(5);

async fn start(seed: u64, nodes: usize) -> TestCluster {
    TestCluster::with_nodes(seed, Limits::default(), nodes).await
}

async fn request_drain(
    world: &TestCluster,
    node: u64,
    cancel: bool,
) -> Result<v1::DrainNodeResponse, GatewayError> {
    let request = v1::DrainNodeRequest { node, cancel, progress_only: false };
    let deadline = Instant::now() + TIMEOUT;
    world.gateways[0].admin().drain_node(&request, deadline).await
}

async fn drain(world: &TestCluster, node: u64) {
    let deadline = Instant::now() + TIMEOUT;
    while !request_drain(world, node, false).await.unwrap().done {
        assert!(Instant::now() < deadline, "node {node} is not drained");
        sleep(Duration::from_millis(200)).await;
    }
}

/// The voters of the meta range according to its replicas.
async fn meta_voters(world: &TestCluster) -> Vec<u64> {
    let request = v1::RangesRequest::default();
    let ranges = world.gateways[0].admin().ranges(&request).await.unwrap().ranges;
    let meta = ranges.iter().find(|it| it.id == RangeId::META.0).unwrap();
    let voters = meta.replicas.iter();
    let voters = voters.filter(|it| ["leader", "follower"].contains(&it.role.as_str()));
    let mut voters: Vec<u64> = voters.map(|it| it.node).collect();
    voters.sort_unstable();
    voters
}

/// Adds a setting to the catalog through the first node.
async fn add_setting(world: &TestCluster, name: &str) {
    let updated = world.nodes[0].update_catalog(deadline(), |base| {
        let mut next = next_epoch(base);
        next.settings.insert(name.to_owned(), String::new());
        Ok(next)
    });
    updated.await.unwrap();
}

#[test]
fn polling_does_not_restart_a_cancelled_drain() {
    run_simulated(async {
        let world = start(420, 4).await;
        assert!(request_drain(&world, 4, false).await.unwrap().draining);
        request_drain(&world, 4, true).await.unwrap();
        let poll = v1::DrainNodeRequest { node: 4, cancel: false, progress_only: true };
        assert!(!world.gateways[0].admin().drain_node(&poll, deadline()).await.unwrap().draining);
    });
}

#[test]
fn five_nodes_scale_down_to_three_miss_an_upgrade_and_scale_up() {
    run_simulated(async {
        let world = start(421, 5).await;
        world.put(0, "default", "key", "value").await;
        drain(&world, 5).await;
        drain(&world, 4).await;
        assert_eq!(meta_voters(&world).await, [1, 2, 3]);
        assert!(request_drain(&world, 3, false).await.is_err());

        // Two of the three remaining nodes are a majority.
        world.network.partition(&[1, 2].map(NodeId), &[3, 4, 5].map(NodeId));
        sleep(SETTLE).await;
        add_setting(&world, "upgrade-skipped-4").await;
        world.network.heal();
        world.network.partition(&[1, 2, 3].map(NodeId), &[4, 5].map(NodeId));
        sleep(SETTLE).await;
        let status = world.gateways[0].admin().status().await;
        assert_eq!(status.nodes.iter().filter(|it| is_scaled_down(it)).count(), 2);
        let early = request_drain(&world, 4, true).await.unwrap_err().to_string();
        assert!(early.contains("start it with the new binary"), "{early}");

        world.network.heal();
        sleep(SETTLE).await;
        for node in [4, 5] {
            request_drain(&world, node, true).await.unwrap();
        }
        let has_five = || world.nodes[0].catalog().meta_voters().len() == 5;
        eventually("the meta range has five voters", has_five).await;
        sleep(SETTLE).await;
        assert_eq!(meta_voters(&world).await, [1, 2, 3, 4, 5]);
        world.network.partition(&[1, 4, 5].map(NodeId), &[2, 3].map(NodeId));
        sleep(SETTLE).await;
        add_setting(&world, "changed-by-three-of-five").await;
        world.network.heal();
        assert_eq!(world.value(4, "default", "key").await.unwrap(), "value");
    });
}

#[test]
fn resizing_the_meta_range_survives_partitions() {
    run_simulated(async {
        let world = start(424, 5).await;
        let is_resizing = || {
            let mut catalogs = world.nodes.iter().map(|node| node.catalog());
            catalogs.any(|catalog| catalog.moves(RangeId::META).current.is_some())
        };
        // The first side has a majority of the five voters, but not of the four that remain.
        let sides = ([1, 2, 5].map(NodeId), [3, 4].map(NodeId));
        for (cancel, voters) in [(false, 4), (true, 5)] {
            request_drain(&world, 5, cancel).await.unwrap();
            eventually("the resize has started", is_resizing).await;
            world.network.partition(&sides.0, &sides.1);
            sleep(SETTLE).await;
            world.network.heal();
            eventually("the resize has ended", || {
                let catalog = world.nodes[0].catalog();
                catalog.meta_voters().len() == voters && catalog.moving().is_empty()
            })
            .await;
            sleep(SETTLE).await;
            let expected: Vec<u64> = (1..).take(voters).collect();
            assert_eq!(meta_voters(&world).await, expected);
        }
    });
}

#[test]
fn unreachable_spare_is_not_chosen() {
    run_simulated(async {
        let world = start(422, 4).await;
        drain(&world, 4).await;
        request_drain(&world, 4, true).await.unwrap();
        world.network.partition(&[1, 2].map(NodeId), &[3, 4].map(NodeId));
        sleep(SETTLE).await;
        let replace = async || {
            let (progress, _) = tokio::sync::mpsc::channel(1);
            world.nodes[0].replace_node(NodeId(3), None, progress).await
        };
        let epoch = world.nodes[0].catalog().epoch();
        let refused = replace().await;
        assert!(matches!(refused, Err(ReplaceError::Unsuitable(_))), "{refused:?}");
        assert_eq!(world.nodes[0].catalog().epoch(), epoch);
        world.network.heal();
        world.isolate(2);
        assert_eq!(replace().await, Ok(NodeId(4)));
        world.put(0, "default", "key", "value").await;
    });
}

#[test]
fn the_only_replica_of_a_range_moves_without_an_election_timeout() {
    run_simulated(async {
        let world = start(425, 5).await;
        for mode in ["strong", "mixed"] {
            world.create(mode, v1::KeyspaceOptions { replication: 1, ..in_mode(mode) }).await;
            world.put(0, mode, "k", "v").await;
            let holder = world.nodes[world.leader(mode, "k").await].node_id().0;
            let write = async {
                loop {
                    let started = Instant::now();
                    world.put(0, mode, "k", "v").await;
                    let took = started.elapsed();
                    assert!(took < Duration::from_millis(250), "{mode}: {took:?}");
                    sleep(Duration::from_millis(20)).await;
                }
            };
            tokio::select! {
                () = write => {}
                () = async { drain(&world, holder).await; sleep(SETTLE).await } => {}
            }
            request_drain(&world, holder, true).await.unwrap();
        }
    });
}

#[test]
fn stopped_drained_node_is_not_reported_as_unreachable() {
    run_simulated(async {
        let world = start(423, 4).await;
        drain(&world, 4).await;
        // The recorder is thread-local; the whole cluster runs on this thread.
        let recorder = recorder().unwrap();
        let _recorder_guard = metrics::set_default_local_recorder(&recorder);
        let series = |value| format!("quorate_peer_reachable{{peer=\"4\"}} {value}");
        sleep(SETTLE).await;
        assert!(recorder.handle().render().contains(&series("1")));
        world.isolate(3);
        sleep(SETTLE).await;
        assert!(recorder.handle().render().contains(&series("NaN")));
    });
}

#[test]
fn replacement_follows_splits() {
    run_simulated(async {
        let world = start(423, 4).await;
        drain(&world, 4).await;
        world.create("orders", in_mode("strong")).await;
        world.put(0, "orders", "key", "value").await;
        request_drain(&world, 4, true).await.unwrap();
        world.isolate(2);
        sleep(SETTLE).await;
        let split = async {
            for key in 10..18 {
                // A range refuses a split while its last one is in progress.
                while !world
                    .request_split(0, "orders", &format!("k{key}"))
                    .await
                    .is_ok_and(|it| it.done)
                {
                    sleep(Duration::from_millis(10)).await;
                }
            }
        };
        let (progress, _) = tokio::sync::mpsc::channel(1);
        let both =
            async { tokio::join!(split, world.nodes[0].replace_node(NodeId(3), None, progress)) };
        assert_eq!(tokio::time::timeout(TIMEOUT * 4, both).await.unwrap().1, Ok(NodeId(4)));
        sleep(SETTLE).await;
        // Only with the new node as a voter does each range still have a majority.
        world.isolate(1);
        sleep(SETTLE).await;
        for key in 9..18 {
            world.put(0, "orders", &format!("k{key:02}"), "value").await;
        }
        assert_eq!(world.value(3, "orders", "key").await.as_deref(), Some("value"));
    });
}

#[test]
fn new_keyspace_avoids_nodes_that_are_down() {
    run_simulated(async {
        let world = start(424, 5).await;
        world.partition(&[0, 1, 2], &[3, 4]);
        sleep(SETTLE).await;
        let partitioning = "hash(8)".to_owned();
        let options = v1::KeyspaceOptions { partitioning, replication: 3, ..in_mode("strong") };
        let request = new_keyspace("new", options);
        world.gateways[0].admin().create_keyspace(request, deadline()).await.unwrap();
        for range in &world.nodes[0].catalog().keyspace("new").unwrap().ranges {
            assert!(range.replicas.iter().all(|node| node.0 <= 3), "{:?}", range.replicas);
        }
        world.put(0, "new", "key", "value").await;
    });
}
