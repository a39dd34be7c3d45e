//! A node's entry points: the gRPC and HTTP services, their connections, request pipelines, and requests that
//! other gateways forward. They pass requests to [`crate::gateway::Gateway`] and implement no operation.
//! Watches (`watch::stream`) and the etcd port (`etcd::serve`) have their own entry points.

pub(crate) mod admin;
pub(crate) mod connections;
pub(crate) mod grpc;
pub(crate) mod http;
pub(crate) mod kv;
pub(crate) mod lease;
pub(crate) mod peer;
pub(crate) mod pipeline;
pub(crate) mod secure;
pub(crate) mod unary;
pub(crate) mod unsent;
