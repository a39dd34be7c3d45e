//! etcd's `hasleader` metadata, with which a client asks for an error instead of waiting at a node without a
//! leader. It then tries another node, in time to renew its leases.
//!
//! A unary call is checked only on arrival, because the error promises that nothing was changed.

use std::future::ready;
use std::time::Duration;

use axum::http::HeaderMap;
use futures::FutureExt;
use quorate_gateway::request::handler::Handler;
use quorate_gateway::request::interruption::interrupt_on;
use quorate_proto::Rpc;
use tonic::Status;

use super::{EtcdStore, errors, find_keyspace};

/// The metadata key.
pub(super) const REQUIRE_LEADER: &str = "hasleader";
/// The interval at which an open stream checks for the leader.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A stream ends after this many consecutive checks without a leader, so that it outlasts an election.
/// Same as in etcd.
const FAILED_CHECKS_MAX: u32 = 3;

/// Whether a call's metadata requires a leader.
pub(super) fn requires_leader(metadata: &HeaderMap) -> bool {
    metadata.get(REQUIRE_LEADER).is_some_and(|value| value == "true")
}

/// Wraps the services in a middleware that refuses or ends the calls that require a leader.
pub(super) fn require_leader(store: EtcdStore, services: Handler) -> Handler {
    Handler::new(move |call| {
        if !requires_leader(call.headers()) {
            return services.run(call);
        }
        if store.has_leader() == Some(false) {
            return ready(errors::no_leader().into_http()).boxed();
        }
        if Rpc::of_path(call.uri().path()).is_some_and(|rpc| !rpc.answers_with_stream()) {
            return services.run(call);
        }
        let lost = store.clone().wait_until_leader_is_lost().boxed();
        services.run(call).map(|response| response.map(|body| interrupt_on(lost, body))).boxed()
    })
}

impl EtcdStore {
    /// Whether this node reaches a leader with a majority, directly or through relays. `None` if the keyspace
    /// does not exist, which the services report themselves.
    pub(super) fn has_leader(&self) -> Option<bool> {
        let node = self.gateway.node();
        let range = find_keyspace(&node.catalog(), &self.keyspace).ok()?.1.id;
        let is_connected = node.group(range).is_some_and(|group| node.has_working_leader(&group));
        Some(is_connected || self.gateway.health().linearizable_problem(range).is_none())
    }

    async fn wait_until_leader_is_lost(self) -> Status {
        let mut failed_checks = 0;
        while failed_checks < FAILED_CHECKS_MAX {
            tokio::time::sleep(CHECK_INTERVAL).await;
            failed_checks = if self.has_leader() == Some(false) { failed_checks + 1 } else { 0 };
        }
        errors::no_leader()
    }
}
