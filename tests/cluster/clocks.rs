//! A node process whose clock is an hour ahead raises an alarm and does not expire keys early.

use std::time::Duration;

use crate::harness::{Cluster, READY_TIMEOUT, free_address, wait_until};

/// Much longer than the test takes, and much shorter than the clock offset.
const TTL: &str = "10m";
const AHEAD_MS: &str = "3600000";
/// The leader looks for expired keys twice a second.
const EXPIRY_PASSES: Duration = Duration::from_secs(3);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_with_clock_an_hour_ahead_raises_alarm_and_expires_no_key() {
    let mut cluster = Cluster::launch(0);
    let addresses: Vec<_> = (1..=3_u64).map(|id| (id, free_address())).collect();
    for (id, listen) in &addresses {
        let peers = addresses.iter().filter(|(peer, _)| peer != id);
        let mut extra_args: Vec<String> = peers
            .map(|(peer, address)| format!("--peer={peer}={address}"))
            .collect();
        let offset = cluster.dir().join(format!("clock-{id}"));
        extra_args.push(format!("--clock-offset-file={}", offset.display()));
        cluster.add(*id, *listen, extra_args);
    }
    cluster.ready().await;
    let put = ["put", "lives", "value", "--ttl", TTL];
    cluster.expect(0, &put).await;
    let leader = cluster.leader().await;
    let offset = cluster.dir().join(format!("clock-{leader}"));
    check_alert_metrics(&cluster, leader, &offset).await;
    std::fs::write(&offset, AHEAD_MS).unwrap();
    let expected = format!("the clock of node {leader} is 3600.");
    let alarm = async || {
        let status = cluster.run(&["status", "--output", "json"]).await.json();
        let nodes = status["nodes"].as_array().unwrap();
        let node = nodes.iter().find(|node| node["id"] == leader).unwrap();
        node["trouble"].as_str().unwrap().to_owned()
    };
    wait_until("the clock alarm", READY_TIMEOUT, async || {
        alarm().await.contains(&expected)
    })
    .await;
    tokio::time::sleep(EXPIRY_PASSES).await;
    let kept = cluster.expect(0, &["get", "lives"]).await;
    assert_eq!(kept.text(), "value");
    std::fs::write(&offset, "0").unwrap();
    wait_until("the clock alarm to clear", READY_TIMEOUT, async || {
        alarm().await.is_empty()
    })
    .await;
}

/// The alerting rules need a clock offset that is still within bounds, and counters that start at 0.
async fn check_alert_metrics(cluster: &Cluster, node: u64, offset_file: &std::path::Path) {
    assert_eq!(
        cluster
            .sample::<f64>(node, "quorate_audit_lost_total")
            .await,
        Some(0.0)
    );
    std::fs::write(offset_file, "450").unwrap();
    wait_until(
        "the offset to pass the alert's threshold",
        READY_TIMEOUT,
        async || {
            cluster
                .sample::<f64>(node, "quorate_clock_offset_seconds")
                .await
                > Some(0.25)
        },
    )
    .await;
}
