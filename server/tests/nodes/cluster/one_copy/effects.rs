//! An acknowledged write has its effect whichever route it takes, and its receipt says what the log found.

use bytes::Bytes;
use quorate_types::Reason;

use super::log_first::{QUORUM, STRICT, is_append, is_eventual, write_around_the_leader};
use super::*;
use crate::requests::{Causal, NEW_SESSION};

fn with_keyspace(conflict: &str, test: impl AsyncFn(&Keyspace<'_>)) {
    with_cluster(55, async |world| test(&Keyspace::create(&world, "mixed", conflict).await).await);
}

#[test]
fn a_quorum_write_that_cannot_reach_the_leader_replaces_what_another_primary_has() {
    for at in [QUORUM, "linearizable@300 > eventual:quorum"] {
        for (update, expected) in [(Update::Delete, &[][..]), (put("new"), &["new"])] {
            with_keyspace("siblings", async |keyspace| {
                let (leader, cut_off) = (node_id(keyspace.leader), node_id(keyspace.followers[0]));
                keyspace.world.network.partition(&[leader], &[cut_off]);
                keyspace.write(keyspace.leader, "k", put("old"), QUORUM).await;
                let written = keyspace.write(keyspace.followers[0], "k", update.clone(), at).await;
                assert_eq!(written.receipt.fallback, "leader", "{at}");
                assert_eq!(keyspace.settled("k").await, expected, "{at}");
            });
        }
    }
}

#[test]
fn a_put_keeps_a_value_whose_entry_follows_its_own() {
    with_keyspace("siblings", async |keyspace| {
        let [first, second] = keyspace.followers;
        for at in keyspace.followers {
            keyspace.write(at, "other", put("v"), QUORUM).await;
        }
        sleep(SETTLE).await;
        for at in keyspace.followers {
            keyspace.world.network.lose_matching(
                node_id(at),
                is_append,
                Duration::from_millis(600),
            );
        }
        // The second entry will replace the first, but its coordinator is the first to fall back.
        let ladder = async {
            sleep(Duration::from_millis(50)).await;
            keyspace.write(second, "k", put("second"), "linearizable@100 > eventual:one").await
        };
        let (written, _) = tokio::join!(keyspace.write(first, "k", put("first"), QUORUM), ladder);
        assert_eq!(written.receipt.fallback, "retry");
        assert!(keyspace.settled("k").await.contains(&"second".to_owned()));
    });
}

#[test]
fn a_delete_removes_a_value_that_the_leader_lacks() {
    with_keyspace("siblings", async |keyspace| {
        write_around_the_leader(keyspace).await;
        keyspace.write(keyspace.leader, "k", Update::Delete, QUORUM).await;
        assert_eq!(keyspace.settled("k").await, [""; 0]);
    });
}

#[test]
fn a_slow_gateway_clock_does_not_decide_what_a_session_replaces() {
    with_keyspace("siblings", async |keyspace| {
        let mut offsets = [0; 4];
        offsets[keyspace.stand_in] = -200_000;
        keyspace.world.skew_clocks(offsets);
        sleep(SETTLE).await;
        keyspace.write(keyspace.leader, "k", put("old"), STRICT).await;
        let delete = requests::delete(&keyspace.name, "k").at(STRICT).in_session(&NEW_SESSION);
        keyspace.world.call(keyspace.stand_in, delete).await;
        assert_eq!(keyspace.settled("k").await, [""; 0]);
    });
}

#[test]
fn a_receipt_reports_a_sibling_that_its_coordinator_has_not_applied() {
    with_keyspace("siblings", async |keyspace| {
        let follower = keyspace.followers[0];
        keyspace.delay(keyspace.leader, follower, 30);
        for at in [QUORUM, LADDER, "eventual:all"] {
            keyspace.write(keyspace.leader, at, put("first"), QUORUM).await;
            let second = requests::put(&keyspace.name, at, "second").at(at);
            let written = keyspace.world.call(follower, second.with_context(Bytes::new())).await;
            let receipt = written.receipt.unwrap();
            assert_eq!(receipt.siblings, 1, "{at}");
            // Its context replaces only its own value.
            let third = requests::put(&keyspace.name, at, "third").at(at);
            keyspace.world.call(follower, third.with_context(receipt.context)).await;
            assert_eq!(keyspace.read(follower, at, "eventual:all").await, ["third", "first"]);
        }
    });
}

#[test]
fn a_stand_in_reports_the_siblings_of_a_committed_put() {
    with_keyspace("siblings", async |keyspace| {
        let (world, [second, third]) = (keyspace.world, keyspace.followers);
        // A stand-in coordinates while all primaries count as slow.
        let stall = |is_stalled| {
            for at in [keyspace.leader, second, third] {
                world.disks[at].set_sync_latency(Duration::from_millis(1));
                world.disks[at].set_stalled(is_stalled);
            }
        };
        stall(true);
        let resume = async {
            sleep(Duration::from_secs(1)).await;
            stall(false);
        };
        tokio::join!(keyspace.write(keyspace.leader, "k", put("first"), LINEARIZABLE), resume);
        let request = requests::put(&keyspace.name, "k", "second").at(QUORUM);
        let written = world.call(keyspace.stand_in, request.with_context(Bytes::new())).await;
        let receipt = written.receipt.unwrap();
        assert_eq!((receipt.node, receipt.tentative), (node_id(keyspace.stand_in).0, false));
        assert_eq!(receipt.siblings, 1);
    });
}

#[test]
fn a_forwarded_write_that_misses_its_session_fails_without_effect() {
    with_keyspace("counter", async |keyspace| {
        let (world, isolated) = (keyspace.world, keyspace.followers[0]);
        world.isolate(isolated);
        keyspace.delay_to(keyspace.stand_in, 2);
        sleep(SETTLE).await;
        let request =
            || requests::update(&keyspace.name, "k", Update::Increment(1)).at("eventual:one");
        let written = world.call(isolated, request().in_session(&NEW_SESSION)).await;
        let request = request().in_session(&written.receipt.unwrap().session_token);
        let timeout = Duration::from_millis(200);
        let refused = world.request_with_timeout(keyspace.stand_in, timeout, request).await;
        assert_eq!(refused.unwrap_err().reason(), Some(Reason::NotCaughtUp));
    });
}

#[test]
fn a_resent_put_repeats_that_its_key_has_too_many_siblings() {
    with_keyspace("siblings", async |keyspace| {
        let sibling = |value: &str| {
            requests::put(&keyspace.name, "k", value).at(LINEARIZABLE).with_context(Bytes::new())
        };
        for number in 0..64 {
            keyspace.world.call(keyspace.leader, sibling(&number.to_string())).await;
        }
        let id = keyspace.new_id();
        for retry_age_us in [Some(0), Some(1_000)] {
            let request = sibling("v").with_id(v1::RequestId { retry_age_us, ..id });
            let error = keyspace.world.request(keyspace.stand_in, request).await.unwrap_err();
            assert_eq!(error.reason(), Some(Reason::TooManySiblings), "{error}");
        }
    });
}

#[test]
fn a_local_quorum_of_the_same_replicas_sees_a_quorum_write() {
    with_keyspace("siblings", async |keyspace| {
        keyspace.followers.iter().for_each(|at| keyspace.delay(keyspace.leader, *at, 30));
        keyspace.write(keyspace.leader, "k", put("v"), QUORUM).await;
        let found = keyspace.read(keyspace.followers[0], "k", "eventual:local_quorum").await;
        assert_eq!(found, ["v"]);
    });
}

/// The log lacks an earlier write of the same coordinator, so its base does not cover the deleted value.
#[test]
fn a_quorum_scan_omits_a_deleted_key_that_a_lagging_primary_still_has() {
    // The scan asks only one of the followers.
    for (follower, reverse) in [(0, false), (0, true), (1, false), (1, true)] {
        with_keyspace("siblings", async |keyspace| {
            let (world, name) = (keyspace.world, &keyspace.name);
            let (leader, lagging) = (keyspace.leader, keyspace.followers[follower]);
            world.network.lose_matching(node_id(leader), is_eventual, SETTLE);
            for key in ["k0", "k1", "k2", "k3", "k4"] {
                keyspace.write(lagging, key, put("v"), "eventual:quorum,strict@60").await;
            }
            world.network.lose_matching(node_id(lagging), is_append, SETTLE);
            for key in ["k1", "k2", "k3"] {
                let got = world.call(lagging, keyspace.get_request(key, "eventual:one")).await;
                let context = got.receipt.unwrap().context;
                let delete = requests::delete(name, key).at(LINEARIZABLE).with_context(context);
                world.call(leader, delete).await;
            }
            let mut scan =
                v1::ScanRequest { reverse, limit: 2, ..requests::scan(name, "k").at(QUORUM) };
            let mut keys = Vec::new();
            loop {
                let page = world.call(leader, scan.clone()).await;
                keys.extend(page.entries.iter().map(|it| text(&it.key)));
                scan.page_token = page.next_page_token;
                if scan.page_token.is_empty() {
                    break;
                }
            }
            assert_eq!(keys, if reverse { ["k4", "k0"] } else { ["k0", "k4"] });
        });
    }
}
