//! Clusters that grow, change their replication, and lose nodes or disks.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorate_cluster::environment::SimulatedClock;
use quorate_cluster::transport::{DeliveryEvent, SimulatedNetwork};
use quorate_eventual::EventualOptions;
use quorate_gateway::Limits;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_raft::{Redundancy, seed_thread};
use quorate_simulate::{EPOCH, NodeSettings, Process, node_id};
use quorate_storage::disk::SimDisk;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::cluster::world::{TIMEOUT, at_level, eventually, get, put, run_simulated};

const REBUILD_AFTER: Duration = Duration::from_secs(8);
const DETECTION_TIME: Duration = Duration::from_secs(2);
/// A keyspace of each mode, named after it, and a level at which reads see all writes.
const MODES: [(&str, &str); 3] = [
    ("strong", "linearizable"),
    ("mixed", "eventual:quorum,strict"),
    ("eventual", "eventual:quorum,strict"),
];

fn deadline() -> Instant {
    Instant::now() + TIMEOUT
}

/// Up to five nodes that can join, stop and restart.
struct Cluster {
    settings: NodeSettings,
    network: SimulatedNetwork,
    clock: SimulatedClock,
    disks: [SimDisk; 5],
    processes: [Option<(Process, watch::Sender<()>)>; 5],
    starts: u64,
}

impl Cluster {
    /// Bootstraps `nodes` nodes, with one key in each of the [`MODES`].
    async fn bootstrap(nodes: usize) -> Cluster {
        seed_thread(Some(1));
        let settings = NodeSettings {
            nodes,
            has_regions: false,
            seed: 1,
            segment_bytes: 1 << 20,
            memory_bytes: 64 << 20,
            flush_interval: Duration::from_secs(1),
            purge_entries: 400,
            kept_entries: 100,
            followed_events_max: None,
            range_max_bytes: None,
            rebuild_after: Some(REBUILD_AFTER),
            eventual: EventualOptions {
                // Only fills and handoffs may bring a write to another node.
                hinted_handoff: false,
                ..EventualOptions::default()
            },
            limits: Limits::default(),
        };
        let mut cluster = Cluster {
            settings,
            network: SimulatedNetwork::new(1),
            clock: SimulatedClock::new(EPOCH),
            disks: std::array::from_fn(|_| SimDisk::new()),
            processes: Default::default(),
            starts: 0,
        };
        for at in 0..nodes {
            cluster.start(at).await;
        }
        sleep(DETECTION_TIME * 2).await;
        for (mode, level) in MODES {
            let options = Some(v1::KeyspaceOptions {
                mode: mode.to_owned(),
                ..Default::default()
            });
            let request = v1::CreateKeyspaceRequest {
                name: mode.to_owned(),
                options,
                ..Default::default()
            };
            cluster
                .any()
                .gateway
                .boxed()
                .create_keyspace(request, deadline())
                .await
                .unwrap();
            sleep(DETECTION_TIME).await;
            write(cluster.any(), mode, "first", level).await;
        }
        cluster
    }

    async fn start(&mut self, at: usize) {
        self.starts += 1;
        let (alive, signal) = watch::channel(());
        let (disk, clock) = (self.disks[at].clone(), self.clock.clone());
        let process = self
            .settings
            .start(at, self.starts, disk, clock, &self.network, signal);
        self.processes[at] = Some((process.await.unwrap(), alive));
    }

    fn stop(&mut self, at: usize) {
        self.network.crash(node_id(at));
        self.disks[at] = self.disks[at].power_cut(self.starts);
        self.processes[at].take().unwrap().0.stop();
    }

    fn node(&self, at: usize) -> Process {
        self.processes[at].as_ref().unwrap().0.clone()
    }

    fn any(&self) -> Process {
        self.processes.iter().flatten().next().unwrap().0.clone()
    }

    async fn await_caught_up(&self, at: usize) {
        let (node, until) = (self.node(at), deadline());
        while node.gateway.admin().ready().is_err()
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
        let request = at_level(Request::Get(get(keyspace, key)), level);
        match self.any().serve(request, TIMEOUT).await {
            Some(Ok(Response::Get(response))) => response.found,
            other => panic!("{key} in {keyspace}: {other:?}"),
        }
    }

    async fn assert_survives_loss_of(&mut self, at: usize) {
        self.stop(at);
        sleep(DETECTION_TIME).await;
        for (mode, level) in MODES {
            assert!(self.has(mode, "first", level).await, "{mode}");
        }
        write(self.any(), "default", "last", "linearizable").await;
        assert!(
            self.any()
                .raft
                .confirmed_catalog(deadline())
                .await
                .is_some()
        );
    }
}

async fn write(mut node: Process, keyspace: &str, key: &str, level: &str) {
    let request = at_level(put(keyspace, key, "value"), level);
    let written = node.serve(request, TIMEOUT).await.unwrap();
    assert!(written.is_ok(), "{key} in {keyspace}: {written:?}");
}

#[test]
fn grown_cluster_survives_its_first_node() {
    run_simulated(async {
        let mut cluster = Cluster::bootstrap(1).await;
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
                let options = Some(v1::KeyspaceOptions {
                    replication,
                    ..Default::default()
                });
                let request = v1::AlterKeyspaceRequest {
                    name: mode.to_owned(),
                    options,
                    ..Default::default()
                };
                cluster
                    .any()
                    .gateway
                    .boxed()
                    .alter_keyspace(request, deadline())
                    .await
                    .unwrap();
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
        let mut cluster = Cluster::bootstrap(4).await;
        let (node, (mode, level)) = (cluster.any(), MODES[2]);
        let request = v1::AlterKeyspaceRequest {
            name: mode.to_owned(),
            options: Some(v1::KeyspaceOptions {
                replication: 4,
                ..Default::default()
            }),
            ..Default::default()
        };
        node.gateway
            .boxed()
            .alter_keyspace(request, deadline())
            .await
            .unwrap();
        let range = || node.raft.catalog().keyspace(mode).unwrap().ranges[0].clone();
        let until = deadline();
        while !range().moves.is_growing {
            assert!(Instant::now() < until, "{:?}", range());
            sleep(Duration::from_millis(1)).await;
        }
        cluster.stop(range().replicas[0].0 as usize - 1);
        sleep(REBUILD_AFTER - DETECTION_TIME).await;
        assert!(cluster.has(mode, "first", level).await);
    });
}

#[test]
fn dead_node_is_rebuilt_and_its_own_writes_return_with_it() {
    for (mode, splits) in [
        ("mixed", false),
        ("mixed", true),
        ("eventual", false),
        ("eventual", true),
    ] {
        run_simulated(async {
            let mut cluster = Cluster::bootstrap(4).await;
            let dead = cluster.any().raft.catalog().keyspace(mode).unwrap().ranges[0].replicas[0];
            let (at, level) = (dead.0 as usize - 1, "eventual:all");
            let others = Vec::from_iter((0..4).map(node_id).filter(|it| *it != dead));
            cluster.network.partition(&[dead], &others);
            write(cluster.node(at), mode, "only-here", "eventual:one").await;
            cluster.stop(at);
            cluster.network.heal();
            sleep(REBUILD_AFTER - DETECTION_TIME).await;
            let before = cluster.any().raft.redundancy();
            assert!(
                before.under_replicated > 0 && before.unavailable == 0,
                "{before:?}"
            );
            cluster.await_repaired().await;
            assert!(!cluster.has(mode, "only-here", level).await);
            write(cluster.any(), mode, "meanwhile", level).await;
            let delete = v1::DeleteRequest {
                keyspace: mode.to_owned(),
                key: "first".into(),
                consistency: super::world::level(level),
                ..Default::default()
            };
            cluster
                .any()
                .serve(Request::Delete(delete), TIMEOUT)
                .await
                .unwrap()
                .unwrap();
            let split = v1::SplitRangeRequest {
                keyspace: mode.to_owned(),
                key: "n".into(),
            };
            while splits
                && !cluster
                    .any()
                    .gateway
                    .boxed()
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
        let mut cluster = Cluster::bootstrap(3).await;
        cluster
            .network
            .partition(&[node_id(0)], &[node_id(1), node_id(2)]);
        let delete = Request::Delete(v1::DeleteRequest {
            keyspace: "mixed".to_owned(),
            key: "first".into(),
            consistency: super::world::level("eventual:one"),
            ..Default::default()
        });
        cluster
            .node(0)
            .serve(delete, TIMEOUT)
            .await
            .unwrap()
            .unwrap();
        cluster.stop(0);
        cluster.network.heal();
        cluster.start(0).await;
        sleep(DETECTION_TIME * 5).await;
        assert!(!cluster.has("mixed", "first", "linearizable").await);
    });
}

#[test]
fn lost_node_is_removed_without_a_spare() {
    run_simulated(async {
        let mut cluster = Cluster::bootstrap(4).await;
        cluster.stop(0);
        let (gateway, until) = (cluster.any().gateway, deadline());
        let remove = async |node, force| {
            gateway
                .boxed()
                .remove_node(&v1::RemoveNodeRequest { node, force }, deadline())
                .await
        };
        assert!(remove(1, false).await.is_err() && remove(2, true).await.is_err());
        while let Err(error) = remove(1, true).await {
            assert!(
                Instant::now() < until && error.to_string().contains("rebuilding"),
                "{error}"
            );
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
        let mut cluster = Cluster::bootstrap(3).await;
        cluster.stop(2);
        sleep(REBUILD_AFTER + DETECTION_TIME).await;
        cluster.start(3).await;
        let raft = cluster.any().raft;
        eventually("the rebuild has begun", || {
            !raft.catalog().moving().is_empty()
        })
        .await;
        let (progress, _) = tokio::sync::mpsc::channel(1);
        assert_eq!(
            raft.replace_node(node_id(2), None, progress).await,
            Ok(node_id(3))
        );
        cluster.assert_survives_loss_of(0).await;
    });
}

#[test]
fn node_with_a_new_disk_is_caught_up_only_once_it_votes() {
    run_simulated(async {
        let mut cluster = Cluster::bootstrap(3).await;
        // A promotion needs this node, and so takes much longer than the copy.
        cluster.disks[2].set_sync_latency(Duration::from_millis(200));
        cluster.stop(1);
        cluster.disks[1] = SimDisk::new();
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
        let mut cluster = Cluster::bootstrap(3).await;
        cluster.settings.eventual = EventualOptions {
            background_bytes_per_second: 1 << 20,
            ..EventualOptions::default()
        };
        cluster.stop(0);
        cluster.start(0).await;
        let received = Arc::new(AtomicUsize::new(0));
        let counter = received.clone();
        cluster.network.watch(move |_, to, _, envelope, event| {
            if to == node_id(2) && matches!(event, DeliveryEvent::Delivered) {
                counter.fetch_add(
                    envelope.body.as_ref().map_or(0, |it| it.encoded_len()),
                    Ordering::Relaxed,
                );
            }
        });
        for (mode, level) in [
            ("mixed", "eventual:quorum"),
            ("mixed", "eventual:one"),
            ("eventual", "eventual:one"),
        ] {
            cluster.stop(2);
            sleep(DETECTION_TIME).await;
            for key in 0..WRITES {
                let request = at_level(
                    put(mode, &format!("{level}/{key}"), &"v".repeat(VALUE_BYTES)),
                    level,
                );
                cluster
                    .node(0)
                    .serve(request, TIMEOUT)
                    .await
                    .unwrap()
                    .unwrap();
            }
            sleep(DETECTION_TIME * 5).await;
            received.store(0, Ordering::Relaxed);
            cluster.start(2).await;
            sleep(TIMEOUT / 2).await;
            let percent = 100 * received.load(Ordering::Relaxed) / (WRITES * VALUE_BYTES);
            assert!(
                (100..160).contains(&percent),
                "{percent} % in {mode} at {level}"
            );
        }
    });
}
