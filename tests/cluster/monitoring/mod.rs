//! Metrics, alerts, readiness and advice describe what is really happening.

mod alerts;

use crate::harness::{Cluster, READY_TIMEOUT, free_address, wait_until};
use crate::ports::{expect, fetch};

#[tokio::test]
async fn failovers_count_as_leader_changes() {
    const CHANGES: &str = "quorate_leader_changes_total";
    let mut cluster = Cluster::start(3).await;
    // A new group in the metrics shows that the node has sampled the current leaders.
    let groups = cluster.client().admin().status().await.unwrap().nodes[0].ranges;
    cluster.expect_line(0, "keyspace create marker").await;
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
    let mut cluster = Cluster::launch(0);
    let certs = format!("--certs-dir={}", cluster.dir().join("certs").display());
    let (probes, listen) = (free_address(), free_address());
    let issue = format!("cert create-node 127.0.0.1 --overwrite {certs} --endpoints={listen}");
    cluster
        .expect_line(0, &format!("cert create-ca {certs} --endpoints={listen}"))
        .await;
    cluster.expect_line(0, &issue).await;
    cluster.add(1, listen, vec![certs, format!("--metrics-listen={probes}")]);
    wait_until("the port", READY_TIMEOUT, async || {
        tokio::net::TcpStream::connect(probes).await.is_ok()
    })
    .await;
    let wait_for = async |text: &str| {
        wait_until(text, READY_TIMEOUT, async || {
            fetch(probes, "GET /readyz", &[]).await.contains(text)
        })
        .await;
    };
    wait_for("200 OK").await;
    cluster
        .expect_line(0, &format!("{issue} --valid-for=6s"))
        .await;
    wait_for("node.crt expired").await;
    expect(503, probes, "GET /readyz", &[]).await;
    expect(200, probes, "GET /healthz", &[]).await;
    let metrics = fetch(probes, "GET /metrics", &[]).await;
    assert!(
        metrics.contains("quorate_alarms{kind=\"certificate-expired\"} 1"),
        "{metrics}"
    );
    cluster.expect_line(0, &issue).await;
    wait_for("200 OK").await;
}
