//! Assembles the handler of the gRPC port: Quorate's services, health and reflection.

use futures::FutureExt;
use quorate_gateway::access::middleware::AuthMiddleware;
use quorate_gateway::request::handler::{Handler, Services};
use quorate_gateway::server::grpc::{data_services, watch_health};
use quorate_gateway::server::unsent::count_unsent;
use quorate_gateway::{Gateway, KvService, LeaseService, ServeError, WatchService};
use quorate_proto::FILE_DESCRIPTOR_SET;
use quorate_proto::v1::admin_server::AdminServer;
use quorate_proto::v1::backup_server::BackupServer;
use quorate_proto::v1::kv_server::KvServer;
use quorate_proto::v1::lease_server::LeaseServer;
use quorate_proto::v1::watch_server::WatchServer;
use quorate_types::limits::MESSAGE_MAX_BYTES;
use tonic::Status;
use tonic_health::server::{HealthReporter, health_reporter};

use crate::admin::service::AdminService;
use crate::backup::BackupService;

/// All services of a gateway: `Kv`, `Admin`, `Lease`, `Watch`, `Access`, `Backup`, health, and reflection (v1
/// and v1alpha). The caller may add others.
///
/// # Errors
///
/// [`ServeError::Reflection`].
pub fn grpc_handler(gateway: &Gateway) -> Result<Handler, ServeError> {
    let (reporter, health) = health_reporter();
    tokio::spawn(report_health(gateway.clone(), reporter));
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
    };
    let failed = |error| ServeError::Reflection(Box::new(error));
    let services = native_services(gateway)
        .add_service(health)
        .add_service(reflection().build_v1().map_err(failed)?)
        .add_service(reflection().build_v1alpha().map_err(failed)?);
    let handler = auth_layer(gateway).wrap(services.into_handler());
    Ok(handler.map_response(count_unsent(gateway.admission())))
}

/// Quorate's own services with the auth middleware, for in-process callers that act on behalf of a user.
pub(crate) fn guarded_services(gateway: &Gateway) -> Handler {
    auth_layer(gateway).wrap(native_services(gateway).into_handler())
}

/// Quorate's own services without the auth middleware. A call must carry its `Principal`.
pub(crate) fn native_services(gateway: &Gateway) -> Services {
    let admin = AdminServer::new(AdminService::new(gateway.clone()))
        .max_decoding_message_size(MESSAGE_MAX_BYTES)
        .max_encoding_message_size(MESSAGE_MAX_BYTES);
    let backup = BackupServer::new(BackupService(gateway.clone()))
        .max_decoding_message_size(MESSAGE_MAX_BYTES)
        .max_encoding_message_size(MESSAGE_MAX_BYTES);
    data_services(gateway).add_service(backup).add_service(admin)
}

pub(crate) fn auth_layer(gateway: &Gateway) -> AuthMiddleware {
    AuthMiddleware {
        authorizer: gateway.authorizer().clone(),
        etcd_keyspace: "".into(),
        to_status: Status::from,
    }
}

/// Keeps the health service up to date, until the node stops.
async fn report_health(gateway: Gateway, reporter: HealthReporter) {
    let is_ready = |gateway: &Gateway| gateway.health().ready().is_ok();
    let tell = |ready| {
        let reporter = reporter.clone();
        async move { set_health(&reporter, ready).await }.boxed()
    };
    watch_health(gateway, is_ready, tell).await;
}

async fn set_health(reporter: &HealthReporter, ready: bool) {
    use tonic_health::ServingStatus;
    let status = if ready { ServingStatus::Serving } else { ServingStatus::NotServing };
    reporter.set_service_status("", status).await;
    if ready {
        reporter.set_serving::<KvServer<KvService>>().await;
        reporter.set_serving::<AdminServer<AdminService>>().await;
        reporter.set_serving::<WatchServer<WatchService>>().await;
        reporter.set_serving::<LeaseServer<LeaseService>>().await;
    } else {
        reporter.set_not_serving::<KvServer<KvService>>().await;
        reporter.set_not_serving::<AdminServer<AdminService>>().await;
        reporter.set_not_serving::<WatchServer<WatchService>>().await;
        reporter.set_not_serving::<LeaseServer<LeaseService>>().await;
    }
}
