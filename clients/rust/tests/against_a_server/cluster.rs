//! Scripted servers that share one map and inject faults in request order.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use quorate_client::{Client, ClientOptions, Code, Request, Response};
use quorate_proto::v1;
use quorate_proto::v1::admin_server::AdminServer;
use quorate_proto::v1::kv_server::{Kv, KvServer};
use tokio::runtime::Runtime;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::Status;
use tonic_types::{ErrorDetails, StatusExt};

mod admin_service;
mod conditions;
mod partitions;

/// The range of every key, and the node that leads it.
pub const RANGE: u64 = 7;
pub const LEADER: u64 = 2;

/// The causal context of every key.
pub const CONTEXT: &[u8] = b"seen";

/// The keyspace that has no contexts and no eventual levels.
pub const STRONG_KEYSPACE: &str = "strong";

fn eventual_one() -> v1::Rung {
    v1::Rung {
        level: v1::Level::Eventual.into(),
        copies: v1::Copies::One.into(),
        ..v1::Rung::default()
    }
}

fn is_eventual(consistency: Option<&v1::Consistency>) -> bool {
    let mut rungs = consistency.iter().flat_map(|it| &it.rungs);
    rungs.any(|rung| rung.level() == v1::Level::Eventual)
}

/// The TTL that each keep-alive grants.
pub const LEASE_TTL_MILLISECONDS: u64 = 900;

#[derive(Clone, Debug)]
pub enum Fault {
    /// The request is served normally.
    None,
    /// The connection breaks before the request is served.
    LoseRequest,
    /// The request is served, then the connection breaks.
    LoseResponse,
    /// The request is served, but no response is sent.
    HangAfter,
    /// The request is rejected with this reason and effect.
    Refuse(&'static str, &'static str),
    /// The request is rejected with `CLOCK_SKEW` and this cluster time, in microseconds.
    ClockSkew(u64),
    /// One operation of a batch is rejected: index, reason, effect.
    RefuseOne(usize, &'static str, &'static str),
    /// The request is served after this delay.
    Delay(Duration),
    /// Another client writes this key just before the request is served.
    Overwrite(&'static str),
    /// All leases end just before the request is served.
    EndLeases,
    /// Served after a notification.
    Hold(Arc<tokio::sync::Notify>),
}

/// A request as a server saw it.
#[derive(Clone, Debug)]
pub struct ReceivedRequest {
    pub server: usize,
    pub request: Request,
}

impl ReceivedRequest {
    /// The request ID of a put or update. Panics if there is none.
    pub fn request_id(&self) -> v1::RequestId {
        match &self.request {
            Request::Put(put) => put.request_id.expect("the put has a request ID"),
            Request::Update(update) => update.request_id.expect("the update has a request ID"),
            other => panic!("not a put or update: {other:?}"),
        }
    }
}

#[derive(Default)]
struct State {
    values: BTreeMap<Bytes, v1::KeyValue>,
    /// The deduplication window.
    results: HashMap<(u64, u64), u64>,
    applied: HashMap<Bytes, u32>,
    faults: VecDeque<Fault>,
    received: Vec<ReceivedRequest>,
    hung_requests: usize,
    admin_calls: Vec<&'static str>,
    admin_faults: VecDeque<Fault>,
    revision: u64,
    /// Leases are numbered from 1.
    last_lease: u64,
    last_ended_lease: u64,
    leased_keys: Vec<Bytes>,
    isolated: Vec<usize>,
    regions: Vec<&'static str>,
    denies_gets: bool,
    /// The node that serves eventual requests, instead of node 1.
    replica: Option<u64>,
}

impl State {
    /// One operation of a batch. Repeating a put of the same value does not count.
    fn apply_operation(&mut self, operation: v1::Operation) -> v1::OperationResult {
        use v1::operation::Operation;
        match operation.operation {
            Some(Operation::Put(put)) => {
                let known = self.values.get(&put.key).is_some_and(|entry| entry.value == put.value);
                if !known {
                    self.revision += 1;
                    *self.applied.entry(put.key.clone()).or_default() += 1;
                    let entry = v1::KeyValue {
                        key: put.key.clone(),
                        value: put.value,
                        revision: self.revision,
                        ..v1::KeyValue::default()
                    };
                    self.values.insert(put.key, entry);
                }
                v1::OperationResult { revision: self.revision, ..Default::default() }
            }
            Some(Operation::Get(get)) => {
                let entry = self.values.get(&get.key).cloned();
                v1::OperationResult { found: entry.is_some(), entry, ..Default::default() }
            }
            Some(Operation::Delete(_)) | None => v1::OperationResult::default(),
        }
    }
}

/// State shared by all servers.
#[derive(Default)]
pub struct SharedState {
    state: Mutex<State>,
    hung: [AtomicBool; 8],
    is_congested: AtomicBool,
    in_flight: AtomicUsize,
    in_flight_peak: AtomicUsize,
}

pub struct Cluster {
    pub shared: Arc<SharedState>,
    pub addresses: Vec<SocketAddr>,
    /// Each server has its own runtime, so that it can be killed with all its tasks.
    runtimes: Vec<Option<Runtime>>,
}

impl Cluster {
    pub fn start(servers: usize) -> Self {
        let shared = Arc::new(SharedState::default());
        let mut cluster =
            Self { shared: Arc::clone(&shared), addresses: Vec::new(), runtimes: Vec::new() };
        for index in 0..servers {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            listener.set_nonblocking(true).unwrap();
            cluster.addresses.push(listener.local_addr().unwrap());
            let runtime = tokio::runtime::Builder::new_multi_thread()
                .worker_threads(1)
                .enable_all()
                .build()
                .unwrap();
            runtime.spawn(serve(listener, index, Arc::clone(&shared)));
            cluster.runtimes.push(Some(runtime));
        }
        cluster
    }

    pub fn client(&self) -> Client {
        self.client_with(|_| {})
    }

    pub fn client_with(&self, change: impl FnOnce(&mut ClientOptions)) -> Client {
        let mut options = ClientOptions {
            endpoints: self.addresses.iter().map(SocketAddr::to_string).collect(),
            ..ClientOptions::default()
        };
        change(&mut options);
        Client::connect(options).unwrap()
    }

    /// Like `kill -9`: connections break, and new ones are refused.
    pub fn kill(&mut self, server: usize) {
        if let Some(runtime) = self.runtimes[server].take() {
            runtime.shutdown_background();
            let deadline = Instant::now() + Duration::from_secs(10);
            while std::net::TcpStream::connect(self.addresses[server]).is_ok() {
                assert!(Instant::now() < deadline, "a killed server still listens");
            }
        }
    }

    /// Like a stopped process: connections stay open, but no request gets a response.
    pub fn hang(&self, server: usize) {
        self.shared.hung[server].store(true, Ordering::SeqCst);
    }

    /// Makes the responses of pipelines report congestion.
    pub fn report_congestion(&self) {
        self.shared.is_congested.store(true, Ordering::SeqCst);
    }

    pub fn faults(&self, faults: impl IntoIterator<Item = Fault>) {
        self.shared.state.lock().faults.extend(faults);
    }

    pub fn admin_faults(&self, faults: impl IntoIterator<Item = Fault>) {
        self.shared.state.lock().admin_faults.extend(faults);
    }

    pub fn received(&self) -> Vec<ReceivedRequest> {
        self.shared.state.lock().received.clone()
    }

    /// The server that received the latest request.
    pub fn last_server(&self) -> usize {
        self.shared.state.lock().received.last().unwrap().server
    }

    /// The number of key-value requests that reached a hung server.
    pub fn hung_requests(&self) -> usize {
        self.shared.state.lock().hung_requests
    }

    pub fn admin_calls(&self) -> Vec<&'static str> {
        self.shared.state.lock().admin_calls.clone()
    }

    /// Makes all servers report that this node served their eventual requests.
    pub fn set_replica(&self, node: u64) {
        self.shared.state.lock().replica = Some(node);
    }

    /// Ends all leases.
    pub fn end_leases(&self) {
        self.shared.state.lock().end_leases();
    }

    /// How often writes of this key took effect.
    pub fn applied(&self, key: &str) -> u32 {
        let state = self.shared.state.lock();
        state.applied.get(key.as_bytes()).copied().unwrap_or(0)
    }

    pub fn in_flight_peak(&self) -> usize {
        self.shared.in_flight_peak.load(Ordering::SeqCst)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for runtime in self.runtimes.drain(..).flatten() {
            runtime.shutdown_background();
        }
    }
}

async fn serve(listener: std::net::TcpListener, index: usize, shared: Arc<SharedState>) {
    let listener = tokio::net::TcpListener::from_std(listener).unwrap();
    let server = Server { index, shared };
    tonic::transport::Server::builder()
        .add_service(KvServer::new(server.clone()))
        .add_service(AdminServer::new(server))
        .serve_with_incoming(TcpListenerStream::new(listener))
        .await
        .unwrap();
}

#[derive(Clone)]
struct Server {
    index: usize,
    shared: Arc<SharedState>,
}

impl SharedState {
    fn receipt(&self, revision: u64, replayed: bool, token: &Bytes) -> Option<v1::Receipt> {
        let mut session_token = token.to_vec();
        if !token.is_empty() {
            session_token.push(b'+');
        }
        Some(v1::Receipt {
            level: Some(v1::Rung { level: v1::Level::Linearizable.into(), ..Default::default() }),
            node: LEADER,
            role: v1::Role::Leader.into(),
            revision,
            replayed,
            range: RANGE,
            session_token: session_token.into(),
            ..v1::Receipt::default()
        })
    }

    /// A receipt from a node that is not the leader.
    fn eventual_receipt(node: u64) -> Option<v1::Receipt> {
        Some(v1::Receipt {
            level: Some(eventual_one()),
            node,
            role: v1::Role::Primary.into(),
            range: RANGE,
            context: Bytes::from_static(CONTEXT),
            ..v1::Receipt::default()
        })
    }

    /// Emulates the eventual store, which does not deduplicate: a write sent twice is applied twice.
    fn apply_eventually(&self, request: &Request) -> Option<Response> {
        let mut state = self.state.lock();
        let receipt = Self::eventual_receipt(state.replica.unwrap_or(1));
        Some(match request {
            Request::Update(update) => {
                let applied = state.applied.entry(update.key.clone()).or_default();
                *applied += 1;
                let sum = i64::from(*applied);
                Response::Update(v1::UpdateResponse {
                    typed: Some(v1::TypedValue {
                        value: Some(v1::typed_value::Value::Counter(sum)),
                    }),
                    receipt,
                    dot: "1.1.1".to_owned(),
                })
            }
            Request::Put(put) if is_eventual(put.consistency.as_ref()) => {
                *state.applied.entry(put.key.clone()).or_default() += 1;
                Response::Put(v1::PutResponse {
                    receipt,
                    dot: "1.1.2".to_owned(),
                    ..v1::PutResponse::default()
                })
            }
            Request::Get(get) if is_eventual(get.consistency.as_ref()) => {
                let value = |value: &'static str| v1::KeyValue {
                    key: get.key.clone(),
                    value: value.into(),
                    ..v1::KeyValue::default()
                };
                Response::Get(v1::GetResponse {
                    found: true,
                    entry: Some(value("one")),
                    siblings: vec![value("two")],
                    receipt,
                    partial: true,
                    ..v1::GetResponse::default()
                })
            }
            _ => return None,
        })
    }

    fn apply(&self, request: Request) -> Response {
        if let Some(response) = self.apply_eventually(&request) {
            return response;
        }
        let mut state = self.state.lock();
        match request {
            Request::Get(get) => {
                let entry = state.values.get(&get.key).cloned();
                let token = get.consistency.unwrap_or_default().session_token;
                let context = if get.keyspace == STRONG_KEYSPACE { b"" } else { CONTEXT }.into();
                let receipt = self.receipt(state.revision, false, &token);
                Response::Get(v1::GetResponse {
                    found: entry.is_some(),
                    entry,
                    receipt: receipt.map(|receipt| v1::Receipt { context, ..receipt }),
                    ..v1::GetResponse::default()
                })
            }
            Request::Put(put) => {
                let token = put.consistency.unwrap_or_default().session_token;
                let request_id =
                    put.request_id.map(|request_id| (request_id.client, request_id.sequence));
                if let Some(revision) =
                    request_id.and_then(|request_id| state.results.get(&request_id).copied())
                {
                    let receipt = self.receipt(revision, true, &token);
                    return Response::Put(v1::PutResponse {
                        revision,
                        receipt,
                        ..v1::PutResponse::default()
                    });
                }
                state.revision += 1;
                let revision = state.revision;
                *state.applied.entry(put.key.clone()).or_default() += 1;
                if let Some(request_id) = request_id {
                    state.results.insert(request_id, revision);
                }
                let entry = v1::KeyValue {
                    key: put.key.clone(),
                    value: put.value,
                    revision,
                    ..v1::KeyValue::default()
                };
                state.values.insert(put.key, entry);
                let receipt = self.receipt(revision, false, &token);
                Response::Put(v1::PutResponse { revision, receipt, ..v1::PutResponse::default() })
            }
            Request::Delete(delete) if delete.prefix => {
                let matching = state.values.keys().filter(|key| key.starts_with(&delete.key));
                let batch: Vec<Bytes> = matching.take(2).cloned().collect();
                for key in &batch {
                    state.values.remove(key);
                }
                let more = state.values.keys().any(|key| key.starts_with(&delete.key));
                Response::Delete(v1::DeleteResponse {
                    deleted: batch.len() as u64,
                    next_page_token: if more { Bytes::from_static(b"more") } else { Bytes::new() },
                    receipt: self.receipt(state.revision, false, &Bytes::new()),
                    ..v1::DeleteResponse::default()
                })
            }
            Request::Scan(scan) => {
                let mut rest = state.values.values().filter(|entry| {
                    entry.key.starts_with(&scan.prefix) && entry.key > scan.page_token
                });
                let entries: Vec<_> = rest.by_ref().take(2).cloned().collect();
                let more = rest.next().is_some();
                let last = entries.last().map(|entry| entry.key.clone());
                Response::Scan(v1::ScanResponse {
                    next_page_token: last.filter(|_| more).unwrap_or_default(),
                    entries,
                    at_revision: state.revision,
                    receipt: self.receipt(state.revision, false, &Bytes::new()),
                    ..v1::ScanResponse::default()
                })
            }
            Request::Batch(batch) => Response::Batch(v1::BatchResponse {
                results: batch
                    .operations
                    .into_iter()
                    .map(|operation| state.apply_operation(operation))
                    .collect(),
                receipt: self.receipt(state.revision, false, &Bytes::new()),
            }),
            Request::CompareAndSet(set) if state.lacks_lease(&set) => {
                Response::Error(refusal("LEASE_NOT_FOUND", "none"))
            }
            Request::CompareAndSet(set) => {
                let (revision, replayed) = state.compare_and_set(set);
                Response::CompareAndSet(v1::CompareAndSetResponse {
                    succeeded: revision.is_some(),
                    revision: revision.unwrap_or(0),
                    receipt: self.receipt(state.revision, replayed, &Bytes::new()),
                    ..v1::CompareAndSetResponse::default()
                })
            }
            Request::LeaseGrant(grant) => {
                state.last_lease += 1;
                Response::LeaseGrant(v1::LeaseGrantResponse {
                    id: state.last_lease,
                    ttl_ms: grant.ttl_ms,
                    ..v1::LeaseGrantResponse::default()
                })
            }
            Request::LeaseRevoke(_) => Response::LeaseRevoke(v1::LeaseRevokeResponse::default()),
            Request::LeaseKeepAlive(keep) => {
                let ttl_ms = |id| if state.has_ended(id) { 0 } else { LEASE_TTL_MILLISECONDS };
                let kept = |id| v1::LeaseKept { id, ttl_ms: ttl_ms(id) };
                Response::LeaseKeepAlive(v1::LeaseKeepAliveResponse {
                    kept: keep.ids.into_iter().map(kept).collect(),
                    receipt: None,
                })
            }
            other => panic!("the scripted servers do not serve {other:?}"),
        }
    }

    fn apply_except(&self, request: Request, index: usize, error: v1::Error) -> Response {
        let Request::Batch(mut batch) = request else {
            panic!("not a batch: {request:?}");
        };
        batch.operations[index].operation = None;
        let mut response = self.apply(Request::Batch(batch));
        if let Response::Batch(batch) = &mut response {
            batch.results[index].error = Some(error);
        }
        response
    }
}

/// How a request ended at a server.
enum Reply {
    Response(Box<Response>),
    Error(v1::Error),
    Broken,
}

impl Server {
    async fn handle(&self, request: Request) -> Reply {
        let _guard = InFlightGuard::enter(&self.shared);
        if self.shared.hung[self.index].load(Ordering::SeqCst) {
            self.shared.state.lock().hung_requests += 1;
            std::future::pending::<()>().await;
        }
        let fault = {
            let mut state = self.shared.state.lock();
            state.received.push(ReceivedRequest { server: self.index, request: request.clone() });
            state.faults.pop_front().unwrap_or(Fault::None)
        };
        match fault {
            Fault::None => self.serve(request),
            Fault::Overwrite(key) => {
                self.shared.state.lock().write(key.into(), "of others".into());
                self.serve(request)
            }
            Fault::EndLeases => {
                self.shared.state.lock().end_leases();
                self.serve(request)
            }
            Fault::LoseRequest => Reply::Broken,
            Fault::LoseResponse => {
                self.shared.apply(request);
                Reply::Broken
            }
            Fault::HangAfter => {
                self.shared.apply(request);
                std::future::pending().await
            }
            Fault::Refuse(reason, effect) => Reply::Error(refusal(reason, effect)),
            Fault::ClockSkew(cluster_time_us) => Reply::Error(v1::Error {
                code: Code::FailedPrecondition as u32,
                metadata: [("cluster_time".to_owned(), cluster_time_us.to_string())].into(),
                ..refusal("CLOCK_SKEW", "none")
            }),
            Fault::RefuseOne(index, reason, effect) => {
                let error = refusal(reason, effect);
                Reply::Response(Box::new(self.shared.apply_except(request, index, error)))
            }
            Fault::Delay(time) => {
                tokio::time::sleep(time).await;
                Reply::Response(Box::new(self.shared.apply(request)))
            }
            Fault::Hold(release) => {
                release.notified().await;
                Reply::Response(Box::new(self.shared.apply(request)))
            }
        }
    }

    async fn unary(&self, request: Request) -> Result<Response, Status> {
        match self.handle(request).await {
            Reply::Response(response) => Ok(*response),
            Reply::Error(error) => Err(status(error)),
            Reply::Broken => Err(Status::unavailable("the connection was reset")),
        }
    }

    async fn admin(&self, call: &'static str) -> Result<(), Status> {
        if self.shared.hung[self.index].load(Ordering::SeqCst) {
            std::future::pending::<()>().await;
        }
        let fault = {
            let mut state = self.shared.state.lock();
            state.admin_calls.push(call);
            state.admin_faults.pop_front().unwrap_or(Fault::None)
        };
        match fault {
            Fault::None => Ok(()),
            Fault::Refuse(reason, effect) => Err(status(refusal(reason, effect))),
            _ => Err(Status::unavailable("the connection was reset")),
        }
    }
}

/// Counts a request as in flight until dropped.
struct InFlightGuard<'a>(&'a SharedState);

impl<'a> InFlightGuard<'a> {
    fn enter(shared: &'a SharedState) -> Self {
        let now = shared.in_flight.fetch_add(1, Ordering::SeqCst) + 1;
        shared.in_flight_peak.fetch_max(now, Ordering::SeqCst);
        Self(shared)
    }
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Ordering::SeqCst);
    }
}

fn refusal(reason: &str, effect: &str) -> v1::Error {
    v1::Error {
        code: Code::Unavailable as u32,
        message: format!("scripted: {reason}"),
        reason: reason.to_owned(),
        effect: effect.to_owned(),
        ..v1::Error::default()
    }
}

fn status(error: v1::Error) -> Status {
    let mut metadata = error.metadata;
    metadata.insert("effect".to_owned(), error.effect);
    let mut details = ErrorDetails::new();
    let metadata: HashMap<_, _> = metadata.into_iter().collect();
    details.set_error_info(error.reason, "quorate", metadata);
    let code = Code::from(i32::try_from(error.code).unwrap());
    Status::with_error_details(code, error.message, details)
}

macro_rules! unary {
    ($($method:ident($request:ident) -> $response:ident as $variant:ident;)*) => {
        #[tonic::async_trait]
        impl Kv for Server {
            $(async fn $method(
                &self,
                request: tonic::Request<v1::$request>,
            ) -> Result<tonic::Response<v1::$response>, Status> {
                match self.unary(Request::$variant(request.into_inner())).await? {
                    Response::$variant(response) => Ok(tonic::Response::new(response)),
                    other => panic!("{other:?}"),
                }
            })*

            type PipelineStream =
                Pin<Box<dyn Stream<Item = Result<v1::PipelineResponse, Status>> + Send>>;

            async fn pipeline(
                &self,
                request: tonic::Request<tonic::Streaming<v1::PipelineRequest>>,
            ) -> Result<tonic::Response<Self::PipelineStream>, Status> {
                Ok(tonic::Response::new(Box::pin(self.clone().stream(request.into_inner()))))
            }
        }
    };
}

unary! {
    get(GetRequest) -> GetResponse as Get;
    put(PutRequest) -> PutResponse as Put;
    delete(DeleteRequest) -> DeleteResponse as Delete;
    update(UpdateRequest) -> UpdateResponse as Update;
    scan(ScanRequest) -> ScanResponse as Scan;
    query(QueryRequest) -> QueryResponse as Query;
    aggregate(AggregateRequest) -> AggregateResponse as Aggregate;
    batch(BatchRequest) -> BatchResponse as Batch;
    compare_and_set(CompareAndSetRequest) -> CompareAndSetResponse as CompareAndSet;
    touch(TouchRequest) -> TouchResponse as Touch;
    txn(TxnRequest) -> TxnResponse as Txn;
    history(HistoryRequest) -> HistoryResponse as History;
    outcome(OutcomeRequest) -> OutcomeResponse as Outcome;
    await_converged(AwaitConvergedRequest) -> AwaitConvergedResponse as AwaitConverged;
}

impl Server {
    /// Serves all requests concurrently, and sends each response as soon as it is ready.
    fn stream(
        self,
        requests: tonic::Streaming<v1::PipelineRequest>,
    ) -> impl Stream<Item = Result<v1::PipelineResponse, Status>> + Send {
        requests
            .map(move |request| {
                let server = self.clone();
                async move {
                    let request = request?;
                    let response = match server.handle(request.request.unwrap()).await {
                        Reply::Response(response) => *response,
                        Reply::Error(error) => Response::Error(error),
                        Reply::Broken => return Err(Status::unavailable("the stream broke")),
                    };
                    let congested = server.shared.is_congested.load(Ordering::SeqCst);
                    Ok(v1::PipelineResponse { id: request.id, response: Some(response), congested })
                }
            })
            .buffer_unordered(100_000)
    }
}
