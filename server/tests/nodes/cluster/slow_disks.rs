//! Disks whose syncs are slow but not stalled: a cluster starts, keeps its leaders, commits writes and fails over.
//! Once the cause of failed elections has ended, a failover takes the usual time.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quorate_proto::internal::envelope::Body;
use quorate_proto::v1;
use quorate_raft::{Group, seed_thread};
use quorate_server::admin::Administer;
use quorate_simulate::{Cluster, NodeSettings, node_id, wait_until};
use tokio::time::{Instant, sleep};

use crate::cluster::world::{TestCluster, eventually, run_simulated, with_cluster};
use crate::requests::{Call, Leveled, ONE, get, mixed, new_keyspace, put, strong};
use crate::tasks::holds_by;

/// The longest ordinary failover: a leader's lease, an election timeout, and a few round trips.
const FAILOVER_MAX: Duration = Duration::from_millis(950);

/// Three nodes, and their replicas of the keyspace `default`.
struct Replicas<'a> {
    cluster: &'a Cluster,
    groups: Vec<Arc<Group>>,
    /// The timeout of every request and wait.
    timeout: Duration,
}

impl<'a> Replicas<'a> {
    async fn of(cluster: &'a Cluster, timeout: Duration) -> Replicas<'a> {
        let groups = || -> Option<Vec<_>> {
            let replicas = cluster
                .processes()
                .map(|it| it.raft.group(it.raft.catalog().keyspace("default")?.ranges[0].id));
            replicas.collect()
        };
        wait_until("the replicas open", 2 * timeout, || groups().is_some()).await.unwrap();
        Replicas { cluster, groups: groups().unwrap(), timeout }
    }

    /// Waits for a leader among `nodes`, and returns it with its term.
    async fn leader(&self, nodes: &[usize]) -> (usize, u64) {
        let leader = || nodes.iter().find_map(|at| Some((*at, self.groups[*at].leader_term()?)));
        wait_until("there is a leader", self.timeout, || leader().is_some()).await.unwrap();
        leader().unwrap()
    }

    async fn call(&self, at: usize, request: impl Call) {
        self.cluster.serve(at, request.untyped(), self.timeout).await.unwrap().unwrap();
    }

    /// Sends writes and reads that overlap, so that the disks are never idle.
    async fn load(&self, nodes: &[usize], interval: Duration) {
        join_all((0..24).map(async |round| {
            sleep(interval * round).await;
            let at = nodes[round as usize % nodes.len()];
            self.call(at, put("default", "key", "value")).await;
            self.call(at, get("default", "key")).await;
        }))
        .await;
    }

    /// Isolates the leader, and returns the time until another is elected.
    async fn fail_over(&self) -> Duration {
        self.call(0, put("default", "key", "value")).await;
        let (old, started) = (self.leader(&[0, 1, 2]).await.0, Instant::now());
        self.cluster.isolate(old);
        self.leader(&self.cluster.others(&[old])).await;
        started.elapsed()
    }
}

/// Takes a new cluster with the given sync times through a transfer, a change of the catalog and a failover.
async fn check_cluster(sync_millis: [u64; 3]) {
    let slowest = Duration::from_millis(sync_millis.into_iter().max().unwrap());
    seed_thread(Some(1));
    let cluster = Cluster::new(NodeSettings::new(3, 1), 3, Duration::ZERO);
    for at in cluster.all() {
        cluster.disk(at).set_sync_latency(Duration::from_millis(sync_millis[at]));
    }
    for started in join_all(cluster.all().map(|at| cluster.start(at))).await {
        started.unwrap().unwrap();
    }
    let all = [0, 1, 2];
    let replicas = Replicas::of(&cluster, Duration::from_secs(3) + 30 * slowest).await;
    replicas.call(0, put("default", "key", "value")).await;
    let (leader, term) = replicas.leader(&all).await;
    replicas.load(&all, slowest / 2).await;
    sleep(Duration::from_secs(5)).await;
    replicas.load(&all, Duration::ZERO).await;
    assert_eq!(replicas.leader(&all).await, (leader, term), "{sync_millis:?}");

    let target = (leader + 1) % 3;
    let transfer = async {
        sleep(2 * slowest).await;
        let deadline = Instant::now() + replicas.timeout;
        replicas.groups[leader].transfer_leadership(node_id(target), deadline).await.unwrap();
    };
    tokio::join!(transfer, replicas.load(&all, slowest / 2));
    assert_eq!(replicas.leader(&all).await, (target, term + 1), "{sync_millis:?}");

    let gateway = cluster.process(0).unwrap().gateway;
    let create = new_keyspace("created", strong("ordered"));
    gateway.admin().create_keyspace(create, Instant::now() + replicas.timeout).await.unwrap();
    replicas.call(0, put("created", "key", "value")).await;

    replicas.fail_over().await;
    replicas.load(&cluster.others(&[target]), slowest / 2).await;
}

#[test]
fn a_cluster_works_with_syncs_of_100_to_700_ms() {
    for millis in [100, 300, 700] {
        run_simulated(check_cluster([millis; 3]));
    }
}

#[test]
fn a_cluster_works_with_syncs_that_almost_count_as_stalled() {
    for millis in [1_400, 2_900] {
        run_simulated(check_cluster([millis; 3]));
    }
}

#[test]
fn a_cluster_works_with_disks_of_different_speeds() {
    for millis in [[1, 600, 600], [600, 1, 200]] {
        run_simulated(check_cluster(millis));
    }
}

#[test]
fn a_cluster_whose_disks_have_just_become_slow_fails_over() {
    run_simulated(async {
        let world = TestCluster::with_nodes(1, Default::default(), 3).await;
        let replicas = Replicas::of(&world, Duration::from_secs(40)).await;
        let (old, _) = replicas.leader(&[0, 1, 2]).await;
        sleep(Duration::from_secs(5)).await;
        world.disks.iter().for_each(|it| it.set_sync_latency(Duration::from_secs(2)));
        world.isolate(old);
        replicas.load(&world.others(&[old]), Duration::ZERO).await;
    });
}

#[test]
fn a_range_splits_and_merges_on_slow_disks() {
    run_simulated(async {
        let world = TestCluster::with_nodes(1, Default::default(), 3).await;
        world.create("ordered", mixed("siblings")).await;
        world.disks.iter().for_each(|it| it.set_sync_latency(Duration::from_secs(2)));
        world.put(0, "ordered", "z", "value").await;
        let until = Instant::now() + Duration::from_secs(240);
        let is_split =
            async || world.request_split(0, "ordered", "m").await.is_ok_and(|it| it.done);
        assert!(holds_by(until, 1_000, is_split).await, "the split does not finish");
        let is_merged =
            async || world.request_merge(0, "ordered", "m").await.is_ok_and(|it| it.done);
        assert!(holds_by(until, 1_000, is_merged).await, "the merge does not finish");
        assert_eq!(world.value(0, "ordered", "z").await.as_deref(), Some("value"));
    });
}

#[test]
fn failed_elections_back_off_and_do_not_slow_the_next_failover() {
    run_simulated(async {
        let world = TestCluster::with_nodes(1, Default::default(), 3).await;
        let replicas = Replicas::of(&world, Duration::from_secs(10)).await;
        let ((old, term), outage) = (replicas.leader(&[0, 1, 2]).await, Duration::from_secs(20));
        for at in world.all() {
            let is_vote = |body: &Body| matches!(body, Body::Vote(it) if !it.pre_vote);
            world.network.lose_matching(node_id(at), is_vote, outage);
        }
        world.isolate(old);
        sleep(outage).await;
        let (_, elected) = replicas.leader(&world.others(&[old])).await;
        // Without backoff, there are three elections per second.
        assert!((term + 4..term + 20).contains(&elected), "from term {term} to {elected}");
        world.network.heal();
        sleep(Duration::from_secs(1)).await;
        let elapsed = replicas.fail_over().await;
        assert!(elapsed <= FAILOVER_MAX, "{elapsed:?}");
    });
}

#[test]
fn a_long_partition_slows_neither_the_election_after_it_nor_the_next_failover() {
    run_simulated(async {
        let world = TestCluster::with_nodes(1, Default::default(), 3).await;
        let replicas = Replicas::of(&world, Duration::from_secs(10)).await;
        replicas.fail_over().await;
        world.all().for_each(|at| world.isolate(at));
        sleep(Duration::from_secs(60)).await;
        world.network.heal();
        let healed = Instant::now();
        replicas.call(0, put("default", "key", "value")).await;
        assert!(healed.elapsed() <= 2 * FAILOVER_MAX, "{:?}", healed.elapsed());
        sleep(Duration::from_secs(1)).await;
        let elapsed = replicas.fail_over().await;
        assert!(elapsed <= FAILOVER_MAX, "{elapsed:?}");
    });
}

#[test]
fn a_node_with_a_stalled_disk_lets_a_slow_replica_coordinate_its_writes() {
    with_cluster(61, async |world| {
        world.await_filled("default").await;
        let (leader, [stalled, slow]) = world.followers("default", "k").await;
        world.disks[stalled].set_stalled(true);
        for at in [leader, slow, stalled] {
            world.disks[at].set_sync_latency(Duration::from_millis(1_500));
        }
        let load = async {
            loop {
                world.call(leader, put("default", "other", "")).await;
            }
        };
        let write = async {
            let node = &world.nodes[stalled];
            let are_all_slow = || [leader, slow].iter().all(|at| node.is_disk_slow(node_id(*at)));
            eventually("all disks are slow", || node.is_disk_stalled() && are_all_slow()).await;
            world.call(stalled, put("default", "k", "").at(ONE)).await.receipt.unwrap()
        };
        let receipt = tokio::select! {
            () = load => unreachable!(),
            receipt = write => receipt,
        };
        assert_ne!(receipt.node, node_id(stalled).0);
    });
}

#[test]
fn explain_counts_slow_disks_that_still_complete_their_syncs() {
    with_cluster(62, async |world| {
        world.await_filled("default").await;
        let (leader, followers) = world.followers("default", "k").await;
        for at in followers {
            world.disks[at].set_sync_latency(Duration::from_millis(900));
        }
        for _ in 0..5 {
            world.call(leader, put("default", "k", "")).await;
        }
        assert!(followers.iter().all(|at| world.nodes[leader].is_disk_slow(node_id(*at))));
        let request = v1::ExplainRequest { keyspace: "default".to_owned(), key: None };
        let levels = world.gateways[leader].admin().explain(&request).unwrap().levels;
        assert!(levels.iter().all(|it| it.servable), "{levels:?}");
    });
}

#[test]
fn a_deposed_leader_with_a_stalled_disk_passes_its_writes_to_its_successor() {
    with_cluster(63, async |world| {
        world.await_filled("default").await;
        let (leader, followers) = world.followers("default", "k").await;
        let range = world.nodes[leader].catalog().keyspace("default").unwrap().ranges[0].id;
        let group = world.nodes[leader].group(range).unwrap();
        eventually("the range is idle", || group.is_quiesced()).await;
        world.disks[leader].set_sync_latency(Duration::from_millis(1));
        world.disks[leader].set_stalled(true);
        // A write of another range makes the node notice the stall.
        world.create("other", strong("hash(4)")).await;
        eventually("the disk is stalled", || world.nodes[leader].is_disk_stalled()).await;
        // The followers miss its entries, so they elect a new leader.
        for at in followers {
            let is_append = |body: &Body| matches!(body, Body::Append(_));
            world.network.lose_matching(node_id(at), is_append, Duration::from_millis(500));
        }
        let (request, timeout) = (put("default", "k", ""), Duration::from_secs(5));
        let (world, request) = (&world, &request);
        join_all((0..300).map(async |millis| {
            sleep(Duration::from_millis(millis * 10)).await;
            world.request_with_timeout(leader, timeout, request.clone()).await.unwrap();
        }))
        .await;
    });
}
