//! A node's key-value services. They turn client requests into proposals and reads on the right ranges,
//! on whichever node these live, and every response states which guarantee was met.
//!
//! Start at [`Gateway`]. A request enters in `server`, and `gateway` authorizes and admits it. Its file in
//! `operations` validates it, plans its level, and passes it to the `strong` or the `eventual` path.
//! `routing` finds a replica for it, locally or on another node. That node's gateway receives it in
//! `server::peer` and never forwards it again. `request::receipt` records the guarantee that was met.
//!
//! Consensus is in `quorate-raft` and the catalog in `quorate-cluster`. The code that assembles a node
//! (`quorate-server`) supplies sockets, the clock and randomness. Other crates call asynchronous operations
//! through [`Gateway::boxed`].

// A request's future is deeply nested: call, ladder, search, replica, barrier.
#![recursion_limit = "256"]

pub mod access;
mod background;
mod cache_scan;
pub mod catalog_changes;
mod causality;
mod documents;
mod eventual;
mod expiry;
mod gateway;
pub mod health;
pub mod keyring;
mod lifecycle;
pub mod metrics;
mod operations;
mod planted_bugs;
mod query;
mod random;
pub mod request;
pub mod routing;
mod scan;
mod secrets;
pub mod server;
mod state;
mod strong;
mod timers;
pub mod watch;

pub use access::audit_policy::{AuditPolicy, AuditSink};
pub use access::jwt::{JwtKeys, JwtKeysError, JwtOptions};
pub use causality::Causality;
pub use eventual::raft_adapter::start_eventual;
pub use gateway::boxed::Boxed;
pub use gateway::dispatch::LARGE_RESPONSE_BYTES;
pub use gateway::{Gateway, GatewayOptions, WeakGateway};
pub use metrics::{install_recorder, recorder};
pub use metrics_exporter_prometheus::PrometheusHandle;
pub use request::admission::Limits;
pub use request::context::{Context, Forwarded};
pub use request::errors::{ERROR_DOMAIN, GatewayError, status_of};
pub use request::receipt::{admin_receipt, as_micros};
pub use server::connections::ConnectionLimits;
pub use server::grpc::{ServeError, serve_grpc};
pub use server::kv::KvService;
pub use server::lease::LeaseService;
pub use server::peer::{PeerHandler, PeerHandlers};
pub use server::pipeline::{PIPELINE_IN_FLIGHT_MAX, PIPELINE_RESPONSE_BYTES_MAX, ResponseStream};
pub use server::secure::Listener;
pub use strong::StrongPath;
pub use strong::delete_prefix::STEP_KEYS_MAX;
pub use strong::read_point::ReadPoints;
pub use watch::WatchService;
pub use watch::limits::{WATCHES_MAX, WATCHES_PER_CONNECTION_MAX};
