//! Rollouts with killed leaders, killed instances and partitions.

use std::net::SocketAddr;

use quorate_client::config::RolloutState::{Baking, Completed, RolledBack, Updating};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::{Fleet, apply, wait_for_state};
use crate::harness::Cluster;

/// Forwards connections to `node`. While `partitioned` is set, they stay open but carry nothing, and
/// afterwards they are closed.
async fn start_proxy(node: SocketAddr, partitioned: watch::Receiver<bool>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut partitioned = partitioned.clone();
            tokio::spawn(async move {
                let Ok(mut server) = TcpStream::connect(node).await else {
                    return;
                };
                tokio::select! {
                    biased;
                    _ = partitioned.wait_for(|it| *it) => {}
                    _ = tokio::io::copy_bidirectional(&mut client, &mut server) => {}
                }
                drop(partitioned.wait_for(|it| !*it).await);
            });
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn fifty_instances_survive_a_bad_version_killed_leaders_and_a_partition() {
    let mut cluster = Cluster::start(3).await;
    let mut fleet = Fleet::start(&cluster, 49).await;
    let (partition, partitioned) = watch::channel(false);
    let mut proxies = Vec::new();
    for id in cluster.ids() {
        proxies.push(start_proxy(cluster.node(id).listen, partitioned.clone()).await.to_string());
    }
    fleet.add(&cluster.cli().env("QUORATE_ENDPOINTS", proxies.join(","))).await;
    fleet.wait_for_step(1, 50).await;

    // The program crashes while the cluster has no leader.
    apply(&cluster, 0, "version: bad", "--stages 1,10%,100% --bake 1m --detach").await;
    wait_for_state(&fleet.config, Baking).await;
    let killed = cluster.kill_leader().await;
    fleet.crash_bad_version();
    let summary = wait_for_state(&fleet.config, RolledBack).await;
    assert!(
        summary.contains("stage 1 of 3") && summary.contains("exited with code 3"),
        "{summary}"
    );
    fleet.wait_for_step(1, 50).await;
    fleet.wait_for_starts("old bad old", 1).await;
    assert_eq!(fleet.count("old"), 49);
    cluster.restart(&[killed]).await;

    (0..50).for_each(|index| std::fs::write(fleet.log(index), "old\n").unwrap());
    partition.send_replace(true);
    apply(&cluster, 0, "version: good", "--stages 1,10%,100% --bake 3s --detach").await;
    wait_for_state(&fleet.config, Baking).await;
    cluster.kill_leader().await;
    wait_for_state(&fleet.config, Completed).await;
    fleet.wait_for_step(2, 49).await;
    fleet.wait_for_starts("old good", 49).await;
    assert_eq!(fleet.count("old"), 1);
    assert_eq!(fleet.instances[49].try_wait().unwrap(), None);

    partition.send_replace(false);
    fleet.wait_for_step(2, 50).await;
    fleet.wait_for_starts("old good", 50).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn rollout_survives_a_split_and_a_restart_and_notices_a_killed_instance() {
    let mut cluster = Cluster::start(1).await;
    let mut fleet = Fleet::start(&cluster, 1).await;
    apply(&cluster, 0, "version: new", "--stages 1 --bake 1h --detach").await;
    wait_for_state(&fleet.config, Baking).await;
    for key in [".quorate/config/prefix/app/s", "app/"] {
        cluster.expect(0, &["range", "split", key]).await;
    }
    cluster.restart(&[1]).await;
    wait_for_state(&fleet.config, Baking).await;
    fleet.instances[0].kill().await.unwrap();
    let summary = wait_for_state(&fleet.config, RolledBack).await;
    assert!(summary.contains("disappeared"), "{summary}");

    // The record, the staged keys and the values are now in three ranges.
    fleet.add(&cluster.cli()).await;
    fleet.wait_for_step(1, 1).await;
    apply(&cluster, 0, "version: good", "--stages 1 --bake 100ms").await;
    fleet.wait_for_starts("old good", 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_new_driver_continues_the_stage_timeout() {
    let mut cluster = Cluster::start(1).await;
    let client = cluster.client();
    let (config, dir) = (client.config("app").unwrap(), ".quorate/config/prefix/app");
    client.put(format!("{dir}/instance/hung"), r#"{"round": 1, "healthy": true}"#).await.unwrap();
    apply(&cluster, 0, "version: new", "--stages 1 --stage-timeout 1h --detach").await;
    wait_for_state(&config, Updating).await;
    // The stage began long ago.
    let mut record = serde_json::json!(config.rollout().await.unwrap());
    record["progress_ms"] = 1.into();
    client.put(format!("{dir}/rollout"), record.to_string()).await.unwrap();
    cluster.restart(&[1]).await;
    let summary = wait_for_state(&config, RolledBack).await;
    assert!(summary.contains("hung did not respond"), "{summary}");
}
