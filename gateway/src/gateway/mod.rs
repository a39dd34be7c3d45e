//! A node's gateway: the pipeline that every request passes, and the components below it.
//!
//! `entry` authorizes a client's request. `dispatch` admits it, encrypts its secrets, passes it to
//! `operations`, and decrypts the response. `start` connects the components, none of which refers back to the
//! gateway.

pub(crate) mod boxed;
pub(crate) mod dispatch;
mod entry;
mod leases;
mod start;

use std::sync::{Arc, Weak};
use std::time::Duration;

use quorate_eventual::EventualNode;
use quorate_proto::v1;
use quorate_raft::RaftNode;
use quorate_types::memory::{Budget, BudgetUsage};
use quorate_types::{ClientId, NodeId};
use tokio::sync::watch;

use crate::access::Authorizer;
use crate::background::eviction::Evictor;
use crate::background::indexes::IndexBuilder;
use crate::causality::Causality;
use crate::documents::Documents;
use crate::eventual::EventualPath;
use crate::expiry::wall_expiry;
use crate::health::NodeHealth;
use crate::keyring::Keyring;
use crate::lifecycle::Lifecycle;
use crate::metrics::Meters;
use crate::operations::Operations;
use crate::random::random_bytes;
use crate::request::admission::{Admission, Limits};
use crate::request::errors::GatewayError;
use crate::request::schema::Schemas;
use crate::routing::Router;
use crate::secrets::Secrets;
use crate::state::recent_latencies::{RecentLatencies, RequestKind};
use crate::state::slow_requests::SlowRequests;
use crate::strong::StrongPath;
use crate::strong::read_point::ReadPoints;
use crate::watch::Watches;

/// The configuration of a gateway.
#[derive(Clone, Debug)]
pub struct GatewayOptions {
    /// Random for each start of the process. The gateway derives request IDs from it for writes that have
    /// none.
    pub client: ClientId,
    /// Admission limits.
    pub limits: Limits,
}

/// Turns requests into proposals and reads, here or on other nodes. Cheap to clone.
#[derive(Clone)]
pub struct Gateway {
    shared: Arc<Shared>,
}

quorate_types::send_and_sync!(Gateway: shared);

/// The components, lowest first.
struct Shared {
    node: RaftNode,
    eventual_store: EventualNode,
    admission: Admission,
    schemas: Arc<Schemas>,
    keyring: Arc<Keyring>,
    latencies: RecentLatencies,
    meters: Meters,
    slow_requests: SlowRequests,
    lifecycle: Arc<Lifecycle>,
    router: Arc<Router>,
    health: NodeHealth,
    causality: Arc<Causality>,
    read_points: Arc<ReadPoints>,
    strong: Arc<StrongPath>,
    eventual: Arc<EventualPath>,
    operations: Arc<Operations>,
    secrets: Arc<Secrets>,
    documents: Documents,
    authorizer: Arc<Authorizer>,
    index_builder: Arc<IndexBuilder>,
    watches: Arc<Watches>,
    /// Keeps the eviction task running.
    _evictor: Arc<Evictor>,
}

impl std::fmt::Debug for Gateway {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Gateway").field("node", &self.node_id()).finish_non_exhaustive()
    }
}

impl Gateway {
    /// The schema checker.
    pub fn schemas(&self) -> &Schemas {
        &self.shared.schemas
    }

    /// The use of the node's memory budgets, other than those of its ports.
    pub fn memory_usage(&self) -> Vec<BudgetUsage> {
        let Shared { node, eventual_store, schemas, watches, .. } = &*self.shared;
        let mut usage = node.memory_usage();
        usage.extend(eventual_store.memory_usage());
        usage.extend(watches.limits().memory_usage());
        usage.push(node.memory_limit().usage(Budget::Schemas, schemas.cached_bytes()));
        usage
    }

    /// The keys that encrypt and decrypt secrets.
    pub fn keyring(&self) -> &Keyring {
        &self.shared.keyring
    }

    /// A handle that does not keep the gateway alive.
    pub fn downgrade(&self) -> WeakGateway {
        WeakGateway { shared: Arc::downgrade(&self.shared) }
    }

    /// This node's Raft groups and catalog.
    pub fn node(&self) -> &RaftNode {
        &self.shared.node
    }

    /// This node's eventual store.
    pub fn eventual(&self) -> &EventualNode {
        &self.shared.eventual_store
    }

    /// This node's ID.
    pub fn node_id(&self) -> NodeId {
        self.shared.node.node_id()
    }

    /// The admission control that all ports share.
    pub fn admission(&self) -> &Admission {
        &self.shared.admission
    }

    /// The request metrics.
    pub fn meters(&self) -> &Meters {
        &self.shared.meters
    }

    /// Finds the replica or coordinator for a request, forwards to it, and refreshes the catalog.
    pub fn router(&self) -> &Router {
        &self.shared.router
    }

    /// What this node can serve now.
    pub fn health(&self) -> &NodeHealth {
        &self.shared.health
    }

    /// Tracks what a client has seen and written: sessions, causal contexts, fences and write IDs.
    pub fn causality(&self) -> &Causality {
        &self.shared.causality
    }

    /// Waits until a local replica may serve a read.
    pub fn read_points(&self) -> &ReadPoints {
        &self.shared.read_points
    }

    /// Reads and writes through the ranges' Raft logs.
    pub fn strong(&self) -> &StrongPath {
        &self.shared.strong
    }

    /// Reads and writes through the coordinators of the eventual store.
    pub(crate) fn eventual_path(&self) -> &EventualPath {
        &self.shared.eventual
    }

    /// Validates each request, plans its level, and passes it to the path that serves that level.
    pub(crate) fn operations(&self) -> &Operations {
        &self.shared.operations
    }

    /// Identifies callers, checks their permissions, and writes the audit log.
    pub fn authorizer(&self) -> &Arc<Authorizer> {
        &self.shared.authorizer
    }

    /// The latencies of this node's latest gets or puts at a level.
    pub fn recent_latencies(&self, is_put: bool, rung: &v1::Rung) -> Vec<Duration> {
        self.shared.latencies.recent(RequestKind::new(is_put, rung))
    }

    /// Advances indexes through their states.
    pub(crate) fn index_builder(&self) -> &IndexBuilder {
        &self.shared.index_builder
    }

    /// Runs this node's watches, and serves events to those of other nodes.
    pub fn watches(&self) -> &Arc<Watches> {
        &self.shared.watches
    }

    /// Stops accepting requests, because the node is shutting down.
    pub fn stop(&self) {
        self.shared.lifecycle.stop();
    }

    /// Returns a receiver that is notified when [`Gateway::stop`] is called.
    pub fn watch_stop(&self) -> watch::Receiver<bool> {
        self.shared.lifecycle.watch_stop()
    }

    /// Whether [`Gateway::stop`] has been called.
    pub fn is_stopping(&self) -> bool {
        self.shared.lifecycle.is_stopping()
    }

    /// Checks that this node's clock is close enough to most other nodes' clocks to serve clients.
    ///
    /// # Errors
    ///
    /// [`GatewayError::ClockOffset`].
    pub fn check_clock(&self) -> Result<(), GatewayError> {
        self.shared.lifecycle.check_clock()
    }

    /// The wall-clock time at which a stored entry expires, in microseconds since the epoch; 0: never.
    pub fn wall_expiry(&self, entry: &v1::KeyValue) -> u64 {
        wall_expiry(self.node(), entry)
    }

    /// Returns random bytes from the node's source of randomness.
    pub fn random_bytes<const COUNT: usize>(&self) -> [u8; COUNT] {
        random_bytes(self.node())
    }
}

/// A handle that does not keep its gateway alive.
pub struct WeakGateway {
    shared: Weak<Shared>,
}

impl WeakGateway {
    /// Returns the gateway, unless it has been dropped.
    pub fn upgrade(&self) -> Option<Gateway> {
        self.shared.upgrade().map(|shared| Gateway { shared })
    }
}
