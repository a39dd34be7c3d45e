//! Scans: paging, both directions, hash partitions, snapshots, history and prefix deletes.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::internal::envelope::Body;
use quorate_proto::v1;
use quorate_types::Reason;

use crate::cluster::eventual_prefixes::delete_prefix;
use crate::cluster::world::{TestCluster, with_cluster};
use crate::requests::{
    LINEARIZABLE, Leveled, delete, get, hashed, history, in_mode, op_put, scan, text, txn,
};

/// All rows of a scan, page by page, each page through another node.
async fn scan_all(world: &TestCluster, request: v1::ScanRequest) -> (Vec<v1::KeyValue>, usize) {
    scan_all_at(world, |page| page % world.nodes.len(), request).await
}

/// All rows of a scan and the number of its pages. `node_for` chooses the node for each page.
pub async fn scan_all_at(
    world: &TestCluster,
    node_for: impl Fn(usize) -> usize,
    mut request: v1::ScanRequest,
) -> (Vec<v1::KeyValue>, usize) {
    let mut entries = Vec::new();
    for page in 0..=1000 {
        let response = world.call(node_for(page), request.clone()).await;
        entries.extend(response.entries);
        if response.next_page_token.is_empty() {
            return (entries, page + 1);
        }
        request.page_token = response.next_page_token;
    }
    panic!("the scan never ended");
}

fn keys(entries: &[v1::KeyValue]) -> Vec<String> {
    entries.iter().map(|entry| text(&entry.key)).collect()
}

async fn fill(world: &TestCluster, keyspace: &str) -> Vec<String> {
    let mut keys = Vec::new();
    for number in 0..40 {
        let key = format!("k{number:02}");
        world.put(number % 4, keyspace, &key, &format!("value {number}")).await;
        keys.push(key);
    }
    world.put(0, keyspace, "other", "x").await;
    keys
}

#[test]
fn pages_in_both_directions_over_one_range_and_over_buckets() {
    with_cluster(11, |world| async move {
        world.create("spread", hashed(8)).await;
        for keyspace in ["default", "spread"] {
            let mut expected = fill(&world, keyspace).await;
            let request = v1::ScanRequest { limit: 7, ..scan(keyspace, "k") };
            let (rows, pages) = scan_all(&world, request.clone()).await;
            assert_eq!(keys(&rows), expected);
            assert_eq!(rows[3].value, "value 3");
            assert_eq!(pages, 6);
            let keys_only = v1::ScanRequest { keys_only: true, ..request.clone() };
            assert!(scan_all(&world, keys_only).await.0.iter().all(|row| row.value.is_empty()));
            let interval = v1::ScanRequest {
                prefix: Bytes::new(),
                start: "k05".into(),
                end: "k08".into(),
                ..request.clone()
            };
            assert_eq!(keys(&scan_all(&world, interval).await.0), ["k05", "k06", "k07"]);
            expected.reverse();
            let reverse = v1::ScanRequest { reverse: true, ..request };
            assert_eq!(keys(&scan_all(&world, reverse).await.0), expected);
            assert_eq!(scan_all(&world, scan(keyspace, "")).await.0.len(), 41);
            assert!(scan_all(&world, scan(keyspace, "zz")).await.0.is_empty());
        }
    });
}

#[test]
fn a_delimiter_lists_each_sub_prefix_once() {
    with_cluster(14, |world| async move {
        world.create("spread", hashed(8)).await;
        world.create("eventual", in_mode("eventual")).await;
        let levels = [
            ("default", LINEARIZABLE),
            ("default", "stale"),
            ("spread", LINEARIZABLE),
            ("default", "eventual:all"),
            ("eventual", "eventual:all"),
        ];
        for (keyspace, at) in levels {
            for key in ["a", "p/", "p/a", "p/b", "p/b/", "p/b/c/d", "p/b0", "p/d/1", "p/e", "q/x"] {
                world.put(0, keyspace, key, "v").await;
            }
            for number in 0..30 {
                world.put(0, keyspace, &format!("p/c/{number}"), "v").await;
            }
            tokio::time::sleep(Duration::from_secs(2)).await;
            for (limit, reverse) in [(1, false), (1, true), (3, false), (3, true), (0, false)] {
                let mut request = v1::ScanRequest {
                    limit,
                    reverse,
                    delimiter: "/".into(),
                    ..scan(keyspace, "p/").at(at)
                };
                let (mut rows, mut prefixes) = (Vec::new(), Vec::new());
                for node in (0..4).cycle().take(20) {
                    let page = world.call(node, request.clone()).await;
                    assert!(
                        limit == 0 || page.entries.len() + page.prefixes.len() <= limit as usize
                    );
                    rows.extend(keys(&page.entries));
                    prefixes.extend(page.prefixes.iter().map(|it| text(it)));
                    request.page_token = page.next_page_token;
                    if request.page_token.is_empty() {
                        break;
                    }
                }
                if reverse {
                    rows.reverse();
                    prefixes.reverse();
                }
                assert_eq!(rows, ["p/", "p/a", "p/b", "p/b0", "p/e"], "{keyspace} {at} {limit}");
                assert_eq!(prefixes, ["p/b/", "p/c/", "p/d/"], "{keyspace} {at} {limit}");
            }
        }
    });
}

#[test]
fn pages_are_limited_by_bytes() {
    with_cluster(12, |world| async move {
        let expected = fill(&world, "default").await;
        let request = v1::ScanRequest { bytes_max: 50, ..scan("default", "k") };
        let (rows, pages) = scan_all(&world, request).await;
        assert_eq!(keys(&rows), expected);
        assert!(pages > 5, "{pages} pages");
    });
}

#[test]
fn all_pages_belong_to_one_snapshot() {
    with_cluster(13, |world| async move {
        world.create("spread", hashed(8)).await;
        for keyspace in ["default", "spread"] {
            let expected = fill(&world, keyspace).await;
            let request = v1::ScanRequest { limit: 10, ..scan(keyspace, "k") };
            let first = world.call(0, request.clone()).await;
            for key in &expected {
                world.put(1, keyspace, key, "changed").await;
            }
            world.put(2, keyspace, "k99", "new").await;
            let mut rows = first.entries;
            let mut page_token = first.next_page_token;
            while !page_token.is_empty() {
                let request = v1::ScanRequest { page_token, ..request.clone() };
                let page = world.call(3, request).await;
                assert_eq!(page.at_revision, first.at_revision);
                rows.extend(page.entries);
                page_token = page.next_page_token;
            }
            assert_eq!(keys(&rows), expected);
            assert!(rows.iter().all(|row| row.value.starts_with(b"value")));
            // The snapshot can be read again by its revision, while a new scan sees the new data.
            let at_revision = first.at_revision;
            let again = v1::ScanRequest { at_revision, ..scan(keyspace, "k") };
            assert_eq!(keys(&scan_all(&world, again).await.0), expected);
            let old = v1::GetRequest { at_revision, ..get(keyspace, "k00") };
            assert_eq!(world.call(2, old).await.entry.unwrap().value, "value 0");
            assert_eq!(scan_all(&world, scan(keyspace, "k")).await.0.len(), expected.len() + 1);
        }
    });
}

#[test]
fn every_strong_level_scans_many_ranges() {
    with_cluster(14, |world| async move {
        world.create("spread", hashed(8)).await;
        let expected = fill(&world, "spread").await;
        for name in ["bounded:5000", "stale", "linearizable"] {
            for node in 0..4 {
                let request = scan("spread", "k").at(name);
                let page = world.call(node, request).await;
                // Stale and bounded scans may miss the latest writes, but keep the order.
                let seen = keys(&page.entries);
                assert!(expected.ends_with(&seen) || seen.iter().all(|key| expected.contains(key)));
                if name == "linearizable" {
                    assert_eq!(seen, expected);
                }
            }
        }
    });
}

#[test]
fn invalid_page_tokens_and_revisions_are_rejected() {
    with_cluster(15, |world| async move {
        fill(&world, "default").await;
        let first = world.call(0, v1::ScanRequest { limit: 5, ..scan("default", "k") }).await;
        let check = async |request: v1::ScanRequest, reason: Reason| {
            let error = world.request(1, request).await.unwrap_err();
            assert_eq!(error.reason(), Some(reason), "{error}");
        };
        let page_token = first.next_page_token;
        let other = v1::ScanRequest { page_token: page_token.clone(), ..scan("default", "o") };
        check(other, Reason::PageTokenMismatch).await;
        let truncated = page_token.slice(..page_token.len() - 1);
        check(
            v1::ScanRequest { page_token: truncated, ..scan("default", "k") },
            Reason::PageTokenMismatch,
        )
        .await;
        let future = first.at_revision + 3_600_000_000;
        check(
            v1::ScanRequest { at_revision: future, ..scan("default", "k") },
            Reason::RevisionFuture,
        )
        .await;
        check(v1::ScanRequest { limit: 20_000, ..scan("default", "k") }, Reason::FieldInvalid)
            .await;
        // The limit may change between pages; the snapshot stays the same.
        let wider = v1::ScanRequest { page_token, limit: 100, ..scan("default", "k") };
        assert_eq!(world.call(2, wider).await.entries.len(), 35);
    });
}

#[test]
fn a_scan_of_an_idle_range_outlasts_the_next_write() {
    with_cluster(17, |world| async move {
        let sleep_secs = |seconds| tokio::time::sleep(Duration::from_secs(seconds));
        let short = v1::KeyspaceOptions { history_ms: Some(20_000), ..Default::default() };
        world.create("idle", short).await;
        fill(&world, "idle").await;
        sleep_secs(40).await;
        let mut paged = v1::ScanRequest { limit: 5, ..scan("idle", "k") };
        paged.page_token = world.call(0, paged.clone()).await.next_page_token;
        world.put(1, "idle", "k05", "later").await;
        sleep_secs(10).await;
        let second = world.call(2, paged.clone()).await;
        assert_eq!(second.entries[0].value, "value 5");
        // The scan does not extend the history retention.
        sleep_secs(15).await;
        let error = world.request(2, paged).await.unwrap_err();
        assert_eq!(error.reason(), Some(Reason::RevisionCollected), "{error}");
    });
}

#[test]
fn without_history_there_is_one_page_of_one_range() {
    with_cluster(16, |world| async move {
        let plain = v1::KeyspaceOptions { history_ms: Some(0), ..Default::default() };
        world.create("plain", plain.clone()).await;
        world.create("spread", v1::KeyspaceOptions { history_ms: Some(0), ..hashed(4) }).await;
        let expected = fill(&world, "plain").await;
        fill(&world, "spread").await;
        assert_eq!(keys(&world.call(1, scan("plain", "k")).await.entries), expected);
        let paged = v1::ScanRequest { limit: 5, ..scan("plain", "k") };
        for refused in [paged.clone(), scan("spread", "k")] {
            let error = world.request(1, refused).await.unwrap_err();
            assert_eq!(error.reason(), Some(Reason::RevisionCollected), "{error}");
        }
        let stale = paged.at("stale");
        let (seen, _) = scan_all_at(&world, |_| 2, stale).await;
        assert!(seen.len() <= expected.len());
    });
}

#[test]
fn history_lists_the_versions_of_a_key() {
    with_cluster(17, |world| async move {
        let first = world.put(0, "default", "k", "one").await.revision;
        world.put(1, "default", "k", "two").await;
        let delete = delete("default", "k");
        world.call(2, delete).await;
        world.put(3, "default", "k", "three").await;
        for node in 0..4 {
            let request = history("default", "k");
            let history = world.call(node, request).await;
            let versions: Vec<_> = history
                .entries
                .iter()
                .map(|entry| (entry.deleted, entry.version.as_ref().unwrap().value.clone()))
                .collect();
            let value = Bytes::from_static;
            let expected = [
                (false, value(b"three")),
                (true, value(b"")),
                (false, value(b"two")),
                (false, value(b"one")),
            ];
            assert_eq!(versions, expected);
            assert_eq!(history.entries[3].version.as_ref().unwrap().revision, first);
        }
    });
}

#[test]
fn a_prefix_delete_is_paged() {
    with_cluster(18, |world| async move {
        world.create("spread", hashed(20)).await;
        for keyspace in ["default", "spread"] {
            fill(&world, keyspace).await;
            assert_eq!(delete_prefix(&world, keyspace, "k", LINEARIZABLE).await, 40);
            assert_eq!(keys(&scan_all(&world, scan(keyspace, "")).await.0), ["other"]);
        }
    });
}

/// More keys than a table examines per page are outside the snapshot, so a page is empty but not the last.
#[test]
fn a_scan_continues_past_thousands_of_invisible_keys() {
    with_cluster(98, |world| async move {
        let options = v1::KeyspaceOptions { mode: "strong".to_owned(), ..hashed(1) };
        world.create("gap", options).await;
        let at_revision = world.put(0, "gap", "z", "last").await.revision;
        for batch in 0..45 {
            let puts = (0..100).map(|key| op_put(&format!("k{batch}/{key}"), ""));
            let request = txn("gap", puts.collect());
            world.call(0, request).await;
        }
        let request = v1::ScanRequest { at_revision, limit: 10, ..scan("gap", "") };
        assert_eq!(keys(&scan_all(&world, request).await.0), ["z"]);
    });
}

#[test]
fn a_scan_does_not_wait_for_a_replica_without_data() {
    with_cluster(77, async |world| {
        let (node, is_append) = (&world.nodes[3], |body: &Body| matches!(body, Body::Append(_)));
        world.network.lose_matching(node.node_id(), is_append, Duration::from_secs(60));
        world.create("new", hashed(4)).await;
        tokio::time::sleep(Duration::from_secs(3)).await;
        let catalog = node.catalog();
        let mut ranges = catalog.keyspace("new").unwrap().ranges.iter();
        assert!(ranges.any(|range| node.group(range.id).is_some_and(|it| it.is_filling())));
        let timeout = Duration::from_millis(300);
        world.request_with_timeout(3, timeout, scan("new", "").at(LINEARIZABLE)).await.unwrap();
    });
}
