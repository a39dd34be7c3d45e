//! Delayed messages and wrong clocks: bounded reads and lease reads.

use std::cell::RefCell;
use std::time::Duration;

use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_types::NodeId;
use tokio::time::{Instant, sleep};

use crate::cluster::world::{
    NODES, TIMEOUT, TestCluster, at_level, eventually, get, put, strong, with_cluster,
};

const DELAY: Duration = Duration::from_millis(1_800);
/// The delay grows in this many steps, so that the node is never considered unreachable.
const RAMP_STEPS: u32 = 10;
const STEP: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq)]
enum Direction {
    Inbound,
    Outbound,
}

fn delay(world: &TestCluster, node: usize, direction: Direction, by: Duration) {
    let node = NodeId(node as u64 + 1);
    for peer in (1..=NODES).map(NodeId).filter(|peer| *peer != node) {
        match direction {
            Direction::Inbound => world.network.set_link_latency(peer, node, by),
            Direction::Outbound => world.network.set_link_latency(node, peer, by),
        }
    }
}

async fn follower(world: &TestCluster, keyspace: &str) -> usize {
    let leader = world.leader(keyspace, "k").await;
    let mut holders = world.replicas(keyspace, "k").0.into_iter();
    holders.find(|node| *node != leader).unwrap()
}

/// Reads at a follower whose messages are delayed more and more. With `clock_lags`, its clock also falls
/// behind by as much as the delay, which the delay hides.
async fn read_behind_a_delay(world: TestCluster, direction: Direction, clock_lags: bool) {
    world.put(0, "default", "k", "0").await;
    let leader = world.leader("default", "k").await;
    let far = follower(&world, "default").await;
    let acknowledged = RefCell::new(vec![Instant::now()]);
    let write = async {
        for value in 1_u32.. {
            world.put(leader, "default", "k", &value.to_string()).await;
            acknowledged.borrow_mut().push(Instant::now());
            sleep(STEP).await;
        }
    };
    let read = async {
        sleep(Duration::from_secs(1)).await;
        let mut bounded_served = 0;
        for step in 0..50 {
            let by = DELAY * step.min(RAMP_STEPS) / RAMP_STEPS;
            delay(&world, far, direction, by);
            if clock_lags {
                world.clocks[far].set_offset(-i64::try_from(by.as_micros()).unwrap());
            }
            for level in ["bounded:1000", "stale"] {
                let started = Instant::now();
                let request = at_level(Request::Get(get("default", "k")), level);
                let Ok(Response::Get(got)) = world.request_with_timeout(far, STEP, request).await
                else {
                    assert!(level != "stale" || clock_lags, "refused at step {step}");
                    continue;
                };
                let value = got.entry.unwrap().value;
                let value: usize = str::from_utf8(&value).unwrap().parse().unwrap();
                let replaced = acknowledged.borrow().get(value + 1).copied();
                let age = replaced.map_or(Duration::ZERO, |at| started - at);
                let reported = Duration::from_millis(got.receipt.unwrap().staleness_ms.unwrap());
                assert!(age <= reported, "{level}: {age:?} old, not {reported:?}");
                if level != "stale" {
                    assert!(reported <= Duration::from_secs(1), "{reported:?}");
                    bounded_served += 1;
                }
            }
            sleep(STEP).await;
        }
        assert!(bounded_served > 0);
        if !clock_lags {
            let eventual = at_level(put("default", "k", "0"), "eventual:one");
            world.request(far, eventual).await.unwrap();
            let report = world.nodes[far].local_report(false, "").await;
            let trouble = report.node.unwrap().trouble;
            assert!(!trouble.contains("clock"), "{trouble}");
        }
    };
    tokio::select! {
        biased;
        () = read => {}
        () = write => {}
    }
}

#[test]
fn delay_neither_hides_staleness_nor_makes_a_node_refuse_clients() {
    for direction in [Direction::Inbound, Direction::Outbound] {
        with_cluster(401, |world| read_behind_a_delay(world, direction, false));
    }
}

#[test]
fn staleness_covers_a_slow_clock_that_delay_hides() {
    with_cluster(402, |world| {
        read_behind_a_delay(world, Direction::Inbound, true)
    });
}

async fn is_read_by_lease(world: &TestCluster) -> bool {
    let leader = world.leader("leased", "k").await;
    let got = world.get(leader, get("leased", "k")).await;
    got.receipt.unwrap().by_lease
}

/// Checks that reads rely on the lease, or do not, for a second, after a second to adapt.
async fn assert_lease_reads(world: &TestCluster, expected: bool, case: &str) {
    for step in 0..20 {
        let by_lease = is_read_by_lease(world).await;
        assert!(step < 10 || by_lease == expected, "{case}");
        sleep(STEP).await;
    }
}

#[test]
fn lease_reads_stop_while_the_clock_of_any_replica_is_beyond_the_bound() {
    for one_way_ms in [10, 75] {
        with_cluster(403, |world| async move {
            let version = || world.nodes[0].catalog().cluster_version();
            eventually("the version is raised", || version().0 > 0).await;
            let request = v1::CreateKeyspaceRequest {
                name: "leased".to_owned(),
                options: Some(strong("ordered")),
                geography: Some(v1::Geography {
                    lease_reads_ms: Some(50),
                    ..v1::Geography::default()
                }),
                ..v1::CreateKeyspaceRequest::default()
            };
            let created = world.gateways[0]
                .admin()
                .create_keyspace(request, Instant::now() + TIMEOUT);
            created.await.unwrap();
            world.await_catalog("leased").await;
            world.put(0, "leased", "k", "v").await;
            let one_way = Duration::from_millis(one_way_ms);
            world.network.set_base_latency(one_way);
            sleep(Duration::from_secs(3)).await;
            assert_lease_reads(&world, true, "all clocks are right").await;

            let follower = follower(&world, "leased").await;
            for offset_micros in [400_000, -400_000] {
                world.clocks[follower].set_offset(offset_micros);
                assert_lease_reads(&world, false, "a follower's clock is wrong").await;
            }
            world.clocks[follower].set_offset(0);
            let holders = world.replicas("leased", "k").0;
            let other = (0..world.nodes.len()).find(|node| !holders.contains(node));
            world.clocks[other.unwrap()].set_offset(400_000);
            assert_lease_reads(&world, true, "a node without a replica is wrong").await;
        });
    }
}
