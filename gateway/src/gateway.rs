//! A node's gateway: the state that all operations share, and the entry point for every request.
//!
//! Each operation has its own file, and the services are in `server`.

use std::collections::HashMap;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::RwLock;
use prost::Message;
use quorate_cluster::transport::ENVELOPE_MAX_BYTES;
use quorate_cluster::version::REQUEST_DIGESTS_VERSION;
use quorate_eventual::EventualNode;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_raft::RaftNode;
use quorate_types::limits::RESPONSE_MAX_BYTES;
use quorate_types::{ClientId, NodeId, RangeId};
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use crate::access::Audit;
use crate::access::jwt::Jwts;
use crate::access::limits::Accounts;
use crate::access::passwords::Passwords;
use crate::admin::recent_latencies::RecentLatencies;
use crate::background::transactions::OwnAttempts;
use crate::metrics::{Meters, OperationLabel};
use crate::request::admission::{Admission, Admitted, Limits};
use crate::request::context::Context;
use crate::request::digest::digest_of;
use crate::request::errors::GatewayError;
use crate::request::key::keyspace_of;
use crate::request::opaque::ClusterTag;
use crate::request::receipt::as_micros;
use crate::request::request_ids::RequestIds;
use crate::request::response::{
    Answer, effect_of, hold, is_read_only_batch, payload_bytes, receipt_in,
};
use crate::request::schema::Schemas;
use crate::request::validate;
use crate::strong::linearizable_snapshot::SnapshotQueues;
use crate::watch::limits::Watches;

/// Maximum number of ranges without a local replica whose last serving node is cached. A full cache is
/// cleared.
const SERVED_BY_MAX_RANGES: usize = 65_536;

/// Responses of at least this size count against the admission limit until the client has received them.
/// Smaller ones are bounded by the number of requests in flight.
pub const LARGE_ANSWER_BYTES: usize = 16 << 10;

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
    names: RequestIds,
    admission: Admission,
    meters: Meters,
    costs: RecentLatencies,
    watches: Watches,
    schemas: Schemas,
    attempts: OwnAttempts,
    snapshot_queues: SnapshotQueues,
    passwords: Passwords,
    accounts: Accounts,
    jwts: Jwts,
    audit: OnceLock<Audit>,
    newest_asked: Mutex<Option<Instant>>,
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
    pub(crate) fn alone(
        node: RaftNode,
        eventual: EventualNode,
        options: GatewayOptions,
    ) -> Gateway {
        let shared = Shared {
            eventual,
            cluster: ClusterTag::of(node.cluster().as_bytes()),
            node,
            names: RequestIds::new(options.client),
            admission: Admission::new(options.limits),
            meters: Meters::new(),
            costs: RecentLatencies::default(),
            watches: Watches::default(),
            schemas: Schemas::default(),
            attempts: OwnAttempts::default(),
            snapshot_queues: SnapshotQueues::default(),
            passwords: Passwords::default(),
            accounts: Accounts::default(),
            jwts: Jwts::default(),
            audit: OnceLock::new(),
            newest_asked: Mutex::default(),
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

    /// The cross-range transactions that this gateway is running.
    pub(crate) fn attempts(&self) -> &OwnAttempts {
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
    pub(crate) fn jwts(&self) -> &Jwts {
        &self.shared.jwts
    }

    /// The audit log, once one is set.
    pub(crate) fn audit_place(&self) -> &OnceLock<Audit> {
        &self.shared.audit
    }

    /// When the newest catalog was last requested. A request that arrived earlier need not fetch it again.
    pub(crate) fn newest_asked(&self) -> &Mutex<Option<Instant>> {
        &self.shared.newest_asked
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

    /// Admits and executes a request of any kind, and records its metrics.
    ///
    /// # Errors
    ///
    /// A [`GatewayError`], which states the request's effect on the data.
    pub async fn serve(
        &self,
        request: Request,
        context: Context,
    ) -> Result<Response, GatewayError> {
        let operation = OperationLabel::of(&request);
        let is_read_only_batch = is_read_only_batch(&request);
        let result = match self.admit(&request, &context) {
            Ok(_admitted) => {
                if let Some(name) = keyspace_of(&request)
                    && self.node().catalog().keyspace(name).is_none()
                {
                    let learned = Box::pin(self.learn_keyspace(name));
                    // On timeout, the request is refused based on the local catalog.
                    let _ = tokio::time::timeout_at(context.deadline, learned).await;
                }
                let context = self.with_digest(&request, context);
                match self.may_change(&request, &context) {
                    Ok(()) => self.execute_with_known_ranges(request, context).await,
                    Err(refused) => Err(refused),
                }
            }
            Err(error) => Err(error),
        };
        let mut result = result.and_then(|response| self.make_room(response, is_read_only_batch));
        if context.forwarded.is_some() {
            // The node that the client is connected to counts it as a request.
            self.meters().forwarded();
            return result;
        }
        match &mut result {
            Ok(response) => {
                self.name_region(response);
                let took = context.arrived.elapsed();
                self.meters().served(operation, response, took);
                self.costs().served(response, took);
            }
            Err(error) => self.meters().failed(operation, error.code()),
        }
        result
    }

    /// Adds the digest of a client's request to its context. A forwarded request brings its own.
    fn with_digest(&self, request: &Request, mut context: Context) -> Context {
        if context.forwarded.is_none() {
            let digest = digest_of(request);
            if digest != 0 && self.node().catalog().cluster_version() >= REQUEST_DIGESTS_VERSION {
                context.digest = digest;
            }
        }
        context
    }

    /// Adds the serving node's region, and its distance from this node, to the receipt.
    fn name_region(&self, response: &mut Response) {
        let distances = self.node().distances();
        if distances.has_regions()
            && let Some(receipt) = receipt_in(response)
        {
            let node = NodeId(receipt.node);
            receipt.region = self.node().catalog().region_of(node).to_owned();
            receipt.distance_us = as_micros(distances.to(node));
        }
    }

    fn admit(&self, request: &Request, context: &Context) -> Result<Admitted, GatewayError> {
        if self.is_stopping() {
            return Err(GatewayError::Stopping);
        }
        if context.forwarded.is_none() {
            self.clock_is_near()?;
        }
        self.admission().admit(request_bytes(request))
    }

    /// Checks that this node's clock is close enough to most other nodes' clocks to serve clients.
    ///
    /// # Errors
    ///
    /// [`GatewayError::ClockOffset`].
    pub fn clock_is_near(&self) -> Result<(), GatewayError> {
        match self.clock_offset_ms().load(Ordering::Relaxed) {
            0 => Ok(()),
            offset_ms => Err(GatewayError::ClockOffset { offset_ms }),
        }
    }

    /// Reserves memory for a large response until the client has received it.
    fn make_room(
        &self,
        mut response: Response,
        is_read_only_batch: bool,
    ) -> Result<Response, GatewayError> {
        let bytes = payload_bytes(&response);
        if bytes >= LARGE_ANSWER_BYTES {
            let effect = effect_of(&response, is_read_only_batch);
            // The codec would reject it without reporting its effect, and would close its pipeline.
            if bytes > RESPONSE_MAX_BYTES && response.encoded_len() > ENVELOPE_MAX_BYTES {
                return Err(GatewayError::ResponseTooLarge {
                    advice: "request less data at a time".into(),
                    effect,
                    transaction: None,
                });
            }
            let room = self.admission().answer(bytes, effect)?;
            hold(&mut response, room);
        }
        Ok(response)
    }

    /// Executes a request of any kind, without admission control.
    pub(crate) async fn execute(
        &self,
        request: Request,
        context: Context,
    ) -> Result<Response, GatewayError> {
        // Each future is boxed separately. Otherwise every request's future would be as large as that of the
        // largest operation, which wastes memory in callers that hold many.
        no_fence(&request)?;
        match request {
            Request::Get(get) => Box::pin(self.get(get, context)).await.map(Answer::pack),
            Request::Put(put) => Box::pin(self.put(put, context)).await.map(Answer::pack),
            other => Box::pin(self.execute_larger(other, context)).await,
        }
    }

    async fn execute_larger(
        &self,
        request: Request,
        context: Context,
    ) -> Result<Response, GatewayError> {
        match request {
            Request::Get(_) | Request::Put(_) => {
                Err(GatewayError::internal("gets and puts must be handled by the caller"))
            }
            Request::Delete(delete) => self.delete(delete, context).await.map(Answer::pack),
            Request::Scan(scan) => self.scan(scan, context).await.map(Answer::pack),
            Request::Query(query) => Box::pin(self.query(query, context)).await.map(Answer::pack),
            Request::Aggregate(asked) => Box::pin(self.aggregate(asked, context))
                .await
                .map(Answer::pack),
            Request::Batch(batch) => self.batch(batch, context).await.map(Answer::pack),
            Request::CompareAndSet(cas) => {
                self.compare_and_set(cas, context).await.map(Answer::pack)
            }
            Request::Txn(txn) => self.txn(txn, context).await.map(Answer::pack),
            Request::History(history) => self.history(history, context).await.map(Answer::pack),
            Request::Outcome(outcome) => self.outcome(outcome, context).await.map(Answer::pack),
            Request::Update(update) => self.update(update, context).await.map(Answer::pack),
            Request::AwaitConverged(named) => {
                self.await_converged(named, context).await.map(Answer::pack)
            }
            Request::LeaseGrant(grant) => self.lease_grant(grant, context).await.map(Answer::pack),
            Request::LeaseKeepAlive(kept) => {
                self.lease_keep_alive(kept, context).await.map(Answer::pack)
            }
            Request::LeaseRevoke(revoke) => {
                self.lease_revoke(revoke, context).await.map(Answer::pack)
            }
            Request::LeaseShow(show) => self.lease_show(show, context).await.map(Answer::pack),
        }
    }

    pub fn node(&self) -> &RaftNode {
        &self.shared.node
    }

    pub fn eventual(&self) -> &EventualNode {
        &self.shared.eventual
    }

    pub fn node_id(&self) -> NodeId {
        self.shared.node.node_id()
    }

    pub fn admission(&self) -> &Admission {
        &self.shared.admission
    }

    pub fn meters(&self) -> &Meters {
        &self.shared.meters
    }

    pub(crate) fn costs(&self) -> &RecentLatencies {
        &self.shared.costs
    }

    pub fn watches(&self) -> &Watches {
        &self.shared.watches
    }

    pub(crate) fn names(&self) -> &RequestIds {
        &self.shared.names
    }

    /// The cluster identity that tokens are bound to.
    pub(crate) fn cluster(&self) -> ClusterTag {
        self.shared.cluster
    }

    /// Records which node served a range that has no local replica.
    pub fn served_by(&self, range: RangeId, node: NodeId) {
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

/// Bytes of keys and values that a request carries.
pub(crate) fn request_bytes(request: &Request) -> usize {
    let of = |operations: &[v1::Operation]| -> usize {
        operations.iter().map(validate::operation_bytes).sum()
    };
    match request {
        Request::Get(get) => get.key.len(),
        Request::Put(put) => put.key.len() + put.value.len(),
        Request::Delete(delete) => delete.key.len(),
        Request::Scan(scan) => scan.encoded_len(),
        Request::Query(query) => query.encoded_len(),
        Request::Aggregate(aggregate) => aggregate.encoded_len(),
        Request::Batch(batch) => of(&batch.operations),
        Request::CompareAndSet(cas) => cas.key.len() + cas.value.len(),
        Request::Txn(txn) => of(&txn.then) + of(&txn.otherwise),
        Request::History(history) => history.key.len(),
        Request::Outcome(outcome) => outcome.handle.len(),
        Request::AwaitConverged(named) => named.key.len() + named.context.len(),
        Request::LeaseKeepAlive(kept) => kept.ids.len() * size_of::<u64>(),
        Request::LeaseGrant(_) | Request::LeaseRevoke(_) | Request::LeaseShow(_) => 0,
        Request::Update(update) => {
            update.key.len() + quorate_proto::changes::bytes_of(update.change.as_ref())
        }
    }
}

/// Rejects a fence on any request that does not support one. Fences apply to a single key.
fn no_fence(request: &Request) -> Result<(), GatewayError> {
    let consistency = match request {
        Request::Get(get) if get.at_revision != 0 => get.consistency.as_ref(),
        Request::Delete(delete) if delete.prefix => delete.consistency.as_ref(),
        Request::Get(_) | Request::Put(_) | Request::Delete(_) | Request::CompareAndSet(_) => None,
        Request::Scan(scan) => scan.consistency.as_ref(),
        Request::Query(query) => query.consistency.as_ref(),
        Request::Aggregate(aggregate) => aggregate.consistency.as_ref(),
        Request::Batch(batch) => batch.consistency.as_ref(),
        Request::Txn(txn) => txn.consistency.as_ref(),
        Request::History(history) => history.consistency.as_ref(),
        Request::Update(update) => update.consistency.as_ref(),
        Request::Outcome(_)
        | Request::AwaitConverged(_)
        | Request::LeaseGrant(_)
        | Request::LeaseKeepAlive(_)
        | Request::LeaseRevoke(_)
        | Request::LeaseShow(_) => None,
    };
    match consistency {
        Some(consistency) if consistency.fence => Err(GatewayError::field(
            "consistency.fence",
            "a fence applies only to a get, put, delete or compare-and-set of one key at the latest revision",
        )),
        Some(_) | None => Ok(()),
    }
}
