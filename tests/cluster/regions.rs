//! Nodes in regions: placement of replicas and leaders, and what receipts report.

use std::time::{Duration, Instant};

use crate::harness::{Cluster, free_address, wait_until};

const REGIONS: [&str; 3] = ["eu", "us", "asia"];
const SETTLES_MAX: Duration = Duration::from_secs(60);

/// Starts one node in each of the given regions, with extra arguments.
async fn in_regions(regions: [&str; 3], more: &[&str]) -> Cluster {
    let mut cluster = Cluster::launch(0);
    let nodes = Vec::from_iter(
        (1..)
            .zip(regions)
            .map(|(id, region)| (id, region, free_address())),
    );
    for (id, region, listen) in &nodes {
        let peers = nodes.iter().filter(|(peer, ..)| peer != id);
        let peers = peers.map(|(peer, region, at)| format!("--peer={peer}={at},region={region}"));
        cluster.add(
            *id,
            *listen,
            peers
                .chain([format!("--locality=region={region}")])
                .chain(more.iter().map(|argument| (*argument).to_owned()))
                .collect(),
        );
    }
    cluster.ready().await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_go_where_they_are_wanted_and_read_by_a_lease() {
    let mut cluster = in_regions(REGIONS, &[]).await;
    cluster
        .typed(
            0,
            "keyspace create k --survive region --leaders us --lease-reads 200ms",
        )
        .await;
    cluster.typed(0, "put a 1 --keyspace k").await;
    let receipt = async |cluster: &Cluster, node: usize, level: &str| {
        let at = &cluster.endpoints()[node - 1];
        let line =
            format!("get a --keyspace k --level {level} --endpoints {at} --receipt --output json");
        cluster.run(&Vec::from_iter(line.split(' '))).await.json()["receipt"].clone()
    };
    for (node, region) in [(2, "us"), (3, "asia")] {
        cluster
            .typed(0, &format!("keyspace alter k --leaders {region}"))
            .await;
        wait_until("a local read lease", SETTLES_MAX, async || {
            let told = receipt(&cluster, node, "linearizable").await;
            told["region"] == region && told["by_lease"] == true && told["distance_us"] == 0
        })
        .await;
    }
    let explained = cluster.typed(0, "explain a --keyspace k").await.text();
    assert!(
        explained.contains("survives the loss of a region; leaders are in asia"),
        "{explained}"
    );

    // The only remaining region still serves the region-local levels.
    cluster.node(2).kill();
    cluster.node(3).kill();
    let at = &cluster.endpoints()[0];
    cluster
        .typed(
            0,
            &format!("put a 2 --keyspace k --level eventual:local_quorum --endpoints {at}"),
        )
        .await;
    assert_eq!(receipt(&cluster, 1, "eventual:local").await["region"], "eu");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_the_nodes_cannot_survive_is_refused_with_the_fix() {
    let cluster = Cluster::start(3).await;
    for wish in [["--survive", "region"], ["--leaders", "eu"]] {
        let refused = cluster
            .run(&[&["keyspace", "create", "k"], &wish[..]].concat())
            .await;
        assert!(
            refused.code != 0 && refused.stderr.contains("--locality region="),
            "{refused:?}"
        );
        assert!(refused.stderr.contains("geography: "), "{refused:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_snapshot_comes_from_nearby_or_keeps_to_the_bandwidth() {
    const SENT_FAR: &str = "quorate_region_background_bytes_total";
    const BYTES: u64 = 40 << 16;
    /// Usually long enough for the node to be considered down and the log to be purged. If not, the test
    /// retries.
    const AWAY: Duration = Duration::from_secs(3);
    let more = ["--kept-entries=4", "--region-bytes-per-second=1MiB"];
    let mut cluster = in_regions(["eu", "us", "us"], &more).await;
    let client = cluster.client();
    // The stopped node misses more entries than the log retains.
    let fall_behind = async |cluster: &mut Cluster, away: u64, leaders: &str| {
        let alter = format!("keyspace alter default --leaders {leaders}");
        cluster.typed(0, &alter).await;
        wait_until("the leader to move", SETTLES_MAX, async || {
            (cluster.leader().await == 1) == (leaders == "eu")
        })
        .await;
        cluster.node(away).kill();
        for key in 0..BYTES >> 16 {
            let value = vec![away as u8; 1 << 16];
            client.put(key.to_string(), value).await.unwrap();
        }
        let killed = Instant::now();
        while killed.elapsed() < AWAY {
            client.put("more", "").await.unwrap();
        }
        let last = client.put("last", "").await.unwrap().revision.0;
        cluster.node(away).start();
        let (began, at) = (Instant::now(), cluster.node(away).listen.to_string());
        wait_until("the snapshot", SETTLES_MAX, async || {
            let get = ["get", "last", "--level", "stale", "--receipt", "-o", "json"];
            let got = cluster
                .run(&[&get[..], &["--endpoints", &at]].concat())
                .await;
            got.code == 0 && got.json()["receipt"]["node"] == away && got.json()["revision"] == last
        })
        .await;
        began.elapsed()
    };
    wait_until("a same-region snapshot", SETTLES_MAX, async || {
        fall_behind(&mut cluster, 3, "eu").await;
        cluster
            .metric(1, "quorate_snapshots_from_nearby_total")
            .await
            > 0
    })
    .await;
    assert!(cluster.metric(1, SENT_FAR).await < BYTES / 10);

    let mut took = Duration::ZERO;
    wait_until("a cross-region snapshot", SETTLES_MAX, async || {
        took = fall_behind(&mut cluster, 1, "us").await;
        cluster.metric(2, SENT_FAR).await + cluster.metric(3, SENT_FAR).await >= BYTES
    })
    .await;
    assert!(took > Duration::from_secs(2), "{took:?}");
}
