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

use super::plain::send;
use super::servers::{start_cluster, start_node, start_quorate};
use super::streamed::connect;

/// Maximum time to wait for an expected result.
const WITHIN: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(20);
const ROUNDS: usize = 20;

fn put_of(key: &str, bytes: usize) -> PutRequest {
    PutRequest {
        key: Bytes::from(key.to_owned()),
        value: vec![7; bytes].into(),
        ..PutRequest::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_are_limited_and_counted_and_watches_say_how_far_they_are() {
    let (node, http) = start_node(&[
        "--in-flight-max-bytes",
        "1000000",
        "--etcd-watch-progress-notify-interval",
        "200ms",
    ]);
    let endpoint = &node.endpoints[0];
    let mut client = connect(endpoint).await;
    client.put(put_of("first", 10)).await.unwrap();

    let channel = Endpoint::from_shared(endpoint.clone())
        .unwrap()
        .connect()
        .await;
    let mut health = HealthClient::new(channel.unwrap());
    let serves = async {
        loop {
            let checked = health.check(HealthCheckRequest::default()).await.unwrap();
            if checked.into_inner().status() == ServingStatus::Serving {
                return;
            }
            tokio::time::sleep(POLL).await;
        }
    };
    tokio::time::timeout(WITHIN, serves).await.unwrap();

    let request_union = Some(RequestUnion::CreateRequest(WatchCreateRequest {
        key: Bytes::from_static(b"quiet"),
        progress_notify: true,
        ..WatchCreateRequest::default()
    }));
    let (requests, receiver) = tokio::sync::mpsc::unbounded_channel();
    requests.send(WatchRequest { request_union }).unwrap();
    let asked = tokio_stream::wrappers::UnboundedReceiverStream::new(receiver);
    let mut watch = WatchClient::connect(endpoint.clone()).await.unwrap();
    let mut told = watch.watch(asked).await.unwrap().into_inner();
    assert!(told.message().await.unwrap().unwrap().created);
    for _ in 0..2 {
        let progress = tokio::time::timeout(WITHIN, told.message()).await;
        let progress = progress.expect("a progress notification").unwrap().unwrap();
        assert!(progress.events.is_empty() && !progress.canceled);
        assert_eq!(progress.header.unwrap().revision, 2);
    }

    let mut refused = 0;
    // Eventually several puts are in flight at the same time.
    let over = tokio::time::Instant::now() + WITHIN;
    while refused == 0 {
        assert!(tokio::time::Instant::now() < over, "no put was rejected");
        let puts = (0..16).map(|at| {
            let mut client = client.clone();
            async move { client.put(put_of(&format!("large/{at}"), 900_000)).await }
        });
        for put in join_all(puts).await {
            let Err(status) = put else { continue };
            assert_eq!(status.code(), Code::ResourceExhausted);
            assert_eq!(status.message(), "etcdserver: too many requests");
            refused += 1;
        }
    }
    let as_etcd = send(endpoint, "GET /metrics", "").unwrap().text().unwrap();
    let of_puts = r#"grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary""#;
    for line in [
        "etcd_server_has_leader 1\n",
        "etcd_disk_wal_fsync_duration_seconds_bucket{le=",
        "process_resident_memory_bytes ",
        r#"grpc_server_started_total{grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"} 1"#,
        &format!(r#"grpc_server_handled_total{{grpc_code="ResourceExhausted",{of_puts}}} "#),
    ] {
        assert!(as_etcd.contains(&format!("\n{line}")), "{line}: {as_etcd}");
    }
    let metrics = send(&http, "GET /metrics", "").unwrap().text().unwrap();
    let counted = |op: &str, level: &str, code: &str| {
        let labels = format!(r#"op="{op}",level="{level}",code="{code}""#);
        metrics.lines().any(|line| {
            line.starts_with("quorate_gateway_requests_total") && line.contains(&labels)
        })
    };
    assert!(counted("etcd_put", "linearizable", "OK"), "{metrics}");
    assert!(
        counted("etcd_put", "none", "RESOURCE_EXHAUSTED"),
        "{metrics}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_not_served_is_refused_with_words() {
    let (node, _) = start_node(&[]);
    let endpoint = &node.endpoints[0];
    let ours = v1::kv_client::KvClient::connect(endpoint.clone()).await;
    let refused = ours.unwrap().get(v1::GetRequest::default()).await;
    let refused = refused.unwrap_err();
    assert_eq!(refused.code(), Code::Unimplemented);
    assert!(refused.message().contains("--listen"), "{refused}");
    let member = send(endpoint, "POST /v3/cluster/member/add", "{}").unwrap();
    assert_eq!(member.status, 501);
    let says = member.text().unwrap();
    assert!(
        says.contains("MemberAdd") && says.contains("--join"),
        "{says}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_clock_is_wrong_sends_clients_away() {
    let dir = tempfile::tempdir().unwrap();
    let offset = dir.path().join("offset-ms");
    let offset_file = format!("--clock-offset-file={}", offset.display());
    let nodes = start_cluster(&[&[], &[], &[&offset_file]]);
    let mut right = connect(&nodes[0].0.endpoints[0]).await;
    let mut wrong = connect(&nodes[2].0.endpoints[0]).await;
    until(&mut wrong, Code::Ok).await;
    std::fs::write(&offset, "5000").unwrap();
    let says = until(&mut wrong, Code::Unavailable).await;
    assert!(says.contains("clock"), "{says}");
    right.put(put_of("a", 1)).await.unwrap();
    std::fs::write(&offset, "0").unwrap();
    until(&mut wrong, Code::Ok).await;
}

/// A lease that ends right after a keep-alive must not be reported alive at the revision of its end.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_keep_alive_tells_the_revision_from_before_it() {
    let (node, _) = start_node(&[]);
    let mut client = connect(&node.endpoints[0]).await;
    let leases = LeaseClient::connect(node.endpoints[0].clone()).await;
    let mut leases = leases.unwrap();
    let grant = LeaseGrantRequest { ttl: 600, id: 99 };
    leases.lease_grant(grant).await.unwrap();
    let (requests, receiver) = tokio::sync::mpsc::unbounded_channel();
    let asked = tokio_stream::wrappers::UnboundedReceiverStream::new(receiver);
    requests.send(LeaseKeepAliveRequest { id: 99 }).unwrap();
    let kept = leases.lease_keep_alive(asked).await;
    let mut kept = kept.unwrap().into_inner();
    kept.message().await.unwrap().unwrap();
    // Keep-alives are delayed briefly for batching, so a put sent right after one precedes it in the
    // log. On a slow machine the put may complete before the keep-alive arrives, hence the retries.
    for _ in 0..ROUNDS {
        requests.send(LeaseKeepAliveRequest { id: 99 }).unwrap();
        let put = client.put(put_of("a", 1)).await.unwrap().into_inner();
        let kept = kept.message().await.unwrap().unwrap();
        assert_eq!(kept.ttl, 600);
        if kept.header.unwrap().revision < put.header.unwrap().revision {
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
    let request = AlarmRequest {
        action: action.into(),
        member_id: 7,
        alarm: alarm.into(),
    };
    client.alarm(request).await.unwrap().into_inner().alarms
}

/// Retries a put until it returns the `wanted` code, and returns the status message. A node may learn
/// of a state change with a delay.
async fn until(client: &mut KvClient<Channel>, wanted: Code) -> String {
    let trying = async {
        loop {
            let (code, says) = match client.put(put_of("a", 1)).await {
                Ok(_) => (Code::Ok, String::new()),
                Err(status) => (status.code(), status.message().to_owned()),
            };
            if code == wanted {
                return says;
            }
            tokio::time::sleep(POLL).await;
        }
    };
    let tried = tokio::time::timeout(WITHIN, trying).await;
    tried.unwrap_or_else(|_| panic!("no {wanted:?} within {WITHIN:?}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_alarm_that_is_raised_shows_and_stops_writers_until_it_is_ended() {
    use alarm_request::AlarmAction::{Activate, Deactivate, Get};
    let quorate = start_quorate();
    let mut client = connect(&quorate.endpoints[0]).await;
    let mut other = connect(&quorate.endpoints[1]).await;
    let maintenance = MaintenanceClient::connect(quorate.endpoints[0].clone()).await;
    let mut maintenance = maintenance.unwrap();
    let elsewhere = MaintenanceClient::connect(quorate.endpoints[2].clone()).await;
    client.put(put_of("a", 1)).await.unwrap();

    let full = AlarmMember {
        member_id: 7,
        alarm: AlarmType::Nospace.into(),
    };
    let raised = alarm(&mut maintenance, Activate, AlarmType::Nospace).await;
    assert_eq!(raised, [full]);
    let shown = alarm(&mut elsewhere.unwrap(), Get, AlarmType::None).await;
    assert_eq!(shown, [full]);
    let status = maintenance.status(StatusRequest::default()).await.unwrap();
    assert_eq!(status.into_inner().errors, ["memberID:7 alarm:NOSPACE"]);
    let health = send(&quorate.endpoints[0], "GET /health", "").unwrap();
    assert_eq!(health.status, 503);
    assert!(health.text().unwrap().contains("ALARM NOSPACE"));

    // Takes effect immediately on the node that raised it.
    let refused = client.put(put_of("a", 1)).await.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted);
    let full = "etcdserver: mvcc: database space exceeded";
    assert_eq!(refused.message(), full);
    assert_eq!(until(&mut other, Code::ResourceExhausted).await, full);
    let read = RangeRequest {
        key: Bytes::from_static(b"a"),
        ..RangeRequest::default()
    };
    assert_eq!(client.range(read).await.unwrap().into_inner().count, 1);
    let delete = DeleteRangeRequest {
        key: Bytes::from_static(b"a"),
        ..DeleteRangeRequest::default()
    };
    client.delete_range(delete).await.unwrap();

    alarm(&mut maintenance, Deactivate, AlarmType::Nospace).await;
    client.put(put_of("a", 1)).await.unwrap();
    until(&mut other, Code::Ok).await;
    assert_eq!(alarm(&mut maintenance, Get, AlarmType::None).await, []);
}
