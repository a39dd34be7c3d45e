//! The doors of a node: gRPC and HTTP services, their connections, the pipeline of requests, and what
//! other gateways send on. They hand requests to [`crate::gateway::Gateway`] and know of no operation.
//! Watches (`watch::stream`) and etcd's port (`etcd::serve`) have doors of their own.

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
