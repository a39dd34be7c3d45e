//! Fixed sequences of steps, for cases that few seeds reach or that the model does not cover.

use std::time::Duration;

use futures::TryStreamExt;
use futures::future::try_join_all;
use quorate_client::{Entry, ScanOptions, WriteOptions};
use quorate_proto::v1;
use quorate_types::Reason;
use quorate_types::planted::{Bug, plant_in_thread};
use tokio::time::sleep;

use crate::run::{POLL_INTERVAL, Run, Target, Verdict, run_steps};
use crate::writes::{KEYS, LONG_TTL, SHORT_TTL, all_replicas};

const EAST: Target = Target { cluster: 0, name: "carts" };
const WEST: Target = Target { cluster: 1, ..EAST };
/// Longer than a link takes to catch up, and than the cleanup after a dropped link.
const SETTLE_TIME: Duration = Duration::from_secs(14);

/// Runs steps on two clusters, with a mixed keyspace in the east.
fn scenario(nodes: usize, steps: impl AsyncFnOnce(&mut Run) -> Verdict + Send + 'static) {
    let outcome = run_steps(0, async move |run| {
        run.start_clusters(nodes).await?;
        run.create_with(EAST, "mixed", "siblings", "ordered").await?;
        Box::pin(steps(run)).await
    });
    assert_eq!(outcome.violation, None, "{}", outcome.log.join("\n"));
}

/// The keys that the log has, separated by spaces.
async fn keys(run: &Run, target: Target) -> String {
    let client = run.client(target);
    let entries: Vec<Entry> = client.scan_all(ScanOptions::default()).try_collect().await.unwrap();
    Vec::from_iter(entries.iter().map(|it| String::from_utf8_lossy(&it.key))).join(" ")
}

async fn expect_keys(run: &Run, east: &str, west: &str) {
    sleep(SETTLE_TIME).await;
    assert_eq!([keys(run, EAST).await, keys(run, WEST).await], [east, west]);
}

/// Links the clusters, and writes a plain key and a key with a long lease in each cluster.
async fn link_with_leases(run: &mut Run) -> Verdict {
    run.link(WEST).await?;
    for (target, key) in [(EAST, "east"), (WEST, "west")] {
        let client = run.client(target);
        let lease = client.grant_lease(Duration::from_secs(3_600), None).await.unwrap();
        let options = WriteOptions { lease: Some(lease.id), ..WriteOptions::default() };
        client.put_with(key, "v", options).await.unwrap();
        client.put("plain", "v").await.unwrap();
    }
    expect_keys(run, "east plain west", "east plain west").await;
    Ok(())
}

#[test]
fn leased_copies_end_with_their_link_despite_restarts() {
    scenario(1, async |run| {
        link_with_leases(run).await?;
        run.end_link(EAST.name, false).await?;
        run.crash(EAST.cluster).await?;
        expect_keys(run, "east plain", "plain west").await;
        Ok(())
    });
}

#[test]
fn dropping_one_end_of_a_link_keeps_the_leased_originals() {
    scenario(1, async |run| {
        link_with_leases(run).await?;
        let request = v1::DropLinkRequest { name: EAST.name.to_owned(), ..Default::default() };
        run.admin(EAST).drop_link(request).await.unwrap();
        expect_keys(run, "east plain", "east plain west").await;
        Ok(())
    });
}

#[test]
fn new_link_replaces_the_leased_copies_of_the_old_one() {
    scenario(1, async |run| {
        link_with_leases(run).await?;
        run.end_link(EAST.name, false).await?;
        run.client(WEST).delete("west").await.unwrap();
        run.link(EAST).await?;
        expect_keys(run, "east plain", "east plain").await;
        Ok(())
    });
}

#[test]
fn new_link_needs_a_winner_and_new_endpoints_need_no_new_link() {
    scenario(1, async |run| {
        link_with_leases(run).await?;
        let (east, west, admin) = (run.client(EAST), run.client(WEST), run.admin(WEST));
        let [to_east, to_west] = [EAST, WEST].map(|it| run.clusters[it.cluster].wan_endpoints());
        let alter = |endpoints| v1::AlterLinkRequest { name: WEST.name.to_owned(), endpoints };
        let refused = admin.alter_link(alter(to_west)).await.unwrap_err();
        assert!(refused.to_string().contains("not the linked keyspace"), "{refused}");
        east.put("deleted", "v").await.unwrap();
        let moved = [to_east.clone(), to_east.clone()].concat();
        admin.alter_link(alter(moved.clone())).await.unwrap();
        assert_eq!(admin.list_links().await.unwrap()[0].link.as_ref().unwrap().endpoints, moved);
        expect_keys(run, "deleted east plain west", "deleted east plain west").await;

        run.end_link(EAST.name, false).await?;
        east.delete("deleted").await.unwrap();
        east.put("plain", "new").await.unwrap();
        west.put("lost", "v").await.unwrap();
        let create = |winner: v1::LinkWinner| v1::CreateLinkRequest {
            name: WEST.name.to_owned(),
            keyspace: WEST.name.to_owned(),
            endpoints: to_east.clone(),
            winner: winner.into(),
            ..v1::CreateLinkRequest::default()
        };
        let refused = admin.create_link(create(v1::LinkWinner::Unspecified)).await.unwrap_err();
        assert!(refused.to_string().contains("--winner"), "{refused}");
        admin.create_link(create(v1::LinkWinner::Remote)).await.unwrap();
        west.put("later", "v").await.unwrap();
        expect_keys(run, "east later plain west", "east later plain west").await;
        let got = west.get("plain").await.unwrap();
        assert_eq!((got.entry.unwrap().value, got.siblings.len()), ("new".into(), 0));
        Ok(())
    });
}

#[test]
fn merge_cannot_drop_a_lease_of_the_other_cluster() {
    scenario(1, async |run| {
        link_with_leases(run).await?;
        let west = run.client(WEST);
        let merge = async |key: &'static str| {
            let read = west.read_for_merge(key, WriteOptions::default()).await.unwrap();
            read.put("merged").await.map(drop)
        };
        merge("west").await.unwrap();
        let kept = west.put_keeping_ttl("east", "kept", WriteOptions::default()).await;
        for refused in [merge("east").await.unwrap_err(), kept.unwrap_err()] {
            assert!(refused.to_string().contains("lease is in a linked cluster"), "{refused}");
        }
        west.put_keeping_ttl("plain", "kept", WriteOptions::default()).await.unwrap();
        Ok(())
    });
}

#[test]
fn last_write_wins_across_an_outage_unless_a_new_link_has_a_winner() {
    for mode in ["mixed", "eventual"] {
        scenario(1, async move |run| {
            let target = Target { name: "orders", ..EAST };
            run.create_with(target, mode, "last_write_wins", "ordered").await?;
            run.link(target.peer()).await?;
            run.compare(target).await?;
            let (east, west) = (run.client(target), run.client(target.peer()));
            let found = async |key: &'static str| {
                let both = try_join_all([&east, &west].map(|it| it.get_with(key, all_replicas())));
                Vec::from_iter(both.await.unwrap().iter().map(|got| got.entry.is_some()))
            };
            run.set_partitioned(true);
            east.put("deleted", "v").await.unwrap();
            west.delete("put").await.unwrap();
            sleep(POLL_INTERVAL).await;
            west.delete("deleted").await.unwrap();
            east.put("put", "v").await.unwrap();
            sleep(SETTLE_TIME).await;
            run.set_partitioned(false);
            sleep(SETTLE_TIME).await;
            assert_eq!(
                [found("deleted").await, found("put").await],
                [[false; 2], [true; 2]],
                "{mode}"
            );

            run.end_link(target.name, false).await?;
            west.delete("put").await.unwrap();
            let request = v1::CreateLinkRequest {
                name: target.name.to_owned(),
                keyspace: target.name.to_owned(),
                endpoints: run.clusters[target.cluster].wan_endpoints(),
                winner: v1::LinkWinner::Remote.into(),
                ..v1::CreateLinkRequest::default()
            };
            west.admin().create_link(request).await.unwrap();
            sleep(SETTLE_TIME).await;
            assert_eq!(found("put").await, [true; 2], "{mode}");
            Ok(())
        });
    }
}

/// As after an outage beyond the limit.
#[test]
fn touched_key_outlives_an_outage_without_history() {
    scenario(1, async |run| {
        plant_in_thread(Bug::LinkKeepsNoHistory.into());
        run.shorten_history(EAST).await?;
        run.link(WEST).await?;
        let options = WriteOptions { ttl: Some(SHORT_TTL), ..WriteOptions::default() };
        run.client(EAST).put_with("touched", "v", options).await.unwrap();
        sleep(SHORT_TTL / 2).await;
        assert_eq!(keys(run, WEST).await, "touched");
        run.set_partitioned(true);
        assert!(run.client(EAST).touch("touched", LONG_TTL).await.unwrap().found);
        expect_keys(run, "touched", "").await;
        run.set_partitioned(false);
        expect_keys(run, "touched", "touched").await;
        Ok(())
    });
}

#[test]
fn promotion_waits_for_a_source_that_responds() {
    const SOURCE: Target = Target { name: "orders", ..EAST };
    scenario(1, async |run| {
        run.create_with(SOURCE, "strong", "siblings", "hash(2)").await?;
        run.link(SOURCE.peer()).await?;
        run.compare(SOURCE).await?;
        sleep(SETTLE_TIME).await;
        run.client(SOURCE).put("last", "v").await.unwrap();
        run.end_link(SOURCE.name, false).await?;
        assert_eq!(keys(run, SOURCE.peer()).await, "last");
        Ok(())
    });
}

#[test]
fn continuous_backup_gets_digests_of_later_passes() {
    scenario(1, async |run| {
        run.toggle_follower(EAST.cluster).await?;
        run.client(EAST).put("late", "v").await.unwrap();
        for _ in 0..30 {
            let pass = run.await_follower(EAST.cluster).await?.last;
            if pass.earlier_digests.values().any(|digest| digest.keys == 1) {
                return run.backup(EAST.cluster).await;
            }
        }
        Err("no digest covers the key".to_owned())
    });
}

/// Each replacement of the cluster gives the keyspace the same ID.
#[test]
fn restore_rejects_older_page_tokens() {
    scenario(1, async |run| {
        run.replace_cluster(EAST.cluster).await?;
        run.mix.keys = KEYS.to_vec();
        while run.model[&EAST].contents.len() < 3 {
            run.write(EAST).await?;
        }
        let mut options = ScanOptions { limit: 1, ..ScanOptions::default() };
        options.page_token = run.client(EAST).scan(options.clone()).await.unwrap().next_page_token;
        run.replace_cluster(EAST.cluster).await?;
        let error = run.client(EAST).scan(options).await.unwrap_err();
        assert_eq!(error.reason(), Some(Reason::PageTokenMismatch));
        Ok(())
    });
}

#[test]
fn views_regain_committed_writes_after_a_power_failure() {
    scenario(3, async |run| {
        for key in ["a", "b", "c", "d"] {
            run.client(EAST).put(key, "v").await.unwrap();
            run.stop_nodes(EAST.cluster, 0..3).await;
            run.clusters[EAST.cluster].start().await?;
            run.await_applied(EAST).await?;
            let read = run.client(EAST).get_with(key, all_replicas()).await;
            assert!(read.unwrap().entry.is_some(), "{key}");
        }
        Ok(())
    });
}

/// Each split renumbers the ranges, and the backup's cursors and full copies must follow their keys.
#[test]
fn continuous_backup_follows_the_splits_of_an_eventual_keyspace() {
    const ORDERS: Target = Target { name: "orders", ..EAST };
    scenario(3, async |run| {
        run.create_with(ORDERS, "eventual", "siblings", "ordered").await?;
        run.toggle_follower(ORDERS.cluster).await?;
        for cut in ["c/2", "b/", "c/", "a"] {
            for _ in 0..3 {
                run.write(ORDERS).await?;
                run.await_follower(ORDERS.cluster).await?;
            }
            let admin = run.admin(ORDERS);
            while !admin.split_range(ORDERS.name, cut).await.unwrap().done {
                run.write(ORDERS).await?;
                sleep(POLL_INTERVAL).await;
            }
        }
        run.recover_keyspace(ORDERS).await?;
        run.write(ORDERS).await?;
        run.compare(ORDERS).await
    });
}

/// Such a split leaves gaps in the clocks of both successors.
#[test]
#[ignore = "slow: splits at every point of a batch"]
fn link_converges_after_a_split_during_a_batch() {
    for millis in (0..200).step_by(10) {
        scenario(1, async move |run| {
            run.link(WEST).await?;
            run.compare(WEST).await?;
            let (east, west, admin) = (run.client(EAST), run.client(WEST), run.admin(EAST));
            let write = async {
                sleep(Duration::from_millis(100)).await;
                try_join_all(["a", "x", "b", "y", "c", "z"].map(|key| west.put(key, "v")))
                    .await
                    .unwrap();
            };
            let split = async {
                sleep(Duration::from_millis(millis)).await;
                while !admin.split_range(EAST.name, "m").await.unwrap().done {
                    sleep(POLL_INTERVAL).await;
                }
            };
            tokio::join!(write, split);
            expect_keys(run, "a b c x y z", "a b c x y z").await;
            for (client, key) in [(&east, "a"), (&east, "x"), (&west, "b"), (&west, "y")] {
                client.delete(key).await.unwrap();
            }
            admin.merge_range(EAST.name, "m").await.unwrap();
            expect_keys(run, "c z", "c z").await;
            assert!(admin.merge_range(EAST.name, "m").await.unwrap().done);
            Ok(())
        });
    }
}
