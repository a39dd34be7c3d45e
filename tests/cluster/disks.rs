//! Nodes whose data directory is not the one the cluster knows: wiped (as in a container without its
//! volume) or an old copy. They must not vote, and are rebuilt under a new identity.

use std::path::Path;
use std::time::Duration;

use crate::harness::{Cluster, free_address, wait_until};

const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a linearizable get against one node only. Returns `None` if it fails.
async fn get_from_node(cluster: &mut Cluster, id: u64, key: &str) -> Option<String> {
    let endpoint = cluster.node(id).listen.to_string();
    let get = ["get", key, "--endpoints", &endpoint, "--timeout", "2s"];
    let output = cluster.run(&get).await;
    (output.code == 0).then(|| output.text())
}

/// Returns whether every range has a leader, and a voting replica on each of these nodes.
async fn all_ranges_have_voters(cluster: &Cluster, nodes: &[u64]) -> bool {
    let Ok(ranges) = cluster.client().admin().ranges("", false).await else {
        return false;
    };
    ranges.iter().all(|range| {
        let votes = |id: &u64| {
            let mut replicas = range.replicas.iter();
            replicas.any(|replica| {
                replica.node == *id && ["leader", "follower"].contains(&replica.role.as_str())
            })
        };
        range.leader != 0 && nodes.iter().all(votes)
    })
}

pub fn copy_dir(from: &Path, to: &Path) {
    for entry in walkdir::WalkDir::new(from) {
        let entry = entry.unwrap();
        let target = to.join(entry.path().strip_prefix(from).unwrap());
        if entry.file_type().is_dir() {
            std::fs::create_dir_all(&target).unwrap()
        } else {
            std::fs::copy(entry.path(), &target).unwrap();
        }
    }
}

/// Regression test: a wiped node voted for a node that had missed an acknowledged write, which was lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_node_does_not_vote_until_rebuilt() {
    let mut cluster = Cluster::start(3).await;
    cluster.expect(0, "put acked old").await;
    cluster.node(2).kill();
    cluster.expect(0, "put acked NEW").await;
    cluster.node(1).kill();
    cluster.node(3).kill();
    std::fs::remove_dir_all(&cluster.node(3).dir).unwrap();
    cluster.node(2).start();
    cluster.node(3).start();
    // Nodes 2 and 3 are a majority, but neither has the value.
    for _ in 0..4 {
        for id in [2, 3] {
            assert_eq!(get_from_node(&mut cluster, id, "acked").await, None, "node {id}");
        }
    }
    assert!(cluster.node(3).log_tail().contains("neither votes nor serves"));

    cluster.node(1).start();
    wait_until("all nodes to have the value", RECOVERY_TIMEOUT, async || {
        let mut all = true;
        for id in 1..=3 {
            let got = get_from_node(&mut cluster, id, "acked").await;
            assert!(got.as_deref().is_none_or(|got| got == "NEW"), "{got:?}");
            all &= got.is_some();
        }
        all && all_ranges_have_voters(&cluster, &[1, 2, 3]).await
    })
    .await;
    // The new disk votes: there is still a majority with another node down.
    cluster.node(1).kill();
    wait_until("the value without node 1", RECOVERY_TIMEOUT, async || {
        get_from_node(&mut cluster, 3, "acked").await.as_deref() == Some("NEW")
    })
    .await;
    // The new disk is still accepted after a restart.
    cluster.restart(&[3]).await;
    wait_until("the value after a restart", RECOVERY_TIMEOUT, async || {
        get_from_node(&mut cluster, 3, "acked").await.as_deref() == Some("NEW")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn stale_data_dir_is_set_aside_and_rebuilt() {
    let mut cluster = Cluster::start(3).await;
    cluster.expect(0, "put acked old").await;
    let dir = cluster.node(3).dir.clone();
    let old_copy = cluster.dir().join("kept");
    assert!(cluster.node(3).terminate().await.success());
    copy_dir(&dir, &old_copy);
    cluster.restart(&[3]).await;
    cluster.node(2).kill();
    for number in 0..20 {
        let key = format!("acked/{number}");
        cluster.expect(0, &["put", &key, "NEW"]).await;
    }
    cluster.node(3).kill();
    std::fs::remove_dir_all(&dir).unwrap();
    std::fs::rename(&old_copy, &dir).unwrap();
    cluster.node(3).start();
    cluster.node(2).start();
    wait_until("the old copy to be set aside", RECOVERY_TIMEOUT, async || {
        dir.join("old-copy-1").exists() && all_ranges_have_voters(&cluster, &[1, 2, 3]).await
    })
    .await;
    cluster.node(1).kill();
    wait_until("the last value without node 1", RECOVERY_TIMEOUT, async || {
        let got = get_from_node(&mut cluster, 3, "acked/19").await;
        got.as_deref() == Some("NEW")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_waits_for_all_initial_members() {
    let mut cluster = Cluster::empty();
    let addresses: Vec<_> = (1..=3).map(|id| (id, free_address())).collect();
    let peers_of = |id: u64| {
        let others = addresses.iter().filter(|(peer, _)| *peer != id);
        others.map(|(peer, address)| format!("--peer={peer}={address}")).collect()
    };
    for (id, listen) in &addresses[..2] {
        cluster.add(*id, *listen, peers_of(*id));
    }
    let (_, third) = addresses[2];
    cluster.wait_for_log(1, &format!("3 at {third}")).await;
    for id in [1, 2] {
        assert_eq!(get_from_node(&mut cluster, id, "k").await, None);
        let endpoint = cluster.node(id).listen.to_string();
        let put = ["put", "k", "v", "--endpoints", &endpoint, "--timeout", "1s"];
        assert_ne!(cluster.run(&put).await.code, 0);
    }
    cluster.add(3, third, peers_of(3));
    cluster.ready().await;
    wait_until("all three to vote", RECOVERY_TIMEOUT, async || {
        all_ranges_have_voters(&cluster, &[1, 2, 3]).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_peers_logs_single_node_bootstrap() {
    let mut cluster = Cluster::start(1).await;
    let log = cluster.node(1).log_tail();
    assert!(log.contains("a single-node cluster"), "{log}");
}
