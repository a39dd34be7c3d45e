//! A quota limits the sum of all ranges of a split keyspace exactly.

use std::time::Duration;

use futures::future::join_all;
use quorate_proto::v1;
use quorate_server::admin::Administer;
use quorate_types::Reason;
use tokio::time::sleep;

use crate::cluster::merges::merge;
use crate::cluster::splits::{KEYSPACE, ranges, split};
use crate::cluster::world::{TestCluster, deadline, with_cluster};
use crate::requests::{Call, alter_keyspace, op_delete, op_put, put, scan, strong, txn};

/// Both kinds of quota allow this many rows.
const ROWS_MAX: u64 = 60;
/// The keyspace ID, a key such as `a/00/00`, and a value of one byte.
const ROW_BYTES: u64 = 4 + 7 + 1;

fn quotas() -> [v1::KeyspaceOptions; 2] {
    let prefix = v1::PrefixQuota { prefix: "a/".to_owned(), max_keys: ROWS_MAX, max_bytes: 0 };
    let [mut by_keys, mut by_bytes] = <[v1::KeyspaceOptions; 2]>::default();
    by_keys.quotas = vec![prefix];
    by_bytes.quota_bytes = Some(ROWS_MAX * ROW_BYTES);
    [by_keys, by_bytes]
}

async fn split_and_limit(world: &TestCluster, count: usize, options: v1::KeyspaceOptions) {
    world.create(KEYSPACE, strong("ordered")).await;
    for range in 1..count {
        split(world, KEYSPACE, &format!("a/{range:02}")).await;
    }
    let request = alter_keyspace(KEYSPACE, options);
    let altered = world.gateways[0].admin().alter_keyspace(request, deadline());
    altered.await.unwrap();
    sleep(Duration::from_secs(2)).await;
}

async fn fits(world: &TestCluster, request: impl Call) -> bool {
    let error = world.request(1, request).await.err();
    error
        .inspect(|error| assert_eq!(error.reason(), Some(Reason::QuotaExceeded), "{error}"))
        .is_none()
}

#[test]
fn one_of_many_ranges_can_use_all_that_the_others_leave() {
    for options in quotas() {
        with_cluster(431, async |world| {
            split_and_limit(&world, 18, options).await;
            // The first range keeps an allowance, which the last one must take from it.
            for row in 0..=ROWS_MAX {
                let key = format!("a/{:02}/{row:02}", if row < 2 { 0 } else { 17 });
                assert_eq!(fits(&world, put(KEYSPACE, &key, "v")).await, row < ROWS_MAX, "{key}");
            }
            assert_eq!(ranges(&world, 0).len(), 18);
            assert!(fits(&world, put(KEYSPACE, "a/00/00", "w")).await);
            for (from, to) in [("a/00/00", "a/09/00"), ("a/17/02", "a/05/00")] {
                let grows = vec![op_delete(from), op_put(to, "v"), op_put("a/03/00", "v")];
                assert!(!fits(&world, txn(KEYSPACE, grows)).await);
                let moves = vec![op_delete(from), op_put(to, "v")];
                assert!(fits(&world, txn(KEYSPACE, moves)).await);
            }
            let shrinks = vec![op_delete("a/00/01"), op_delete("a/09/99")];
            assert!(fits(&world, txn(KEYSPACE, shrinks)).await);
            assert!(fits(&world, put(KEYSPACE, "a/03/00", "v")).await);
            assert!(!fits(&world, put(KEYSPACE, "a/04/00", "v")).await);
        });
    }
}

#[test]
fn concurrent_writers_fill_a_quota_exactly_while_ranges_and_leaders_change() {
    for (seed, options) in (432..438).zip(quotas().into_iter().cycle()) {
        with_cluster(seed, async |world| {
            split_and_limit(&world, 4, options).await;
            world.network.set_base_latency(Duration::from_millis(2));
            let write = async |writer: u64| {
                for row in 0..12 {
                    let key = |range: u64| format!("a/{:02}/{writer}{row:x}", range % 4);
                    let request = match writer {
                        0 | 1 => {
                            let puts = vec![op_put(&key(row), "v"), op_put(&key(row + 1), "v")];
                            txn(KEYSPACE, puts).untyped()
                        }
                        _ => put(KEYSPACE, &key(writer), "v").untyped(),
                    };
                    // The scan below shows the outcome.
                    let _ = world.request(1, request).await;
                    sleep(Duration::from_millis(200)).await;
                }
            };
            let change = async {
                match seed % 3 {
                    0 => _ = split(&world, KEYSPACE, "a/02/4").await,
                    1 => _ = merge(&world, "a/02").await,
                    _ => {
                        sleep(Duration::from_millis(900)).await;
                        world.isolate(world.leader(KEYSPACE, "a/02").await);
                        sleep(Duration::from_secs(4)).await;
                        world.network.heal();
                    }
                }
            };
            tokio::join!(join_all((0..8).map(&write)), change);
            let scan = scan(KEYSPACE, "");
            let rows = world.call(1, scan).await.entries.len();
            assert_eq!(rows as u64, ROWS_MAX, "seed {seed}");
        });
    }
}
