//! A cluster below version 12 migrates by itself once all its nodes run, and no failure on the way loses data.

use std::path::PathBuf;
use std::time::Duration;

use super::archives::{Archive, NODES, Servers, wait_for_agreement};
use super::cases;
use crate::harness::{READY_TIMEOUT, retry, wait_until};

/// The run time of the nodes before the first kill. It grows by half with each kill, so that kills hit every step
/// on a machine of any speed.
const FIRST_KILL_DELAY: Duration = Duration::from_millis(20);

/// The file with the faults of a node's disk. Such a disk also loses its unsynced writes in a kill.
fn fault_file(servers: &Servers, id: u64) -> PathBuf {
    servers.cluster.dir().join(format!("disk-{id}"))
}

fn add_with_faulty_disk(servers: &mut Servers, id: u64) {
    let argument = format!("--disk-fault-file={}", fault_file(servers, id).display());
    servers.add(id, &[argument]);
}

/// Asserts that a node names the missing nodes, and serves no read or write at any level.
async fn expect_waiting(servers: &mut Servers, id: u64, text: &str) {
    servers.wait_for_readiness(id, 503, text).await;
    servers.cluster.wait_for_log(id, text).await;
    let endpoint = servers.cluster.node(id).listen.to_string();
    let cli = servers.cli().env("QUORATE_ENDPOINTS", endpoint).env("QUORATE_TIMEOUT", "300ms");
    for line in [
        "get ready",
        "get ready --level stale",
        "get ready --level eventual:one",
        "put early value --level eventual:one",
    ] {
        let output = cli.run(line).await;
        assert_ne!(output.code, 0, "{line}: {output:?}");
    }
}

async fn check_waiting(archive: Archive) {
    let mut servers = Servers::unpack(archive);
    servers.add(1, &[]);
    expect_waiting(&mut servers, 1, "waiting for nodes 2, 3").await;
    // A majority is not enough.
    servers.add(2, &[]);
    for id in [1, 2] {
        expect_waiting(&mut servers, id, "waiting for node 3").await;
    }
    servers.add(3, &[]);
    servers.check().await;
    assert_eq!(servers.cluster.expect(0, "scan early").await.text(), "");
}

/// Kills all nodes, and then one, after ever longer times, until the cluster has served before a kill.
async fn check_kills(archive: Archive) {
    let mut servers = Servers::unpack(archive);
    for id in NODES {
        add_with_faulty_disk(&mut servers, id);
    }
    let mut delay = FIRST_KILL_DELAY;
    for victim in NODES.into_iter().cycle() {
        assert!(delay < READY_TIMEOUT, "the cluster did not serve");
        let read = servers.cluster.wait_for_success("get ready");
        let has_served = tokio::time::timeout(delay, read).await.is_ok();
        servers.cluster.node(victim).kill();
        servers.cluster.node(victim).start();
        tokio::time::sleep(delay / 4).await;
        servers.cluster.kill_all();
        for id in NODES {
            servers.cluster.node(id).start();
        }
        if has_served {
            break;
        }
        delay += delay / 2;
    }
    servers.check().await;
}

/// Node 1 is lost, so only node 2 has all writes.
async fn check_lost_node(archive: Archive) {
    let mut servers = Servers::unpack(archive);
    std::fs::remove_dir_all(servers.cluster.dir().join("node-1")).unwrap();
    for id in [2, 3] {
        servers.add(id, &[]);
    }
    servers.wait_for_readiness(2, 503, "waiting for node 1").await;
    servers.add(1, &[]);
    servers.wait_until_migrated().await;
    // Until they are repaired, nodes 1 and 3 are a quorum without the eventual writes.
    wait_for_agreement(&servers.cli()).await;
    archive.check_answers(&servers.cli()).await;
    // The new node votes.
    retry("three voters in each range", READY_TIMEOUT, async || {
        let ranges = servers.cluster.client().admin().ranges("", false).await.unwrap_or_default();
        let mut replicas = ranges.iter().flat_map(|range| &range.replicas);
        let all_vote = replicas.all(|it| ["leader", "follower"].contains(&it.role.as_str()));
        let has_voters =
            all_vote && !ranges.is_empty() && ranges.iter().all(|it| it.replicas.len() == 3);
        has_voters.then_some(()).ok_or(ranges)
    })
    .await;
}

/// The disks of a majority have no free byte when the last node arrives.
async fn check_full_disks(archive: Archive) {
    let mut servers = Servers::unpack(archive);
    for id in [1, 2] {
        add_with_faulty_disk(&mut servers, id);
    }
    for id in [1, 2] {
        servers.wait_for_readiness(id, 503, "waiting for node 3").await;
    }
    let files = [1, 2].map(|id| fault_file(&servers, id));
    for file in &files {
        std::fs::write(file, "full\n").unwrap();
    }
    servers.add(3, &[]);
    wait_until("a rejected write", READY_TIMEOUT, async || {
        files.iter().any(|file| {
            let tally = std::fs::read_to_string(file.with_extension("tally")).unwrap_or_default();
            tally.lines().any(|line| line.starts_with("refused ") && line != "refused 0")
        })
    })
    .await;
    // A node exits after a failed write.
    for (id, file) in (1..).zip(&files) {
        servers.cluster.node(id).kill();
        std::fs::write(file, "").unwrap();
        servers.cluster.node(id).start();
    }
    servers.check().await;
}

/// Only the reserve is free, so the nodes migrate but reject new data until there is space.
async fn check_nearly_full_disks(archive: Archive) {
    let mut servers = Servers::unpack(archive);
    let disk = rustix::fs::statvfs(servers.cluster.dir()).unwrap();
    let free_bytes = disk.f_bavail * disk.f_frsize;
    let config = servers.cluster.dir().join("server.toml");
    std::fs::write(&config, format!("disk-reserve = {}\n", free_bytes + free_bytes / 4)).unwrap();
    servers.add_all(&[format!("--config={}", config.display())]);
    servers.wait_until_migrated().await;
    retry("the alarm", READY_TIMEOUT, async || {
        let status = servers.cluster.run("status -o json").await;
        status.text().contains("disk-full").then_some(()).ok_or(status)
    })
    .await;

    std::fs::write(&config, "").unwrap();
    servers.cluster.kill_all();
    servers.cluster.restart(&NODES).await;
    servers.check().await;
}

cases! {
    release_1_waits_for_all_nodes => check_waiting(Archive(1, "lagging"));
    #[ignore = "slow"] release_5_waits_for_all_nodes => check_waiting(Archive(5, "lagging"));
    #[ignore = "slow"] release_6_waits_for_all_nodes => check_waiting(Archive(6, "unfinished"));

    #[ignore = "extended: real time"] release_1_survives_kills => check_kills(Archive(1, "lagging"));
    #[ignore = "slow"] release_2_survives_kills => check_kills(Archive(2, "lagging"));
    #[ignore = "slow"] release_3_survives_kills => check_kills(Archive(3, "lagging"));
    #[ignore = "slow"] release_4_survives_kills => check_kills(Archive(4, "lagging"));
    #[ignore = "slow"] release_5_survives_kills => check_kills(Archive(5, "lagging"));
    #[ignore = "slow"] release_6_survives_kills => check_kills(Archive(6, "unfinished"));

    #[ignore = "slow"] release_1_replaces_a_lost_node => check_lost_node(Archive(1, "lagging"));
    #[ignore = "extended: real time"] release_4_replaces_a_lost_node => check_lost_node(Archive(4, "lagging"));
    #[ignore = "slow"] release_6_replaces_a_lost_node => check_lost_node(Archive(6, "unfinished"));

    #[ignore = "slow"] release_1_survives_full_disks => check_full_disks(Archive(1, "lagging"));
    #[ignore = "extended: real time"] release_5_survives_full_disks => check_full_disks(Archive(5, "lagging"));
    #[ignore = "extended: real time"] release_2_migrates_on_nearly_full_disks => check_nearly_full_disks(Archive(2, "lagging"));
    #[ignore = "slow"] release_5_migrates_on_nearly_full_disks => check_nearly_full_disks(Archive(5, "lagging"));
}
