//! Metrics, alerts, readiness and advice describe what is really happening.

mod alerts;

use crate::cli::Cli;
use crate::harness::{Cluster, READY_TIMEOUT, free_address, wait_for_port, wait_until};
use crate::http::{expect, fetch, wait_for_response};

#[tokio::test]
async fn failovers_count_as_leader_changes() {
    const CHANGES: &str = "quorate_leader_changes_total";
    let mut cluster = Cluster::start(3).await;
    // A new group in the metrics shows that the node has sampled the current leaders.
    let groups = cluster.client().admin().status().await.unwrap().nodes[0].ranges;
    cluster.expect(0, "keyspace create marker").await;
    let leader = cluster.leader().await;
    let follower = leader % 3 + 1;
    wait_until("a sample", READY_TIMEOUT, async || {
        cluster.metric(follower, "quorate_raft_groups").await > u64::from(groups)
    })
    .await;
    let before = cluster.metric(follower, CHANGES).await;
    cluster.node(leader).kill();
    wait_until("a change", READY_TIMEOUT, async || {
        cluster.metric(follower, CHANGES).await > before
    })
    .await;
}

#[tokio::test]
async fn expired_certificate_fails_readiness_until_it_is_replaced() {
    let mut cluster = Cluster::empty();
    let certs = format!("--certs-dir={}", cluster.dir().join("certs").display());
    let (probes, listen) = (free_address(), free_address());
    let cli = Cli::default();
    let cert = async |line: &str| cli.expect(0, &format!("cert {line} {certs}")).await;
    cert("create-ca").await;
    cert("create-node 127.0.0.1").await;
    cluster.add(1, listen, vec![certs.clone(), format!("--metrics-listen={probes}")]);
    wait_for_port(probes).await;
    let wait_for = async |text: &str| wait_for_response(probes, "GET /readyz", text).await;
    wait_for("200 OK").await;
    cert("create-node 127.0.0.1 --overwrite --valid-for=6s").await;
    wait_for("node.crt expired").await;
    expect(503, probes, "GET /readyz", &[]).await;
    expect(200, probes, "GET /healthz", &[]).await;
    let metrics = fetch(probes, "GET /metrics", &[]).await;
    assert!(metrics.contains("quorate_alarms{kind=\"certificate-expired\"} 1"), "{metrics}");
    cert("create-node 127.0.0.1 --overwrite").await;
    wait_for("200 OK").await;
}

#[tokio::test]
async fn advised_commands_succeed() {
    let mut cluster = Cluster::start(4).await;
    cluster.expect(0, "upgrade finish").await;
    cluster.node(4).kill();
    follow_advice(&cluster, "node remove 4 --force").await;
    cluster.expect(0, "keyspace create single --replication 1").await;
    follow_advice(&cluster, "keyspace alter single --replication 3").await;
}

/// Waits until `advise` suggests a command, runs it, and waits until the suggestion is gone.
async fn follow_advice(cluster: &Cluster, command: &str) {
    let is_advised = async || cluster.expect(0, "advise").await.text().contains(command);
    wait_until(command, READY_TIMEOUT, &is_advised).await;
    cluster.expect(0, command).await;
    wait_until("the notice to end", READY_TIMEOUT, async || !is_advised().await).await;
}
