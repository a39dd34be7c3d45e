//! Passes the errors of gRPC calls to the table: those of a node's own services, and those of etcd's API.

use std::sync::Arc;

use axum::body::Body;
use http_body_util::BodyExt;
use prost::Message;
use quorate_gateway::request::handler::Handler;
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_types::Reason;
use tokio::time::Instant;
use tonic::codegen::http;
use tonic::{Code, Status};
use tonic_types::StatusExt;

use crate::world::World;

/// The length of the flag and the size that precede a gRPC message.
const FRAME_HEADER_BYTES: usize = 5;
/// etcd's errors have no reason, but fixed messages.
const ETCD_REASONS: [(&str, Reason); 6] = [
    ("etcdserver: request timed out", Reason::TimedOut),
    ("etcdserver: no leader", Reason::NoLeader),
    ("etcdserver: server stopped", Reason::NodeStopping),
    ("etcdserver: too many requests", Reason::Overloaded),
    ("etcdserver: mvcc: database space exceeded", Reason::DiskFull),
    ("etcdserver: corrupt cluster", Reason::DataLoss),
];

/// A watch depends on the same ranges and the same history as a scan of its keyspace.
fn scan_of(keyspace: String) -> Request {
    Request::Scan(v1::ScanRequest { keyspace, ..v1::ScanRequest::default() })
}

/// `None` for an operator's request.
fn decode(path: &str, frame: &[u8]) -> Option<Request> {
    let message = frame.get(FRAME_HEADER_BYTES..)?;
    if path == "/quorate.v1.Watch/Watch" {
        return v1::WatchRequest::decode(message).ok().map(|it| scan_of(it.keyspace));
    }
    macro_rules! decode {
        ($($method:literal => $variant:ident,)*) => {
            match path.strip_prefix("/quorate.v1.")? {
                $($method => Message::decode(message).ok().map(Request::$variant),)*
                _ => None,
            }
        };
    }
    decode! {
        "Kv/Get" => Get, "Kv/Put" => Put, "Kv/Delete" => Delete, "Kv/Scan" => Scan, "Kv/Query" => Query,
        "Kv/Batch" => Batch, "Kv/CompareAndSet" => CompareAndSet, "Kv/Txn" => Txn, "Kv/Update" => Update,
        "Kv/AwaitConverged" => AwaitConverged, "Lease/Grant" => LeaseGrant, "Lease/Revoke" => LeaseRevoke,
        "Lease/Renew" => LeaseKeepAlive,
    }
}

impl World {
    /// Like [`World::check_error`], for a gRPC status.
    pub(crate) fn check_status(
        &self,
        node: usize,
        started: Instant,
        request: Option<&Request>,
        status: &Status,
    ) {
        let mut error = v1::Error { message: status.message().to_owned(), ..v1::Error::default() };
        if let Some(info) = status.get_details_error_info() {
            (error.reason, error.metadata) = (info.reason, info.metadata.into_iter().collect());
        } else if let Some((_, reason)) =
            ETCD_REASONS.iter().find(|it| error.message.starts_with(it.0))
        {
            error.reason = reason.to_string();
        }
        self.check_error(node, started, request, &error);
    }

    /// Like [`World::check_status`], for the error that refuses or ends a watch.
    pub(crate) fn check_watch(
        &self,
        node: usize,
        opened: Instant,
        keyspace: String,
        status: &Status,
    ) {
        self.check_status(node, opened, Some(&scan_of(keyspace)), status);
    }

    /// Wraps the gRPC services of a node, to check the errors of their calls, also those that end a stream.
    pub(crate) fn check_services(self: &Arc<Self>, node: usize, services: Handler) -> Handler {
        let world = Arc::downgrade(self);
        Handler::new(move |call| {
            let (world, services) = (world.clone(), services.clone());
            Box::pin(async move {
                let ((head, body), started) = (call.into_parts(), Instant::now());
                let frame = body.collect().await.map(|it| it.to_bytes()).unwrap_or_default();
                let request = decode(head.uri.path(), &frame);
                if let Some((world, request)) = world.upgrade().zip(request.as_ref()) {
                    world.record_arrival(request);
                }
                let response = services.run(http::Request::from_parts(head, frame.into())).await;
                let check = move |headers: &http::HeaderMap| {
                    let failure =
                        Status::from_header_map(headers).filter(|it| it.code() != Code::Ok);
                    if let Some((world, status)) = world.upgrade().zip(failure) {
                        world.check_status(node, started, request.as_ref(), &status);
                    }
                };
                check(response.headers());
                response.map(|body| {
                    Body::new(body.map_frame(move |frame| {
                        frame.trailers_ref().into_iter().for_each(&check);
                        frame
                    }))
                })
            })
        })
    }
}
