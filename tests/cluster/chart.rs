//! Renders the Helm chart, and starts its pods as local processes with the rendered arguments.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use quorate_lab::process::Process;

use crate::cli::Cli;
use crate::harness::{Cluster, READY_TIMEOUT, free_address, wait_until};
use crate::http::expect;
use crate::tools::require;

fn render(values: &str) -> String {
    require("helm", &["template", "kv", "packaging/chart", "--set", values], "helm in PATH")
}

#[test]
#[ignore = "needs helm"]
fn manifests_match_the_chart_and_expose_all_client_ports() {
    let manifests = require("packaging/kubernetes/make", &[], "helm in PATH");
    assert_eq!(manifests, include_str!("../../packaging/kubernetes/quorate.yaml"));
    let service =
        manifests.split("\n---\n").find(|it| it.contains("name: quorate-client")).unwrap();
    for port in [7450, 7451, 2379] {
        assert!(service.contains(&format!("port: {port}")), "{service}");
    }
    assert_eq!(manifests.matches("nodeTaintsPolicy: Honor").count(), 2);
    // Before the chart had an etcd port, this was the way to open one.
    let manifests = render("options={--etcd-listen=0.0.0.0:2400}");
    assert!(manifests.contains("port: 2400") && !manifests.contains("2379"), "{manifests}");
}

#[tokio::test]
#[ignore = "needs helm"]
async fn pods_spread_replicas_over_their_zones() {
    const ZONES: [&str; 5] = ["a", "a", "a", "b", "c"];
    let manifests = render("replicas=5,insecure=true,secretKeys=keys,metricsPort.enabled=true");
    assert!(
        manifests.contains("name: QUORATE_ZONE") && manifests.contains("mountPath: /secret-keys")
    );
    let cluster = Cluster::empty();
    let keys = cluster.dir().join("keys");
    fs::write(&keys, "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=").unwrap();
    let (grpc, http) = (ZONES.map(|_| free_address()), ZONES.map(|_| free_address()));
    let mut pods = Vec::new();
    for (number, zone) in ZONES.iter().enumerate() {
        let mut text = manifests
            .replace("$(POD_NAME)", &format!("kv-{number}"))
            .replace("$(POD_NAMESPACE)", "prod")
            .replace("=/data", &format!("={}/{number}", cluster.dir().display()))
            .replace("/secret-keys/keys", keys.to_str().unwrap())
            .replace("0.0.0.0:7450", &grpc[number].to_string())
            .replace("0.0.0.0:7452", "127.0.0.1:0")
            .replace("0.0.0.0:2379", "127.0.0.1:0");
        for (peer, address) in grpc.iter().enumerate() {
            text = text.replace(&format!("kv-{peer}.kv.prod.svc:7450"), &address.to_string());
        }
        let items = text.lines().filter_map(|line| line.trim().strip_prefix("- "));
        let mut pod = Cli::default().command(&format!("server --http-listen {}", http[number]));
        pod.args(items.filter(|item| item.starts_with("--")))
            .envs([("QUORATE_ZONE", *zone), ("QUORATE_LOG", "off")]);
        pods.push(Process::start(&mut pod, &cluster.dir().join("pods.log")).unwrap());
    }
    let options = quorate_client::ClientOptions {
        endpoints: vec![grpc[0].to_string()],
        ..Default::default()
    };
    let client = quorate_client::Client::connect(options).unwrap();
    wait_until("a replica in each zone", READY_TIMEOUT * 2, async || {
        let ranges = client.admin().ranges("default", false).await.unwrap_or_default();
        let replicas = ranges.iter().flat_map(|range| &range.replicas);
        BTreeSet::from_iter(replicas.map(|replica| ZONES[replica.node as usize - 1])).len() == 3
    })
    .await;
    expect(200, http[0], "GET /v1/openapi.yaml", &["Host: kv-client.prod.svc:7451"]).await;
    for mut pod in pods {
        pod.reap(Duration::ZERO);
    }
}
