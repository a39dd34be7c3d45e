//! A node's gateway: the state that all operations share.
//!
//! Requests enter in `dispatch`. Each operation has its own file, and the services are in `server`.

use std::collections::HashMap;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use quorate_eventual::EventualNode;
use quorate_raft::RaftNode;
use quorate_types::{ClientId, NodeId, RangeId};
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;
use tracing_mutex::parkinglot::RwLock;

use crate::keyring::Keyring;
use crate::metrics::Meters;
use crate::request::admission::{Admission, Limits};
use crate::request::errors::GatewayError;
use crate::request::opaque::ClusterTag;
use crate::request::request_ids::RequestIds;
use crate::request::schema::Schemas;
use crate::state::attempts::CoordinatedAttempts;
use crate::state::audit_policy::Audit;
use crate::state::jwt::JwtVerifier;
use crate::state::limits::Accounts;
use crate::state::passwords::Passwords;
use crate::state::recent_latencies::RecentLatencies;
use crate::state::slow_requests::SlowRequests;
use crate::state::snapshot_queues::SnapshotQueues;
use crate::state::watch::limits::Watches;

/// Maximum number of ranges without a local replica whose last serving node is cached. A full cache is
/// cleared.
const SERVED_BY_MAX_RANGES: usize = 65_536;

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

struct Shared {
    node: RaftNode,
    eventual: EventualNode,
    cluster: ClusterTag,
    request_ids: RequestIds,
    admission: Admission,
    meters: Meters,
    latencies: RecentLatencies,
    slow_requests: SlowRequests,
    watches: Watches,
    schemas: Schemas,
    keyring: Keyring,
    attempts: CoordinatedAttempts,
    snapshot_queues: SnapshotQueues,
    passwords: Passwords,
    accounts: Accounts,
    jwts: JwtVerifier,
    audit: OnceLock<Audit>,
    catalog_requested_at: Mutex<Option<Instant>>,
    served_by: RwLock<HashMap<RangeId, NodeId>>,
    stopping: watch::Sender<bool>,
    /// The clock's offset from most other nodes in milliseconds; zero while it is within bounds.
    clock_offset_ms: AtomicI64,
}

impl std::fmt::Debug for Gateway {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Gateway")
            .field("node", &self.node_id())
            .finish_non_exhaustive()
    }
}

impl Gateway {
    /// Creates a gateway without its background tasks, which [`Gateway::new`] starts.
    pub(crate) fn without_tasks(
        node: RaftNode,
        eventual: EventualNode,
        options: GatewayOptions,
    ) -> Gateway {
        let shared = Shared {
            eventual,
            keyring: Keyring::new(node.clone()),
            slow_requests: SlowRequests::new(node.clone(), options.limits.slow_request_threshold),
            cluster: ClusterTag::from_id(node.cluster().as_bytes()),
            node,
            request_ids: RequestIds::new(options.client),
            admission: Admission::new(options.limits),
            meters: Meters::new(),
            latencies: RecentLatencies::default(),
            watches: Watches::default(),
            schemas: Schemas::default(),
            attempts: CoordinatedAttempts::default(),
            snapshot_queues: SnapshotQueues::default(),
            passwords: Passwords::default(),
            accounts: Accounts::default(),
            jwts: JwtVerifier::default(),
            audit: OnceLock::new(),
            catalog_requested_at: Mutex::default(),
            served_by: RwLock::default(),
            stopping: watch::Sender::new(false),
            clock_offset_ms: AtomicI64::new(0),
        };
        Gateway {
            shared: Arc::new(shared),
        }
    }

    /// The schema checker.
    pub fn schemas(&self) -> &Schemas {
        &self.shared.schemas
    }

    /// The keys that encrypt and decrypt secrets.
    pub fn keyring(&self) -> &Keyring {
        &self.shared.keyring
    }

    /// The cross-range transactions that this gateway is running.
    pub(crate) fn attempts(&self) -> &CoordinatedAttempts {
        &self.shared.attempts
    }

    /// The linearizable reads of several ranges that are waiting to pause writes.
    pub(crate) fn snapshot_queues(&self) -> &SnapshotQueues {
        &self.shared.snapshot_queues
    }

    /// The state of password verification.
    pub(crate) fn passwords(&self) -> &Passwords {
        &self.shared.passwords
    }

    /// Each user's resource usage on this node.
    pub(crate) fn accounts(&self) -> &Accounts {
        &self.shared.accounts
    }

    /// The verifier of JWTs.
    pub(crate) fn jwts(&self) -> &JwtVerifier {
        &self.shared.jwts
    }

    /// The audit log, once one is set.
    pub(crate) fn audit_cell(&self) -> &OnceLock<Audit> {
        &self.shared.audit
    }

    /// When the newest catalog was last requested. A request that arrived earlier need not fetch it again.
    pub(crate) fn catalog_requested_at(&self) -> &Mutex<Option<Instant>> {
        &self.shared.catalog_requested_at
    }

    /// A handle that does not keep the gateway alive.
    pub fn downgrade(&self) -> WeakGateway {
        WeakGateway {
            shared: Arc::downgrade(&self.shared),
        }
    }

    /// Stops accepting requests, because the node is shutting down.
    pub fn stop(&self) {
        self.shared.stopping.send_replace(true);
    }

    /// Returns a receiver that is notified when [`Gateway::stop`] is called.
    pub fn watch_stop(&self) -> watch::Receiver<bool> {
        self.shared.stopping.subscribe()
    }

    /// This node's clock offset from most other nodes; zero unless it is out of bounds.
    pub(crate) fn clock_offset_ms(&self) -> &AtomicI64 {
        &self.shared.clock_offset_ms
    }

    /// Whether [`Gateway::stop`] has been called.
    pub fn is_stopping(&self) -> bool {
        *self.shared.stopping.borrow()
    }

    /// Checks that this node's clock is close enough to most other nodes' clocks to serve clients.
    ///
    /// # Errors
    ///
    /// [`GatewayError::ClockOffset`].
    pub fn check_clock(&self) -> Result<(), GatewayError> {
        match self.clock_offset_ms().load(Ordering::Relaxed) {
            0 => Ok(()),
            offset_ms => Err(GatewayError::ClockOffset { offset_ms }),
        }
    }

    /// This node's Raft groups and catalog.
    pub fn node(&self) -> &RaftNode {
        &self.shared.node
    }

    /// This node's eventual store.
    pub fn eventual(&self) -> &EventualNode {
        &self.shared.eventual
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

    pub(crate) fn latencies(&self) -> &RecentLatencies {
        &self.shared.latencies
    }

    pub(crate) fn slow_requests(&self) -> &SlowRequests {
        &self.shared.slow_requests
    }

    /// The open watches and their limits.
    pub fn watches(&self) -> &Watches {
        &self.shared.watches
    }

    pub(crate) fn request_ids(&self) -> &RequestIds {
        &self.shared.request_ids
    }

    /// The cluster identity that tokens are bound to.
    pub(crate) fn cluster(&self) -> ClusterTag {
        self.shared.cluster
    }

    /// Records which node served a range that has no local replica.
    pub fn record_served_by(&self, range: RangeId, node: NodeId) {
        if self.last_served(range) == Some(node) {
            return;
        }
        let mut served_by = self.shared.served_by.write();
        if served_by.len() >= SERVED_BY_MAX_RANGES {
            served_by.clear();
        }
        served_by.insert(range, node);
    }

    pub(crate) fn last_served(&self, range: RangeId) -> Option<NodeId> {
        self.shared.served_by.read().get(&range).copied()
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
