//! Tests admission control, error messages, health, metrics and watch progress of the etcd API.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use quorate_proto::etcd::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcd::etcdserverpb::watch_client::WatchClient;
use quorate_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcd::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, DeleteRangeRequest, LeaseGrantRequest,
    LeaseKeepAliveRequest, PutRequest, RangeRequest, StatusRequest, WatchCreateRequest,
    WatchRequest, alarm_request,
};
use quorate_proto::v1;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use super::servers::{connect, start_cluster, start_quorate};
use crate::harness::retry;
use crate::http::{expect, fetch, post};

/// Maximum time to wait for an expected result.
const TIMEOUT: Duration = Duration::from_secs(20);
const ROUNDS: usize = 20;

fn put_request(key: &str, bytes: usize) -> PutRequest {
    PutRequest {
        key: Bytes::from(key.to_owned()),
        value: vec![7; bytes].into(),
        ..PutRequest::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_are_limited_and_counted_and_watches_report_progress() {
    let options = ["--in-flight-max-bytes=1000000", "--etcd-watch-progress-notify-interval=200ms"];
    let (mut cluster, etcd) = start_cluster(&[&options]).await;
    let (endpoint, http) = (&etcd[0], cluster.node(1).http);
    let mut client = connect(endpoint).await;
    client.put(put_request("first", 10)).await.unwrap();

    let channel = Endpoint::from_shared(endpoint.clone()).unwrap().connect().await;
    let mut health = HealthClient::new(channel.unwrap());
    retry("the node to serve", TIMEOUT, async || {
        let checked = health.check(HealthCheckRequest::default()).await.unwrap();
        let status = checked.into_inner().status();
        (status == ServingStatus::Serving).then_some(()).ok_or(status)
    })
    .await;

    let request_union = Some(RequestUnion::CreateRequest(WatchCreateRequest {
        key: Bytes::from_static(b"quiet"),
        progress_notify: true,
        ..WatchCreateRequest::default()
    }));
    let (requests, receiver) = tokio::sync::mpsc::unbounded_channel();
    requests.send(WatchRequest { request_union }).unwrap();
    let request_stream = tokio_stream::wrappers::UnboundedReceiverStream::new(receiver);
    let mut watch = WatchClient::connect(endpoint.clone()).await.unwrap();
    let mut responses = watch.watch(request_stream).await.unwrap().into_inner();
    assert!(responses.message().await.unwrap().unwrap().created);
    for _ in 0..2 {
        let progress = tokio::time::timeout(TIMEOUT, responses.message()).await;
        let progress = progress.expect("a progress notification").unwrap().unwrap();
        assert!(progress.events.is_empty() && !progress.canceled);
        assert_eq!(progress.header.unwrap().revision, 2);
    }

    let mut refused = 0;
    // Eventually several puts are in flight at the same time.
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    while refused == 0 {
        assert!(tokio::time::Instant::now() < deadline, "no put was rejected");
        let puts = (0..16).map(|index| {
            let mut client = client.clone();
            async move { client.put(put_request(&format!("large/{index}"), 900_000)).await }
        });
        for put in join_all(puts).await {
            let Err(status) = put else { continue };
            assert_eq!(status.code(), Code::ResourceExhausted);
            assert_eq!(status.message(), "etcdserver: too many requests");
            refused += 1;
        }
    }
    let etcd_metrics = fetch(endpoint, "GET /metrics", &[]).await.text();
    let put_labels = r#"grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary""#;
    for line in [
        "etcd_server_has_leader 1\n",
        "etcd_disk_wal_fsync_duration_seconds_bucket{le=",
        "process_resident_memory_bytes ",
        r#"grpc_server_started_total{grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"} 1"#,
        &format!(r#"grpc_server_handled_total{{grpc_code="ResourceExhausted",{put_labels}}} "#),
    ] {
        assert!(etcd_metrics.contains(&format!("\n{line}")), "{line}: {etcd_metrics}");
    }
    let metrics = fetch(http, "GET /metrics", &[]).await.text();
    let is_counted = |op: &str, level: &str, code: &str| {
        let labels = format!(r#"op="{op}",level="{level}",code="{code}""#);
        metrics.lines().any(|line| {
            line.starts_with("quorate_gateway_requests_total") && line.contains(&labels)
        })
    };
    assert!(is_counted("etcd_put", "linearizable", "OK"), "{metrics}");
    assert!(is_counted("etcd_put", "none", "RESOURCE_EXHAUSTED"), "{metrics}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsupported_calls_fail_with_an_explanation() {
    let (_cluster, etcd) = start_cluster(&[&[]]).await;
    let endpoint = &etcd[0];
    let native = v1::kv_client::KvClient::connect(endpoint.clone()).await;
    let refused = native.unwrap().get(v1::GetRequest::default()).await;
    let refused = refused.unwrap_err();
    assert_eq!(refused.code(), Code::Unimplemented);
    assert!(refused.message().contains("--listen"), "{refused}");
    let member = post(endpoint, "/v3/cluster/member/add", "{}").await;
    let message = member.expect(501).text();
    assert!(message.contains("MemberAdd") && message.contains("--join"), "{message}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_wrong_clock_rejects_requests() {
    let dir = tempfile::tempdir().unwrap();
    let offset = dir.path().join("offset-ms");
    let offset_file = format!("--clock-offset-file={}", offset.display());
    let (_cluster, etcd) = start_cluster(&[&[], &[], &[&offset_file]]).await;
    let mut healthy = connect(&etcd[0]).await;
    let mut skewed = connect(&etcd[2]).await;
    put_until(&mut skewed, Code::Ok).await;
    std::fs::write(&offset, "5000").unwrap();
    let message = put_until(&mut skewed, Code::Unavailable).await;
    assert!(message.contains("clock"), "{message}");
    healthy.put(put_request("a", 1)).await.unwrap();
    std::fs::write(&offset, "0").unwrap();
    put_until(&mut skewed, Code::Ok).await;
}

/// A lease that ends right after a keep-alive must not be reported alive at the revision of its end.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_keep_alive_reports_the_preceding_revision() {
    let (_cluster, etcd) = start_cluster(&[&[]]).await;
    let mut client = connect(&etcd[0]).await;
    let leases = LeaseClient::connect(etcd[0].clone()).await;
    let mut leases = leases.unwrap();
    let grant = LeaseGrantRequest { ttl: 600, id: 99 };
    leases.lease_grant(grant).await.unwrap();
    let (requests, receiver) = tokio::sync::mpsc::unbounded_channel();
    let request_stream = tokio_stream::wrappers::UnboundedReceiverStream::new(receiver);
    requests.send(LeaseKeepAliveRequest { id: 99 }).unwrap();
    let keep_alive = leases.lease_keep_alive(request_stream).await;
    let mut keep_alive = keep_alive.unwrap().into_inner();
    keep_alive.message().await.unwrap().unwrap();
    // Keep-alives are delayed briefly for batching, so a put sent right after one precedes it in the
    // log. On a slow machine the put may complete before the keep-alive arrives, hence the retries.
    for _ in 0..ROUNDS {
        requests.send(LeaseKeepAliveRequest { id: 99 }).unwrap();
        let put = client.put(put_request("a", 1)).await.unwrap().into_inner();
        let keep_alive = keep_alive.message().await.unwrap().unwrap();
        assert_eq!(keep_alive.ttl, 600);
        if keep_alive.header.unwrap().revision < put.header.unwrap().revision {
            return;
        }
    }
    panic!("none of {ROUNDS} keep-alives reported a revision before the put");
}

async fn alarm(
    client: &mut MaintenanceClient<Channel>,
    action: alarm_request::AlarmAction,
    alarm: AlarmType,
) -> Vec<AlarmMember> {
    let request = AlarmRequest { action: action.into(), member_id: 7, alarm: alarm.into() };
    client.alarm(request).await.unwrap().into_inner().alarms
}

/// Retries a put until it returns the `expected` code, and returns the status message. A node may learn
/// of a state change with a delay.
async fn put_until(client: &mut KvClient<Channel>, expected: Code) -> String {
    retry(&format!("{expected:?}"), TIMEOUT, async || {
        let status = client.put(put_request("a", 1)).await.err();
        let status = status.unwrap_or_else(|| tonic::Status::ok(""));
        let message = status.message().to_owned();
        (status.code() == expected).then_some(message).ok_or(status)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_alarm_is_reported_and_blocks_writes_until_deactivated() {
    use alarm_request::AlarmAction::{Activate, Deactivate, Get};
    let quorate = start_quorate(3).await;
    let mut client = connect(&quorate.etcd[0]).await;
    let mut other = connect(&quorate.etcd[1]).await;
    let maintenance = MaintenanceClient::connect(quorate.etcd[0].clone()).await;
    let mut maintenance = maintenance.unwrap();
    let elsewhere = MaintenanceClient::connect(quorate.etcd[2].clone()).await;
    client.put(put_request("a", 1)).await.unwrap();

    let full = AlarmMember { member_id: 7, alarm: AlarmType::Nospace.into() };
    let raised = alarm(&mut maintenance, Activate, AlarmType::Nospace).await;
    assert_eq!(raised, [full]);
    let shown = alarm(&mut elsewhere.unwrap(), Get, AlarmType::None).await;
    assert_eq!(shown, [full]);
    let status = maintenance.status(StatusRequest::default()).await.unwrap();
    assert_eq!(status.into_inner().errors, ["memberID:7 alarm:NOSPACE"]);
    let health = expect(503, &quorate.etcd[0], "GET /health", &[]).await;
    assert!(health.text().contains("ALARM NOSPACE"));

    // Takes effect immediately on the node that raised it.
    let refused = client.put(put_request("a", 1)).await.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted);
    let full = "etcdserver: mvcc: database space exceeded";
    assert_eq!(refused.message(), full);
    assert_eq!(put_until(&mut other, Code::ResourceExhausted).await, full);
    let read = RangeRequest { key: Bytes::from_static(b"a"), ..RangeRequest::default() };
    assert_eq!(client.range(read).await.unwrap().into_inner().count, 1);
    let delete =
        DeleteRangeRequest { key: Bytes::from_static(b"a"), ..DeleteRangeRequest::default() };
    client.delete_range(delete).await.unwrap();

    alarm(&mut maintenance, Deactivate, AlarmType::Nospace).await;
    client.put(put_request("a", 1)).await.unwrap();
    put_until(&mut other, Code::Ok).await;
    assert_eq!(alarm(&mut maintenance, Get, AlarmType::None).await, []);
}
