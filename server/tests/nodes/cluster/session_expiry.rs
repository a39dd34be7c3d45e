//! A session never sees a value again that it has seen expired.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1;
use tokio::time::sleep;

use crate::cluster::indexes::{build, by_town, in_town, query};
use crate::cluster::splits::{KEYSPACE, split};
use crate::cluster::world::{TestCluster, with_cluster};
use crate::requests::{Leveled, NEW_SESSION, ONE, batch, get, in_mode, mixed, op_get, put, scan};

/// Returns the token of the first get that misses the key `k`.
async fn see_expired(world: &TestCluster, node: usize, level: &str) -> Bytes {
    loop {
        let got = world.call(node, get(KEYSPACE, "k").at(level).in_session(&NEW_SESSION)).await;
        if !got.found {
            return got.receipt.unwrap().session_token;
        }
        sleep(Duration::from_millis(5)).await;
    }
}

#[test]
fn a_snapshot_at_an_isolated_node_omits_what_a_get_has_found_expired() {
    with_cluster(1, async |world| {
        world.create(KEYSPACE, in_mode("strong")).await;
        build(&world, KEYSPACE, by_town()).await;
        let write = v1::PutRequest { ttl_ms: 3_000, ..put(KEYSPACE, "k", &in_town("Oslo")) };
        let written = world.call(0, write).await.revision;
        sleep(Duration::from_secs(1)).await;
        let (_, [alone, _]) = world.followers(KEYSPACE, "k").await;
        world.isolate(alone);
        sleep(Duration::from_secs(10)).await;
        let token = see_expired(&world, alone, "session").await;
        for level in ["session", "stale"] {
            let rows = world.call(alone, scan(KEYSPACE, "").at(level).in_session(&token)).await;
            assert_eq!(rows.entries, [], "{level}");
            let rows = world.call(alone, query(KEYSPACE, "Oslo", level).in_session(&token)).await;
            assert_eq!(rows.entries, [], "{level}");
        }
        // A revision that the client chooses keeps what it had, also through a node without a replica.
        for node in 0..4 {
            let earlier = v1::ScanRequest { at_revision: written, ..scan(KEYSPACE, "") };
            assert_eq!(
                world.call(node, earlier.at("stale").in_session(&token)).await.entries.len(),
                1
            );
            let earlier = v1::GetRequest { at_revision: written, ..get(KEYSPACE, "k") };
            assert!(world.call(node, earlier.at("stale").in_session(&token)).await.found);
        }
    });
}

#[test]
fn no_level_shows_it_again_at_a_node_with_a_slower_clock() {
    with_cluster(2, async |world| {
        world.create(KEYSPACE, mixed("siblings")).await;
        split(&world, KEYSPACE, "m").await;
        world.await_filled(KEYSPACE).await;
        let (leader, [fast, slow]) = world.followers(KEYSPACE, "k").await;
        let mut offsets = [0; 4];
        offsets[fast] = 400_000;
        world.skew_clocks(offsets);
        let expire = async |level: &str| {
            world.call(leader, v1::PutRequest { ttl_ms: 2_000, ..put(KEYSPACE, "k", "v") }).await;
            sleep(Duration::from_millis(1_400)).await;
            see_expired(&world, fast, level).await
        };
        for (first, level) in [ONE, "stale"].into_iter().flat_map(|first| {
            ["linearizable", "session", "stale", ONE, "eventual:quorum"].map(|level| (first, level))
        }) {
            let token = expire(first).await;
            let got = world.call(slow, get(KEYSPACE, "k").at(level).in_session(&token)).await;
            assert!(!got.found, "a get at {level} after {first}");
            let token = expire(first).await;
            let rows = world.call(slow, scan(KEYSPACE, "").at(level).in_session(&token)).await;
            assert_eq!(rows.entries, [], "a scan at {level} after {first}");
            let gets = batch(KEYSPACE, vec![op_get("k")]).at(level).in_session(&token);
            assert!(!world.call(slow, gets).await.results[0].found, "a batch at {level}");
        }
        let token = expire(ONE).await;
        let write = v1::PutRequest { keep_ttl: true, ttl_ms: 60_000, ..put(KEYSPACE, "k", "new") };
        world.call(slow, write.in_session(&token)).await;
        sleep(Duration::from_secs(2)).await;
        assert_eq!(world.value(leader, KEYSPACE, "k").await.as_deref(), Some("new"));
    });
}
