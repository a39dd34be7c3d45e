//! Nodes in regions: placement of replicas and leaders, and what receipts report.

use std::time::{Duration, Instant};

use crate::harness::{Cluster, free_address, wait_until};

const REGIONS: [&str; 3] = ["eu", "us", "asia"];
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts one node in each of the given regions, with extra arguments.
async fn start_in_regions(regions: [&str; 3], extra_args: &[&str]) -> Cluster {
    let mut cluster = Cluster::empty();
    let nodes = Vec::from_iter((1..).zip(regions).map(|(id, region)| (id, region, free_address())));
    for (id, region, listen) in &nodes {
        let peers = nodes.iter().filter(|(peer, ..)| peer != id);
        let peers = peers
            .map(|(peer, region, endpoint)| format!("--peer={peer}={endpoint},region={region}"));
        cluster.add(
            *id,
            *listen,
            peers
                .chain([format!("--locality=region={region}")])
                .chain(extra_args.iter().map(|argument| (*argument).to_owned()))
                .collect(),
        );
    }
    cluster.ready().await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_move_to_preferred_region_and_serve_lease_reads() {
    let mut cluster = start_in_regions(REGIONS, &[]).await;
    cluster.expect(0, "keyspace create k --survive region --leaders us --lease-reads 200ms").await;
    cluster.expect(0, "put a 1 --keyspace k").await;
    let receipt = async |cluster: &Cluster, node: usize, level: &str| {
        let endpoint = &cluster.endpoints()[node - 1];
        let line = format!(
            "get a --keyspace k --level {level} --endpoints {endpoint} --receipt --output json"
        );
        cluster.run(&line).await.json()["receipt"].clone()
    };
    for (node, region) in [(2, "us"), (3, "asia")] {
        cluster.expect(0, &format!("keyspace alter k --leaders {region}")).await;
        wait_until("a local read lease", SETTLE_TIMEOUT, async || {
            let read_receipt = receipt(&cluster, node, "linearizable").await;
            read_receipt["region"] == region
                && read_receipt["by_lease"] == true
                && read_receipt["distance_us"] == 0
        })
        .await;
    }
    let explained = cluster.expect(0, "explain a --keyspace k").await.text();
    assert!(
        explained.contains("survives the loss of a region; leaders are in asia"),
        "{explained}"
    );

    // The only remaining region still serves the region-local levels.
    cluster.node(2).kill();
    cluster.node(3).kill();
    let endpoint = &cluster.endpoints()[0];
    cluster
        .expect(
            0,
            &format!("put a 2 --keyspace k --level eventual:local_quorum --endpoints {endpoint}"),
        )
        .await;
    assert_eq!(receipt(&cluster, 1, "eventual:local").await["region"], "eu");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsatisfiable_placement_is_rejected_with_a_hint() {
    let cluster = Cluster::start(3).await;
    for flags in [["--survive", "region"], ["--leaders", "eu"]] {
        let refused = cluster.run(&[&["keyspace", "create", "k"], &flags[..]].concat()).await;
        assert!(refused.code != 0 && refused.stderr.contains("--locality region="), "{refused:?}");
        assert!(refused.stderr.contains("geography: "), "{refused:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn snapshot_comes_from_same_region_or_is_rate_limited() {
    const CROSS_REGION_BYTES_METRIC: &str = "quorate_region_background_bytes_total";
    const BYTES: u64 = 40 << 16;
    /// Usually long enough for the node to be considered down and the log to be purged. If not, the test
    /// retries.
    const DOWNTIME: Duration = Duration::from_secs(3);
    let extra_args = ["--kept-entries=4", "--region-bytes-per-second=1MiB"];
    let mut cluster = start_in_regions(["eu", "us", "us"], &extra_args).await;
    let client = cluster.client();
    // The stopped node misses more entries than the log retains.
    let fall_behind = async |cluster: &mut Cluster, lagging_node: u64, leaders: &str| {
        let alter = format!("keyspace alter default --leaders {leaders}");
        cluster.expect(0, &alter).await;
        wait_until("the leader to move", SETTLE_TIMEOUT, async || {
            (cluster.leader().await == 1) == (leaders == "eu")
        })
        .await;
        cluster.node(lagging_node).kill();
        for key in 0..BYTES >> 16 {
            let value = vec![lagging_node as u8; 1 << 16];
            client.put(key.to_string(), value).await.unwrap();
        }
        let killed = Instant::now();
        while killed.elapsed() < DOWNTIME {
            client.put("more", "").await.unwrap();
        }
        let last = client.put("last", "").await.unwrap().revision.0;
        cluster.node(lagging_node).start();
        let (started, endpoint) = (Instant::now(), cluster.node(lagging_node).listen.to_string());
        wait_until("the snapshot", SETTLE_TIMEOUT, async || {
            let get = ["get", "last", "--level", "stale", "--receipt", "-o", "json"];
            let got = cluster.run(&[&get[..], &["--endpoints", &endpoint]].concat()).await;
            got.code == 0
                && got.json()["receipt"]["node"] == lagging_node
                && got.json()["revision"] == last
        })
        .await;
        started.elapsed()
    };
    wait_until("a same-region snapshot", SETTLE_TIMEOUT, async || {
        fall_behind(&mut cluster, 3, "eu").await;
        cluster.metric(1, "quorate_snapshots_from_nearby_total").await > 0
    })
    .await;
    assert!(cluster.metric(1, CROSS_REGION_BYTES_METRIC).await < BYTES / 10);

    let mut elapsed = Duration::ZERO;
    wait_until("a cross-region snapshot", SETTLE_TIMEOUT, async || {
        elapsed = fall_behind(&mut cluster, 1, "us").await;
        cluster.metric(2, CROSS_REGION_BYTES_METRIC).await
            + cluster.metric(3, CROSS_REGION_BYTES_METRIC).await
            >= BYTES
    })
    .await;
    assert!(elapsed > Duration::from_secs(2), "{elapsed:?}");
}
