//! Clusters that grow, change their replication, and lose nodes or disks.

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorate_cluster::transport::DeliveryEvent;
use quorate_eventual::EventualOptions;
use quorate_proto::internal::envelope::Body;
use quorate_proto::v1;
use quorate_raft::{Redundancy, seed_thread};
use quorate_server::admin::Administer;
use quorate_simulate::{NodeOptions, NodeSettings, Process, node_id, node_index};
use quorate_storage::disk::SimDisk;
use tokio::time::{Instant, sleep};

use crate::cluster::world::{TIMEOUT, deadline, eventually, run_simulated, with_cluster};
use crate::requests::{
    Call, Leveled, ONE, alter_keyspace, delete, get, in_mode, new_keyspace, put, replicated,
};
use crate::tasks::holds_by;

const REBUILD_AFTER: Duration = Duration::from_secs(8);
const DETECTION_TIME: Duration = Duration::from_secs(2);
/// A keyspace of each mode, named after it, and a level at which reads see all writes.
const MODES: [(&str, &str); 3] = [
    ("strong", "linearizable"),
    ("mixed", "eventual:quorum,strict"),
    ("eventual", "eventual:quorum,strict"),
];

/// Up to five nodes that can join, stop and restart.
struct Cluster {
    nodes: quorate_simulate::Cluster,
}

impl Cluster {
    /// Bootstraps `nodes` nodes, with one key in each of the [`MODES`].
    async fn bootstrap(nodes: usize) -> Cluster {
        seed_thread(Some(1));
        let settings = NodeSettings {
            memory_bytes: 64 << 20,
            flush_interval: Duration::from_secs(1),
            rebuild_after: Some(REBUILD_AFTER),
            eventual: EventualOptions {
                // Only fills and handoffs may bring a write to another node.
                hinted_handoff: false,
                ..EventualOptions::default()
            },
            ..NodeSettings::new(nodes, 1)
        };
        let cluster =
            Cluster { nodes: quorate_simulate::Cluster::new(settings, 5, Duration::ZERO) };
        for at in 0..nodes {
            cluster.start(at).await;
        }
        sleep(DETECTION_TIME * 2).await;
        for (mode, level) in MODES {
            let request = new_keyspace(mode, in_mode(mode));
            cluster.nodes.create_keyspace(request).await.unwrap();
            sleep(DETECTION_TIME).await;
            write(cluster.any(), mode, "first", level).await;
        }
        cluster
    }

    async fn start(&self, at: usize) {
        self.nodes.start(at).await.unwrap().unwrap();
    }

    fn stop(&self, at: usize) {
        self.nodes.cut_power(at, at as u64);
    }

    fn node(&self, at: usize) -> Process {
        self.nodes.process(at).unwrap()
    }

    fn any(&self) -> Process {
        self.nodes.processes().next().unwrap()
    }

    async fn set_replication(&self, keyspace: &str, replication: u32) {
        let request = alter_keyspace(keyspace, replicated(replication));
        let gateway = self.any().gateway;
        let altered = gateway.admin().alter_keyspace(request, deadline());
        altered.await.unwrap();
    }

    async fn await_caught_up(&self, at: usize) {
        let (node, until) = (self.node(at), deadline());
        while node.gateway.health().ready().is_err()
            || node.raft.find_lagging_range(until).await.is_some()
        {
            assert!(Instant::now() < until, "{:?}", node.raft.catalog().wire());
            sleep(Duration::from_millis(1)).await;
        }
    }

    async fn await_repaired(&self) {
        let raft = self.any().raft;
        let is_repaired =
            || raft.redundancy() == Redundancy::default() && raft.catalog().moving().is_empty();
        eventually("all ranges have their replicas", is_repaired).await;
    }

    async fn has(&self, keyspace: &str, key: &str, level: &str) -> bool {
        call(self.any(), get(keyspace, key).at(level)).await.found
    }

    async fn assert_survives_loss_of(&self, at: usize) {
        self.stop(at);
        sleep(DETECTION_TIME).await;
        for (mode, level) in MODES {
            assert!(self.has(mode, "first", level).await, "{mode}");
        }
        write(self.any(), "default", "last", "linearizable").await;
        assert!(self.any().raft.confirmed_catalog(deadline()).await.is_some());
    }
}

/// Sends a request that must succeed.
async fn call<C: Call + Debug>(mut node: Process, request: C) -> C::Response {
    let description = format!("{request:?}");
    let served = node.serve(request.untyped(), TIMEOUT).await.unwrap();
    C::typed(served.expect(&description))
}

async fn write(node: Process, keyspace: &str, key: &str, level: &str) {
    call(node, put(keyspace, key, "value").at(level)).await;
}

#[test]
fn grown_cluster_survives_its_first_node() {
    run_simulated(async {
        let cluster = Cluster::bootstrap(1).await;
        for at in [1, 2] {
            cluster.start(at).await;
            cluster.await_caught_up(at).await;
        }
        cluster.assert_survives_loss_of(0).await;
    });
}

#[test]
fn every_mode_serves_its_writes_while_it_is_resized() {
    run_simulated(async {
        let cluster = Cluster::bootstrap(5).await;
        for (mode, level) in MODES {
            let mut keys = vec!["first".to_owned()];
            for replication in [1, 5, 2] {
                cluster.set_replication(mode, replication).await;
                let range =
                    || cluster.any().raft.catalog().keyspace(mode).unwrap().ranges[0].clone();
                let until = deadline();
                while range().replicas.len() != replication as usize
                    || !range().has_no_pending_move()
                {
                    assert!(Instant::now() < until, "{:?}", range());
                    let key = format!("{replication}/{}", keys.len());
                    write(cluster.node(keys.len() % 5), mode, &key, level).await;
                    assert!(cluster.has(mode, &key, level).await, "{key} in {mode}");
                    keys.push(key);
                    sleep(Duration::from_millis(60)).await;
                }
            }
            for key in keys {
                assert!(cluster.has(mode, &key, level).await, "{key} in {mode}");
            }
        }
    });
}

#[test]
fn range_that_has_just_grown_to_four_replicas_tolerates_a_failure() {
    run_simulated(async {
        let cluster = Cluster::bootstrap(4).await;
        let (node, (mode, level)) = (cluster.any(), MODES[2]);
        cluster.set_replication(mode, 4).await;
        let range = || node.raft.catalog().keyspace(mode).unwrap().ranges[0].clone();
        let is_growing = holds_by(deadline(), 1, async || range().moves.is_growing).await;
        assert!(is_growing, "{:?}", range());
        cluster.stop(node_index(range().replicas[0]));
        sleep(REBUILD_AFTER - DETECTION_TIME).await;
        assert!(cluster.has(mode, "first", level).await);
    });
}

#[test]
fn dead_node_is_rebuilt_and_its_own_writes_return_with_it() {
    for (mode, splits) in
        [("mixed", false), ("mixed", true), ("eventual", false), ("eventual", true)]
    {
        run_simulated(async {
            let cluster = Cluster::bootstrap(4).await;
            let dead = cluster.any().raft.catalog().keyspace(mode).unwrap().ranges[0].replicas[0];
            let (at, level) = (node_index(dead), "eventual:all");
            cluster.nodes.isolate(at);
            // A local level stores a row at once.
            write(cluster.node(at), mode, "only-here", "eventual:local").await;
            cluster.stop(at);
            cluster.nodes.network.heal();
            sleep(REBUILD_AFTER - DETECTION_TIME).await;
            let before = cluster.any().raft.redundancy();
            assert!(before.under_replicated > 0 && before.unavailable == 0, "{before:?}");
            cluster.await_repaired().await;
            assert!(!cluster.has(mode, "only-here", level).await);
            write(cluster.any(), mode, "meanwhile", level).await;
            call(cluster.any(), delete(mode, "first").at(level)).await;
            let split = v1::SplitRangeRequest { keyspace: mode.to_owned(), key: "n".into() };
            while splits
                && !cluster
                    .any()
                    .gateway
                    .admin()
                    .split_range(&split, deadline())
                    .await
                    .unwrap()
                    .done
            {
                sleep(DETECTION_TIME).await;
            }

            let raft = cluster.any().raft;
            cluster.start(at).await;
            eventually("the node has handed off", || {
                raft.catalog().postponed_handoffs(dead).count() == 0
            })
            .await;
            cluster.stop(at);
            for (key, exists) in [("only-here", true), ("meanwhile", true), ("first", false)] {
                assert_eq!(
                    cluster.has(mode, key, level).await,
                    exists,
                    "{key} in {mode}, {splits}"
                );
            }
        });
    }
}

#[test]
fn delete_of_a_committed_value_is_replayed_from_its_only_copy() {
    run_simulated(async {
        let cluster = Cluster::bootstrap(3).await;
        cluster.nodes.isolate(0);
        call(cluster.node(0), delete("mixed", "first").at(ONE)).await;
        cluster.stop(0);
        cluster.nodes.network.heal();
        cluster.start(0).await;
        sleep(DETECTION_TIME * 5).await;
        assert!(!cluster.has("mixed", "first", "linearizable").await);
    });
}

#[test]
fn lost_node_is_removed_without_a_spare() {
    run_simulated(async {
        let cluster = Cluster::bootstrap(4).await;
        cluster.stop(0);
        let (gateway, until) = (cluster.any().gateway, deadline());
        let remove = async |node, force| {
            gateway.admin().remove_node(&v1::RemoveNodeRequest { node, force }, deadline()).await
        };
        assert!(remove(1, false).await.is_err() && remove(2, true).await.is_err());
        while let Err(error) = remove(1, true).await {
            assert!(Instant::now() < until && error.to_string().contains("rebuilding"), "{error}");
            sleep(Duration::from_millis(100)).await;
        }
        cluster.assert_survives_loss_of(2).await;
        cluster.stop(3);
        sleep(DETECTION_TIME).await;
        assert_eq!(cluster.any().raft.redundancy().unavailable, 5);
        let refused = remove(4, true).await.unwrap_err().to_string();
        assert!(refused.contains("no majority"), "{refused}");
    });
}

#[test]
fn node_that_was_declared_dead_can_still_be_replaced() {
    run_simulated(async {
        let cluster = Cluster::bootstrap(3).await;
        cluster.stop(2);
        sleep(REBUILD_AFTER + DETECTION_TIME).await;
        cluster.start(3).await;
        let raft = cluster.any().raft;
        eventually("the rebuild has begun", || !raft.catalog().moving().is_empty()).await;
        let (progress, _) = tokio::sync::mpsc::channel(1);
        assert_eq!(raft.replace_node(node_id(2), None, progress).await, Ok(node_id(3)));
        cluster.assert_survives_loss_of(0).await;
    });
}

#[test]
fn node_with_a_new_disk_is_caught_up_only_once_it_votes() {
    run_simulated(async {
        let cluster = Cluster::bootstrap(3).await;
        // A promotion needs this node, and so takes much longer than the copy.
        let slow_disk = cluster.nodes.disk(2);
        slow_disk.set_sync_latency(Duration::from_millis(200));
        cluster.nodes.stop(1, |_| SimDisk::new());
        cluster.start(1).await;
        cluster.await_caught_up(1).await;
        cluster.assert_survives_loss_of(2).await;
    });
}

#[test]
fn missed_writes_are_sent_once() {
    const WRITES: usize = 60;
    const VALUE_BYTES: usize = 100 << 10;
    run_simulated(async {
        let cluster = Cluster::bootstrap(3).await;
        let with_hints = |options: &mut NodeOptions| {
            options.eventual.hinted_handoff = true;
            options.eventual.background_bytes_per_second = 1 << 20;
        };
        let restart = async |at| cluster.nodes.start_with(at, with_hints).await.unwrap().unwrap();
        cluster.stop(0);
        restart(0).await;
        let received = Arc::new(AtomicUsize::new(0));
        let counter = received.clone();
        cluster.nodes.network.watch(move |_, to, _, envelope, event| {
            if to == node_id(2) && matches!(event, DeliveryEvent::Delivered) {
                counter.fetch_add(
                    envelope.body.as_ref().map_or(0, |it| it.encoded_len()),
                    Ordering::Relaxed,
                );
            }
        });
        for (mode, level) in
            [("mixed", "eventual:quorum"), ("mixed", "eventual:one"), ("eventual", "eventual:one")]
        {
            cluster.stop(2);
            sleep(DETECTION_TIME).await;
            for key in 0..WRITES {
                let request = put(mode, &format!("{level}/{key}"), &"v".repeat(VALUE_BYTES));
                call(cluster.node(0), request.at(level)).await;
            }
            sleep(DETECTION_TIME * 5).await;
            received.store(0, Ordering::Relaxed);
            restart(2).await;
            sleep(TIMEOUT / 2).await;
            let percent = 100 * received.load(Ordering::Relaxed) / (WRITES * VALUE_BYTES);
            assert!((100..160).contains(&percent), "{percent} % in {mode} at {level}");
        }
    });
}

#[test]
fn a_node_whose_replica_is_cut_off_from_the_leader_counts_a_new_voter() {
    with_cluster(63, async |world| {
        world.await_filled("default").await;
        let (leader, [cut_off, other]) = world.followers("default", "k").await;
        let is_append = |body: &Body| matches!(body, Body::Append(_));
        world.network.lose_matching(node_id(cut_off), is_append, TIMEOUT);
        let admin = world.gateways[leader].admin();
        admin.alter_keyspace(alter_keyspace("default", replicated(4)), deadline()).await.unwrap();
        eventually("the range grows", || world.replicas("default", "k").0.len() == 4).await;
        // A chain, in which the new replica is the only neighbour of `cut_off`.
        let new = world.others(&[leader, cut_off, other])[0];
        world.network.partition(&[node_id(cut_off)], &[node_id(leader), node_id(other)]);
        world.network.partition(&[node_id(new)], &[node_id(other)]);
        sleep(DETECTION_TIME * 3).await;
        world.call(cut_off, put("default", "k", "v")).await;
        world.gateways[cut_off].health().check_linearizable().unwrap();
    });
}
