//! Transactions whose keys lie in several ranges.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_gateway::GatewayError;
use quorate_proto::v1::expect::State;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_types::planted::{Bug, Bugs, plant_in_thread};
use quorate_types::{Effect, Reason};
use tokio::time::Instant;

use crate::cluster::keys::{expect, op_delete, op_get, op_put};
use crate::cluster::splits::split;
use crate::cluster::watches::{begin, watch};
use crate::cluster::world::{PATIENCE, World, eventually, get, hashed, in_world, strong};

const KEYSPACE: &str = "bank";
const ACCOUNTS: usize = 12;
const EACH: u64 = 100;
/// Client timeout. Responses can be lost while nodes are isolated.
const WITHIN: Duration = Duration::from_secs(2);

fn account(number: usize) -> String {
    format!("account{number:02}")
}

fn value_is(key: &str, value: &str) -> v1::Compare {
    v1::Compare {
        key: Bytes::copy_from_slice(key.as_bytes()),
        expect: expect(State::Value(Bytes::copy_from_slice(value.as_bytes()))),
    }
}

pub async fn txn(world: &World, node: usize, request: v1::TxnRequest) -> v1::TxnResponse {
    match world.ask(node, Request::Txn(request)).await.unwrap() {
        Response::Txn(done) => done,
        other => panic!("{other:?}"),
    }
}

/// Waits until no range has locks or transaction records left.
pub async fn settled(world: &World) {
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
fn one_over_several_ranges_does_all_or_nothing_and_says_what_it_found() {
    all_or_nothing(71);
}

fn all_or_nothing(seed: u64) {
    in_world(seed, |world| async move {
        world.create(KEYSPACE, strong("hash(8)")).await;
        for key in ["a", "b", "c", "d", "e"] {
            world.put(0, KEYSPACE, key, "old").await;
        }
        for (node, compared) in [(1, "other"), (2, "old"), (3, "old")] {
            let holds = node == 2;
            let done = txn(
                &world,
                node,
                v1::TxnRequest {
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
                },
            )
            .await;
            assert_eq!(done.succeeded, holds, "node {node}");
            let told: Vec<(bool, Option<String>)> = done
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
            assert_eq!(told, expected, "node {node}");
            if holds {
                assert_eq!(done.results[1].revision, done.revision);
                assert_eq!(
                    done.results[2].entry.as_ref().unwrap().revision,
                    done.revision
                );
                assert_eq!(done.results[2].entry.as_ref().unwrap().key, "c");
            }
            // A read after the response sees the writes, through any node.
            let expected = if node == 1 { "old" } else { "new" };
            for key in ["a", "c"] {
                for at in 0..4 {
                    let value = world.value(at, KEYSPACE, key).await;
                    assert_eq!(value.as_deref(), Some(expected), "{key} at {at}");
                }
            }
        }
        settled(&world).await;
    });
}

#[test]
fn one_that_is_sent_again_is_done_once_and_tells_the_same() {
    in_world(72, |world| async move {
        world.create(KEYSPACE, strong("hash(8)")).await;
        for key in ["a", "b", "c"] {
            world.put(0, KEYSPACE, key, "old").await;
        }
        let request = v1::TxnRequest {
            keyspace: KEYSPACE.to_owned(),
            compare: vec![value_is("a", "old")],
            then: vec![
                op_get("b"),
                op_put("a", "new"),
                op_put("b", "new"),
                op_get("b"),
            ],
            otherwise: vec![op_put("c", "wrong")],
            request_id: Some(v1::RequestId {
                client: 77,
                sequence: 5,
                first_tried: world.nodes[0].clock().0,
            }),
            ..Default::default()
        };
        let first = txn(&world, 0, request.clone()).await;
        assert!(first.succeeded);
        world.put(0, KEYSPACE, "b", "newer").await;
        let again = txn(&world, 3, request).await;
        assert_eq!(
            (again.succeeded, again.revision, &again.results),
            (true, first.revision, &first.results)
        );
        assert_eq!(
            world.value(1, KEYSPACE, "b").await.as_deref(),
            Some("newer")
        );
        assert_eq!(world.value(1, KEYSPACE, "c").await.as_deref(), Some("old"));
        settled(&world).await;
    });
}

#[test]
fn one_that_a_range_has_no_room_for_writes_nowhere() {
    in_world(73, |world| async move {
        for (keyspace, options) in [("strong", strong("hash(8)")), ("mixed", hashed(8))] {
            let options = v1::KeyspaceOptions {
                quota_bytes: Some(8 * 1_000),
                ..options
            };
            world.create(keyspace, options).await;
            // Wait until each range has its share of the quota.
            tokio::time::sleep(Duration::from_secs(1)).await;
            let keys = ["a", "b", "c", "d", "e"];
            let all = |value: &str, large: &str| v1::TxnRequest {
                keyspace: keyspace.to_owned(),
                then: keys
                    .map(|key| op_put(key, &value.repeat(if key == large { 1_000 } else { 1 })))
                    .into(),
                ..Default::default()
            };
            assert!(txn(&world, 0, all("x", "")).await.succeeded);
            // Exceed the quota in the home range and in each of the others.
            for large in keys {
                let refused = world.ask(0, Request::Txn(all("y", large))).await;
                assert_eq!(refused.unwrap_err().reason(), Some(Reason::QuotaExceeded));
            }
            for key in keys {
                assert_eq!(world.value(1, keyspace, key).await.unwrap(), "x", "{key}");
            }
        }
        settled(&world).await;
    });
}

/// An account's balance as text and as a number, or `None` if it cannot be read now.
async fn amount(world: &World, node: usize, key: &str) -> Option<(String, u64)> {
    let request = Request::Get(get(KEYSPACE, key));
    let Ok(Response::Get(got)) = world.ask_within(node, WITHIN, request).await else {
        return None;
    };
    let value = String::from_utf8(got.entry?.value.to_vec()).unwrap();
    let money = value.parse().unwrap();
    Some((value, money))
}

/// Makes transfers, conditional on the balances read, until stopped. Returns how many succeeded and how
/// many have an unknown outcome.
async fn transfer(world: Arc<World>, node: usize, over: Arc<AtomicBool>) -> (u64, u64) {
    let (mut done, mut unknown) = (0, 0);
    let mut turn = node;
    while !over.load(Ordering::Relaxed) {
        turn += 1;
        let from = account(turn * 5 % ACCOUNTS);
        let to = account((turn * 7 + 1 + node) % ACCOUNTS);
        if from == to {
            continue;
        }
        let had = (
            amount(&world, node, &from).await,
            amount(&world, node, &to).await,
        );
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
        match world.ask_within(node, WITHIN, Request::Txn(request)).await {
            Ok(Response::Txn(answer)) => done += u64::from(answer.succeeded),
            Ok(other) => panic!("{other:?}"),
            Err(error) => unknown += u64::from(error.effect() == Effect::Unknown),
        }
    }
    (done, unknown)
}

async fn page_of(
    world: &World,
    node: usize,
    scan: v1::ScanRequest,
) -> Result<v1::ScanResponse, GatewayError> {
    match world.ask_within(node, WITHIN, Request::Scan(scan)).await? {
        Response::Scan(page) => Ok(page),
        other => panic!("{other:?}"),
    }
}

/// The total balance in one snapshot.
async fn sum(world: &World, node: usize) -> Result<u64, GatewayError> {
    let scan = v1::ScanRequest {
        keyspace: KEYSPACE.to_owned(),
        limit: 5,
        ..Default::default()
    };
    let mut page = page_of(world, node, scan.clone()).await?;
    let mut rows = std::mem::take(&mut page.entries);
    while !page.next_page_token.is_empty() {
        let next = v1::ScanRequest {
            page_token: page.next_page_token,
            ..scan.clone()
        };
        page = page_of(world, node, next).await?;
        rows.append(&mut page.entries);
    }
    assert_eq!(rows.len(), ACCOUNTS);
    let amounts = rows
        .iter()
        .map(|row| std::str::from_utf8(&row.value).unwrap().parse::<u64>());
    Ok(amounts.map(Result::unwrap).sum())
}

/// Runs cross-range transfers, snapshot reads and `meanwhile` concurrently.
fn money_stays<Meanwhile>(
    seed: u64,
    options: v1::KeyspaceOptions,
    meanwhile: impl FnOnce(Arc<World>) -> Meanwhile + 'static,
) where
    Meanwhile: Future<Output = ()>,
{
    in_world(seed, |world| async move {
        // Skew the clocks.
        for (clock, offset) in world.clocks.iter().zip([-150_000, 0, 200_000, 90_000]) {
            clock.set_offset(offset);
        }
        world.create(KEYSPACE, options).await;
        for number in 0..ACCOUNTS {
            let amount = EACH.to_string();
            world.put(0, KEYSPACE, &account(number), &amount).await;
        }
        let mut watching = begin(&world, 2, watch(KEYSPACE, "")).await;
        let world = Arc::new(world);
        let over = Arc::new(AtomicBool::new(false));
        let transfers: Vec<_> = (0..4)
            .map(|node| tokio::spawn(transfer(world.clone(), node, over.clone())))
            .collect();
        let reader = {
            let (world, over) = (world.clone(), over.clone());
            tokio::spawn(async move {
                let mut snapshots = 0;
                while !over.load(Ordering::Relaxed) {
                    let Ok(total) = sum(&world, snapshots % 4).await else {
                        tokio::time::sleep(Duration::from_millis(20)).await;
                        continue;
                    };
                    assert_eq!(total, EACH * ACCOUNTS as u64, "snapshot {snapshots}");
                    snapshots += 1;
                }
                snapshots
            })
        };
        meanwhile(world.clone()).await;
        over.store(true, Ordering::Relaxed);
        let (mut done, mut unknown) = (0, 0);
        for one in transfers {
            let (more_done, more_unknown) = one.await.unwrap();
            (done, unknown) = (done + more_done, unknown + more_unknown);
        }
        let snapshots = reader.await.unwrap();
        println!("{done} transfers, {unknown} unknown, {snapshots} snapshots");
        assert!(done > 50 && snapshots > 0, "{done} and {snapshots}");
        settled(&world).await;
        assert_eq!(sum(&world, 0).await.unwrap(), EACH * ACCOUNTS as u64);
        // The watch delivers both events of each transfer exactly once, with the same revision.
        let until = Instant::now() + PATIENCE;
        let last = v1::TxnRequest {
            keyspace: KEYSPACE.to_owned(),
            then: (0..ACCOUNTS)
                .map(|one| op_put(&account(one), "end"))
                .collect(),
            ..Default::default()
        };
        let last = txn(&world, 0, last).await.revision;
        let is_last =
            |event: &v1::WatchEvent| event.entry.as_ref().is_some_and(|one| one.revision == last);
        while watching.told.iter().filter(|one| is_last(one)).count() < ACCOUNTS {
            assert!(Instant::now() < until);
            watching.step().await;
        }
        watching.told.retain(|event| !is_last(event));
        let told = watching.told.len() as u64;
        assert!(
            (done * 2..=(done + unknown) * 2).contains(&told),
            "{told} events"
        );
        let mut told: BTreeMap<u64, BTreeSet<Bytes>> = BTreeMap::new();
        for event in watching.told {
            let entry = event.entry.unwrap();
            assert!(told.entry(entry.revision).or_default().insert(entry.key));
        }
        // Transfers on other ranges may share a revision.
        assert!(told.values().all(|keys| keys.len() % 2 == 0));
    });
}

#[test]
fn transfers_over_ranges_keep_the_sum_in_every_snapshot() {
    for (seed, options) in [(74, strong("hash(8)")), (78, hashed(8))] {
        money_stays(seed, options, |_| {
            tokio::time::sleep(Duration::from_secs(4))
        });
    }
}

#[test]
fn transfers_go_on_while_ranges_split() {
    money_stays(75, strong("ordered"), |world| async move {
        for at in ["account06", "account03", "account09", "account10"] {
            split(&world, KEYSPACE, at).await;
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    });
}

fn cut_off_in_turn(seed: u64) {
    money_stays(seed, strong("hash(8)"), |world| async move {
        for node in [3, 1, 2, 3, 0] {
            world.isolate(node);
            tokio::time::sleep(Duration::from_millis(700)).await;
            world.network.heal();
            tokio::time::sleep(Duration::from_millis(2500)).await;
        }
    });
}

#[test]
fn a_gateway_that_is_cut_off_leaves_nothing_reserved() {
    cut_off_in_turn(76);
}

/// Runs seeds with a planted bug until one detects it.
pub fn must_be_noticed(bug: Bug, seeds: u64, play: impl Fn(u64)) {
    let shown = (0..seeds).find(|seed| {
        plant_in_thread(bug.into());
        let played = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| play(*seed)));
        plant_in_thread(Bugs::default());
        played.is_err()
    });
    assert!(shown.is_some(), "not detected in {seeds} seeds: {bug:?}");
    println!("seed {}", shown.unwrap_or_default());
}

fn calm(seed: u64) {
    money_stays(seed, strong("hash(8)"), |_| {
        tokio::time::sleep(Duration::from_secs(2))
    });
}

#[test]
fn reads_that_take_no_notice_of_reservations_are_noticed() {
    must_be_noticed(Bug::IgnoreReserved, 30, calm);
    must_be_noticed(Bug::ReadReserved, 30, all_or_nothing);
}

#[test]
fn ranges_that_go_on_below_a_transaction_are_noticed() {
    must_be_noticed(Bug::FinishBelow, 30, calm);
}

#[test]
fn a_transaction_that_is_given_up_though_it_may_be_decided_is_noticed() {
    must_be_noticed(Bug::LiftUndecided, 30, cut_off_in_turn);
    must_be_noticed(Bug::LiftImpatiently, 30, cut_off_in_turn);
}

#[test]
fn a_writer_gets_its_turn_though_others_always_compare_its_key() {
    in_world(77, |world| async move {
        world.create(KEYSPACE, strong("hash(8)")).await;
        world.put(0, KEYSPACE, "lock", "0").await;
        let world = Arc::new(world);
        let over = Arc::new(AtomicBool::new(false));
        let fenced = (0..12).map(|client: usize| {
            let (world, over) = (world.clone(), over.clone());
            tokio::spawn(async move {
                let mut done = 0;
                while !over.load(Ordering::Relaxed) {
                    let request = v1::TxnRequest {
                        keyspace: KEYSPACE.to_owned(),
                        compare: vec![v1::Compare {
                            key: "lock".into(),
                            expect: expect(State::Present(true)),
                        }],
                        then: vec![op_put(&format!("key{client}"), "x")],
                        ..Default::default()
                    };
                    done += u64::from(txn(&world, client % 4, request).await.succeeded);
                }
                done
            })
        });
        let fenced: Vec<_> = fenced.collect();
        for turn in 0..20 {
            let began = Instant::now();
            world.put(turn % 4, KEYSPACE, "lock", "1").await;
            assert!(began.elapsed() < Duration::from_millis(300));
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        over.store(true, Ordering::Relaxed);
        let mut done = 0;
        for one in fenced {
            done += one.await.unwrap();
        }
        assert!(done > 200, "{done}");
        settled(&world).await;
    });
}
