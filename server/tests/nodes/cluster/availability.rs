//! Availability while a fault lasts: asymmetric partitions, lost leadership transfers and stalled
//! disks, on active and on quiesced ranges. `explain` must predict what happens.

use std::time::Duration;

use quorate_cluster::transport::SimulatedNetwork;
use quorate_gateway::Limits;
use quorate_proto::v1;
use quorate_simulate::node_id;
use quorate_types::causal::Update;
use tokio::time::{Instant, sleep};

use crate::cluster::explain::{explain, try_all};
use crate::cluster::indexes::{build, by_town, in_town, query};
use crate::cluster::world::{TIMEOUT, TestCluster, eventually, run_simulated};
use crate::requests::{
    Call, LINEARIZABLE, Leveled, ONE, get, hashed, mixed, put, replicated, scan, update,
};

/// A healthy majority must serve again within this time.
const RECOVERY: Duration = Duration::from_secs(2);
const KEY: &str = "known";
const LADDER: &str = "linearizable@200 > eventual:one";

/// Starts `nodes` nodes and writes `KEY` in `default`.
async fn start(seed: u64, nodes: usize) -> TestCluster {
    let world = TestCluster::with_nodes(seed, Limits::default(), nodes).await;
    world.put(0, "default", KEY, "value").await;
    // A partition would preserve a heartbeat from before its sender was a member.
    let is_known = |id| world.nodes.iter().all(|node| node.has_valid_disk(id));
    eventually("all nodes know each other as members", || {
        world.nodes.iter().all(|node| is_known(node.node_id()))
    })
    .await;
    world
}

/// Leaves the range active or quiesced, and returns its leader.
async fn prepare(world: &TestCluster, keyspace: &str, is_idle: bool) -> usize {
    for node in 0..world.nodes.len() {
        world.put(node, keyspace, KEY, "value").await;
    }
    if is_idle {
        let range = world.range_of(keyspace, KEY);
        let groups: Vec<_> = world.nodes.iter().flat_map(|it| it.group(range)).collect();
        eventually("the range quiesces", || groups.iter().all(|group| group.is_quiesced())).await;
        // The leader repeats its request once.
        sleep(Duration::from_secs(1)).await;
    }
    world.leader(keyspace, KEY).await
}

/// Whether any of `nodes` serves a linearizable put within `RECOVERY`.
async fn serves(world: &TestCluster, keyspace: &str, nodes: &[usize]) -> bool {
    let puts = nodes.iter().map(|node| {
        Box::pin(world.request_with_timeout(*node, RECOVERY, put(keyspace, KEY, "value")))
    });
    futures::future::select_ok(puts).await.is_ok()
}

/// The levels, on any node, for which `explain` does not predict the response.
async fn mispredicted(world: &TestCluster, case: usize) -> Vec<String> {
    let mut wrong = Vec::new();
    for node in 0..world.nodes.len() {
        wrong.extend(try_all(world, node, case).await.1);
    }
    wrong
}

/// Cuts the directed links between three nodes that are set in `state`. Returns the nodes that are
/// still connected to another one in both directions.
fn cut_links(network: &SimulatedNetwork, leader: usize, state: usize) -> Vec<usize> {
    let mut connected = Vec::new();
    for pair in 0..3 {
        let (one, other) = ((leader + pair) % 3, (leader + pair + 1) % 3);
        let bits = state >> (2 * pair) & 3;
        if bits & 1 != 0 {
            network.block(node_id(one), node_id(other));
        }
        if bits & 2 != 0 {
            network.block(node_id(other), node_id(one));
        }
        if bits == 0 {
            connected.extend([one, other]);
        }
    }
    connected
}

async fn every_link_state(is_idle: bool) {
    let world = start(7, 3).await;
    let mut wrong = Vec::new();
    for state in 1..64 {
        let leader = prepare(&world, "default", is_idle).await;
        let connected = cut_links(&world.network, leader, state);
        if !connected.is_empty() {
            if !serves(&world, "default", &connected).await {
                wrong.push(format!("link state {state:06b}: no put was served"));
            }
            sleep(RECOVERY).await;
            wrong.extend(mispredicted(&world, state).await);
        }
        world.network.heal();
        // The failure detector must forget the outage, or it takes longer to notice the next one.
        sleep(Duration::from_secs(if connected.is_empty() { 0 } else { 7 })).await;
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
#[ignore = "extended"]
fn two_connected_nodes_serve_an_active_range_in_every_link_state() {
    run_simulated(async {
        every_link_state(false).await;
    });
}

#[test]
#[ignore = "extended"]
fn two_connected_nodes_serve_an_idle_range_in_every_link_state() {
    run_simulated(async {
        every_link_state(true).await;
    });
}

#[test]
fn five_replicas_connected_only_through_one_follower_elect_it() {
    run_simulated(async {
        for is_idle in [false, true] {
            let (world, [_, hub, ..]) = start_five(11, is_idle).await;
            let spokes: Vec<usize> = world.others(&[hub]);
            for (position, spoke) in spokes.iter().enumerate() {
                world.partition(&[*spoke], &spokes[position + 1..]);
            }
            assert!(serves(&world, "five", &[hub]).await, "idle: {is_idle}");
            sleep(RECOVERY).await;
            for spoke in spokes {
                assert!(serves(&world, "five", &[spoke]).await, "spoke {spoke}");
                let levels = explain(&world, spoke, "five", None);
                assert!(levels[0].servable, "{:?}", levels[0]);
            }
        }
    });
}

#[test]
fn every_node_in_a_chain_of_five_serves_writes_and_quorum_scans() {
    run_simulated(async {
        let (world, mut chain) = start_five(11, false).await;
        // The leader is second in the chain, so it keeps its majority and is three links from the last node.
        chain.rotate_right(1);
        for place in 0..3 {
            world.partition(&[chain[place]], &chain[place + 2..]);
        }
        sleep(RECOVERY).await;
        for node in 0..5 {
            assert!(serves(&world, "five", &[node]).await, "node {node}");
            let scan = scan("five", "").at("eventual:quorum");
            world.request_with_timeout(node, RECOVERY, scan).await.unwrap();
        }
    });
}

#[test]
fn a_bounded_read_does_not_wait_for_a_leader_that_only_a_relay_reaches() {
    run_simulated(async {
        // The leader is at one end of the chain, so it loses its majority.
        let (world, chain) = start_five(11, false).await;
        for place in 0..3 {
            world.partition(&[chain[place]], &chain[place + 2..]);
        }
        for node in chain {
            sleep(3 * RECOVERY).await;
            let read = get("five", KEY).at("bounded:5000");
            world.request_with_timeout(node, Duration::from_millis(400), read).await.unwrap();
        }
    });
}

#[test]
fn a_near_replica_that_refuses_does_not_overtake_a_distant_quorum() {
    run_simulated(async {
        let world = start(11, 5).await;
        world.create("towns", mixed("siblings")).await;
        build(&world, "towns", by_town()).await;
        world.put(0, "towns", KEY, &in_town("Oslo")).await;
        let (leader, [near, far]) = world.followers("towns", KEY).await;
        let [gateway, relay] = world.others(&[leader, near, far]).try_into().unwrap();
        let chain = [near, gateway, relay, leader, far];
        for place in 0..3 {
            world.partition(&[chain[place]], &chain[place + 2..]);
        }
        // A round trip on the last link outlasts two hedging delays.
        world.network.set_link_latency(node_id(leader), node_id(far), Duration::from_millis(150));
        world.network.set_link_latency(node_id(far), node_id(leader), Duration::from_millis(150));
        sleep(3 * RECOVERY).await;
        let level = "eventual:quorum,strict";
        let errors = [
            world.request(gateway, get("towns", KEY).at(level)).await.err(),
            world.request(gateway, scan("towns", "").at("eventual:quorum")).await.err(),
            world.request(gateway, query("towns", "Oslo", "eventual:quorum")).await.err(),
            world.request(gateway, put("towns", KEY, &in_town("Rome")).at(level)).await.err(),
        ];
        assert!(errors.iter().all(Option::is_none), "{errors:#?}");
    });
}

#[test]
fn the_hub_of_a_star_keeps_the_ranges_that_only_it_can_lead() {
    run_simulated(async {
        let world = start(11, 5).await;
        let options = v1::KeyspaceOptions { replication: 5, ..hashed(8) };
        world.create("five", options).await;
        sleep(RECOVERY).await;
        let spokes = world.others(&[0]);
        for place in 0..3 {
            world.partition(&[spokes[place]], &spokes[place + 1..]);
        }
        let catalog = world.nodes[0].catalog();
        let ranges = &catalog.keyspace("five").unwrap().ranges;
        let terms = || -> Option<Vec<u64>> {
            ranges.iter().map(|it| world.nodes[0].group(it.id)?.leader_term()).collect()
        };
        let scan = scan("five", "");
        world.request_with_timeout(0, 5 * RECOVERY, scan).await.unwrap();
        eventually("the hub leads all ranges", || terms().is_some()).await;
        let elected = terms();
        sleep(5 * RECOVERY).await;
        assert_eq!(terms(), elected);
    });
}

#[test]
fn a_leader_with_a_stalled_disk_and_one_follower_transfers_leadership() {
    run_simulated(async {
        let world = start(17, 3).await;
        let leader = prepare(&world, "default", false).await;
        world.partition(&[leader], &[(leader + 1) % 3]);
        sleep(RECOVERY).await;
        world.disks[leader].set_sync_latency(Duration::from_secs(25));
        assert!(serves(&world, "default", &[(leader + 2) % 3]).await);
    });
}

#[test]
fn a_lost_leadership_transfer_does_not_stop_the_range() {
    run_simulated(async {
        let world = start(13, 3).await;
        for is_idle in [true, false, true] {
            let leader = prepare(&world, "default", is_idle).await;
            let group = world.nodes[leader].group(world.range_of("default", KEY)).unwrap();
            world.isolate(leader);
            let blip = Instant::now() + Duration::from_millis(100);
            let moved = group.transfer_leadership(node_id((leader + 1) % 3), blip).await;
            assert!(moved.is_err());
            world.network.heal();
            assert!(serves(&world, "default", &[0, 1, 2]).await, "{is_idle}");
        }
    });
}

#[test]
fn a_leadership_transfer_to_the_leader_changes_nothing() {
    run_simulated(async {
        let world = start(13, 3).await;
        let leader = prepare(&world, "default", true).await;
        let group = world.nodes[leader].group(world.range_of("default", KEY)).unwrap();
        let term = group.leader_term();
        let moved = group.transfer_leadership(node_id(leader), Instant::now() + RECOVERY);
        moved.await.unwrap();
        sleep(RECOVERY).await;
        assert!(serves(&world, "default", &[leader]).await);
        assert_eq!(group.leader_term(), term);
    });
}

async fn alarms(world: &TestCluster, node: usize) -> Vec<String> {
    let report = world.nodes[node].local_report(false, "").await;
    report.node.unwrap().alarms
}

/// Writes and reads at every level through `node`; each request has 400 ms.
async fn assert_all_levels_served(world: &TestCluster, node: usize, when: &str) {
    let write = || put("default", KEY, "value");
    let read = || get("default", KEY);
    let requests = [
        write().at(LADDER).untyped(),
        write().at(ONE).untyped(),
        read().at(LINEARIZABLE).fenced(true).untyped(),
        write().at(LINEARIZABLE).untyped(),
        read().at(LINEARIZABLE).untyped(),
        read().at("bounded:1000").untyped(),
        read().at("stale").untyped(),
        read().at(LADDER).untyped(),
    ];
    for request in requests {
        let within = Duration::from_millis(400);
        let response = world.request_with_timeout(node, within, request.clone()).await;
        assert!(response.is_ok(), "{when}: {request:?}: {response:?}");
    }
}

#[test]
fn every_level_is_served_on_a_node_with_a_stalled_disk() {
    run_simulated(async {
        for is_leader in [true, false] {
            let world = start(17, 3).await;
            let leader = prepare(&world, "default", false).await;
            let stalled = if is_leader { leader } else { (leader + 1) % 3 };
            world.disks[stalled].set_sync_latency(Duration::from_secs(25));
            let started = Instant::now();
            while started.elapsed() < Duration::from_secs(8) {
                let when = format!("leader: {is_leader}, after {:?}", started.elapsed());
                for node in 0..3 {
                    assert_all_levels_served(&world, node, &when).await;
                }
                sleep(Duration::from_millis(150)).await;
            }
            assert_eq!(alarms(&world, stalled).await, ["disk-stalled"]);
            assert!(world.gateways[stalled].health().ready().is_err());
            assert_ne!(world.leader("default", KEY).await, stalled);
            assert_eq!(mispredicted(&world, 0).await, [""; 0]);

            world.disks[stalled].set_sync_latency(Duration::ZERO);
            eventually("the node is ready again", || {
                world.gateways[stalled].health().ready().is_ok()
            })
            .await;
            sleep(2 * RECOVERY).await;
            assert_eq!(alarms(&world, stalled).await, [""; 0]);
            assert_eq!(mispredicted(&world, 1).await, [""; 0]);
        }
    });
}

#[test]
fn a_write_does_not_count_a_disk_that_has_not_synced() {
    run_simulated(async {
        let world = start(19, 3).await;
        let stalled = (prepare(&world, "default", false).await + 1) % 3;
        world.disks[stalled].set_sync_latency(Duration::from_secs(25));
        let write = || put("default", KEY, "value").at(ONE);
        let response = world.request_with_timeout(stalled, RECOVERY, write()).await;
        let replicas = response.unwrap().receipt.unwrap().replicas;
        assert!(!replicas.is_empty() && !replicas.contains(&node_id(stalled).0));
        world.isolate(stalled);
        assert!(world.request_with_timeout(stalled, RECOVERY, write()).await.is_err());
    });
}

#[test]
fn writes_are_served_when_every_disk_is_slow() {
    run_simulated(async {
        let world = start(23, 3).await;
        for disk in &world.disks {
            disk.set_sync_latency(Duration::from_millis(1_200));
        }
        for level in ["eventual:one", LADDER].repeat(3) {
            let write = put("default", KEY, "value").at(level);
            world.request_with_timeout(0, TIMEOUT, write).await.unwrap();
        }
    });
}

#[test]
fn a_node_that_is_cut_off_from_the_leader_serves_every_level() {
    run_simulated(async {
        let world = start(29, 3).await;
        let leader = prepare(&world, "default", false).await;
        let follower = (leader + 1) % 3;
        world.partition(&[leader], &[follower]);
        for _ in 0..20 {
            world.put(leader, "default", KEY, "value").await;
            sleep(RECOVERY / 20).await;
        }
        for node in [leader, follower] {
            for level in ["linearizable", "eventual:all"] {
                let write = put("default", KEY, "value").at(level);
                world.request_with_timeout(node, RECOVERY, write).await.unwrap();
            }
            assert_eq!(world.gateways[node].health().check_linearizable(), Ok(()));
        }
    });
}

#[test]
fn an_increment_on_a_stalled_disk_ends_at_its_deadline() {
    run_simulated(async {
        let world = start(31, 3).await;
        world.create("counters", mixed("counter")).await;
        let increment = || {
            let request = update("counters", KEY, Update::Increment(1)).at(ONE);
            tokio::time::timeout(2 * RECOVERY, world.request_with_timeout(0, RECOVERY, request))
        };
        increment().await.unwrap().unwrap();
        world.disks[0].set_sync_latency(Duration::from_secs(25));
        // It folds the first increment, so it must not be replicated before it is synced.
        increment().await.unwrap().unwrap_err();
        increment().await.unwrap().unwrap();
    });
}

/// Starts five nodes with five replicas of the keyspace `five`. Returns the nodes' indexes, the leader first.
async fn start_five(seed: u64, is_idle: bool) -> (TestCluster, [usize; 5]) {
    let world = start(seed, 5).await;
    world.create("five", replicated(5)).await;
    let leader = prepare(&world, "five", is_idle).await;
    (world, [0, 1, 2, 3, 4].map(|place| (leader + place) % 5))
}

/// Blocks all links except those between `hub` and `spokes`.
fn connect_only(world: &TestCluster, hub: usize, spokes: &[usize]) {
    world.network.heal();
    for one in 0..world.nodes.len() {
        for other in (0..world.nodes.len()).filter(|other| *other != hub) {
            if one != hub || !spokes.contains(&other) {
                world.partition(&[one], &[other]);
            }
        }
    }
}

#[test]
fn a_leader_whose_quorum_needs_a_stalled_follower_transfers_leadership() {
    run_simulated(async {
        let (world, [leader, stalled, hub, fourth, fifth]) = start_five(37, false).await;
        world.partition(&[leader], &[fourth, fifth]);
        world.disks[stalled].set_sync_latency(Duration::from_secs(25));
        // The first write reveals the stall.
        serves(&world, "five", &[hub]).await;
        assert!(serves(&world, "five", &[hub]).await);
    });
}

#[test]
fn explain_reports_a_hub_whose_log_is_too_old_for_it_to_be_elected() {
    run_simulated(async {
        let (world, [leader, hub, spoke, other_spoke, _]) = start_five(41, false).await;
        world.isolate(hub);
        world.put(leader, "five", KEY, "missed").await;
        connect_only(&world, hub, &[spoke, other_spoke]);
        sleep(2 * RECOVERY).await;
        let levels = explain(&world, spoke, "five", None);
        assert!(!levels[0].servable, "{:?}", levels[0]);
        assert!(!serves(&world, "five", &[spoke]).await);
    });
}

#[test]
fn the_past_delay_of_a_disconnected_peer_does_not_stretch_timeouts() {
    run_simulated(async {
        let (world, [leader, hub, spoke, other_spoke, delayed]) = start_five(43, false).await;
        let set_delay = |delay| {
            for node in 0..5 {
                world.network.set_link_latency(node_id(node), node_id(delayed), delay);
            }
        };
        set_delay(Duration::from_millis(1_500));
        sleep(3 * RECOVERY).await;
        world.put(leader, "five", KEY, "value").await;
        // The hub can be elected only if its log is complete.
        sleep(RECOVERY / 4).await;
        connect_only(&world, hub, &[spoke, other_spoke]);
        set_delay(Duration::ZERO);
        sleep(RECOVERY).await;
        assert!(serves(&world, "five", &[hub]).await);
    });
}

#[test]
fn a_stand_in_does_not_forward_a_write_to_a_stalled_replica() {
    run_simulated(async {
        let world = start(47, 4).await;
        let (replicas, _) = world.replicas("default", KEY);
        let stand_in = world.stand_in("default", KEY);
        world.disks[replicas[0]].set_sync_latency(Duration::from_secs(25));
        world.put(replicas[1], "default", KEY, "value").await;
        connect_only(&world, stand_in, &replicas[..1]);
        sleep(RECOVERY).await;
        let write = put("default", KEY, "value").at(ONE);
        let response = world.request_with_timeout(stand_in, RECOVERY, write).await;
        assert_eq!(response.unwrap().receipt.unwrap().node, node_id(stand_in).0);
    });
}
