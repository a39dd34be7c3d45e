//! Delayed messages and wrong clocks: bounded reads and lease reads.

use std::cell::RefCell;
use std::time::Duration;

use quorate_proto::v1;
use quorate_simulate::node_id;
use tokio::time::{Instant, sleep};

use crate::cluster::world::{TestCluster, with_cluster};
use crate::requests::{Leveled, ONE, get, new_keyspace, put, strong};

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
    let (peers, node) = (world.others(&[node]), node_id(node));
    for peer in peers.into_iter().map(node_id) {
        match direction {
            Direction::Inbound => world.network.set_link_latency(peer, node, by),
            Direction::Outbound => world.network.set_link_latency(node, peer, by),
        }
    }
}

/// Reads at a follower whose messages are delayed more and more. With `clock_lags`, its clock also falls
/// behind by as much as the delay, which the delay hides.
async fn read_behind_a_delay(world: TestCluster, direction: Direction, clock_lags: bool) {
    world.put(0, "default", "k", "0").await;
    let (leader, [far, _]) = world.followers("default", "k").await;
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
                let request = get("default", "k").at(level);
                let Ok(got) = world.request_with_timeout(far, STEP, request).await else {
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
            let eventual = put("default", "k", "0").at(ONE);
            world.call(far, eventual).await;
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
    with_cluster(402, |world| read_behind_a_delay(world, Direction::Inbound, true));
}

async fn is_read_by_lease(world: &TestCluster) -> bool {
    let leader = world.leader("leased", "k").await;
    let got = world.call(leader, get("leased", "k")).await;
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
            let request = v1::CreateKeyspaceRequest {
                geography: Some(v1::Geography {
                    lease_reads_ms: Some(50),
                    ..v1::Geography::default()
                }),
                ..new_keyspace("leased", strong("ordered"))
            };
            world.create_keyspace(request).await.unwrap();
            world.put(0, "leased", "k", "v").await;
            let one_way = Duration::from_millis(one_way_ms);
            world.network.set_base_latency(one_way);
            sleep(Duration::from_secs(3)).await;
            assert_lease_reads(&world, true, "all clocks are right").await;

            let (_, [follower, _]) = world.followers("leased", "k").await;
            for offset_micros in [400_000, -400_000] {
                world.clocks[follower].set_offset(offset_micros);
                assert_lease_reads(&world, false, "a follower's clock is wrong").await;
            }
            world.clocks[follower].set_offset(0);
            world.clocks[world.stand_in("leased", "k")].set_offset(400_000);
            assert_lease_reads(&world, true, "a node without a replica is wrong").await;
        });
    }
}
