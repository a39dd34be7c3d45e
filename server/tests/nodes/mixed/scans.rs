//! Eventual scans miss no key at a page boundary, despite concurrent absorption, trimming and deletes.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1;

use crate::mixed::requests::{ALL, Level, QUORUM, WriteContext};
use crate::mixed::run::{assert_no_violations, run_seeds};
use crate::mixed::world::{Settings, SharedCluster, TIMEOUT, TestCluster};
use crate::requests::{LINEARIZABLE, Leveled, ONE, scan};
use crate::tasks::{Stop, Workers};

/// Number of keys that never change.
const STABLE_KEYS: u64 = 24;
const SCANS: u64 = 40;
const PAGE_ROWS: u32 = 3;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

fn stable_key(number: u64) -> String {
    format!("key-{number:02}")
}

impl TestCluster {
    /// All rows, with each page fetched through a random node. `None` if a page failed.
    async fn scan(&self, level: Level, reverse: bool) -> Option<Vec<v1::KeyValue>> {
        let mut rows = Vec::new();
        let mut request = scan(self.keyspace(), "").at(level);
        (request.limit, request.reverse) = (PAGE_ROWS, reverse);
        loop {
            let page = self.request(self.random_node(), REQUEST_TIMEOUT, request.clone());
            let page = page.await.done()?;
            rows.extend(page.entries);
            if page.next_page_token.is_empty() {
                return Some(rows);
            }
            request.page_token = page.next_page_token;
        }
    }
}

/// Writes and deletes keys between the unchanged ones, in both stores.
async fn churn(world: SharedCluster, stop: Stop) {
    while !stop.is_set() {
        let key = format!("{}-more", stable_key(world.random_below(STABLE_KEYS)));
        let (at, write_context) = (world.random_node(), WriteContext::default());
        let level = [ONE, QUORUM, LINEARIZABLE][world.random_below(3) as usize];
        if world.percent(60) {
            world.put(at, &key, "more", level, &write_context).await;
        } else {
            world.delete(at, &key, (level, REQUEST_TIMEOUT), 0, &write_context).await.done();
        }
        tokio::time::sleep(Duration::from_millis(world.random_below(30))).await;
    }
}

async fn scan_during_churn(world: SharedCluster) {
    for number in 0..STABLE_KEYS {
        let level = [ALL, LINEARIZABLE][(number % 2) as usize];
        let write_context = WriteContext::default();
        let (at, key) = (world.random_node(), stable_key(number));
        let put = world.put_within(at, &key, "kept", (level, TIMEOUT), &write_context);
        put.await.unwrap();
    }
    // A strong write may reach some views a moment later.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let writers = Workers::spawn(&world, 0..3, |world, _, stop| churn(world, stop));
    for _ in 0..SCANS {
        let level = [ONE, QUORUM, ALL][world.random_below(3) as usize];
        let reverse = world.percent(40);
        let Some(mut rows) = world.scan(level, reverse).await else {
            continue;
        };
        if reverse {
            rows.reverse();
        }
        if !rows.is_sorted_by(|one, next| one.key < next.key) {
            world.report_violation(format!("{level}: rows are out of order, or duplicated"));
        }
        for number in 0..STABLE_KEYS {
            if !rows.iter().any(|row| row.key == stable_key(number)) {
                world.report_violation(format!(
                    "{level}, reverse: {reverse}: {} is missing",
                    stable_key(number)
                ));
            }
        }
    }
    writers.finish().await;
}

fn no_key_is_missed_at_a_page_boundary() {
    run_seeds(&Settings::default(), scan_during_churn);
}

/// A scan on an isolated node returns its tentative writes together with committed data, and counts
/// siblings.
#[test]
fn an_eventual_scan_reports_tentative_values() {
    assert_no_violations(1, Settings::default(), |world: SharedCluster| async move {
        let write_context = WriteContext::empty();
        let (leader, [at, _]) = world.followers().await;
        for (key, value) in [("a", "strong"), ("b", "strong")] {
            let put = world.put(leader, key, value, LINEARIZABLE, &write_context);
            put.await.unwrap();
        }
        for key in ["a", "b"] {
            let shown = world.read(at, key, LINEARIZABLE).await;
            shown.unwrap();
        }
        world.isolate(at);
        for key in ["b", "c"] {
            world.must_put(at, key, "tentative", ONE, &write_context).await;
        }
        let request = scan(world.keyspace(), "").at(ONE);
        let page = world.request(at, REQUEST_TIMEOUT, request).await.unwrap();
        let rows: Vec<_> = page.entries.iter().map(|row| (row.key.clone(), row.siblings)).collect();
        let expected = [("a", 0), ("b", 1), ("c", 0)];
        let expected =
            expected.map(|(key, siblings)| (Bytes::from_static(key.as_bytes()), siblings));
        let receipt = page.receipt.unwrap();
        if rows != expected || !receipt.tentative || receipt.siblings != 1 {
            world.report_violation(format!("{rows:?}, {receipt:?}"));
        }
    });
}

quorate_seeds::seeded_tests!(no_key_is_missed_at_a_page_boundary);
