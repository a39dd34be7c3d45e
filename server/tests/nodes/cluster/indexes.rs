//! Index queries: at each level, with paging, during the build, and across splits and merges.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_gateway::GatewayError;
use quorate_proto::v1;
use quorate_proto::v1::index::State;
use quorate_server::admin::Administer;
use quorate_types::Reason;
use quorate_types::planted::Bug;
use tokio::time::Instant;
use tonic::Code;

use crate::cluster::merges::merge;
use crate::cluster::splits::{KEYSPACE, split};
use crate::cluster::transactions::assert_bug_detected;
use crate::cluster::world::{TestCluster, deadline, with_cluster};
use crate::requests::{Leveled, delete, hashed, level, put, strong, text};

pub const INDEX: &str = "by-town";

pub fn by_town() -> v1::Index {
    v1::Index { name: INDEX.to_owned(), on: "$.town".to_owned(), ..v1::Index::default() }
}

pub fn in_town(town: &str) -> String {
    format!(r#"{{"town": "{town}"}}"#)
}

async fn create_index(
    world: &TestCluster,
    keyspace: &str,
    index: v1::Index,
) -> Result<(), GatewayError> {
    let request = v1::CreateIndexRequest { keyspace: keyspace.to_owned(), index: Some(index) };
    let pending = world.gateways[2].admin().create_index(request, deadline());
    pending.await.map(drop)
}

/// Creates an index and returns it once it is ready or has failed.
pub async fn build(world: &TestCluster, keyspace: &str, index: v1::Index) -> v1::Index {
    let (name, until) = (index.name.clone(), deadline());
    create_index(world, keyspace, index).await.unwrap();
    loop {
        let keyspace = keyspace.to_owned();
        let pending =
            world.gateways[3].admin().list_indexes(v1::ListIndexesRequest { keyspace }, until);
        let mut all = pending.await.unwrap().indexes.into_iter();
        let index = all.find(|index| index.name == name).unwrap();
        if matches!(index.state(), State::Ready | State::Failed) {
            return index;
        }
        assert!(Instant::now() < until, "{index:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

pub async fn drop_index(world: &TestCluster, keyspace: &str) -> Result<(), GatewayError> {
    let request = v1::DropIndexRequest { keyspace: keyspace.to_owned(), name: INDEX.to_owned() };
    let pending = world.gateways[1].admin().drop_index(request, deadline());
    pending.await.map(drop)
}

fn term(text: &str) -> Option<v1::Term> {
    let term = Some(v1::term::Term::Text(text.to_owned().into()));
    Some(v1::Term { term })
}

/// A query for the keys of one town, or of all towns if `town` is empty.
pub fn query(keyspace: &str, town: &str, at: &str) -> v1::QueryRequest {
    let span = v1::TermSpan { from: term(town), to: term(town) };
    v1::QueryRequest {
        keyspace: keyspace.to_owned(),
        index: INDEX.to_owned(),
        terms: Vec::from_iter((!town.is_empty()).then_some(span)),
        consistency: level(at),
        ..v1::QueryRequest::default()
    }
}

fn rows(page: &v1::QueryResponse) -> Vec<(String, String)> {
    let rows = page.entries.iter();
    rows.map(|row| (text(&row.value), text(&row.key))).collect()
}

/// Values and keys of all pages, each fetched through a different node.
pub async fn query_all(
    world: &TestCluster,
    mut request: v1::QueryRequest,
) -> Vec<(String, String)> {
    let mut all = Vec::new();
    for number in 0..1000 {
        let response = world.call(number % 4, request.clone()).await;
        all.extend(rows(&response));
        if response.next_page_token.is_empty() {
            return all;
        }
        request.page_token = response.next_page_token;
    }
    panic!("the query never ended");
}

/// The expected query result, given a model of values by key.
fn expected(model: &BTreeMap<String, String>, town: &str) -> Vec<(String, String)> {
    let rows = model.iter().map(|(key, value)| (value.clone(), key.clone()));
    let mut rows: Vec<_> = rows.filter(|row| row.0.contains("town")).collect();
    rows.retain(|row| town.is_empty() || row.0 == in_town(town));
    rows.sort();
    rows
}

/// Puts, changes and deletes some of forty keys.
async fn mutate_keys(
    world: &TestCluster,
    keyspace: &str,
    model: &mut BTreeMap<String, String>,
    turn: usize,
) {
    for step in turn * 25..(turn + 1) * 25 {
        let key = format!("{:02}", step * 7 % 40);
        let value = match step * step % 11 {
            0 => "no JSON".to_owned(),
            1 => {
                let delete = delete(keyspace, &key);
                world.call(step % 4, delete).await;
                model.remove(&key);
                continue;
            }
            town => in_town(&format!("t{town}")),
        };
        world.put(step % 4, keyspace, &key, &value).await;
        model.insert(key, value);
    }
}

fn at_each_level(seed: u64) {
    with_cluster(seed, |world| async move {
        world.create("people", hashed(4)).await;
        let mut model = BTreeMap::new();
        mutate_keys(&world, "people", &mut model, 0).await;
        let writing = mutate_keys(&world, "people", &mut model, 1);
        tokio::join!(build(&world, "people", by_town()), writing);
        for turn in 2..5 {
            mutate_keys(&world, "people", &mut model, turn).await;
            let all = query_all(&world, query("people", "", "linearizable")).await;
            assert_eq!(all, expected(&model, ""), "wrong index rows");
        }
        tokio::time::sleep(Duration::from_secs(3)).await;
        for at in ["linearizable", "bounded:1000", "stale", "eventual"] {
            for (town, limit) in [("", 0), ("", 3), ("t4", 1), ("nowhere", 0)] {
                let request = v1::QueryRequest { limit, ..query("people", town, at) };
                assert_eq!(query_all(&world, request).await, expected(&model, town), "{at}");
            }
            let response = world.call(0, query("people", "t4", at)).await;
            let delivered = response.receipt.unwrap().level.unwrap().level;
            assert_eq!(delivered, level(at).unwrap().rungs[0].level);
        }
    });
}

#[test]
fn an_index_built_during_writes_matches_a_scan_at_each_level() {
    at_each_level(81);
}

#[test]
fn detects_late_index_updates_and_unverified_entries() {
    assert_bug_detected(Bug::IndexAfterValue, "wrong index rows", 3, at_each_level);
    assert_bug_detected(Bug::TrustEntries, "wrong index rows", 3, at_each_level);
}

#[test]
fn query_pages_share_a_snapshot_across_writes_splits_and_merges() {
    with_cluster(82, |world| async move {
        world.create(KEYSPACE, strong("ordered")).await;
        build(&world, KEYSPACE, by_town()).await;
        let mut model = BTreeMap::new();
        mutate_keys(&world, KEYSPACE, &mut model, 0).await;
        let (before, mut returned) = (expected(&model, ""), Vec::new());
        let mut request = v1::QueryRequest { limit: 4, ..query(KEYSPACE, "", "linearizable") };
        let mut snapshot = 0;
        for turn in 1.. {
            let response = world.call(turn % 4, request.clone()).await;
            returned.extend(rows(&response));
            assert!(turn == 1 || response.at_revision == snapshot);
            snapshot = response.at_revision;
            request.page_token = response.next_page_token;
            if request.page_token.is_empty() {
                assert!(turn > 4);
                break;
            }
            mutate_keys(&world, KEYSPACE, &mut model, turn).await;
            match turn {
                1 => drop(split(&world, KEYSPACE, "20").await),
                2 => drop(split(&world, KEYSPACE, "10").await),
                3 => drop(merge(&world, "20").await),
                _ => {}
            }
            let now = query_all(&world, query(KEYSPACE, "", "linearizable")).await;
            assert_eq!(now, expected(&model, ""));
        }
        assert_eq!(returned, before);
        request.at_revision = snapshot;
        assert_eq!(query_all(&world, request).await, before);
    });
}

/// Both sides of a partition write one key; a later write replaces both values.
fn check_sibling_entries(mode: &str) {
    with_cluster(83, |world| async move {
        let options = v1::KeyspaceOptions {
            mode: mode.to_owned(),
            conflict: "siblings".to_owned(),
            ..hashed(1)
        };
        world.create("people", options).await;
        build(&world, "people", by_town()).await;
        let put_at = async |node: usize, town: &str, at: &str| {
            let request = put("people", "ada", &in_town(town)).at(at);
            world.call(node, request).await;
        };
        let towns = async |at: &str| {
            let rows = query_all(&world, query("people", "", at)).await;
            Vec::from_iter(rows.into_iter().map(|(value, _)| value))
        };
        put_at(0, "first", "eventual").await;
        assert_eq!(towns("eventual").await, [in_town("first")]);
        tokio::time::sleep(Duration::from_secs(3)).await;

        let holders = world.replicas("people", "ada").0;
        let (isolated, other) = (holders[0], holders[1]);
        world.isolate(isolated);
        put_at(isolated, "left", "eventual:one").await;
        put_at(other, "right", "eventual").await;
        for (node, at, town) in [(isolated, "eventual:one", "left"), (other, "eventual", "right")] {
            let response = world.call(node, query("people", "", at)).await;
            assert_eq!(rows(&response), [(in_town(town), "ada".to_owned())]);
        }
        world.network.heal();
        tokio::time::sleep(Duration::from_secs(20)).await;
        assert_eq!(towns("eventual").await, ["left", "right"].map(in_town));
        if mode == "mixed" {
            assert_eq!(towns("linearizable").await, ["left", "right"].map(in_town));
        }

        // One replica still has both siblings and their index entries; the quorum overrides it.
        world.isolate(isolated);
        put_at(other, "last", "eventual").await;
        world.network.heal();
        assert_eq!(towns("eventual").await, [in_town("last")]);
        assert_eq!(query_all(&world, query("people", "left", "eventual")).await, []);
    });
}

#[test]
fn a_key_is_found_by_each_live_value_and_by_no_dead_one() {
    check_sibling_entries("mixed");
    check_sibling_entries("eventual");
}

#[test]
fn invalid_indexes_and_queries_are_rejected() {
    with_cluster(84, |world| async move {
        world.create("people", hashed(2)).await;
        let run_query = || world.request(0, query("people", "", "linearizable"));
        let refused = run_query().await.unwrap_err();
        assert_eq!(refused.reason(), Some(Reason::IndexNotFound));
        let on = |on: &str| v1::Index { on: on.to_owned(), ..by_town() };
        let unique = v1::Index { unique: true, ..by_town() };
        for (index, expected_text) in [(on("town"), "$.field"), (unique, "strong")] {
            let refused = create_index(&world, "people", index).await.unwrap_err();
            assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
            assert!(refused.to_string().contains(expected_text), "{refused}");
        }
        let id = build(&world, "people", by_town()).await.id;
        assert_eq!(build(&world, "people", by_town()).await.id, id);
        let refused = create_index(&world, "people", on("$.street")).await.unwrap_err();
        assert_eq!(refused.code(), Code::AlreadyExists);

        for key in ["a", "b"] {
            world.put(0, "people", key, &in_town("t")).await;
        }
        let first = v1::QueryRequest { limit: 1, ..query("people", "", "linearizable") };
        let next = v1::QueryRequest {
            page_token: world.call(0, first.clone()).await.next_page_token,
            ..first
        };
        drop_index(&world, "people").await.unwrap();
        let refused = run_query().await.unwrap_err();
        assert_eq!(refused.reason(), Some(Reason::IndexNotFound));
        // A page token is invalid for a new index with the same name.
        assert_ne!(build(&world, "people", on("key")).await.id, id);
        let refused = world.request(0, next).await.unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
    });
}

#[test]
fn a_node_that_has_missed_a_new_index_does_not_reject_its_page_token() {
    with_cluster(97, |world| async move {
        world.create("people", strong("ordered")).await;
        for key in ["a", "b"] {
            world.put(0, "people", key, &in_town("t")).await;
        }
        build(&world, "people", by_town()).await;
        world.isolate(0);
        tokio::time::sleep(Duration::from_secs(5)).await;
        drop_index(&world, "people").await.unwrap();
        build(&world, "people", by_town()).await;
        let first = v1::QueryRequest { limit: 1, ..query("people", "", "linearizable") };
        let page_token = world.call(1, first.clone()).await.next_page_token;
        let next = v1::QueryRequest { page_token, ..first };
        let refused = world.request(0, next.clone()).await.unwrap_err();
        assert_eq!(refused.code(), Code::Unavailable, "{refused}");
        let corrupt = v1::QueryRequest { page_token: next.page_token.slice(1..), ..next.clone() };
        let refused = world.request(0, corrupt).await.unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
        world.network.heal();
        assert_eq!(rows(&world.call(0, next).await), [(in_town("t"), "b".to_owned())]);
    });
}

#[test]
fn long_terms_are_ordered_by_all_their_bytes() {
    with_cluster(71, async |world| {
        world.create("ks", hashed(2)).await;
        build(&world, "ks", by_town()).await;
        let (mut model, long) = (BTreeMap::new(), |start: &str| start.repeat(256));
        let mut towns = vec!["a".to_owned(), long("m"), "n".to_owned()];
        towns.extend((0..9).map(|it| format!("{}{}", long("m"), it * 4 % 7)));
        towns.extend((0..3).map(|it| format!("{}{}", long("x"), 9 - it)));
        for (number, town) in towns.iter().enumerate() {
            let key = format!("{:02}", number * 7 % towns.len());
            world.put(0, "ks", &key, &in_town(town)).await;
            model.insert(key, in_town(town));
        }
        for (limit, at) in [(0, "linearizable"), (1, "linearizable"), (4, "eventual:all")] {
            let request = v1::QueryRequest { limit, ..query("ks", "", at) };
            assert_eq!(query_all(&world, request).await, expected(&model, ""), "{limit}");
        }
    });
}
