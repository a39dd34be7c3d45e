//! Session tokens across both stores: what a token requires at each level, the errors when that cannot be
//! met, and which tokens are rejected.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1;
use quorate_types::Reason;
use tonic::Code;

use crate::cluster::world::{TestCluster, with_cluster};
use crate::requests::{
    LINEARIZABLE, Leveled, NEW_SESSION, ONE, compare_and_set, get, in_mode, put, scan,
};
use crate::tasks::retry;

/// A timeout shorter than any partition in these tests.
const SHORT: Duration = Duration::from_millis(300);

fn read(keyspace: &str, key: &str, at: &str, token: &Bytes) -> v1::GetRequest {
    get(keyspace, key).at(at).in_session(token)
}

async fn put_at(
    world: &TestCluster,
    node: usize,
    (keyspace, key, value): (&str, &str, &str),
    at: &str,
    token: &Bytes,
) -> v1::Receipt {
    let request = put(keyspace, key, value).at(at).in_session(token);
    world.call(node, request).await.receipt.unwrap()
}

/// The value and the siblings of a response.
fn values(got: &v1::GetResponse) -> Vec<&[u8]> {
    let entries = got.entry.iter().chain(&got.siblings);
    entries.map(|entry| &entry.value[..]).collect()
}

#[test]
fn an_eventual_write_is_seen_at_each_level_at_once() {
    with_cluster(81, |world| async move {
        let levels = ["session", "linearizable", "stale", "bounded:2000", "eventual:one"];
        for (round, at) in levels.iter().cycle().take(20).enumerate() {
            let (key, value) = (format!("k{round}"), format!("v{round}"));
            let node = round % 4;
            let write = ("default", &key[..], &value[..]);
            let written = put_at(&world, node, write, "eventual:one", &NEW_SESSION).await;
            let token = written.session_token;
            let got = world.call((round + 1) % 4, read("default", &key, at, &token)).await;
            assert_eq!(values(&got), [value.as_bytes()], "round {round} at {at}");
            let receipt = got.receipt.unwrap();
            assert_eq!(receipt.session_missing, "");
            assert!(!receipt.session_token.is_empty());
        }
    });
}

#[test]
fn a_write_replaces_what_its_session_has_seen_though_its_node_has_not() {
    with_cluster(82, |world| async move {
        let (holders, _) = world.replicas("default", "k");
        let [first, second] = [holders[0], holders[1]];
        let store_levels = ["eventual:one", "linearizable"];
        for (round, (old, new)) in [(0, 1), (1, 0), (0, 0)].into_iter().enumerate() {
            let key = format!("k{round}");
            let write = ("default", &key[..], "old");
            let token = put_at(&world, first, write, store_levels[old], &NEW_SESSION).await;
            let write = ("default", &key[..], "new");
            let token =
                put_at(&world, second, write, store_levels[new], &token.session_token).await;
            for (node, at) in [(0, "linearizable"), (1, "eventual:one"), (2, "session")] {
                let request = read("default", &key, at, &token.session_token);
                let got = world.call(node, request).await;
                assert_eq!(values(&got), [b"new"], "round {round} at {at}");
            }
        }
    });
}

#[test]
fn an_unmet_session_fails_or_returns_the_best_available() {
    with_cluster(83, |world| async move {
        world.put(0, "default", "k", "old").await;
        let (holders, _) = world.replicas("default", "k");
        let isolated = holders[0];
        // After this read, the replica has the value.
        world.value(holders[1], "default", "k").await;
        world.isolate(isolated);
        let write = ("default", "k", "new");
        let token = put_at(&world, isolated, write, "eventual:one", &NEW_SESSION).await;
        let token = token.session_token;
        for at in ["session", "linearizable", "stale", "eventual:one"] {
            let request = read("default", "k", at, &token);
            let result = world.request_with_timeout(holders[1], SHORT, request).await;
            let error = result.unwrap_err();
            assert_eq!(error.code(), Code::Unavailable, "{at}: {error}");
            assert_eq!(error.reason(), Some(Reason::NotCaughtUp), "{at}: {error}");
            let wire = v1::Error::from(error);
            assert!(!wire.metadata["missing"].is_empty(), "{at}: {wire:?}");
            let best = read("default", "k", at, &token).best_available(true);
            let best = world.request_with_timeout(holders[1], Duration::from_secs(2), best).await;
            let best = best.unwrap();
            assert_eq!(values(&best), [b"old"], "{at}");
            let receipt = best.receipt.unwrap();
            assert!(!receipt.session_missing.is_empty(), "{at}: {receipt:?}");
        }
        // A best-available response does not weaken the session's later guarantees.
        world.network.heal();
        let got = world.call(holders[1], read("default", "k", "linearizable", &token)).await;
        assert_eq!(values(&got), [b"new"]);
    });
}

#[test]
fn a_session_of_a_keyspace_without_a_log_reads_its_own_writes_anywhere() {
    with_cluster(84, |world| async move {
        world.create("carts", in_mode("eventual")).await;
        let mut token = NEW_SESSION;
        for round in 0..20 {
            let value = format!("v{round}");
            let write = ("carts", "k", &value[..]);
            let written = put_at(&world, round % 4, write, "eventual:one", &token).await;
            for at in ["session", "eventual:one"] {
                let node = (round + 2) % 4;
                let request = read("carts", "k", at, &written.session_token);
                let got = world.call(node, request).await;
                assert_eq!(values(&got), [value.as_bytes()], "round {round} at {at}");
                let receipt = got.receipt.unwrap();
                let served = receipt.level.unwrap().level;
                assert_eq!(served == v1::Level::Session as i32, at == "session");
                token = receipt.session_token;
            }
            let page = scan("carts", "").at("session").in_session(&token);
            let page = world.call((round + 3) % 4, page).await;
            assert_eq!(page.entries[0].value, value);
        }
        assert!(token.len() < 200, "{} bytes", token.len());
    });
}

#[test]
fn a_compare_and_a_scan_see_what_the_session_wrote_eventually() {
    with_cluster(85, |world| async move {
        let write = ("default", "k", "tentative");
        let written = put_at(&world, 1, write, "eventual:one", &NEW_SESSION).await;
        let expected = v1::expect::State::Value("tentative".into());
        let compare = compare_and_set("default", "k", expected, "committed");
        let compare = compare.at(LINEARIZABLE).in_session(&written.session_token);
        let set = world.call(2, compare).await;
        assert!(set.succeeded, "{set:?}");
        let token = set.receipt.unwrap().session_token;
        let token = put_at(&world, 3, ("default", "l", "other"), "eventual:one", &token).await;
        for at in ["linearizable", "session", "stale"] {
            let page = scan("default", "").at(at).in_session(&token.session_token);
            let page = world.call(0, page).await;
            let found: Vec<_> = page.entries.iter().map(|entry| &entry.value[..]).collect();
            assert_eq!(found, [&b"committed"[..], b"other"], "{at}");
        }
    });
}

#[test]
fn invalid_session_tokens_are_rejected() {
    with_cluster(86, |world| async move {
        world.create("other", v1::KeyspaceOptions::default()).await;
        let write = ("default", "k", "v");
        let token = put_at(&world, 0, write, "eventual:one", &NEW_SESSION).await.session_token;
        let mut future = token.to_vec();
        future[0] += 1;
        let mut tampered = token.to_vec();
        tampered[20] ^= 1;
        let cases = [
            ("default", Bytes::from(future), "version"),
            ("default", token.slice(..token.len() - 3), "corrupt"),
            ("default", Bytes::from(tampered), "corrupt"),
            ("default", Bytes::from(vec![1; 1 << 17]), "longer"),
            ("other", token.clone(), "keyspace"),
        ];
        for (keyspace, token, word) in cases {
            for at in ["session", "linearizable", "eventual:one"] {
                let request = read(keyspace, "k", at, &token);
                let error = world.request(1, request).await.unwrap_err();
                assert_eq!(error.reason(), Some(Reason::TokenInvalid), "{word}: {error}");
                assert_eq!(error.code(), Code::InvalidArgument);
                assert!(error.to_string().contains(word), "{word}: {error}");
            }
        }
    });
}

#[test]
fn a_write_replaces_an_absorbed_value_that_its_session_read() {
    with_cluster(87, |world| async move {
        let (holders, _) = world.replicas("default", "k");
        let isolated = holders[0];
        world.isolate(isolated);
        put_at(&world, holders[1], ("default", "k", "absorbed"), "eventual:one", &NEW_SESSION)
            .await;
        let deadline = tokio::time::Instant::now() + Duration::from_secs(10);
        let read_absorbed = async || {
            let request = read("default", "k", LINEARIZABLE, &NEW_SESSION);
            let got = world.call(holders[1], request).await;
            let is_absorbed = values(&got) == [b"absorbed"];
            is_absorbed.then_some(got).ok_or("not absorbed")
        };
        let got = retry(deadline, 20, read_absorbed).await.unwrap();
        let token = got.receipt.unwrap().session_token;
        let page = scan("default", "").at(LINEARIZABLE).in_session(&NEW_SESSION);
        let page = world.call(holders[1], page).await;
        // A scan page does not carry the dots of its values, so a lagging node cannot replace them.
        let blind = put("default", "k", "blind").at(ONE);
        let blind = blind.in_session(&page.receipt.unwrap().session_token);
        let error = world.request_with_timeout(isolated, SHORT, blind).await.unwrap_err();
        assert_eq!(error.reason(), Some(Reason::NotCaughtUp), "{error}");
        let token = put_at(&world, isolated, ("default", "k", "new"), "eventual:one", &token).await;
        world.network.heal();
        for at in ["linearizable", "eventual:one"] {
            let request = read("default", "k", at, &token.session_token);
            let got = world.call(holders[1], request).await;
            assert_eq!(values(&got), [b"new"], "{at}");
        }
    });
}
