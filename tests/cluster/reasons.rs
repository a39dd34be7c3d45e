//! When a node lacks information that others have, the client tries the next node and reports the most
//! informative error.

use crate::harness::{Cluster, READY_MAX, free_address, wait_until};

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
async fn a_node_that_does_not_know_is_not_the_last_to_be_asked() {
    let mut cluster = Cluster::start(3).await;
    cluster.expect(0, &["put", "k", "v"]).await;
    let known = cluster.endpoints();
    keyspaces_are_known_at_once(&cluster, &known).await;

    // It cannot reach its peers, so it has no catalog.
    let peers = [10, 11].map(|id| format!("--peer={id}={}", free_address()));
    let ignorant = free_address();
    cluster.add(9, ignorant, peers.into());
    let alone = ignorant.to_string();
    wait_until("a response", READY_MAX, async || {
        cluster.run(&["status", "--endpoints", &alone]).await.code == 0
    })
    .await;
    let keyspaces = ["keyspace", "list"];
    for request in REQUESTS.iter().chain([&&keyspaces[..]]) {
        let asked = [request, &["--timeout", "1500ms", "--endpoints", &alone][..]].concat();
        let refused = cluster.expect(5, &asked).await;
        let why = "has not loaded the cluster's keyspaces";
        assert!(refused.stderr.contains(why), "{refused:?}");
    }
    let both = format!("{alone},{}", known[0]);
    for request in [
        &["get", "k"][..],
        &keyspaces,
        &["ranges", "--keyspace", "default"],
    ] {
        let asked = [request, &["--endpoints", &both][..]].concat();
        cluster.expect(0, &asked).await;
    }
    cluster.node(9).kill();

    for id in [1, 2] {
        cluster.node(id).kill();
    }
    for request in REQUESTS {
        let asked = [request, &["--timeout", "3s"][..]].concat();
        let refused = cluster.expect(5, &asked).await;
        assert!(refused.stderr.contains("no majority"), "{refused:?}");
    }
    let missing = ["get", "k", "--keyspace", "nowhere"];
    let missing = cluster.expect(3, &missing).await;
    assert!(missing.stderr.contains("no keyspace"), "{missing:?}");
}

/// A keyspace created through one node is immediately visible on the others.
async fn keyspaces_are_known_at_once(cluster: &Cluster, known: &[String]) {
    for number in 0..10 {
        let name = format!("made-{number}");
        let at = |node: usize| ["--endpoints", &known[node % known.len()]];
        let create = ["keyspace", "create", &name];
        cluster
            .expect(0, &[&create[..], &at(number)].concat())
            .await;
        let put = ["put", "k", "v", "--keyspace", &name];
        let put = [&put[..], &at(number + 1)].concat();
        cluster.expect(0, &put).await;
        let show = ["keyspace", "show", &name];
        cluster
            .expect(0, &[&show[..], &at(number + 2)].concat())
            .await;
    }
}
