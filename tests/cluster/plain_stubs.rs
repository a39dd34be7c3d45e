//! Generated stubs with default settings: message sizes, empty fields, fields without effect, and traces.

use bytes::Bytes;
use quorate_proto::v1::{self, kv_client::KvClient, watch_client::WatchClient};
use tonic::transport::Channel;

use crate::harness::{Cluster, READY_TIMEOUT, wait_until};
use crate::http::fetch;

async fn channel(cluster: &Cluster) -> Channel {
    let endpoint = Channel::from_shared(format!("http://{}", cluster.endpoints()[0]));
    endpoint.unwrap().connect().await.unwrap()
}

fn at(rung: v1::Rung) -> v1::Consistency {
    v1::Consistency { rungs: vec![rung], ..Default::default() }
}

fn put() -> v1::PutRequest {
    v1::PutRequest { key: "k".into(), ..Default::default() }
}

/// Reads all pages of a call, and returns their rows.
macro_rules! all_pages {
    ($kv:ident.$call:ident($request:expr).$rows:ident) => {{
        let (mut request, mut rows) = ($request, Vec::new());
        loop {
            let page = $kv.$call(request.clone()).await.unwrap().into_inner();
            rows.extend(page.$rows);
            if page.next_page_token.is_empty() {
                break rows;
            }
            request.page_token = page.next_page_token;
        }
    }};
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn default_pages_fit_in_a_default_message() {
    let cluster = Cluster::start(1).await;
    let (client, mut kv) = (cluster.client(), KvClient::new(channel(&cluster).await));
    cluster.expect(0, "index create by_n --on $.n").await;
    let value = Bytes::from(format!(r#"{{"n":1,"rest":"{}"}}"#, "x".repeat(1_000_000)));
    let keys = ["k1", "k2", "k3", "k4", "k5"];
    for key in keys.into_iter().chain(["k1"; 4]) {
        client.put(key, value.clone()).await.unwrap();
    }
    let keys_of = |rows: Vec<v1::KeyValue>| Vec::from_iter(rows.into_iter().map(|row| row.key));
    let scan = v1::ScanRequest { prefix: "k".into(), ..Default::default() };
    assert_eq!(keys_of(all_pages!(kv.scan(scan).entries)), keys);
    let query = v1::QueryRequest { index: "by_n".to_owned(), ..Default::default() };
    assert_eq!(keys_of(all_pages!(kv.query(query).entries)), keys);
    for limit in [0, 2] {
        let history = v1::HistoryRequest { key: "k1".into(), limit, ..Default::default() };
        assert_eq!(all_pages!(kv.history(history).entries).len(), 5);
    }

    cluster.expect(0, "keyspace create wide --partitioning hash(8)").await;
    let wide = client.keyspace("wide").unwrap();
    for number in 0..40 {
        wide.put(format!("{number:04000}"), "").await.unwrap();
    }
    let aggregate = v1::AggregateRequest {
        keyspace: "wide".to_owned(),
        group_by: vec!["key".to_owned()],
        summarize: vec!["key".to_owned(); 31],
        ..Default::default()
    };
    assert_eq!(all_pages!(kv.aggregate(aggregate).groups).len(), 40);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_field_takes_effect_or_is_reported() {
    let cluster = Cluster::start(1).await;
    cluster.expect(0, "keyspace create loose --mode eventual").await;
    let mut kv = KvClient::new(channel(&cluster).await);
    let mut receipt_of = async |keyspace: &str, consistency: Option<v1::Consistency>| {
        let request = v1::PutRequest { keyspace: keyspace.to_owned(), consistency, ..put() };
        kv.put(request).await.unwrap().into_inner().receipt.unwrap()
    };
    let first = receipt_of("", None).await;
    assert!(!first.session_token.is_empty() && first.ignored.is_empty(), "{first:?}");
    assert!(cluster.client().get("k").await.unwrap().receipt.session_token.is_empty());

    let counted = v1::Rung { copies_count: 1, ..Default::default() };
    let eventual = v1::Rung { level: v1::Level::Eventual.into(), ..counted };
    for (keyspace, rung) in [("", eventual), ("loose", counted)] {
        let receipt = receipt_of(keyspace, Some(at(rung))).await;
        assert_eq!(receipt.level.unwrap().copies(), v1::Copies::Count);
        assert!(receipt.ignored.is_empty(), "{receipt:?}");
    }
    for (field, rung) in [
        ("copies_count", counted),
        ("copies_count", v1::Rung { copies: v1::Copies::All.into(), ..eventual }),
        ("staleness_max_ms", v1::Rung { staleness_max_ms: 5, ..eventual }),
        ("ack", v1::Rung { ack: 9, ..eventual }),
    ] {
        let ignored = receipt_of("", Some(at(rung))).await.ignored.concat();
        assert!(
            ignored.starts_with(&format!("consistency.rungs[0].{field}:")),
            "{field}: {ignored}"
        );
    }

    let change = Some(v1::Change { change: Some(v1::change::Change::Delete(false)) });
    let refused = kv.update(v1::UpdateRequest { change, ..Default::default() }).await.unwrap_err();
    assert!(refused.message().contains("must be true"), "{refused}");
    WatchClient::new(channel(&cluster).await).watch(v1::WatchRequest::default()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_requests_are_logged_with_their_trace_at_a_limited_rate() {
    let mut cluster = Cluster::start_with(3, &["--slow-request-threshold=200ms".to_owned()]).await;
    // A restart resets the rate limit.
    cluster.node(1).kill();
    let path = cluster.dir().join("slow.log");
    cluster.node(1).log_to(&path);
    cluster.restart(&[1]).await;
    let kv = KvClient::new(channel(&cluster).await);
    let stale = v1::Rung { level: v1::Level::Stale.into(), ..Default::default() };
    for id in [2, 3] {
        cluster.node(id).kill();
    }
    let trace = |id: u32| format!("00-{id:032}-00f067aa0ba902b7-01");
    let lines = |text: &str| {
        let log = std::fs::read_to_string(&path).unwrap();
        Vec::from_iter(log.lines().filter(|line| line.contains(text)).map(str::to_owned))
    };

    let (http, header) = (cluster.node(1).http, format!("traceparent: {}", trace(1)));
    fetch(http, "GET /v1/kv/k?timeout=500ms", &[&header]).await;
    wait_until("the line of a failure", READY_TIMEOUT, async || lines(&trace(1)).len() == 1).await;
    assert!(lines(&trace(1))[0].contains("range="), "{:?}", lines(&trace(1)));

    let mut ladder = at(v1::Rung { budget_ms: 400, ..Default::default() });
    ladder.rungs.push(stale);
    let get = async || {
        let mut call = tonic::Request::new(v1::GetRequest {
            key: "k".into(),
            consistency: Some(ladder.clone()),
            ..Default::default()
        });
        call.metadata_mut().insert("traceparent", trace(2).parse().unwrap());
        kv.clone().get(call).await.unwrap();
    };
    futures::future::join_all((0..40).map(|_| get())).await;
    wait_until("the line of a success", READY_TIMEOUT, async || !lines(&trace(2)).is_empty()).await;
    let logged = lines(&trace(2));
    assert!(logged.len() < 20, "{logged:?}");
    for part in ["level=\"stale\"", "rung=1", "range=", "route=", "consensus_us="] {
        assert!(logged[0].contains(part), "{part}: {logged:?}");
    }
}
