//! Linearizable reads of several ranges while the leaders' clocks differ and writes never stop.
//!
//! One client writes the numbers 0, 1, 2, ... to a ring of keys, each after the one before was
//! acknowledged. At every moment the ring holds consecutive numbers, so a snapshot must as well.

use std::cell::Cell;
use std::time::Duration;

use futures::future::join_all;
use quorate_proto::query::term_from_wire;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_types::query::Term;
use tokio::time::{Instant, sleep};

use crate::cluster::indexes::{build, by_town, query};
use crate::cluster::merges::merge;
use crate::cluster::splits::{KEYSPACE, split};
use crate::cluster::world::{TestCluster, with_cluster};
use crate::requests::{hashed, op_put, scan, strong, txn};

const KEYS: u64 = 8;
/// No clock is out of bounds by the median, but the first and the last are 800 ms apart.
const OFFSETS_MICROS: [i64; 4] = [-400_000, 0, 100_000, 400_000];
const READS_EACH: usize = 6;

fn key(number: u64) -> String {
    format!("ring{}", number % KEYS)
}

fn value(number: u64) -> String {
    format!(r#"{{"town": "Ulm", "n": {number}}}"#)
}

fn number_in(row: &v1::KeyValue) -> u64 {
    let digits = row.value.iter().filter(|byte| byte.is_ascii_digit());
    digits.fold(0, |number, digit| number * 10 + u64::from(digit - b'0'))
}

#[derive(Clone, Copy, Debug)]
enum Read {
    Scan,
    Index,
    Aggregate,
}

/// The least and the greatest number in the ring.
async fn read_ring(world: &TestCluster, node: usize, read: Read) -> [u64; 2] {
    let mut numbers = Vec::new();
    let mut page_token = bytes::Bytes::new();
    loop {
        let request = match read {
            Read::Scan => {
                Request::Scan(v1::ScanRequest { limit: 5, page_token, ..scan(KEYSPACE, "ring") })
            }
            Read::Index => Request::Query(v1::QueryRequest {
                page_token,
                ..query(KEYSPACE, "Ulm", "linearizable")
            }),
            Read::Aggregate => Request::Aggregate(v1::AggregateRequest {
                keyspace: KEYSPACE.to_owned(),
                prefix: "ring".into(),
                group_by: vec!["$.n".to_owned()],
                page_token,
                ..v1::AggregateRequest::default()
            }),
        };
        page_token = match world.call(node, request).await {
            Response::Scan(page) => {
                numbers.extend(page.entries.iter().map(number_in));
                page.next_page_token
            }
            Response::Query(page) => {
                numbers.extend(page.entries.iter().map(number_in));
                page.next_page_token
            }
            Response::Aggregate(page) => {
                for mut group in page.groups {
                    let Ok(Some(Term::Integer(number))) = term_from_wire(group.terms.pop()) else {
                        panic!("not a number");
                    };
                    numbers.push(u64::try_from(number).unwrap());
                }
                page.next_page_token
            }
            other => panic!("{other:?}"),
        };
        if page_token.is_empty() {
            break;
        }
    }
    numbers.sort_unstable();
    assert_eq!(numbers.len() as u64, KEYS, "{read:?}: {numbers:?}");
    [numbers[0], numbers[numbers.len() - 1]]
}

/// Fills the ring, builds its index, and makes the clocks wrong.
async fn prepare(world: &TestCluster) {
    for number in 0..KEYS {
        world.put(0, KEYSPACE, &key(number), &value(number)).await;
    }
    build(world, KEYSPACE, by_town()).await;
    skew_clocks(world).await;
}

async fn skew_clocks(world: &TestCluster) {
    world.skew_clocks(OFFSETS_MICROS);
    sleep(Duration::from_secs(1)).await;
}

/// Writes the ring for ever, each key at its leader. With `transactions`, every third write covers two keys.
async fn write_ring(world: &TestCluster, acknowledged: &Cell<u64>, transactions: bool) {
    for step in 0_u64.. {
        let next = acknowledged.get() + 1;
        let node = world.leader(KEYSPACE, &key(next)).await;
        if transactions && step % 3 == 0 {
            let puts = [next, next + 1].map(|number| op_put(&key(number), &value(number)));
            let request = txn(KEYSPACE, puts.to_vec());
            world.call(node, request).await;
            acknowledged.set(next + 1);
        } else {
            world.put(node, KEYSPACE, &key(next), &value(next)).await;
            acknowledged.set(next);
        }
    }
}

/// Reads through all gateways at once while the ring is written, until `is_done` and for at least
/// [`READS_EACH`] reads each.
async fn check_reads(world: &TestCluster, transactions: bool, is_done: impl Fn() -> bool) {
    let (acknowledged, shown) = (&Cell::new(KEYS - 1), &Cell::new(0));
    let is_done = &is_done;
    let readers = (0..world.nodes.len()).map(|node| async move {
        let reads = [Read::Scan, Read::Index, Read::Aggregate];
        for (count, read) in reads.into_iter().cycle().enumerate() {
            if count >= READS_EACH && is_done() {
                break;
            }
            let before = acknowledged.get().max(shown.get());
            let [least, greatest] = read_ring(world, node, read).await;
            assert_eq!(greatest - least, KEYS - 1, "{read:?} missed a write");
            assert!(greatest >= before, "{read:?}: {greatest} after {before}");
            shown.set(shown.get().max(greatest));
        }
    });
    tokio::select! {
        biased;
        _ = join_all(readers) => {}
        () = write_ring(world, acknowledged, transactions) => {}
    }
    assert!(acknowledged.get() > 2 * KEYS, "the writer was starved");
}

#[test]
fn no_read_shows_a_write_without_one_acknowledged_before_it() {
    with_cluster(411, |world| async move {
        world.create(KEYSPACE, hashed(6)).await;
        prepare(&world).await;
        world.network.set_base_latency(Duration::from_millis(2));
        check_reads(&world, false, || true).await;
    });
}

#[test]
fn reads_stay_linearizable_through_transactions_splits_and_merges() {
    with_cluster(412, |world| async move {
        world.create(KEYSPACE, strong("ordered")).await;
        for at in ["ring2", "ring4", "ring6"] {
            split(&world, KEYSPACE, at).await;
        }
        prepare(&world).await;
        world.network.set_base_latency(Duration::from_millis(5));
        let is_done = Cell::new(false);
        let reshape = async {
            sleep(Duration::from_millis(300)).await;
            split(&world, KEYSPACE, "ring5").await;
            merge(&world, "ring5").await;
            is_done.set(true);
        };
        tokio::join!(reshape, check_reads(&world, true, || is_done.get()));
    });
}

#[test]
fn scans_and_busy_writers_do_not_starve_each_other() {
    const LATENCY_MAX: Duration = Duration::from_millis(1_500);
    with_cluster(413, |world| async move {
        world.create(KEYSPACE, strong("hash(4)")).await;
        prepare(&world).await;
        world.network.set_base_latency(Duration::from_millis(5));
        let world = &world;
        let writers = (0..6).map(|writer: usize| async move {
            for step in 0_u32.. {
                let (started, node) = (Instant::now(), writer % world.nodes.len());
                let keys = [0, 1].map(|part| format!("busy{writer}/{step}/{part}"));
                if writer < 4 {
                    world.put(node, KEYSPACE, &keys[0], "v").await;
                } else {
                    let request = txn(KEYSPACE, keys.iter().map(|key| op_put(key, "v")).collect());
                    world.call(node, request).await;
                }
                assert!(started.elapsed() < LATENCY_MAX, "{:?}", started.elapsed());
            }
        });
        let readers = (0..12).map(|reader: usize| async move {
            for _ in 0..4 {
                let started = Instant::now();
                read_ring(world, reader % world.nodes.len(), Read::Scan).await;
                assert!(started.elapsed() < LATENCY_MAX, "{:?}", started.elapsed());
            }
        });
        tokio::select! {
            biased;
            _ = join_all(readers) => {}
            _ = join_all(writers) => {}
        }
    });
}

/// As SQL reads a join: one scan chooses the snapshot, and the other keyspaces are read at it.
#[test]
fn one_snapshot_covers_several_keyspaces() {
    const KEYSPACES: u64 = 4;
    with_cluster(414, |world| async move {
        let name = |number: u64| format!("part{}", number % KEYSPACES);
        for number in 0..KEYSPACES {
            world.create(&name(number), strong("ordered")).await;
            world.put(0, &name(number), "k", &value(number)).await;
        }
        skew_clocks(&world).await;
        world.network.set_base_latency(Duration::from_millis(2));
        let scan = |number| scan(&name(number), "");
        let write = async {
            for number in KEYSPACES.. {
                world.put(0, &name(number), "k", &value(number)).await;
            }
        };
        let read = async {
            for node in (0..world.nodes.len()).cycle().take(8) {
                let others = (1..KEYSPACES).map(|number| v1::KeyspaceInterval {
                    keyspace: name(number),
                    ..v1::KeyspaceInterval::default()
                });
                let first = v1::ScanRequest { snapshot_with: others.collect(), ..scan(0) };
                let first = world.call(node, first).await;
                let mut numbers = vec![number_in(&first.entries[0])];
                for number in 1..KEYSPACES {
                    let request =
                        v1::ScanRequest { at_revision: first.at_revision, ..scan(number) };
                    let page = world.call(node, request).await;
                    numbers.push(number_in(&page.entries[0]));
                }
                numbers.sort_unstable();
                assert_eq!(numbers[3] - numbers[0], KEYSPACES - 1, "{numbers:?}");
            }
        };
        tokio::select! {
            biased;
            () = read => {}
            () = write => {}
        }
    });
}
