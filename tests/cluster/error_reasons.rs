//! When a node lacks information that others have, the client tries the next node and reports the most
//! informative error.

use crate::harness::{Cluster, free_address};

/// One request of each kind that depends on the Raft log.
const REQUESTS: [&[&str]; 5] = [
    &["get", "k"],
    &["put", "k", "v"],
    &["scan"],
    &["lease", "grant", "30"],
    &["config", "history", "app"],
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn client_retries_past_node_without_catalog() {
    let mut cluster = Cluster::start(3).await;
    cluster.expect(0, "put k v").await;
    let endpoints = cluster.endpoints();
    check_new_keyspaces_are_visible(&cluster, &endpoints).await;

    // It cannot reach its peers, so it has no catalog.
    let peers = [10, 11].map(|id| format!("--peer={id}={}", free_address()));
    let isolated_address = free_address();
    cluster.add(9, isolated_address, peers.into());
    let isolated_endpoint = isolated_address.to_string();
    cluster.wait_for_success(&["status", "--endpoints", &isolated_endpoint]).await;
    let keyspaces = ["keyspace", "list"];
    for request in REQUESTS.iter().chain([&&keyspaces[..]]) {
        let arguments =
            [request, &["--timeout", "1500ms", "--endpoints", &isolated_endpoint][..]].concat();
        let refused = cluster.expect(5, &arguments).await;
        let expected = "has not loaded the cluster's keyspaces";
        assert!(refused.stderr.contains(expected), "{refused:?}");
    }
    let both = format!("{isolated_endpoint},{}", endpoints[0]);
    for request in [&["get", "k"][..], &keyspaces, &["ranges", "--keyspace", "default"]] {
        let arguments = [request, &["--endpoints", &both][..]].concat();
        cluster.expect(0, &arguments).await;
    }
    cluster.node(9).kill();

    for id in [1, 2] {
        cluster.node(id).kill();
    }
    for request in REQUESTS {
        let arguments = [request, &["--timeout", "3s"][..]].concat();
        cluster.expect_stderr(5, &arguments, "no majority").await;
    }
    let missing = "get k --keyspace nowhere";
    cluster.expect_stderr(3, missing, "no keyspace").await;
}

/// A keyspace created through one node is immediately visible on the others.
async fn check_new_keyspaces_are_visible(cluster: &Cluster, endpoints: &[String]) {
    for number in 0..10 {
        let name = format!("made-{number}");
        let endpoint_args = |node: usize| ["--endpoints", &endpoints[node % endpoints.len()]];
        let create = ["keyspace", "create", &name];
        cluster.expect(0, &[&create[..], &endpoint_args(number)].concat()).await;
        let put = ["put", "k", "v", "--keyspace", &name];
        let put = [&put[..], &endpoint_args(number + 1)].concat();
        cluster.expect(0, &put).await;
        let show = ["keyspace", "show", &name];
        cluster.expect(0, &[&show[..], &endpoint_args(number + 2)].concat()).await;
    }
}
