//! A node's entry points: the gRPC services, their connections, request pipelines, and requests that
//! other gateways forward. They pass requests to [`crate::gateway::Gateway`] and implement no operation.
//! Watches (`watch::stream`) and the etcd port (`quorate-etcd`) have their own entry points.

mod authority;
pub(crate) mod connections;
pub mod grpc;
pub mod http;
mod http1;
mod http2;
pub(crate) mod kv;
pub(crate) mod lease;
pub(crate) mod peer;
pub(crate) mod pipeline;
pub mod port;
mod request_body;
pub mod secure;
mod socket;
pub(crate) mod unary;
pub mod unsent;
mod watch_backlog;
