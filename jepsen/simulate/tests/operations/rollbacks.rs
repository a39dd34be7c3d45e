//! Nodes that are restored from snapshots of their disks.

use std::path::PathBuf;
use std::time::Duration;

use quorate_client::WriteOptions;
use quorate_raft::{Departure, OldCopy};
use quorate_simulate::{node_index, wait_until};
use quorate_storage::disk::{Disk, SimDisk};
use quorate_types::KeyspaceOptions;
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;
use crate::run::{TIMEOUT, Verdict, run_steps};

/// Long enough for writes to spread, and for heartbeats to report them.
const SETTLE_TIME: Duration = Duration::from_secs(2);

fn scenario(nodes: usize, steps: impl AsyncFnOnce(&mut Cluster) -> Verdict + Send + 'static) {
    let outcome =
        run_steps(0, async move |run| Box::pin(steps(&mut run.bootstrap(0, nodes).await?)).await);
    assert_eq!(outcome.violation, None);
}

async fn write(cluster: &Cluster, value: &'static str) {
    for _ in 0..5 {
        cluster.client("default").put("key", value).await.unwrap();
    }
    sleep(SETTLE_TIME).await;
}

#[test]
fn last_replica_continues_from_an_old_copy() {
    for mode in ["strong", "mixed", "eventual"] {
        scenario(3, async move |cluster| {
            let options = KeyspaceOptions {
                mode: mode.parse().unwrap(),
                replication: 1,
                ..Default::default()
            };
            let client = cluster.client("scratch");
            client.admin().create_keyspace("scratch", &options).await.unwrap();
            client.put("kept", "v").await.unwrap();
            write(cluster, "old").await;
            let catalog = cluster.nodes.process(0).unwrap().raft.catalog();
            let at = node_index(catalog.keyspace("scratch").unwrap().ranges[0].replicas[0]);
            let snapshot = cluster.nodes.disk(at).snapshot();
            client.put("lost", "v").await.unwrap();
            write(cluster, "new").await;
            cluster.replace_disk(at, snapshot);
            let restored = cluster.start_node(at).await?.raft;
            assert!(timeout(SETTLE_TIME * 3, restored.await_departure()).await.is_err());

            let recovered = cluster.recover_ranges().await?;
            assert!(matches!(&recovered[..], [range] if range.is_old_copy), "{recovered:?}");
            assert_eq!(timeout(TIMEOUT, restored.await_departure()).await, Ok(Departure::Restart));
            cluster.crash(at);
            cluster.start().await?;
            cluster.await_replicas().await?;
            assert!(client.get("kept").await.unwrap().entry.is_some(), "{mode}");
            assert!(client.get("lost").await.unwrap().entry.is_none(), "{mode}");
            client.put("later", "v").await.unwrap();
            // The node is a voter of its other ranges again.
            cluster.crash((at + 1) % 3);
            assert_eq!(
                cluster.client("default").get("key").await.unwrap().entry.unwrap().value,
                "new"
            );
            Ok(())
        });
    }
}

/// Each has the only replica of a keyspace, and accepts a write for the other's while it is cut off.
#[test]
fn old_copies_take_each_others_writes() {
    scenario(5, async |cluster| {
        let mode = "eventual".parse().unwrap();
        let options = KeyspaceOptions { mode, replication: 1, ..Default::default() };
        let mut holders: Vec<(usize, String)> = Vec::new();
        for name in (0..).map(|number| format!("single-{number}")) {
            let client = cluster.client(&name);
            client.admin().create_keyspace(&name, &options).await.unwrap();
            client.put("early", "v").await.unwrap();
            cluster.await_catalog().await?;
            let catalog = cluster.nodes.process(0).unwrap().raft.catalog();
            let holder = catalog.keyspace(&name).unwrap().ranges[0].replicas[0];
            if holders.iter().all(|(at, _)| *at != node_index(holder)) {
                holders.push((node_index(holder), name));
            }
            if holders.len() == 2 {
                break;
            }
        }
        write(cluster, "old").await;
        let snapshots =
            Vec::from_iter(holders.iter().map(|it| cluster.nodes.disk(it.0).snapshot()));
        // Every node logs a change of the catalog.
        for name in ["later-1", "later-2"] {
            cluster.client(name).admin().create_keyspace(name, &options).await.unwrap();
            write(cluster, "new").await;
        }
        let mut restored = Vec::new();
        for ((at, _), snapshot) in holders.iter().zip(snapshots) {
            cluster.replace_disk(*at, snapshot);
            cluster.nodes.isolate(*at);
        }
        for ((at, _), (_, other)) in holders.iter().zip(holders.iter().rev()) {
            restored.push(cluster.start_node(*at).await?.raft);
            sleep(SETTLE_TIME).await;
            let at_one = WriteOptions { ladder: "eventual:one".parse().ok(), ..Default::default() };
            cluster.client_of([*at], other).put_with("late", "v", at_one).await.unwrap();
        }
        cluster.nodes.network.heal();
        sleep(SETTLE_TIME * 3).await;
        cluster.recover_ranges().await?;
        for node in &restored {
            assert_eq!(timeout(TIMEOUT, node.await_departure()).await, Ok(Departure::Restart));
        }
        holders.iter().for_each(|(at, _)| cluster.crash(*at));
        cluster.start().await?;
        for (at, name) in &holders {
            for key in ["early", "late"] {
                let got = cluster.client_of([*at], name).get(key).await.unwrap();
                assert!(got.entry.is_some(), "{name} {key}");
            }
        }
        Ok(())
    });
}

#[test]
fn node_does_not_fill_its_disk_next_to_an_old_copy() {
    scenario(3, async |cluster| {
        write(cluster, "v").await;
        let (disk, dir) = (SimDisk::new(), PathBuf::from("/old-copy-1"));
        disk.set_capacity(1 << 30);
        disk.create_dir_all(&dir).unwrap();
        cluster.replace_disk(2, disk.clone());
        let old_copy = OldCopy { dir: dir.clone(), bytes: 1 << 30 };
        let started =
            cluster.nodes.start_with(2, |options| options.raft.old_copies = vec![old_copy]);
        let node = started.await.unwrap()?.raft;
        sleep(SETTLE_TIME * 3).await;
        assert!(node.problem().is_some_and(|it| it.contains("delete or move /old-copy-1")));
        disk.set_capacity(4 << 30);
        wait_until("the node rejoins", TIMEOUT, || node.problem().is_none()).await
    });
}

/// All nodes are restored, and the one with the newest snapshot starts last. Its log conflicts with the new leader's.
#[test]
fn advice_does_not_count_a_stopped_replica() {
    scenario(3, async |cluster| {
        write(cluster, "old").await;
        let snapshots = [0, 1].map(|at| cluster.nodes.disk(at).snapshot());
        cluster.client("default").put("key", "lost").await.unwrap();
        sleep(Duration::from_millis(300)).await;
        cluster.client("default").put("key", "lost").await.unwrap();
        sleep(Duration::from_millis(300)).await;
        cluster.nodes.kill(2);
        for (at, snapshot) in snapshots.into_iter().enumerate() {
            cluster.replace_disk(at, snapshot);
        }
        for at in 0..2 {
            cluster.start_node(at).await?;
        }
        for _ in 0..5 {
            write(cluster, "new").await;
        }
        let last = cluster.start_node(2).await?.raft;
        let range = last.catalog().keyspace("default").unwrap().ranges[0].id;
        wait_until("a replica stops", TIMEOUT, || last.group(range).is_none()).await?;
        assert_eq!(last.problem(), None);
        sleep(SETTLE_TIME).await;
        cluster.check_advice().await
    });
}
