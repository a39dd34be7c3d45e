//! Small requests for large results: each is answered within its byte budget, and states its effect.

use bytes::Bytes;
use quorate_gateway::GatewayError;
use quorate_proto::v1;
use quorate_types::limits::RESPONSE_MAX_BYTES;
use quorate_types::{Effect, Reason};

use crate::cluster::indexes::{build, by_town, query};
use crate::cluster::splits::split;
use crate::cluster::transactions::await_settled;
use crate::cluster::world::{TestCluster, with_cluster};
use crate::requests::{
    Call, Leveled, Retryable, batch, get, history, in_mode, op_get, op_put, scan, strong, txn,
};

const KEYSPACE: &str = "large";
const VALUE_BYTES: usize = 1_000_000;
/// Number of values that fit in one response.
const VALUES_PER_RESPONSE: usize = RESPONSE_MAX_BYTES / VALUE_BYTES;

/// An ordered keyspace with large values at `a` and `z`.
async fn fill(world: &TestCluster, mode: &str) {
    world.create(KEYSPACE, in_mode(mode)).await;
    for key in ["a", "z"] {
        world.put(0, KEYSPACE, key, &key.repeat(VALUE_BYTES)).await;
    }
}

/// `a_count` gets of `a`, followed by `z_count` gets of `z`.
fn gets(a_count: usize, z_count: usize) -> Vec<v1::Operation> {
    [vec![op_get("a"); a_count], vec![op_get("z"); z_count]].concat()
}

fn and_put(mut operations: Vec<v1::Operation>, value: &str) -> Vec<v1::Operation> {
    operations.push(op_put("written", value));
    operations
}

async fn too_large(
    world: &TestCluster,
    node: usize,
    request: impl Call,
    effect: Effect,
) -> v1::Error {
    let error: GatewayError = world.request(node, request).await.map(drop).unwrap_err();
    assert_eq!(error.reason(), Some(Reason::ResponseTooLarge), "{error}");
    assert_eq!((error.effect(), error.retry_after()), (effect, None));
    assert!(error.to_string().contains(&RESPONSE_MAX_BYTES.to_string()));
    error.into()
}

async fn written(world: &TestCluster) -> Option<String> {
    world.value(0, KEYSPACE, "written").await
}

#[test]
fn a_transaction_that_reads_too_much_states_whether_it_wrote() {
    with_cluster(301, |world| async move {
        fill(&world, "strong").await;
        let fitting = world.call(0, txn(KEYSPACE, gets(VALUES_PER_RESPONSE, 0))).await;
        assert!(fitting.results.iter().all(|result| result.found));
        for node in 0..4 {
            let reading = txn(KEYSPACE, gets(100, 0));
            too_large(&world, node, reading, Effect::None).await;
            let writing = txn(KEYSPACE, and_put(gets(100, 0), &node.to_string()));
            let error = too_large(&world, node, writing, Effect::Applied).await;
            let now = world.call(0, get(KEYSPACE, "written")).await;
            let now = now.entry.unwrap();
            assert_eq!(now.value, node.to_string());
            assert_eq!(error.metadata["revision"], now.revision.to_string());
            assert_eq!(error.metadata["succeeded"], "true");
        }
    });
}

#[test]
fn a_retry_is_answered_within_the_budget_and_writes_nothing() {
    with_cluster(302, |world| async move {
        fill(&world, "strong").await;
        let request = txn(KEYSPACE, and_put(gets(0, 100), "first")).with_id(world.request_id(7, 1));
        let first = too_large(&world, 0, request.clone(), Effect::Applied).await;
        world.put(0, KEYSPACE, "written", "second").await;
        assert_eq!(too_large(&world, 1, request.clone(), Effect::Applied).await, first);
        split(&world, KEYSPACE, "y").await;
        assert_eq!(too_large(&world, 2, request, Effect::Applied).await, first);
        assert_eq!(written(&world).await.as_deref(), Some("second"));
    });
}

#[test]
fn a_transaction_across_ranges_has_one_budget() {
    with_cluster(303, |world| async move {
        fill(&world, "strong").await;
        split(&world, KEYSPACE, "m").await;
        // The first range exceeds the budget before the commit decision.
        let early = txn(KEYSPACE, and_put(gets(100, 1), "early"));
        too_large(&world, 0, early, Effect::None).await;
        assert_eq!(written(&world).await, None);
        // Each range's results fit, their sum does not.
        let reads = gets(VALUES_PER_RESPONSE, VALUES_PER_RESPONSE);
        let late = txn(KEYSPACE, and_put(reads, "late"));
        too_large(&world, 1, late, Effect::Applied).await;
        assert_eq!(written(&world).await.as_deref(), Some("late"));
        await_settled(&world).await;
    });
}

#[test]
fn a_batch_returns_the_values_that_fit_and_applies_its_writes() {
    with_cluster(304, |world| async move {
        fill(&world, "mixed").await;
        split(&world, KEYSPACE, "m").await;
        let levels = ["linearizable", "stale", "bounded:5000", "eventual:one"];
        let reads = levels.map(|at| (at, gets(50, 50)));
        let writes = ["linearizable", "eventual:one"].map(|at| (at, and_put(gets(50, 50), at)));
        for (number, (at, operations)) in reads.into_iter().chain(writes).enumerate() {
            let batch = batch(KEYSPACE, operations).at(at);
            let batch = world.call(number % 4, batch).await;
            let (gets, puts) = batch.results.split_at(100);
            assert_eq!(gets.iter().filter(|it| it.found).count(), VALUES_PER_RESPONSE, "{at}");
            for omitted in gets.iter().filter(|it| !it.found) {
                let error = omitted.error.as_ref().unwrap();
                assert_eq!((&*error.reason, &*error.effect), ("RESPONSE_TOO_LARGE", "none"));
            }
            assert!(puts.iter().all(|put| put.error.is_none()));
            if !puts.is_empty() && at == "linearizable" {
                assert_eq!(written(&world).await.as_deref(), Some(at));
            }
        }
    });
}

#[test]
fn an_oversized_history_reports_the_limit_that_fits() {
    with_cluster(305, |world| async move {
        fill(&world, "strong").await;
        for _ in 0..VALUES_PER_RESPONSE {
            world.put(0, KEYSPACE, "a", &"b".repeat(VALUE_BYTES)).await;
        }
        let history = |limit| v1::HistoryRequest { limit, ..history(KEYSPACE, "a") };
        let error = too_large(&world, 0, history(1000), Effect::None).await;
        assert!(error.message.contains(&format!("at most {VALUES_PER_RESPONSE} versions")));
        let fitting = world.call(0, history(VALUES_PER_RESPONSE as u32)).await;
        assert_eq!(fitting.entries.len(), VALUES_PER_RESPONSE);
    });
}

#[test]
fn pages_of_large_values_across_ranges_are_complete() {
    with_cluster(306, |world| async move {
        world.create(KEYSPACE, strong("hash(32)")).await;
        build(&world, KEYSPACE, by_town()).await;
        let value = format!(r#"{{"town":"Ulm","rest":"{}"}}"#, "x".repeat(VALUE_BYTES));
        let keys: Vec<Bytes> = (0..36).map(|it| format!("k{it:02}").into()).collect();
        for key in &keys {
            world.put(0, KEYSPACE, str::from_utf8(key).unwrap(), &value).await;
        }
        let check = |rows: &[v1::KeyValue], wanted: Vec<&Bytes>| {
            assert_eq!(rows.iter().map(|row| &row.key).collect::<Vec<_>>(), wanted);
            assert!(rows.iter().all(|row| row.value == value));
        };
        let scan = |reverse| v1::ScanRequest {
            reverse,
            bytes_max: 2 * VALUE_BYTES as u32,
            ..scan(KEYSPACE, "")
        };
        let page = world.call(0, scan(false)).await;
        check(&page.entries, keys.iter().take(2).collect());
        let page = world.call(1, scan(true)).await;
        check(&page.entries, keys.iter().rev().take(2).collect());
        let by_index = v1::QueryRequest {
            limit: 0,
            bytes_max: 2 * VALUE_BYTES as u32,
            ..query(KEYSPACE, "Ulm", "linearizable")
        };
        let page = world.call(2, by_index).await;
        check(&page.entries, keys.iter().take(2).collect());
    });
}

#[test]
fn an_aggregate_of_large_terms_comes_in_small_pages() {
    with_cluster(307, |world| async move {
        world.create(KEYSPACE, strong("ordered")).await;
        for number in 0..60 {
            let key = format!("{number:02}{}", "k".repeat(4000));
            world.put(0, KEYSPACE, &key, "").await;
        }
        let mut request = v1::AggregateRequest {
            keyspace: KEYSPACE.to_owned(),
            group_by: vec!["key".to_owned()],
            summarize: vec!["key".to_owned(); 31],
            ..v1::AggregateRequest::default()
        };
        let mut keys = 0;
        loop {
            let page = world.call(0, request.clone()).await;
            assert!(prost::Message::encoded_len(&page) < 2 << 20);
            keys += page.groups.iter().map(|group| group.keys).sum::<u64>();
            if page.next_page_token.is_empty() {
                break;
            }
            request.page_token = page.next_page_token;
        }
        assert_eq!(keys, 60);
    });
}

#[test]
fn an_eventual_query_of_large_values_returns_each_key_once() {
    with_cluster(308, |world| async move {
        world.create(KEYSPACE, v1::KeyspaceOptions::default()).await;
        build(&world, KEYSPACE, by_town()).await;
        // The order of the terms is the reverse of that of the keys.
        for number in 0..12 {
            let rest = "x".repeat(VALUE_BYTES);
            let value = format!(r#"{{"town":"t{}","rest":"{rest}"}}"#, 30 - number);
            world.put(0, KEYSPACE, &format!("k{number:02}"), &value).await;
        }
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        let rows =
            crate::cluster::indexes::query_all(&world, query(KEYSPACE, "", "eventual:one")).await;
        let keys: Vec<String> = rows.into_iter().map(|(_, key)| key).collect();
        let wanted: Vec<String> = (0..12).rev().map(|it| format!("k{it:02}")).collect();
        assert_eq!(keys, wanted);
    });
}
