//! Transactions whose keys lie in several ranges.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_gateway::GatewayError;
use quorate_proto::v1;
use quorate_proto::v1::expect::State;
use quorate_seeds::{any_seed_finds, fails_with};
use quorate_server::admin::Administer;
use quorate_types::planted::{Bug, Bugs, plant_in_thread};
use quorate_types::{Effect, Reason};
use tokio::time::Instant;

use crate::cluster::splits::split;
use crate::cluster::watches::{start_watch, watch};
use crate::cluster::world::{TestCluster, deadline, eventually, with_cluster};
use crate::requests::{
    Leveled, Retryable, alter_keyspace, expect, get, hashed, op_delete, op_get, op_put, request_id,
    scan, strong, text, txn,
};
use crate::tasks::{Stop, Workers};

const KEYSPACE: &str = "bank";
const ACCOUNTS: usize = 12;
const INITIAL_BALANCE: u64 = 100;
/// Client timeout. Responses can be lost while nodes are isolated.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

fn account(number: usize) -> String {
    format!("account{number:02}")
}

fn value_is(key: &str, value: &str) -> v1::Compare {
    v1::Compare {
        key: Bytes::copy_from_slice(key.as_bytes()),
        expect: expect(State::Value(Bytes::copy_from_slice(value.as_bytes()))),
    }
}

/// Waits until no range has locks or transaction records left.
pub async fn await_settled(world: &TestCluster) {
    eventually("no transaction is left", || {
        let groups = world.nodes.iter().flat_map(|node| node.groups());
        groups.into_iter().all(|group| {
            group.validate().unwrap();
            !group.has_transactions()
        })
    })
    .await;
}

#[test]
fn writes_that_waited_for_a_transaction_follow_each_other_without_a_pause() {
    with_cluster(71, |world| async move {
        world.create(KEYSPACE, strong("hash(8)")).await;
        let keys = ["a", "b", "c", "d", "e"];
        for key in keys {
            world.put(0, KEYSPACE, key, "old").await;
        }
        let (world, started) = (&world, Instant::now());
        let transaction = world.call(0, txn(KEYSPACE, keys.map(|key| op_put(key, "new")).into()));
        let puts = (0..40).map(async |number: usize| {
            tokio::time::sleep(Duration::from_millis(number as u64 / 5 + 2)).await;
            world.put(0, KEYSPACE, keys[number % 5], "later").await;
        });
        futures::join!(transaction, futures::future::join_all(puts));
        assert!(started.elapsed() < Duration::from_millis(120), "{:?}", started.elapsed());
    });
}

#[test]
fn a_cross_range_transaction_is_atomic_and_returns_its_reads() {
    all_or_nothing(71);
}

fn all_or_nothing(seed: u64) {
    with_cluster(seed, |world| async move {
        world.create(KEYSPACE, strong("hash(8)")).await;
        for key in ["a", "b", "c", "d", "e"] {
            world.put(0, KEYSPACE, key, "old").await;
        }
        for (node, compared) in [(1, "other"), (2, "old"), (3, "old")] {
            let holds = node == 2;
            let request = v1::TxnRequest {
                keyspace: KEYSPACE.to_owned(),
                compare: vec![value_is("a", compared), value_is("b", "old")],
                then: vec![
                    op_get("c"),
                    op_put("c", "new"),
                    op_get("c"),
                    op_delete("d"),
                    op_put("a", "new"),
                    op_delete("nothing"),
                ],
                otherwise: vec![op_get("a"), op_get("d"), op_get("nothing")],
                ..Default::default()
            };
            let done = world.call(node, request).await;
            assert_eq!(done.succeeded, holds, "node {node}");
            let observed: Vec<(bool, Option<String>)> = done
                .results
                .iter()
                .map(|result| {
                    let value = result.entry.as_ref().map(|entry| entry.value.to_vec());
                    (result.found, value.map(|v| String::from_utf8(v).unwrap()))
                })
                .collect();
            let some = |value: &str| Some(value.to_owned());
            let expected = match node {
                1 => vec![(true, some("old")), (true, some("old")), (false, None)],
                2 => vec![
                    (true, some("old")),
                    (false, None),
                    (true, some("new")),
                    (true, None),
                    (false, None),
                    (false, None),
                ],
                _ => vec![(true, some("new")), (false, None), (false, None)],
            };
            assert_eq!(observed, expected, "node {node}");
            if holds {
                assert_eq!(done.results[1].revision, done.revision);
                assert_eq!(done.results[2].entry.as_ref().unwrap().revision, done.revision);
                assert_eq!(done.results[2].entry.as_ref().unwrap().key, "c");
            }
            // A read after the response sees the writes, through any node.
            let expected = if node == 1 { "old" } else { "new" };
            for key in ["a", "c"] {
                for at in 0..4 {
                    let value = world.value(at, KEYSPACE, key).await;
                    assert_eq!(value.as_deref(), Some(expected), "outdated read: {key} at {at}");
                }
            }
        }
        await_settled(&world).await;
    });
}

#[test]
fn a_retried_transaction_applies_once_with_the_same_results() {
    with_cluster(72, |world| async move {
        world.create(KEYSPACE, strong("hash(8)")).await;
        for key in ["a", "b", "c"] {
            world.put(0, KEYSPACE, key, "old").await;
        }
        let request = v1::TxnRequest {
            keyspace: KEYSPACE.to_owned(),
            compare: vec![value_is("a", "old")],
            then: vec![op_get("b"), op_put("a", "new"), op_put("b", "new"), op_get("b")],
            otherwise: vec![op_put("c", "wrong")],
            request_id: Some(v1::RequestId {
                client: 77,
                sequence: 5,
                first_tried: world.nodes[0].clock().0,
                retry_age_us: None,
                clock: v1::ClientClock::Unspecified.into(),
            }),
            ..Default::default()
        };
        let first = world.call(0, request.clone()).await;
        assert!(first.succeeded);
        world.put(0, KEYSPACE, "b", "newer").await;
        let again = world.call(3, request).await;
        assert_eq!(
            (again.succeeded, again.revision, &again.results),
            (true, first.revision, &first.results)
        );
        assert_eq!(world.value(1, KEYSPACE, "b").await.as_deref(), Some("newer"));
        assert_eq!(world.value(1, KEYSPACE, "c").await.as_deref(), Some("old"));
        await_settled(&world).await;
    });
}

#[test]
fn a_transaction_over_quota_in_one_range_writes_nothing() {
    with_cluster(73, |world| async move {
        for (keyspace, options) in [("strong", strong("hash(8)")), ("mixed", hashed(8))] {
            let options = v1::KeyspaceOptions { quota_bytes: Some(8 * 1_000), ..options };
            world.create(keyspace, options).await;
            // Wait until each range has its share of the quota.
            tokio::time::sleep(Duration::from_secs(1)).await;
            let keys = ["a", "b", "c", "d", "e"];
            let all = |value: &str, large: &str| {
                let put = |key| op_put(key, &value.repeat(if key == large { 1_000 } else { 1 }));
                txn(keyspace, keys.map(put).into())
            };
            assert!(world.call(0, all("x", "")).await.succeeded);
            // Exceed the quota in the home range and in each of the others.
            for large in keys {
                let refused = world.request(0, all("y", large)).await;
                assert_eq!(refused.unwrap_err().reason(), Some(Reason::QuotaExceeded));
            }
            for key in keys {
                assert_eq!(world.value(1, keyspace, key).await.unwrap(), "x", "{key}");
            }
        }
        await_settled(&world).await;
    });
}

#[test]
fn a_retry_repeats_the_rejection_of_a_range_that_is_not_its_home() {
    with_cluster(73, |world| async move {
        world.create(KEYSPACE, strong("hash(8)")).await;
        let (keys, first_tried) = (["a", "b", "c", "d", "e"], world.nodes[0].now());
        for quota_bytes in [Some(8 * 1_000), Some(1 << 20)] {
            let options = v1::KeyspaceOptions { quota_bytes, ..Default::default() };
            let admin = world.gateways[0].admin();
            admin.alter_keyspace(alter_keyspace(KEYSPACE, options), deadline()).await.unwrap();
            // The retries reach a coordinator that has not seen the first attempts.
            let catalog = world.nodes[0].catalog();
            for range in &catalog.keyspace(KEYSPACE).unwrap().ranges {
                let mut groups = world.nodes.iter().filter_map(|node| node.group(range.id));
                if let Some(group) = groups.find(|group| group.is_leader()) {
                    let next = range.replicas.iter().find(|it| Some(**it) != group.leader());
                    group.transfer_leadership(*next.unwrap(), deadline()).await.unwrap();
                }
            }
            // Wait until each range has its share of the quota.
            tokio::time::sleep(Duration::from_secs(1)).await;
            for (sequence, large) in (1..).zip(keys) {
                let put = |key| op_put(key, &"x".repeat(if key == large { 1_000 } else { 1 }));
                let id = request_id(7, sequence, first_tried);
                let refused = world.request(0, txn(KEYSPACE, keys.map(put).into()).with_id(id));
                assert_eq!(refused.await.unwrap_err().reason(), Some(Reason::QuotaExceeded));
            }
        }
    });
}

/// An account's balance as text and as a number, or `None` if it cannot be read now.
async fn amount(world: &TestCluster, node: usize, key: &str) -> Option<(String, u64)> {
    let request = get(KEYSPACE, key);
    let got = world.request_with_timeout(node, REQUEST_TIMEOUT, request);
    let got = got.await.ok()?;
    let value = text(&got.entry?.value);
    let money = value.parse().unwrap();
    Some((value, money))
}

/// Makes transfers, conditional on the balances read, until stopped. Returns how many succeeded and how
/// many have an unknown outcome.
async fn transfer(world: Arc<TestCluster>, node: usize, stop: Stop) -> (u64, u64) {
    let (mut done, mut unknown) = (0, 0);
    let mut turn = node;
    while !stop.is_set() {
        turn += 1;
        let from = account(turn * 5 % ACCOUNTS);
        let to = account((turn * 7 + 1 + node) % ACCOUNTS);
        if from == to {
            continue;
        }
        let had = (amount(&world, node, &from).await, amount(&world, node, &to).await);
        let (Some((had_from, from_money)), Some((had_to, to_money))) = had else {
            tokio::time::sleep(Duration::from_millis(20)).await;
            continue;
        };
        let moved = from_money.min(3);
        let request = v1::TxnRequest {
            keyspace: KEYSPACE.to_owned(),
            compare: vec![value_is(&from, &had_from), value_is(&to, &had_to)],
            then: vec![
                op_put(&from, &(from_money - moved).to_string()),
                op_put(&to, &(to_money + moved).to_string()),
            ],
            ..Default::default()
        };
        match world.request_with_timeout(node, REQUEST_TIMEOUT, request).await {
            Ok(response) => done += u64::from(response.succeeded),
            Err(error) => unknown += u64::from(error.effect() == Effect::Unknown),
        }
    }
    (done, unknown)
}

/// The total balance in one snapshot.
async fn sum(world: &TestCluster, node: usize, read_at: &str) -> Result<u64, GatewayError> {
    let scan = v1::ScanRequest { limit: 5, ..scan(KEYSPACE, "").at(read_at) };
    let mut page = world.request_with_timeout(node, REQUEST_TIMEOUT, scan.clone()).await?;
    let mut rows = std::mem::take(&mut page.entries);
    while !page.next_page_token.is_empty() {
        let next = v1::ScanRequest { page_token: page.next_page_token, ..scan.clone() };
        page = world.request_with_timeout(node, REQUEST_TIMEOUT, next).await?;
        rows.append(&mut page.entries);
    }
    assert_eq!(rows.len(), ACCOUNTS);
    let amounts = rows.iter().map(|row| std::str::from_utf8(&row.value).unwrap().parse::<u64>());
    Ok(amounts.map(Result::unwrap).sum())
}

/// Runs cross-range transfers, snapshot reads and `meanwhile` concurrently.
fn check_total_balance<Meanwhile>(
    seed: u64,
    options: v1::KeyspaceOptions,
    meanwhile: impl FnOnce(Arc<TestCluster>) -> Meanwhile + 'static,
) where
    Meanwhile: Future<Output = ()>,
{
    with_cluster(seed, |world| async move {
        world.skew_clocks([-150_000, 0, 200_000, 90_000]);
        world.create(KEYSPACE, options).await;
        for number in 0..ACCOUNTS {
            let amount = INITIAL_BALANCE.to_string();
            world.put(0, KEYSPACE, &account(number), &amount).await;
        }
        // Let all followers apply the initial balances.
        tokio::time::sleep(Duration::from_secs(1)).await;
        let mut watcher = start_watch(&world, 2, watch(KEYSPACE, "")).await;
        let world = Arc::new(world);
        let transfers = Workers::spawn(&world, 0..4, transfer);
        let reader = Workers::spawn(&world, [()], |world, (), stop| async move {
            let mut snapshots = 0;
            while !stop.is_set() {
                // A linearizable scan verifies its snapshot. A stale one relies on the closed timestamps.
                let read_at = ["linearizable", "stale"][snapshots / 4 % 2];
                let Ok(total) = sum(&world, snapshots % 4, read_at).await else {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                    continue;
                };
                assert_eq!(
                    total,
                    INITIAL_BALANCE * ACCOUNTS as u64,
                    "partial transfer: snapshot {snapshots}"
                );
                snapshots += 1;
            }
            snapshots
        });
        meanwhile(world.clone()).await;
        reader.stop.set();
        let (mut done, mut unknown) = (0, 0);
        for (more_done, more_unknown) in transfers.finish().await {
            (done, unknown) = (done + more_done, unknown + more_unknown);
        }
        let snapshots = reader.finish().await[0];
        println!("{done} transfers, {unknown} unknown, {snapshots} snapshots");
        assert!(done > 50 && snapshots > 0, "{done} and {snapshots}");
        await_settled(&world).await;
        assert_eq!(
            sum(&world, 0, "linearizable").await.unwrap(),
            INITIAL_BALANCE * ACCOUNTS as u64,
            "partial transfer"
        );
        // The watch delivers both events of each transfer exactly once, with the same revision.
        let until = deadline();
        let puts = (0..ACCOUNTS).map(|one| op_put(&account(one), "end"));
        let last = world.call(0, txn(KEYSPACE, puts.collect())).await.revision;
        let is_last =
            |event: &v1::WatchEvent| event.entry.as_ref().is_some_and(|one| one.revision == last);
        while watcher.events.iter().filter(|one| is_last(one)).count() < ACCOUNTS {
            assert!(Instant::now() < until);
            watcher.receive().await;
        }
        watcher.events.retain(|event| !is_last(event));
        let observed = watcher.events.len() as u64;
        assert!(
            (done * 2..=(done + unknown) * 2).contains(&observed),
            "partial transfer: {observed} events"
        );
        let mut observed: BTreeMap<u64, BTreeSet<Bytes>> = BTreeMap::new();
        for event in watcher.events {
            let entry = event.entry.unwrap();
            assert!(observed.entry(entry.revision).or_default().insert(entry.key));
        }
        // Transfers on other ranges may share a revision.
        assert!(observed.values().all(|keys| keys.len() % 2 == 0));
    });
}

#[test]
fn transfers_over_ranges_keep_the_sum_in_every_snapshot() {
    for (seed, options) in [(74, strong("hash(8)")), (78, hashed(8))] {
        check_total_balance(seed, options, |_| tokio::time::sleep(Duration::from_secs(4)));
    }
}

#[test]
fn transfers_continue_while_ranges_split() {
    check_total_balance(75, strong("ordered"), |world| async move {
        for at in ["account06", "account03", "account09", "account10"] {
            split(&world, KEYSPACE, at).await;
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    });
}

fn transfer_with_rolling_isolation(seed: u64) {
    check_total_balance(seed, strong("hash(8)"), |world| async move {
        for node in [3, 1, 2, 3, 0] {
            world.isolate(node);
            tokio::time::sleep(Duration::from_millis(700)).await;
            world.network.heal();
            tokio::time::sleep(Duration::from_millis(2500)).await;
        }
    });
}

#[test]
#[ignore = "extended"]
fn an_isolated_gateway_leaves_no_locks() {
    transfer_with_rolling_isolation(76);
}

/// Runs seeds with a planted bug until one fails with `symptom` in its message.
pub fn assert_bug_detected(bug: Bug, symptom: &str, seeds: u64, run_seed: impl Fn(u64)) {
    let is_detected = any_seed_finds(0..seeds, |seed| {
        plant_in_thread(bug.into());
        let is_detected = fails_with(symptom, || run_seed(seed));
        plant_in_thread(Bugs::default());
        is_detected.then(|| symptom.to_owned())
    });
    assert!(is_detected, "{bug:?} did not cause {symptom:?} in {seeds} seeds");
}

#[test]
#[should_panic(expected = "did not cause")]
fn unrelated_panic_does_not_count_as_detection() {
    assert_bug_detected(Bug::FinishBelow, "partial transfer", 1, |_| panic!("the setup timed out"));
}

fn transfer_without_faults(seed: u64) {
    check_total_balance(seed, strong("hash(8)"), |_| tokio::time::sleep(Duration::from_secs(2)));
}

#[test]
#[ignore = "slow: searches many seeds"]
fn detects_reads_that_ignore_locks() {
    assert_bug_detected(Bug::IgnoreReserved, "partial transfer", 30, transfer_without_faults);
    assert_bug_detected(Bug::ReadReserved, "outdated read", 30, all_or_nothing);
}

#[test]
#[ignore = "slow: searches many seeds"]
fn detects_revisions_below_a_committed_transaction() {
    assert_bug_detected(Bug::FinishBelow, "partial transfer", 30, transfer_without_faults);
}

#[test]
#[ignore = "slow: searches many seeds"]
fn detects_abort_of_a_possibly_committed_transaction() {
    assert_bug_detected(
        Bug::AbortUndecided,
        "partial transfer",
        30,
        transfer_with_rolling_isolation,
    );
    assert_bug_detected(
        Bug::ReleaseWithoutDecision,
        "partial transfer",
        30,
        transfer_with_rolling_isolation,
    );
}

#[test]
fn a_writer_is_not_starved_by_comparisons_of_its_key() {
    with_cluster(77, |world| async move {
        world.create(KEYSPACE, strong("hash(8)")).await;
        world.put(0, KEYSPACE, "lock", "0").await;
        let world = Arc::new(world);
        let fenced = Workers::spawn(&world, 0..12, |world, client: usize, stop| async move {
            let mut done = 0;
            while !stop.is_set() {
                let request = v1::TxnRequest {
                    keyspace: KEYSPACE.to_owned(),
                    compare: vec![v1::Compare {
                        key: "lock".into(),
                        expect: expect(State::Present(true)),
                    }],
                    then: vec![op_put(&format!("key{client}"), "x")],
                    ..Default::default()
                };
                done += u64::from(world.call(client % 4, request).await.succeeded);
            }
            done
        });
        for turn in 0..20 {
            let started = Instant::now();
            world.put(turn % 4, KEYSPACE, "lock", "1").await;
            assert!(started.elapsed() < Duration::from_millis(300));
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let done: u64 = fenced.finish().await.iter().sum();
        assert!(done > 200, "{done}");
        await_settled(&world).await;
    });
}
