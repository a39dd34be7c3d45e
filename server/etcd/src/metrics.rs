//! `/metrics` on the etcd port: this node's metrics under etcd's names, for existing dashboards and alerts.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use metrics_exporter_prometheus::PrometheusHandle;
use quorate_cluster::access::view::Requirement;
use quorate_gateway::access::Principal;
use quorate_gateway::metrics::METRICS_CONTENT_TYPE;
use quorate_proto::Rpc;
use tonic::Code;

use super::EtcdStore;
use super::maintenance::ETCD_VERSION;
use super::traffic::Traffic;

/// Quorate metrics that have an etcd equivalent, and their etcd names.
const RENAMED: [(&str, &str); 7] = [
    ("quorate_log_fsync_seconds", "etcd_disk_wal_fsync_duration_seconds"),
    ("quorate_log_bytes_total", "etcd_disk_wal_write_bytes_total"),
    ("quorate_peer_received_bytes_total", "etcd_network_peer_received_bytes_total"),
    ("quorate_peer_sent_bytes_total", "etcd_network_peer_sent_bytes_total"),
    ("quorate_resident_memory_bytes", "process_resident_memory_bytes"),
    ("quorate_watches", "etcd_debugging_mvcc_watcher_total"),
    ("quorate_watch_events_total", "etcd_debugging_mvcc_events_total"),
];
/// The calls that count as Raft proposals.
const WRITES: [Rpc; 6] = [
    Rpc::EtcdKVPut,
    Rpc::EtcdKVDeleteRange,
    Rpc::EtcdKVTxn,
    Rpc::EtcdKVCompact,
    Rpc::EtcdLeaseLeaseGrant,
    Rpc::EtcdLeaseLeaseRevoke,
];

/// The data sources of the metrics page.
#[derive(Clone)]
pub(super) struct Sources {
    pub(super) store: EtcdStore,
    pub(super) traffic: Arc<Traffic>,
    pub(super) node: PrometheusHandle,
}

/// Serves the metrics page. It needs the same permission as the node's own `/metrics`.
pub(super) async fn serve_metrics(State(sources): State<Sources>, request: Request) -> Response {
    let gateway = &sources.store.gateway;
    let mut principal = Principal::from_connection(request.extensions().get(), request.headers());
    let audit = gateway.authorizer().audit_call(&mut principal, "GET /metrics");
    principal.record_permission(Requirement::User);
    if let Err(error) = gateway.authorizer().authorize_one(&principal, &Requirement::User) {
        audit.finish(error.code());
        return (StatusCode::UNAUTHORIZED, format!("{error}\n")).into_response();
    }
    let text = range_metrics(&sources.store).await
        + &call_metrics(&sources.traffic)
        + &rename_metrics(&sources.node.render());
    audit.finish(Code::Ok);
    ([(CONTENT_TYPE, METRICS_CONTENT_TYPE)], text).into_response()
}

fn metric_header(name: &str, help: &str) -> String {
    let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
    format!("# HELP {name} {help}\n# TYPE {name} {kind}\n")
}

fn format_metric((name, value, help): (&str, u64, &str)) -> String {
    format!("{}{name} {value}\n", metric_header(name, help))
}

/// Renders the metrics of the etcd keyspace's single range.
async fn range_metrics(store: &EtcdStore) -> String {
    let node = store.gateway.node();
    let has_leader = store.has_leader().unwrap_or(false);
    let report = node.local_report(false, &store.keyspace).await;
    let bytes = report.node.map_or(0, |node| node.engine_bytes);
    let local = report.replicas.into_iter().find_map(|one| one.replica).unwrap_or_default();
    let version = metric_header("etcd_server_version", "The etcd API version that is implemented.");
    let numbers = [
        (
            "etcd_server_has_leader",
            has_leader.into(),
            "1 if a leader with a majority is reachable.",
        ),
        ("etcd_server_is_leader", (local.role == "leader").into(), "1 if this node is the leader."),
        (
            "etcd_server_leader_changes_seen_total",
            local.term,
            "Number of elections, as counted by the Raft term.",
        ),
        (
            "etcd_server_proposals_committed_total",
            local.committed,
            "Log entries that this node knows to be committed.",
        ),
        ("etcd_server_proposals_applied_total", local.applied, "Log entries applied on this node."),
        (
            "etcd_mvcc_db_total_size_in_bytes",
            bytes,
            "Size of the node's engine in bytes, including all keyspaces.",
        ),
        (
            "etcd_mvcc_db_total_size_in_use_in_bytes",
            node.engine().used_bytes().min(bytes),
            "The part of that size that holds data and history.",
        ),
    ];
    format!(
        "{version}etcd_server_version{{server_version=\"{ETCD_VERSION}\"}} 1\n{}",
        numbers.map(format_metric).concat()
    )
}

fn call_metrics(traffic: &Traffic) -> String {
    let mut started = metric_header("grpc_server_started_total", "RPCs started on this node.");
    let mut handled =
        metric_header("grpc_server_handled_total", "RPCs completed on this node, by status code.");
    let (mut pending, mut failed) = (0, 0);
    let all = traffic.calls.lock().clone();
    for (rpc, mut calls) in
        all.into_iter().filter_map(|(path, calls)| Some((Rpc::of_path(path)?, calls)))
    {
        let labels = labels_of(rpc);
        started += &format!("grpc_server_started_total{{{labels}}} {}\n", calls.started);
        // Dashboards compute open streams as started minus handled, so both series must exist.
        calls.finished.entry(Code::Ok.into()).or_default();
        for (code, count) in &calls.finished {
            let code = go_code_name(Code::from(*code));
            handled +=
                &format!("grpc_server_handled_total{{grpc_code=\"{code}\",{labels}}} {count}\n");
        }
        if WRITES.contains(&rpc) {
            pending += calls.started - calls.finished.values().sum::<u64>();
            let codes = [Code::Unavailable, Code::DeadlineExceeded].map(i32::from);
            failed += codes.iter().filter_map(|code| calls.finished.get(code)).sum::<u64>();
        }
    }
    let [received, sent] =
        [&traffic.received_bytes, &traffic.sent_bytes].map(|bytes| bytes.load(Ordering::Relaxed));
    let numbers = [
        ("etcd_server_proposals_pending", pending, "Writes in flight."),
        (
            "etcd_server_proposals_failed_total",
            failed,
            "Writes that failed to reach a majority in time.",
        ),
        (
            "etcd_network_client_grpc_received_bytes_total",
            received,
            "Bytes received from gRPC clients.",
        ),
        ("etcd_network_client_grpc_sent_bytes_total", sent, "Bytes sent to gRPC clients."),
    ];
    started + &handled + &numbers.map(format_metric).concat()
}

fn labels_of(rpc: Rpc) -> String {
    let (service, method) = rpc.path()[1..].split_once('/').unwrap_or_default();
    let kind = match rpc {
        Rpc::EtcdWatchWatch | Rpc::EtcdLeaseLeaseKeepAlive => "bidi_stream",
        _ if rpc.answers_with_stream() => "server_stream",
        _ => "unary",
    };
    format!("grpc_method=\"{method}\",grpc_service=\"{service}\",grpc_type=\"{kind}\"")
}

fn go_code_name(code: Code) -> String {
    match code {
        Code::Ok => "OK".to_owned(),
        Code::Cancelled => "Canceled".to_owned(),
        _ => format!("{code:?}"),
    }
}

fn rename_metrics(native: &str) -> String {
    let lines = native.lines().filter_map(|line| {
        let named = line.trim_start_matches("# HELP ").trim_start_matches("# TYPE ");
        let (native_name, etcd_name) =
            RENAMED.iter().find(|(native_name, _)| named.starts_with(native_name))?;
        Some(line.replacen(native_name, etcd_name, 1) + "\n")
    });
    lines.collect()
}
