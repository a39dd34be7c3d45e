//! Every command sees the winner of a last-write-wins key, and nothing of the value that it hides.

use bytes::Bytes;
use quorate_proto::v1::{self, expect::State};

use crate::cluster::world::{TestCluster, with_cluster};
use crate::requests::{
    Causal, Leveled, batch, compare_and_set, get, history, lease_grant, lease_revoke, mixed,
    op_get, put, scan, txn,
};

/// Gives the key `k` a permanent loser and a winner that expires. Returns the winner's expiry.
async fn put_winner_over_loser(world: &TestCluster) -> u64 {
    world.create("ks", mixed("last_write_wins")).await;
    world.call(0, put("ks", "k", "loser")).await;
    let winner = v1::PutRequest { ttl_ms: 60_000, ..put("ks", "k", "winner") };
    world.call(0, winner.with_context(Bytes::new())).await;
    let got = world.call(0, get("ks", "k")).await;
    assert_eq!(got.receipt.unwrap().siblings, 1);
    got.entry.map(|it| it.expires_at).filter(|at| *at > 0).unwrap()
}

#[test]
fn every_read_shows_the_expiry_of_the_winner() {
    with_cluster(1, async |world| {
        let expiry = put_winner_over_loser(&world).await;
        let failing = compare_and_set("ks", "k", State::Absent(true), "v");
        let shown = [
            world.call(1, scan("ks", "")).await.entries.pop(),
            world.call(1, batch("ks", vec![op_get("k")])).await.results.remove(0).entry,
            world.call(1, txn("ks", vec![op_get("k")])).await.results.remove(0).entry,
            world.call(1, history("ks", "k")).await.entries.remove(0).version,
            world.call(1, failing).await.current,
        ];
        assert_eq!(shown.map(|it| it.unwrap().expires_at), [expiry; 5]);
    });
}

#[test]
fn a_condition_holds_on_the_winner_and_a_write_keeps_its_expiry() {
    with_cluster(2, async |world| {
        let expiry = put_winner_over_loser(&world).await;
        let swap = |expected: &'static str| v1::CompareAndSetRequest {
            keep_ttl: true,
            ..compare_and_set("ks", "k", State::Value(expected.into()), "next")
        };
        assert!(!world.call(1, swap("loser")).await.succeeded);
        assert!(world.call(1, swap("winner")).await.succeeded);
        assert_eq!(world.call(2, get("ks", "k")).await.entry.unwrap().expires_at, expiry);
    });
}

#[test]
fn no_row_counts_the_loser_as_a_sibling() {
    with_cluster(3, async |world| {
        put_winner_over_loser(&world).await;
        for level in ["linearizable", "eventual:quorum"] {
            assert_eq!(world.call(1, scan("ks", "").at(level)).await.entries[0].siblings, 0);
        }
    });
}

#[test]
fn a_put_does_not_keep_the_lease_of_the_loser() {
    with_cluster(4, async |world| {
        world.create("ks", mixed("last_write_wins")).await;
        world.call(0, lease_grant("ks", 7, 60_000)).await;
        world.call(0, v1::PutRequest { lease: 7, ..put("ks", "k", "loser") }).await;
        world.call(0, put("ks", "k", "winner").with_context(Bytes::new()).at("eventual:all")).await;
        world.call(0, v1::PutRequest { keep_ttl: true, ..put("ks", "k", "next") }).await;
        world.call(0, lease_revoke("ks", 7)).await;
        assert_eq!(world.value(0, "ks", "k").await.as_deref(), Some("next"));
    });
}
