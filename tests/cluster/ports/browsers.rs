//! What browsers and proxies need: allowed hosts and origins, and watches that `EventSource` retries.

use crate::harness::Cluster;
use crate::http::expect;

#[tokio::test]
async fn only_listed_hosts_and_origins_can_read() {
    let flags =
        ["--http-allowed-hosts=a.example,kv.example", "--http-allowed-origins=https://app.example"];
    let mut cluster = Cluster::start_with(1, &flags.map(str::to_owned)).await;
    let http = cluster.node(1).http;
    expect(200, http, "GET /v1/kv/ready", &["Host: KV.example:8080"]).await;
    expect(403, http, "GET /v1/kv/ready", &["Host: kv.example.test"]).await;
    expect(200, http, "GET /metrics", &["Host: kv.example"]).await;
    expect(403, http, "GET /metrics", &["Host: kv.example.test"]).await;

    let (listed, other) = ("Origin: https://app.example", "Origin: https://app.example.test");
    let preflight = [listed, "Access-Control-Request-Headers: authorization"];
    let response = expect(204, http, "OPTIONS /ofrep/v1/evaluate/flags", &preflight).await;
    assert!(response.contains("allow-headers: authorization"), "{response}");
    for line in ["POST /ofrep/v1/evaluate/flags", "GET /v1/kv/ready"] {
        let response = expect(200, http, line, &[listed]).await;
        assert!(response.contains("allow-origin: https://app.example\n"), "{response}");
        let response = expect(403, http, line, &[other]).await;
        assert!(!response.contains("access-control"), "{response}");
    }
    for line in ["PUT /v1/kv/ready", "DELETE /v1/kv/ready"] {
        expect(403, http, line, &[listed]).await;
    }
}

#[tokio::test]
async fn event_source_gets_transient_errors_as_events() {
    let mut cluster = Cluster::start(2).await;
    let (http, accept) = (cluster.node(1).http, ["Accept: text/event-stream"]);
    cluster.expect(0, "keyspace create both --replication 2").await;
    expect(400, http, "GET /v1/watch?colour=red", &accept).await;
    expect(204, http, "PUT /v1/kv/k?keyspace=both", &[]).await;
    cluster.node(2).kill();
    let response = expect(200, http, "GET /v1/watch?keyspace=both&timeout=100ms", &accept).await;
    assert!(response.contains("event: failure"), "{response}");
}
