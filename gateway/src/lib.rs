//! The gRPC and HTTP services of a node: requests of clients become proposals and reads on the
//! ranges that they mean, wherever those live, and every answer says which guarantee was met.
//!
//! Start at [`Gateway`]. A request enters in `server`, where `access` checks who may, takes its room in `Gateway::serve`, is
//! validated by `request`, and goes on to its operation's file in `strong` or `eventual`. `routing`
//! finds a replica for it, here or on another node, whose gateway gets it at `server::peer` and does
//! not send it on again. The answer says which guarantee was met (`request::receipt`).
//!
//! Not here: consensus (`quorate-raft`), the catalog (`quorate-cluster`), and sockets, the clock and randomness, which
//! node assembly gives.

// The future of a request nests: call, ladder, search, replica, barrier.
#![recursion_limit = "256"]

mod access;
mod admin;
mod background;
mod backup;
mod console;
mod etcd;
mod eventual;
mod gateway;
mod links;
mod metrics;
mod monitoring;
mod planted_bugs;
mod query;
mod request;
mod routing;
mod server;
mod start;
mod strong;
mod watch;

pub use access::rules::http_paths;
pub use access::{AuditPolicy, AuditSink, JwtKeys, JwtKeysError, JwtOptions};
pub use admin::as_json::{advice_as_json, explain_as_json, geography_as_json, status_as_json};
pub use etcd::{EtcdOptions, PROGRESS_INTERVAL_DEFAULT, PROGRESS_INTERVAL_MIN, serve_etcd};
pub use eventual::raft_adapter::start_eventual;
pub use gateway::{Gateway, GatewayOptions};
pub use metrics::{install_recorder, recorder};
pub use metrics_exporter_prometheus::PrometheusHandle;
pub use request::admission::Limits;
pub use request::context::{Context, Forwarded};
pub use request::errors::{ERROR_DOMAIN, GatewayError, status_of};
pub use server::admin::AdminService;
pub use server::grpc::{CONNECTIONS_MAX, ServeError, routes, serve_grpc};
pub use server::http::{HTTP_CONNECTIONS_MAX, router, serve_http};
pub use server::kv::KvService;
pub use server::lease::LeaseService;
pub use server::pipeline::{Answers, PIPELINE_ANSWER_BYTES_MAX, PIPELINE_IN_FLIGHT_MAX};
pub use server::secure::Listener;
pub use strong::delete_prefix::STEP_KEYS_MAX;
pub use watch::WatchService;
pub use watch::limits::{WATCHES_MAX, WATCHES_PER_CONNECTION_MAX};
