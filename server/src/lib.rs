//! A complete node: the gateway, the etcd port, and the services that operators use.
//!
//! Start at [`server`], which opens a node's data directory and serves its ports. Simulations and tests
//! supply their own disks and network, and call [`start_gateway`].
//!
//! `grpc` and `http` assemble the routes of the two ports. [`admin`] serves the requests of operators,
//! `backup` is a gRPC service, `api` is the HTTP API, `console` is the web console, [`monitoring`] describes the metrics,
//! and `links` replicates keyspaces between clusters. Reads and writes of keys are implemented in `quorate-gateway`.

#![recursion_limit = "256"]

pub mod address;
pub mod admin;
pub mod allowlist;
mod api;
pub mod audit;
mod backup;
pub mod certificates;
mod console;
mod data_dir;
mod deadline;
pub mod dev_network;
mod file_limit;
mod grpc;
mod http;
pub mod http_client;
pub mod jwt_keys;
mod leader_changes;
mod links;
pub mod memory;
pub mod monitoring;
mod node_load;
mod notify;
mod page_rules;
mod rollouts;
pub mod secret_keys;
mod secret_rewrite;
pub mod secret_sweep;
pub mod server;
mod start;
mod stop_signals;

pub use grpc::grpc_handler;
pub use http::{router, serve_http};
pub use page_rules::http_paths;
pub use start::start_gateway;
pub use stop_signals::StopSignals;
