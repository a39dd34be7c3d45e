//! Session tokens and contexts across splits and merges. Two ranges issue the same dots for different
//! writes, so a dot of one must never replace a write of the other. Neither must the dots with which a long
//! session's token fills its gaps.

use std::time::Duration;

use bytes::Bytes;
use quorate_gateway::GatewayError;
use quorate_proto::v1;
use quorate_types::Reason;
use quorate_types::limits::RANGE_ANCESTORS_MAX;
use tonic::Code;

use crate::cluster::merges::merge;
use crate::cluster::splits::{KEYSPACE, await_settled, ranges, split};
use crate::cluster::world::{TestCluster, eventually, with_cluster};
use crate::requests::{Causal, Leveled, NEW_SESSION, get, mixed, put, sorted_values, with_policy};

/// Timeout of a request that may be refused.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Long enough for hints, repair and absorption after a partition has healed.
pub const CONVERGENCE: Duration = Duration::from_secs(8);

/// A client of the keyspace under test.
#[derive(Clone, Default)]
pub struct Client {
    /// Empty if the client has no session.
    pub token: Bytes,
    /// Sent with the next put.
    pub context: Option<Bytes>,
    pub best_available: bool,
}

impl Client {
    pub fn with_session() -> Client {
        Client { token: NEW_SESSION, ..Client::default() }
    }

    fn prepare<R: Leveled>(&self, request: R, at: &str) -> R {
        let request = request.at(at).in_session(&self.token);
        request.best_available(self.best_available)
    }

    pub async fn put_at(
        &mut self,
        world: &TestCluster,
        node: usize,
        key: &str,
        value: &str,
        at: &str,
    ) -> Result<v1::Receipt, GatewayError> {
        let request = put(KEYSPACE, key, value).with_context(self.context.take());
        let request = self.prepare(request, at);
        let put = world.request_with_timeout(node, TIMEOUT, request).await?;
        let receipt = put.receipt.unwrap();
        self.token = receipt.session_token.clone();
        Ok(receipt)
    }

    async fn put(
        &mut self,
        world: &TestCluster,
        node: usize,
        key: &str,
        value: &str,
    ) -> Result<v1::Receipt, GatewayError> {
        self.put_at(world, node, key, value, "eventual:one").await
    }

    pub async fn get(
        &mut self,
        world: &TestCluster,
        node: usize,
        key: &str,
        at: &str,
    ) -> Result<v1::GetResponse, GatewayError> {
        let request = self.prepare(get(KEYSPACE, key), at);
        let got = world.request_with_timeout(node, TIMEOUT, request).await?;
        self.token = got.receipt.as_ref().unwrap().session_token.clone();
        Ok(got)
    }
}

pub async fn committed(world: &TestCluster, key: &str) -> Vec<String> {
    sorted_values(&world.call(1, get(KEYSPACE, key)).await)
}

async fn heal(world: &TestCluster) {
    world.network.heal();
    tokio::time::sleep(CONVERGENCE).await;
}

fn assert_not_caught_up<T: std::fmt::Debug>(result: Result<T, GatewayError>) {
    let error = result.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::NotCaughtUp), "{error}");
    assert_eq!(error.code(), Code::Unavailable);
}

/// Two replicas of a new keyspace. The tests partition `lagging`; it is not the node that asks for splits.
struct Replicas {
    current: usize,
    lagging: usize,
}

async fn create(world: &TestCluster) -> Replicas {
    world.create(KEYSPACE, mixed("siblings")).await;
    world.put(0, KEYSPACE, "ready", "yes").await;
    tokio::time::sleep(TIMEOUT).await;
    let current = world.leader(KEYSPACE, "a").await;
    let mut holders = world.replicas(KEYSPACE, "a").0.into_iter();
    let lagging = holders.find(|node| ![current, 1].contains(node)).unwrap();
    Replicas { current, lagging }
}

/// Splits at `m` without one replica, and returns a session that has written three times to the left half.
async fn missed_split(world: &TestCluster, nodes: &Replicas) -> Client {
    world.isolate(nodes.lagging);
    split(world, KEYSPACE, "m").await;
    tokio::time::sleep(TIMEOUT).await;
    let mut session = Client::with_session();
    for value in ["1", "2", "3"] {
        session.put(world, nodes.current, "a", value).await.unwrap();
    }
    session
}

/// Writes `z` with the first dot of the right half, heals the partition, and checks that the write survives.
async fn later_write_survives(world: &TestCluster, nodes: &Replicas) {
    let mut other = Client::default();
    other.put(world, nodes.current, "z", "later").await.unwrap();
    heal(world).await;
    let found = committed(world, "z").await;
    assert!(found.contains(&"later".to_owned()), "{found:?}");
}

#[test]
fn a_token_does_not_erase_writes_at_a_node_that_missed_a_split() {
    with_cluster(401, async |world| {
        let nodes = create(&world).await;
        let mut session = missed_split(&world, &nodes).await;
        let written = session.put(&world, nodes.lagging, "z", "session").await;
        later_write_survives(&world, &nodes).await;
        assert_not_caught_up(written);
        let retried = session.put(&world, nodes.lagging, "z", "session").await;
        retried.unwrap();
    });
}

#[test]
fn a_context_does_not_leak_into_a_token_at_a_node_that_missed_a_split() {
    with_cluster(402, async |world| {
        let nodes = create(&world).await;
        let mut session = missed_split(&world, &nodes).await;
        let got = session.get(&world, nodes.current, "a", "eventual:one");
        let mut writer = Client {
            context: Some(got.await.unwrap().receipt.unwrap().context),
            ..Client::default()
        };
        let written = writer.put(&world, nodes.lagging, "a", "4").await;
        let mut reader = Client::with_session();
        let got = reader.get(&world, nodes.lagging, "a", "eventual:one");
        got.await.unwrap();
        reader.put(&world, nodes.lagging, "z", "r").await.unwrap();
        later_write_survives(&world, &nodes).await;
        assert_not_caught_up(written);
    });
}

#[test]
fn a_node_that_missed_a_split_reports_what_it_cannot_check() {
    with_cluster(403, async |world| {
        let nodes = create(&world).await;
        let mut session = missed_split(&world, &nodes).await;
        for at in ["session", "stale", "eventual:one"] {
            assert_not_caught_up(session.get(&world, nodes.lagging, "a", at).await);
        }
        let awaited = v1::AwaitConvergedRequest {
            keyspace: KEYSPACE.to_owned(),
            session_token: session.token.clone(),
            ..v1::AwaitConvergedRequest::default()
        };
        let refused = world.request_with_timeout(nodes.lagging, TIMEOUT, awaited.clone());
        assert_not_caught_up(refused.await);

        session.best_available = true;
        let got = session.get(&world, nodes.lagging, "a", "eventual:one");
        let receipt = got.await.unwrap().receipt.unwrap();
        assert!(receipt.session_missing.contains("range"), "{receipt:?}");
        session.put(&world, nodes.lagging, "z", "s").await.unwrap();
        later_write_survives(&world, &nodes).await;

        session.best_available = false;
        let got = session.get(&world, nodes.lagging, "a", "session").await;
        assert_eq!(sorted_values(&got.unwrap()), ["3"]);
        world.call(nodes.lagging, awaited).await;
    });
}

#[test]
fn a_token_of_one_parent_does_not_erase_writes_of_the_other_after_a_merge() {
    with_cluster(404, async |world| {
        let nodes = create(&world).await;
        split(&world, KEYSPACE, "m").await;
        await_settled(&world).await;
        // Both writes get the same dot.
        let (mut session, mut other) = (Client::with_session(), Client::default());
        session.put(&world, nodes.current, "a", "a").await.unwrap();
        other.put(&world, nodes.current, "z", "z").await.unwrap();
        merge(&world, "m").await;
        await_settled(&world).await;
        let stand_in = world.stand_in(KEYSPACE, "z");
        world.isolate(stand_in);
        tokio::time::sleep(CONVERGENCE).await;
        let written = session.put(&world, stand_in, "z", "session").await;
        heal(&world).await;
        assert_eq!(committed(&world, "z").await, ["z"]);
        assert_not_caught_up(written);
        session.put(&world, stand_in, "a", "again").await.unwrap();
        let got = session.get(&world, stand_in, "a", "linearizable").await;
        assert_eq!(sorted_values(&got.unwrap()), ["again"]);
    });
}

/// Splits the last range until the catalog no longer records its first ancestor.
async fn exhaust_lineage(world: &TestCluster) {
    for index in 0..=RANGE_ANCESTORS_MAX {
        split(world, KEYSPACE, &format!("m{index:02}")).await;
    }
}

#[test]
fn a_session_outlives_the_lineage_that_the_catalog_records() {
    with_cluster(405, async |world| {
        let nodes = create(&world).await;
        world.isolate(nodes.lagging);
        let mut session = Client::with_session();
        session.put(&world, nodes.lagging, "z", "s").await.unwrap();
        exhaust_lineage(&world).await;
        assert_not_caught_up(session.get(&world, nodes.current, "z", "session").await);
        heal(&world).await;
        let got = session.get(&world, nodes.current, "z", "linearizable");
        assert_eq!(sorted_values(&got.await.unwrap()), ["s"]);
    });
}

#[test]
#[ignore = "extended"]
fn a_node_that_missed_the_whole_lineage_does_not_reuse_dots() {
    with_cluster(406, async |world| {
        let nodes = create(&world).await;
        let mut client = Client::default();
        client.put(&world, nodes.lagging, "y", "y").await.unwrap();
        tokio::time::sleep(CONVERGENCE * 4).await;
        world.isolate(nodes.lagging);
        exhaust_lineage(&world).await;
        heal(&world).await;
        client.put(&world, nodes.lagging, "z", "z").await.unwrap();
        tokio::time::sleep(CONVERGENCE).await;
        assert_eq!(committed(&world, "z").await, ["z"]);
    });
}

/// A session and another client take turns at an isolated replica. Returns the session.
async fn interleave(world: &TestCluster, nodes: &Replicas, turns: usize) -> Client {
    world.isolate(nodes.lagging);
    tokio::time::sleep(CONVERGENCE).await;
    let (mut session, mut other) = (Client::with_session(), Client::default());
    for turn in 0..turns {
        for (client, name) in [(&mut session, "own"), (&mut other, "other")] {
            let key = format!("{name}/{turn}");
            client.put(world, nodes.lagging, &key, name).await.unwrap();
        }
    }
    session
}

#[test]
fn a_long_session_replaces_its_own_writes_and_no_others() {
    // Only the longer session has its gaps filled.
    for (turns, is_exact) in [(20, true), (1_030, false)] {
        with_cluster(407, async |world| {
            let nodes = create(&world).await;
            let mut session = interleave(&world, &nodes, turns).await;
            let levels = ["linearizable", "eventual", "linearizable@200 > eventual"];
            for (turn, at) in (1..).zip(levels) {
                for key in [format!("own/{turn}"), format!("other/{turn}")] {
                    let mut copy = session.clone();
                    let written = copy.put_at(&world, nodes.current, &key, "new", at).await;
                    assert_eq!(written.is_ok(), is_exact, "{key} at {at}: {written:?}");
                }
            }
            heal(&world).await;
            for (turn, at) in (1..).zip(levels) {
                let found = committed(&world, &format!("other/{turn}")).await;
                assert!(found.contains(&"other".to_owned()), "{at}: {found:?}");
                let own = format!("own/{turn}");
                if !is_exact {
                    session.put_at(&world, nodes.current, &own, "new", at).await.unwrap();
                }
                let got = session.get(&world, nodes.current, &own, "linearizable").await;
                assert_eq!(sorted_values(&got.unwrap()), ["new"], "{at}");
            }
            assert!(session.token.len() < 300, "{} bytes", session.token.len());
        });
    }
}

#[test]
fn a_write_that_a_stand_in_held_during_a_split_blocks_neither_half() {
    for (mode, strongest) in [("eventual", "eventual"), ("mixed", "linearizable")] {
        with_cluster(408, async |world| {
            world.create(KEYSPACE, with_policy(mode, "siblings")).await;
            tokio::time::sleep(CONVERGENCE).await;
            let holders = world.replicas(KEYSPACE, "a").0;
            let (up, down, stand_in) = (holders[0], holders[1], world.stand_in(KEYSPACE, "a"));
            Client::default().put(&world, up, "m", "first").await.unwrap();
            world.isolate(stand_in);
            tokio::time::sleep(CONVERGENCE).await;
            let mut session = Client::with_session();
            session.put(&world, stand_in, "a", "hinted").await.unwrap();
            world.request_split(up, KEYSPACE, "m").await.unwrap();
            tokio::time::sleep(CONVERGENCE).await;
            assert_eq!(ranges(&world, up).len(), 2);
            world.network.heal();
            world.isolate(down);
            tokio::time::sleep(CONVERGENCE * 2).await;
            for at in ["session", strongest] {
                for (key, expected) in [("a", &["hinted"][..]), ("m", &["first"]), ("z", &[])] {
                    let got = session.get(&world, up, key, at).await;
                    assert_eq!(sorted_values(&got.unwrap()), expected, "{key} at {at}");
                }
            }
        });
    }
}

#[test]
fn a_merge_that_loses_a_node_stops_no_session() {
    with_cluster(409, async |world| {
        create(&world).await;
        split(&world, KEYSPACE, "m").await;
        await_settled(&world).await;
        let holders = world.replicas(KEYSPACE, "a").0;
        let merging = world.request_merge(holders[0], KEYSPACE, "m");
        merging.await.unwrap();
        eventually("all nodes share the ranges' counters", || {
            let catalog = world.nodes[holders[0]].catalog();
            let merge = &catalog.keyspace(KEYSPACE).unwrap().ranges[0].lineage.merge;
            merge.as_ref().is_some_and(|it| !it.old_names.is_empty())
        })
        .await;
        world.isolate(holders[2]);
        tokio::time::sleep(TIMEOUT * 3).await;
        let mut session = Client::with_session();
        // The merge is aborted within 15 s.
        for second in 0..20 {
            let value = second.to_string();
            for key in ["a", "z"].repeat(20) {
                session.put_at(&world, holders[0], key, &value, "eventual").await.unwrap();
            }
            tokio::time::sleep(TIMEOUT).await;
            for at in ["session", "linearizable"] {
                for (key, count) in [("a", 1), ("b", 0), ("y", 0), ("z", 1)] {
                    let got = session.get(&world, holders[1], key, at).await;
                    assert_eq!(
                        sorted_values(&got.unwrap()),
                        vec![value.clone(); count],
                        "{key} at {at}"
                    );
                }
            }
        }
        let halves = ranges(&world, holders[0]);
        let report = world.eventual_stores[holders[0]].report(halves[1]).unwrap();
        assert!(report.gaps > 0, "the counters were never shared");
    });
}
