//! Leases through every node: attached keys in any range expire on time and never early, despite leader
//! changes and clock skew.

use std::time::Duration;

use quorate_gateway::GatewayError;
use quorate_proto::internal::{Command, LeaseRevoke, command::Operation};
use quorate_proto::v1;
use quorate_types::planted::Bug;
use quorate_types::{Effect, LeaseId, Reason};
use tokio::time::Instant;

use crate::cluster::merges::merge;
use crate::cluster::splits::{KEYSPACE, split};
use crate::cluster::transactions::assert_bug_detected;
use crate::cluster::world::{TIMEOUT, TestCluster, with_cluster};
use crate::requests::{
    Call, Retryable, batch, compare_and_set, hashed, in_mode, lease_grant, lease_revoke,
    op_put_leased, put, strong, txn,
};
use crate::tasks::holds_by;

/// An ordered keyspace of mode strong.
const STRONG: &str = "strong";
/// Maximum time between a lease's expiry and the deletion of its keys.
const GONE_WITHIN: Duration = Duration::from_secs(2);

/// Runs a test on a cluster with two strong keyspaces, of one range and of eight.
fn with_lease_keyspaces<Test>(seed: u64, test: impl FnOnce(TestCluster) -> Test)
where
    Test: Future<Output = ()>,
{
    with_cluster(seed, |world| async move {
        world.create(STRONG, in_mode("strong")).await;
        world.create("wide", strong("hash(8)")).await;
        test(world).await;
    });
}

async fn grant(
    world: &TestCluster,
    keyspace: &str,
    id: u64,
    ttl_ms: u64,
) -> Result<v1::LeaseGrantResponse, GatewayError> {
    world.request(0, lease_grant(keyspace, id, ttl_ms)).await
}

async fn keep_alive(world: &TestCluster, node: usize, keyspace: &str, ids: &[u64]) -> Vec<u64> {
    let request = v1::LeaseKeepAliveRequest { keyspace: keyspace.to_owned(), ids: ids.to_vec() };
    let kept = world.call(node, request).await.kept;
    kept.iter().map(|one| one.ttl_ms).collect()
}

async fn show(
    world: &TestCluster,
    keyspace: &str,
    id: u64,
) -> Result<v1::LeaseShowResponse, GatewayError> {
    let request = v1::LeaseShowRequest {
        keyspace: keyspace.to_owned(),
        id,
        keys: true,
        ..Default::default()
    };
    world.request(1, request).await
}

async fn revoke(world: &TestCluster, keyspace: &str, id: u64) -> Result<u64, GatewayError> {
    Ok(world.request(2, lease_revoke(keyspace, id)).await?.deleted)
}

async fn put_with_lease(
    world: &TestCluster,
    node: usize,
    keyspace: &str,
    key: &str,
    lease: u64,
) -> Result<(), GatewayError> {
    let mut request = put(keyspace, key, "v");
    request.lease = lease;
    world.request(node, request).await.map(drop)
}

/// Waits until a key is deleted, and returns the time elapsed since `since`.
async fn await_deleted(world: &TestCluster, keyspace: &str, key: &str, since: Instant) -> Duration {
    let is_gone = async || world.value(0, keyspace, key).await.is_none();
    let is_gone = holds_by(since + TIMEOUT, 20, is_gone).await;
    assert!(is_gone, "`{key}` was not deleted");
    since.elapsed()
}

#[test]
fn leased_keys_expire_on_time() {
    with_lease_keyspaces(40, |world| async move {
        const TTL: Duration = Duration::from_secs(5);
        let granted = grant(&world, STRONG, 0, 5_000).await.unwrap();
        let since = Instant::now();
        assert_eq!(granted.ttl_ms, 5_000);
        for node in 0..4 {
            let key = format!("k{node}");
            put_with_lease(&world, node, STRONG, &key, granted.id).await.unwrap();
        }
        // A put without the lease detaches the key.
        world.put(3, STRONG, "k3", "free").await;
        let shown = show(&world, STRONG, granted.id).await.unwrap();
        assert_eq!(shown.keys, ["k0", "k1", "k2"]);
        assert!(shown.remaining_ms <= 5_000 && shown.remaining_ms > 3_000);
        let took = await_deleted(&world, STRONG, "k0", since).await;
        assert!(took >= TTL && took <= TTL + GONE_WITHIN, "{took:?}");
        assert_eq!(world.value(1, STRONG, "k2").await, None);
        assert_eq!(world.value(2, STRONG, "k3").await.unwrap(), "free");
        let lost = show(&world, STRONG, granted.id).await.unwrap_err();
        assert_eq!(lost.reason(), Some(Reason::LeaseNotFound));
    });
}

#[test]
fn renewed_leases_live_and_expired_ones_stay_expired() {
    with_lease_keyspaces(41, |world| async move {
        grant(&world, STRONG, 7, 3_000).await.unwrap();
        grant(&world, STRONG, 8, 3_000).await.unwrap();
        put_with_lease(&world, 1, STRONG, "kept", 7).await.unwrap();
        put_with_lease(&world, 1, STRONG, "lost", 8).await.unwrap();
        for round in 0..8 {
            tokio::time::sleep(Duration::from_secs(1)).await;
            assert_eq!(keep_alive(&world, round % 4, STRONG, &[7]).await, [3_000]);
        }
        assert!(world.value(0, STRONG, "kept").await.is_some());
        assert_eq!(world.value(0, STRONG, "lost").await, None);
        assert_eq!(keep_alive(&world, 3, STRONG, &[8, 7]).await, [0, 3_000]);
        assert_eq!(revoke(&world, STRONG, 7).await.unwrap(), 1);
        assert_eq!(world.value(3, STRONG, "kept").await, None);
        let again = revoke(&world, STRONG, 7).await.unwrap_err();
        assert_eq!(again.reason(), Some(Reason::LeaseNotFound));
        assert_eq!(again.effect(), Effect::None);
    });
}

#[test]
fn invalid_lease_requests_are_rejected() {
    with_lease_keyspaces(42, |world| async move {
        let check = |error: GatewayError, reason, expected_text: &str| {
            assert_eq!(error.reason(), Some(reason), "{error}");
            assert_eq!(error.effect(), Effect::None);
            assert!(error.to_string().contains(expected_text), "{error}");
        };
        for ttl_ms in [0, 999, 31_536_000_000_000_000, u64::MAX] {
            let error = grant(&world, STRONG, 0, ttl_ms).await.unwrap_err();
            check(error, Reason::FieldInvalid, "must be between 1s and 30d");
        }
        let error = grant(&world, STRONG, u64::MAX, 5_000).await.unwrap_err();
        check(error, Reason::FieldInvalid, "not a valid lease ID");
        let eventual = in_mode("eventual");
        world.create("beside", eventual).await;
        let error = grant(&world, "beside", 0, 5_000).await.unwrap_err();
        check(error, Reason::FieldInvalid, "mode strong");
        let error = put_with_lease(&world, 0, "beside", "k", 5).await.unwrap_err();
        check(error, Reason::FieldInvalid, "mode strong");
        grant(&world, STRONG, 5, 5_000).await.unwrap();
        let error = grant(&world, STRONG, 5, 5_000).await.unwrap_err();
        check(error, Reason::AlreadyExists, "choose another ID");
        for keyspace in [STRONG, "wide"] {
            let error = put_with_lease(&world, 2, keyspace, "k", 6).await.unwrap_err();
            check(error, Reason::LeaseNotFound, "quorate lease grant");
            assert_eq!(world.value(0, keyspace, "k").await, None);
        }
        let puts = vec![op_put_leased("k", "", 5), op_put_leased("other", "", 9)];
        let error = world.request(0, batch(STRONG, puts)).await.unwrap_err();
        check(error, Reason::LeaseNotFound, "0000000000000009");
        assert_eq!(world.value(0, STRONG, "k").await, None, "all or none");
        let txn = |lease| txn(STRONG, vec![op_put_leased("k", "", lease)]);
        let error = world.request(3, txn(9)).await.unwrap_err();
        check(error, Reason::LeaseNotFound, "0000000000000009");
        world.call(3, txn(5)).await;
        assert_eq!(show(&world, STRONG, 5).await.unwrap().keys, ["k"]);
    });
}

#[test]
fn a_batch_attaches_its_keys_in_every_range() {
    with_lease_keyspaces(44, |world| async move {
        let granted = grant(&world, "wide", 0, 60_000).await.unwrap();
        let keys: Vec<String> = (0..24).map(|n| format!("k{n:02}")).collect();
        let puts = keys.iter().map(|key| op_put_leased(key, "", granted.id));
        world.call(1, batch("wide", puts.collect())).await;
        assert_eq!(show(&world, "wide", granted.id).await.unwrap().keys, keys);
        revoke(&world, "wide", granted.id).await.unwrap();
        let since = Instant::now();
        for key in &keys {
            await_deleted(&world, "wide", key, since).await;
        }
    });
}

#[test]
fn revoking_a_lease_deletes_keys_in_other_ranges() {
    with_lease_keyspaces(43, |world| async move {
        let granted = grant(&world, "wide", 0, 60_000).await.unwrap();
        let keys: Vec<String> = (0..24).map(|n| format!("k{n:02}")).collect();
        for (at, key) in keys.iter().enumerate() {
            put_with_lease(&world, at % 4, "wide", key, granted.id).await.unwrap();
        }
        world.put(0, "wide", "k05", "free").await;
        let shown = show(&world, "wide", granted.id).await.unwrap();
        assert_eq!(shown.keys.len(), 23);
        assert!(shown.keys.is_sorted());
        revoke(&world, "wide", granted.id).await.unwrap();
        for key in keys.iter().filter(|key| *key != "k05") {
            assert_eq!(world.value(0, "wide", key).await, None, "{key}");
        }
        // A new lease with the same ID is a different lease: its keys are kept.
        grant(&world, "wide", granted.id, 60_000).await.unwrap();
        put_with_lease(&world, 1, "wide", "k07", granted.id).await.unwrap();
        tokio::time::sleep(GONE_WITHIN).await;
        assert_eq!(world.value(2, "wide", "k05").await.unwrap(), "free");
        assert!(world.value(2, "wide", "k07").await.is_some());
    });
}

#[test]
fn a_resent_write_succeeds_although_its_lease_in_another_range_has_ended() {
    with_lease_keyspaces(48, |world| async move {
        let lease = grant(&world, "wide", 0, 60_000).await.unwrap().id;
        let keys = Vec::from_iter((0..12).map(|n| format!("k{n:02}")));
        let mut writes = Vec::from_iter(keys.iter().zip(1..).map(|(key, sequence)| {
            let put = v1::PutRequest { lease, ..put("wide", key, "v") };
            put.with_id(world.request_id(7, sequence)).untyped()
        }));
        let puts = || keys.iter().map(|key| op_put_leased(key, "v", lease)).collect();
        writes.push(txn("wide", puts()).with_id(world.request_id(8, 1)).untyped());
        for write in &writes {
            world.call(0, write.clone()).await;
        }
        revoke(&world, "wide", lease).await.unwrap();
        for write in writes {
            assert!(world.call(1, write).await.receipt().unwrap().replayed);
        }
        let error = world.request(1, txn("wide", puts())).await.unwrap_err();
        assert_eq!(error.reason(), Some(Reason::LeaseNotFound), "{error}");
        for key in &keys {
            assert_eq!(world.value(0, "wide", key).await, None, "{key}");
        }
    });
}

#[test]
fn a_revocation_that_a_merge_interrupts_deletes_all_keys() {
    with_cluster(44, |world| async move {
        world.create(KEYSPACE, strong("ordered")).await;
        for _ in 0..4 {
            split(&world, KEYSPACE, "m").await;
            let id = grant(&world, KEYSPACE, 0, 60_000).await.unwrap().id;
            for key in ["a", "z"] {
                put_with_lease(&world, 0, KEYSPACE, key, id).await.unwrap();
            }
            let catalog = world.nodes[0].catalog();
            let home = catalog.keyspace(KEYSPACE).unwrap().route(&LeaseId(id).home_key()).0.id;
            let mut groups = world.nodes.iter().filter_map(|node| node.group(home));
            let leader = groups.find(|group| group.is_leader()).unwrap();
            // Only the first step of a revocation, and so late that no background task does the rest.
            let interrupted = async {
                let deadline = Instant::now() + TIMEOUT;
                let is_ending = async || {
                    let catalog = world.nodes[0].catalog();
                    catalog.range(home).is_none_or(|(_, it)| !it.lineage.successors.is_empty())
                };
                assert!(holds_by(deadline, 1, is_ending).await);
                let operation = Some(Operation::LeaseRevoke(LeaseRevoke { id }));
                let command = Command { operation, ..Command::default() };
                // If the range has already ended, the next revocation does all the work.
                let _ = leader.propose(command, deadline).await;
            };
            tokio::join!(merge(&world, "m"), interrupted);
            if let Err(error) = revoke(&world, KEYSPACE, id).await {
                assert_eq!(error.reason(), Some(Reason::LeaseNotFound));
            }
            for key in ["a", "z"] {
                assert_eq!(world.value(0, KEYSPACE, key).await, None, "{key}");
            }
        }
    });
}

#[test]
fn a_put_that_races_with_a_revocation_leaves_no_key() {
    with_lease_keyspaces(47, |world| async move {
        world.network.set_base_latency(Duration::from_millis(2));
        for turn in 0..24 {
            let lease = grant(&world, "wide", 0, 60_000).await.unwrap().id;
            let key = format!("k{turn}");
            let revoked = async {
                tokio::time::sleep(Duration::from_millis(turn)).await;
                revoke(&world, "wide", lease).await.unwrap();
            };
            let (put, ()) = tokio::join!(put_with_lease(&world, 1, "wide", &key, lease), revoked);
            assert_eq!(world.value(0, "wide", &key).await, None, "{key}: {put:?}");
        }
    });
}

/// The first of the names `PREFIX00`, `PREFIX01`, ... whose range in `wide` none of `excluded` leads, and its
/// leader.
async fn led_by_another(world: &TestCluster, prefix: &str, excluded: &[usize]) -> (String, usize) {
    for number in 0..100 {
        let name = format!("{prefix}{number:02}");
        let leader = world.leader("wide", &name).await;
        if !excluded.contains(&leader) {
            return (name, leader);
        }
    }
    panic!("nodes {excluded:?} lead all ranges");
}

/// The revocation finds no key in the put's range, so the put must delete its own.
#[test]
fn a_put_that_commits_after_a_revocation_leaves_no_key() {
    with_lease_keyspaces(47, |world| async move {
        // Node 2 serves the revocation, and must not use the slow link.
        let (home_key, home) = led_by_another(&world, "lease-", &[2]).await;
        let (key, leader) = led_by_another(&world, "k", &[2, home]).await;
        let lease = u64::from_be_bytes(home_key.as_bytes().try_into().unwrap());
        grant(&world, "wide", lease, 60_000).await.unwrap();
        // Delays the response that confirms the lease to the put.
        let [from, to] = [home, leader].map(|at| world.nodes[at].node_id());
        let delay = Duration::from_millis(100);
        world.network.set_link_latency(from, to, delay);
        let revoked = async {
            tokio::time::sleep(delay / 5).await;
            revoke(&world, "wide", lease).await
        };
        let put = put_with_lease(&world, leader, "wide", &key, lease);
        let (put, deleted) = tokio::join!(put, revoked);
        put.unwrap();
        assert_eq!(deleted.unwrap(), 0, "the put committed too early");
        assert_eq!(world.value(leader, "wide", &key).await, None);
    });
}

fn renew_while_a_follower_is_an_hour_ahead(seed: u64) {
    with_lease_keyspaces(seed, |world| async move {
        grant(&world, STRONG, 7, 3_000).await.unwrap();
        let (leader, [ahead, _]) = world.followers(STRONG, "k").await;
        world.clocks[ahead].set_offset(3_600_000_000);
        assert_eq!(keep_alive(&world, leader, STRONG, &[7]).await, [3_000]);
        tokio::time::sleep(Duration::from_secs(1)).await;
        let range = world.nodes[0].catalog().keyspace(STRONG).unwrap().ranges[0].id;
        let renewed =
            |at: usize| world.nodes[at].group(range).unwrap().lease(LeaseId(7)).unwrap().0.renewed;
        assert_eq!(renewed(ahead), renewed(leader), "replicas disagree");
    });
}

#[test]
fn replicas_renew_a_lease_whatever_their_clocks() {
    renew_while_a_follower_is_an_hour_ahead(0);
    assert_bug_detected(
        Bug::RenewByOwnClock,
        "replicas disagree",
        1,
        renew_while_a_follower_is_an_hour_ahead,
    );
}

#[test]
fn a_change_of_leaders_shortens_no_lease() {
    with_lease_keyspaces(44, |world| async move {
        const TTL: Duration = Duration::from_secs(10);
        grant(&world, STRONG, 7, 10_000).await.unwrap();
        let since = Instant::now();
        put_with_lease(&world, 0, STRONG, "k", 7).await.unwrap();
        for _ in 0..4 {
            tokio::time::sleep(Duration::from_secs(2)).await;
            let leader = world.leader(STRONG, "k").await;
            // Wall clock offsets must not matter.
            world.skew_clocks([200_000, -200_000, 200_000, -200_000]);
            world.isolate(leader);
            let other = (leader + 1) % 4;
            // A new leader serves this read: the old one has no majority.
            assert!(world.value(other, STRONG, "k").await.is_some());
            world.network.heal();
            if since.elapsed() >= TTL {
                break;
            }
            assert!(world.value(other, STRONG, "k").await.is_some());
        }
        // Each leader change extends the lease by the time since the last checkpoint, initially half the
        // TTL.
        let took = await_deleted(&world, STRONG, "k", since).await;
        assert!(took >= TTL && took <= TTL * 4, "{took:?}");
    });
}

#[test]
fn the_default_ttl_spares_leased_keys_and_internal_records() {
    with_cluster(140, |world| async move {
        for mode in ["strong", "mixed"] {
            let options =
                v1::KeyspaceOptions { mode: mode.to_owned(), ttl_ms: Some(1_000), ..hashed(4) };
            world.create(mode, options).await;
            let lease = grant(&world, mode, 0, 60_000).await.unwrap().id;
            let operation = |key: &'static str, ttl_ms| v1::Operation {
                operation: Some(v1::operation::Operation::Put(v1::operation::Put {
                    key: key.into(),
                    value: "v".into(),
                    ttl_ms,
                    lease,
                })),
            };
            let absent = compare_and_set(mode, "cas", v1::expect::State::Absent(true), "");
            let writes = [
                v1::CompareAndSetRequest { lease, ..absent }.untyped(),
                batch(mode, vec![operation("batch", 0), operation("own-ttl", 1_000)]).untyped(),
                txn(mode, vec![operation("txn-1", 0), operation("txn-2", 0)]).untyped(),
                put(mode, ".quorate/config/head", "v").untyped(),
                put(mode, "plain", "v").untyped(),
            ];
            for write in writes {
                world.call(0, write).await;
            }
            put_with_lease(&world, 1, mode, "put", lease).await.unwrap();
            tokio::time::sleep(Duration::from_secs(4)).await;
            for key in ["put", "cas", "batch", "txn-1", "txn-2", ".quorate/config/head"] {
                assert!(world.value(0, mode, key).await.is_some(), "{mode}: {key}");
            }
            for key in ["plain", "own-ttl"] {
                assert_eq!(world.value(0, mode, key).await, None, "{mode}: {key}");
            }
        }
    });
}
