//! The server for the etcd port.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::routing::get;
use futures::FutureExt;
use futures::future::BoxFuture;
use metrics_exporter_prometheus::PrometheusHandle;
use quorate_gateway::Gateway;
use quorate_gateway::access::middleware::AuthMiddleware;
use quorate_gateway::request::errors::GatewayError;
use quorate_gateway::request::handler::{Handler, Services};
use quorate_gateway::server::grpc::{ServeError, watch_health};
use quorate_gateway::server::http::serve_port;
use quorate_gateway::server::port::{EarlyRefusal, HEALTH_CHECK_PATH, HttpVersions, PortService};
use quorate_gateway::server::secure::Listener;
use quorate_gateway::server::unsent::count_unsent;
use quorate_proto::etcd::etcdserverpb::auth_server::AuthServer;
use quorate_proto::etcd::etcdserverpb::cluster_server::ClusterServer;
use quorate_proto::etcd::etcdserverpb::kv_server::KvServer;
use quorate_proto::etcd::etcdserverpb::lease_server::LeaseServer;
use quorate_proto::etcd::etcdserverpb::maintenance_server::MaintenanceServer;
use quorate_proto::etcd::etcdserverpb::watch_server::WatchServer;
use quorate_proto::etcd::v3electionpb::election_server::ElectionServer;
use quorate_proto::etcd::v3lockpb::lock_server::LockServer;
use quorate_types::limits::MESSAGE_MAX_BYTES;
use tonic_health::ServingStatus;
use tonic_health::server::{HealthReporter, health_reporter};

use super::admission::to_etcd_status;
use super::auth::AuthService;
use super::cluster::ClusterService;
use super::election::ElectionService;
use super::json::JsonGateway;
use super::kv::KvService;
use super::leader::require_leader;
use super::lease::LeaseService;
use super::lock::LockService;
use super::maintenance::MaintenanceService;
use super::metrics::{self, Sources};
use super::watch::WatchService;
use super::{EtcdStore, find_keyspace, traffic};

/// Options for the etcd port.
#[derive(Clone, Debug)]
pub struct EtcdOptions {
    /// The name of the keyspace that etcd clients use.
    pub keyspace: String,
    /// The interval between progress notifications on an idle watch that requested them. Raised to
    /// [`PROGRESS_INTERVAL_MIN`] if it is shorter.
    pub progress_interval: Duration,
    /// The node's metrics. Some are also exported under etcd's names.
    pub metrics: PrometheusHandle,
}

/// Default keyspace served to etcd clients.
pub const ETCD_KEYSPACE_DEFAULT: &str = "etcd";
/// The default interval between watch progress notifications. Same as in etcd.
pub const PROGRESS_INTERVAL_DEFAULT: Duration = Duration::from_secs(10 * 60);
/// The minimum interval between watch progress notifications. Same as in etcd.
pub const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Serves etcd clients on a listener, over gRPC and the JSON gateway. Once `stopped` completes, it waits for
/// the calls in flight and returns.
///
/// # Errors
///
/// [`ServeError::Descriptors`].
pub fn serve_etcd(
    gateway: Gateway,
    options: EtcdOptions,
    listener: Listener,
    stopped: BoxFuture<'static, ()>,
) -> BoxFuture<'static, Result<(), ServeError>> {
    Box::pin(serve(gateway, options, listener, stopped))
}

async fn serve(
    gateway: Gateway,
    options: EtcdOptions,
    listener: Listener,
    stopped: BoxFuture<'static, ()>,
) -> Result<(), ServeError> {
    let (reporter, health) = health_reporter();
    tokio::spawn(report_health(gateway.clone(), options.keyspace.clone(), reporter));
    let admission = gateway.admission().clone();
    let store = EtcdStore::new(gateway, options.keyspace, listener.is_secure());
    let services = services(&store, options.progress_interval).add_service(health);
    let auth = AuthMiddleware {
        authorizer: store.gateway.authorizer().clone(),
        etcd_keyspace: store.keyspace.clone(),
        to_status: to_etcd_status,
    };
    let sources = Sources { store: store.clone(), traffic: Arc::default(), node: options.metrics };
    let grpc = auth.clone().wrap(require_leader(store.clone(), services.clone().into_handler()));
    let grpc = traffic::count(sources.traffic.clone(), grpc);
    let json = JsonGateway::new(store, auth, grpc.clone())?;
    let pages = Router::new()
        .route("/metrics", get(metrics::serve_metrics).with_state(sources))
        .fallback(move |request| json.clone().serve(request));
    let pages = Handler::from_service(pages.with_state(()));
    let handler = Handler::new(move |request| {
        let is_grpc = services.contains(request.uri().path());
        if is_grpc { &grpc } else { &pages }.run(request)
    });
    let handler = handler.map_response(count_unsent(&admission));
    let mut service = PortService::grpc("etcd", HttpVersions::Http1And2, handler, is_probe);
    service.early_refusal = EarlyRefusal::new(
        |request| request.uri().path().starts_with("/etcdserverpb.KV/"),
        to_etcd_status(GatewayError::NoCpuTime).into_http(),
    );
    serve_port(service, listener, stopped).await;
    Ok(())
}

/// etcd's gRPC services for a keyspace, to be called in process by an anonymous client.
pub fn in_process_services(gateway: Gateway, keyspace: String) -> Handler {
    let store = EtcdStore::new(gateway, keyspace, false);
    let services = services(&store, PROGRESS_INTERVAL_MIN);
    require_leader(store, services.into_handler())
}

fn services(store: &EtcdStore, progress_interval: Duration) -> Services {
    let kv = KvServer::new(KvService(store.clone()))
        .max_decoding_message_size(MESSAGE_MAX_BYTES)
        .max_encoding_message_size(usize::MAX);
    let watch = WatchServer::new(WatchService {
        store: store.clone(),
        progress_interval: progress_interval.max(PROGRESS_INTERVAL_MIN),
    });
    Services::default()
        .add_service(kv)
        .add_service(watch.max_encoding_message_size(usize::MAX))
        .add_service(LeaseServer::new(LeaseService(store.clone())))
        .add_service(LockServer::new(LockService(store.clone())))
        .add_service(ElectionServer::new(ElectionService(store.clone())))
        .add_service(ClusterServer::new(ClusterService(store.clone())))
        .add_service(MaintenanceServer::new(MaintenanceService::new(store.clone())))
        .add_service(AuthServer::new(AuthService(store.clone())))
}

fn is_probe(path: &str) -> bool {
    matches!(path, HEALTH_CHECK_PATH | "/health" | "/metrics")
        || path.starts_with("/livez")
        || path.starts_with("/readyz")
}

/// Keeps the gRPC health service up to date. As in etcd, it reports only the whole server (the empty service
/// name).
async fn report_health(gateway: Gateway, keyspace: String, reporter: HealthReporter) {
    let is_ready = |gateway: &Gateway| {
        let has_keyspace = find_keyspace(&gateway.node().catalog(), &keyspace).is_ok();
        has_keyspace && gateway.health().ready().is_ok() && gateway.check_clock().is_ok()
    };
    let report = |ready| {
        let reporter = reporter.clone();
        let status = if ready { ServingStatus::Serving } else { ServingStatus::NotServing };
        async move { reporter.set_service_status("", status).await }.boxed()
    };
    watch_health(gateway, is_ready, report).await;
}
