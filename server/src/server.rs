//! Assembles and runs one node: opens its data directory, log and engine, starts its Raft groups, and serves
//! its ports until shutdown.
//!
//! This is the only place where the components are wired together. Each is implemented in its own crate.

mod listeners;
mod migration;

use std::error::Error;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_cluster::catalog::CatalogView;
use quorate_cluster::environment::{Clock, OffsetClock, Randomness, SystemClock, SystemRandomness};
use quorate_cluster::transport::{GrpcTransport, PeerService, SharedTransport, TransportOptions};
use quorate_etcd::EtcdOptions;
use quorate_eventual::{EventualError, EventualNode, EventualOptions};
use quorate_gateway::access::middleware::audit_peer_refusals;
use quorate_gateway::request::handler::{Handler, Services};
use quorate_gateway::{
    AuditPolicy, Gateway, GatewayOptions, Limits, Listener, PrometheusHandle, ServeError,
    start_eventual,
};
use quorate_proto::internal::CatalogNode;
use quorate_raft::{
    Departure, Environment, Migration, NodeLoad, RaftNode, RaftNodeOptions, StartError,
};
use quorate_storage::disk::{DirLock, Disk, FaultDisk, RealDisk, ReservedDisk};
use quorate_storage::engine::{Engine, EngineError, EngineOptions};
use quorate_storage::log::{LogError, LogIdentity, LogOptions, NodeLog};
use quorate_tls::{CertificateOwner, CertsError, Credentials};
use quorate_types::memory::Budget;
use quorate_types::{ClientId, NodeId, chain, stable_hash};
use thiserror::Error;
use tokio::sync::watch;

use self::listeners::Listeners;
pub use self::listeners::listen;
use crate::address::HostPort;
use crate::allowlist::Allowlist;
use crate::audit::log::{AuditLog, Limits as AuditLimits};
use crate::certificates;
use crate::dev_network::{self, DevTransport};
use crate::jwt_keys::{self, JwtSource};
use crate::memory::MemoryBudgets;
use crate::node_load;
use crate::notify::{self, ServiceState};
use crate::start::start_gateway;
use crate::stop_signals::StopSignals;

/// The target of this module's log events. Operators' log filters name it, so it must not change.
const LOG_TARGET: &str = "quorate::server";
/// Time that in-flight client requests get to complete at shutdown.
const CLIENT_DRAIN_TIMEOUT: Duration = Duration::from_millis(150);
/// Additional time for the gRPC server to stop, after peer calls have been ended.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// Polling interval of the clock offset file.
const CLOCK_OFFSET_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Relative to the node's data directory.
const AUDIT_DIR: &str = "audit";

/// A peer given on the command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerOptions {
    /// The peer's node ID.
    pub id: u64,
    /// The peer's gRPC address.
    pub address: HostPort,
    /// The peer's region, or empty if it has none.
    pub region: String,
    /// The peer's failure domain.
    pub zone: String,
    /// The peer's weight on the ring.
    pub weight: u32,
}

/// The startup options of a node.
#[derive(Clone, Debug, PartialEq)]
pub struct ServerOptions {
    /// This node's ID, starting at 1.
    pub id: u64,
    /// Path to the data directory.
    pub dir: PathBuf,
    /// The gRPC listen address.
    pub listen: HostPort,
    /// The gRPC address advertised to others. Defaults to `listen`.
    pub advertise: Option<HostPort>,
    /// The listen address of the HTTP API, the console, metrics and health checks.
    pub http_listen: HostPort,
    /// The additional host names and origins that the HTTP port accepts.
    pub http_allowlist: Allowlist,
    /// The listen address of a plaintext port with only metrics and health checks, if any.
    pub metrics_listen: Option<HostPort>,
    /// The listen address for etcd clients, or `None` to disable the etcd API.
    pub etcd_listen: Option<HostPort>,
    /// The keyspace served to etcd clients.
    pub etcd_keyspace: String,
    /// Interval between progress notifications on idle etcd watches.
    pub etcd_progress_interval: Duration,
    /// The other nodes.
    pub peers: Vec<PeerOptions>,
    /// Relay addresses through which to dial nodes, by node ID.
    pub detours: Vec<(u64, HostPort)>,
    /// The directory of the `quorate dev` cluster that this node belongs to. Enables [`crate::dev_network`].
    pub dev_cluster: Option<PathBuf>,
    /// A file with an offset in milliseconds to apply to this node's clock.
    pub clock_offset_file: Option<PathBuf>,
    /// A file that lists disk faults to inject. If set, the disk also holds back unsynced writes.
    pub disk_fault_file: Option<PathBuf>,
    /// Log entries that each range retains for lagging followers, or `None` for the default.
    pub kept_entries: Option<u64>,
    /// This node's region, or empty if it has none.
    pub region: String,
    /// Rate limit for snapshots, repair and hinted handoff to other regions.
    pub region_bytes_per_second: u64,
    /// This node's failure domain.
    pub zone: String,
    /// This node's weight on the ring.
    pub weight: u32,
    /// The cluster's name.
    pub cluster: String,
    /// Whether to join an existing cluster instead of bootstrapping one with the peers.
    pub join: bool,
    /// Whether non-loopback addresses are allowed without certificates.
    pub insecure: bool,
    /// The directory with this node's certificate, or `None` to serve without TLS.
    pub certs_dir: Option<PathBuf>,
    /// Whether to shut down gracefully when standard input is closed.
    pub stdin_watch: bool,
    /// Time without a leader before a follower starts an election.
    pub election_ms: u64,
    /// Failure detector threshold above which a silent node is considered down.
    pub phi_max: f64,
    /// The sizes of buffers and caches.
    pub memory: MemoryBudgets,
    /// Free space below which the node takes no new data, or `None` for the default.
    pub disk_reserve_bytes: Option<u64>,
    /// Size above which a range is split, if its keyspace splits automatically.
    pub range_max_bytes: u64,
    /// Requests per second above which a range is split, if its keyspace splits automatically.
    pub range_max_requests: u64,
    /// How long a node must be unreachable before its replicas are rebuilt. Zero: never.
    pub rebuild_after: Duration,
    /// Requests that take longer are logged; zero: none are.
    pub slow_request_threshold: Duration,
    /// Selects the requests to record in the audit log.
    pub audit: AuditPolicy,
    /// The issuer whose JWTs are accepted, if any.
    pub jwt: Option<JwtSource>,
    /// The file with the keys that encrypt secrets, if any.
    pub secret_keys: Option<PathBuf>,
}

/// An error that prevents a node from starting, or stops it.
#[derive(Debug, Error)]
#[allow(missing_docs, reason = "the messages describe the fields")]
pub enum ServerError {
    /// A certificate or key is unusable.
    #[error(transparent)]
    Certificates(#[from] CertsError),
    /// A non-loopback address was given without TLS.
    #[error(
        "{address} is reachable from other machines ({resolved}), and this node has no certificate"
    )]
    Exposed {
        /// The address as configured.
        address: HostPort,
        /// The IP address that it resolves to.
        resolved: IpAddr,
    },
    /// Binding a listener failed.
    #[error("cannot listen on {address}")]
    Listen {
        /// The address as configured.
        address: HostPort,
        #[source]
        source: io::Error,
    },
    /// Another running node has locked the data directory.
    #[error("directory {dir} is in use by another process")]
    DirInUse { dir: PathBuf },
    /// An I/O error in the data directory.
    #[error("cannot use directory {dir}")]
    Dir {
        dir: PathBuf,
        #[source]
        source: io::Error,
    },
    /// Opening the log failed.
    #[error("failed to open the log in {dir}")]
    Log {
        dir: PathBuf,
        #[source]
        source: LogError,
    },
    /// Opening the engine failed.
    #[error("failed to open the engine in {dir}")]
    Engine {
        dir: PathBuf,
        #[source]
        source: EngineError,
    },
    /// Starting the Raft groups failed.
    #[error("failed to start the node")]
    Start(#[from] StartError),
    /// Starting the eventual store failed.
    #[error("failed to start the eventual store")]
    Eventual(#[source] EventualError),
    /// Installing the metrics recorder failed.
    #[error("metrics: {0}")]
    Metrics(String),
    /// A listener failed while the node was running.
    #[error("failed to serve a port")]
    Serve(#[from] ServeError),
    /// The disk has failed, so the node must not acknowledge any more writes.
    #[error("the node stops serving: {0}")]
    DiskFailed(String),
    /// Data on disk does not match its checksum.
    #[error("the node stops serving: {0}")]
    DataLost(String),
    /// Another process has this node's ID.
    #[error("{0}")]
    DuplicateId(String),
    /// Installing the signal handlers failed.
    #[error("cannot install the signal handlers")]
    Signals(#[source] io::Error),
}

impl ServerError {
    /// Whether acknowledged data on this node is corrupt, so that the node must be replaced.
    pub fn is_data_loss(&self) -> bool {
        matches!(self, Self::DataLost(_)) || is_corruption(self)
    }
}

/// Whether an error or one of its causes is a checksum mismatch.
fn is_corruption(error: &(dyn Error + 'static)) -> bool {
    let log = error.downcast_ref::<LogError>();
    let engine = error.downcast_ref::<EngineError>();
    // `source()` does not return the error wrapped by an `io::Error`.
    let wrapped = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
    log.is_some_and(|log| matches!(log, LogError::Corrupt { .. }))
        || engine.is_some_and(EngineError::is_corruption)
        || wrapped.is_some_and(|wrapped| is_corruption(wrapped))
        || error.source().is_some_and(is_corruption)
}

/// A node's open data directory, and its other interfaces to the outside world.
struct Resources {
    log: NodeLog,
    engine: Engine,
    seams: Environment,
    dev_transport: Option<Arc<DevTransport>>,
    lock: Box<dyn DirLock>,
}

/// The components of a running node.
struct Node {
    raft: RaftNode,
    eventual: EventualNode,
    gateway: Gateway,
    dev_transport: Option<Arc<DevTransport>>,
    _lock: Box<dyn DirLock>,
}

/// Runs one node until SIGTERM or SIGINT, or until standard input is closed if it is watched.
///
/// # Errors
///
/// [`ServerError`] if the node fails to start or fails while running.
pub async fn run(options: ServerOptions) -> Result<(), ServerError> {
    let (mut metrics, mut signals) = (None, None);
    crate::data_dir::await_unlocked(&options.dir).await;
    loop {
        match serve(&options, &mut metrics, &mut signals).await? {
            ExitReason::Stopped => return Ok(()),
            ExitReason::Restart => {}
            ExitReason::OldCopy => {
                let aside = crate::data_dir::set_aside(&options.dir);
                let aside = aside
                    .map_err(|source| ServerError::Dir { dir: options.dir.clone(), source })?;
                let aside =
                    Vec::from_iter(aside.iter().map(|it| it.display().to_string())).join(" and ");
                tracing::warn!(target: LOG_TARGET, "moved an old copy of this node's data to {aside}, which can be deleted");
            }
        }
    }
}

/// The reason for a clean shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExitReason {
    /// Shutdown was requested.
    Stopped,
    /// The data directory is an outdated copy, so the node restarts with an empty one.
    OldCopy,
    /// The directory was migrated, or a range was recovered from that copy, so the node restarts with it.
    Restart,
}

/// Serves until the node shuts down. The metrics recorder and the signal handlers are installed once per
/// process.
async fn serve(
    options: &ServerOptions,
    recorder: &mut Option<PrometheusHandle>,
    signals: &mut Option<StopSignals>,
) -> Result<ExitReason, ServerError> {
    let credentials = match &options.certs_dir {
        Some(dir) => Some(Credentials::open(dir, CertificateOwner::Node)?),
        None => None,
    };
    let listeners = Listeners::open(options, credentials.as_ref()).await?;
    let metrics = match recorder {
        Some(metrics) => metrics.clone(),
        None => {
            let installed = crate::monitoring::install_recorder();
            let installed = installed.map_err(|error| ServerError::Metrics(error.to_string()))?;
            recorder.insert(installed).clone()
        }
    };
    if let Some(credentials) = &credentials {
        let advertised_address = options.advertise.as_ref().unwrap_or(&options.listen);
        certificates::watch::check_host(credentials, advertised_address);
        certificates::watch::start(credentials.clone()).map_err(ServerError::Signals)?;
    }
    let transport = transport_options(options, credentials.clone());
    let (raft, resources) = (raft_options(options), open(options, transport.clone())?);
    if Migration::is_needed(&raft, &resources.seams, &resources.log)? {
        let Resources { log, engine, seams, lock: _lock, .. } = resources;
        let migration = Migration::start(raft, seams, log, engine).await?;
        return migration::serve(options, migration, listeners, transport, install(signals)?).await;
    }
    let node = start(options, raft, resources).await?;
    if let Some(credentials) = credentials {
        tokio::spawn(certificates::watch::report_expiry(
            credentials.clone(),
            node.gateway.downgrade(),
        ));
        tokio::spawn(watch_auth_enabled(credentials, node.raft.watch_catalog()));
    }
    // Not earlier, so that a signal ends a start that waits for peers. Not later, because a node that has
    // served a request must shut down cleanly.
    let signals = install(signals)?;
    let (stop, stopped) = watch::channel(false);
    let (stop_peers, peers_stopped) = watch::channel(false);

    let load = node_load::start(options.dir.clone());
    let gate = node.gateway.admission().gate().clone();
    let (grpc, http) = (listeners.grpc.behind(&gate), listeners.http.behind(&gate));
    let etcd = listeners.etcd.map(|listener| listener.behind(&gate));
    node.raft.set_load(move || NodeLoad { is_overloaded: gate.is_overloaded(), ..*load.borrow() });
    tokio::spawn(crate::admin::nodes_wanted::update_metric(node.gateway.downgrade()));
    tokio::spawn(crate::leader_changes::count(node.gateway.downgrade()));
    options.memory.report();
    let peers = PeerService::new(transport, node.raft.peer_handler(), peers_stopped);
    let peers = Services::default().add_service(peers.into_server());
    let (open, opened) = watch::channel(false);
    let mut handler = crate::grpc_handler(&node.gateway)?;
    let mut routes = crate::router(node.gateway.clone(), metrics.clone());
    if let Some(transport) = &node.dev_transport {
        handler = dev_network::clients::on_grpc(handler, transport.clone());
        routes = dev_network::clients::on_http(routes, transport.clone());
        routes = crate::console::with_partitions(routes, node.gateway.clone(), transport.clone());
    }
    let handler = peers.with_fallback(held_until(opened, handler));
    let handler = audit_peer_refusals(node.gateway.authorizer(), handler);
    let mut serving =
        tokio::spawn(quorate_gateway::serve_grpc(handler, grpc, until(stopped.clone())));
    // Meanwhile, the other ports queue their connections.
    node.raft.await_first_contact().await;
    open.send_replace(true);
    let pages = crate::http::serve_routes(
        routes,
        &node.gateway,
        options.http_allowlist.clone(),
        http,
        until(stopped.clone()),
    );
    let pages = tokio::spawn(pages);
    let probes = listeners.metrics.map(|listener| {
        let (gateway, stopped) = (node.gateway.clone(), until(stopped.clone()));
        tokio::spawn(crate::http::serve_probes(gateway, metrics.clone(), listener, stopped))
    });
    let etcd =
        etcd.map(|listener| serve_etcd(options, &node, metrics, listener, until(stopped.clone())));
    tracing::info!(target: LOG_TARGET, id = options.id, listen = %options.listen, http = %options.http_listen, "serving");
    notify::report(ServiceState::Ready);
    if options.advertise.is_none() && options.listen.is_wildcard() {
        tracing::warn!(
            target: LOG_TARGET, listen = %options.listen,
            "this node has no address to advertise; set one with --advertise HOST:PORT"
        );
    }
    let exit_reason = tokio::select! {
        () = signals.wait(options.stdin_watch) => Ok(ExitReason::Stopped),
        failed = wait_for_disk_failure(&node.raft) => Err(failed),
        departure = node.raft.await_departure() => match departure {
            Departure::Reset => Ok(ExitReason::OldCopy),
            Departure::Restart => Ok(ExitReason::Restart),
            Departure::Duplicate(reason) => Err(ServerError::DuplicateId(reason)),
        },
        _ = &mut serving => Ok(ExitReason::Stopped),
    };
    tracing::info!(target: LOG_TARGET, "stopping");
    // A node that restarts in place must not report a shutdown, or it would be killed for not exiting.
    if !matches!(exit_reason, Ok(ExitReason::OldCopy | ExitReason::Restart)) {
        notify::report(ServiceState::Stopping);
    }
    if exit_reason.is_ok() {
        node.raft.transfer_leaderships().await;
    }
    node.gateway.stop();
    stop.send_replace(true);
    // Responses to forwarded requests arrive on the peers' calls, so those are ended last.
    if tokio::time::timeout(CLIENT_DRAIN_TIMEOUT, &mut serving).await.is_err() {
        stop_peers.send_replace(true);
        if tokio::time::timeout(DRAIN_TIMEOUT, &mut serving).await.is_err() {
            serving.abort();
        }
    }
    pages.abort();
    if let Some(probes) = probes {
        probes.abort();
    }
    if let Some(etcd) = etcd {
        etcd.abort();
    }
    node.eventual.stop();
    node.raft.stop().await;
    exit_reason
}

/// Installs the signal handlers, unless an earlier start in this process has.
fn install(signals: &mut Option<StopSignals>) -> Result<&mut StopSignals, ServerError> {
    match signals {
        Some(signals) => Ok(signals),
        None => Ok(signals.insert(StopSignals::install().map_err(ServerError::Signals)?)),
    }
}

/// Completes once `stopped` is true.
fn until(mut stopped: watch::Receiver<bool>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        // An error means that the sender is gone, so stop as well.
        let _ = stopped.wait_for(|stop| *stop).await;
    })
}

/// Holds the calls to `handler` until `opened` is true.
fn held_until(opened: watch::Receiver<bool>, handler: Handler) -> Handler {
    Handler::new(move |call| {
        if *opened.borrow() {
            return handler.run(call);
        }
        let (mut opened, handler) = (opened.clone(), handler.clone());
        Box::pin(async move {
            // Without a sender, the node is stopping, and refuses the call.
            let _ = opened.wait_for(|is_open| *is_open).await;
            handler.run(call).await
        })
    })
}

/// Admits clients without a certificate, which use tokens, while access control is enabled. Runs until the
/// node stops.
async fn watch_auth_enabled(
    credentials: Arc<Credentials>,
    mut catalogs: watch::Receiver<Arc<CatalogView>>,
) {
    loop {
        let auth_enabled = catalogs.borrow_and_update().access().is_enabled();
        credentials.set_allow_anonymous(auth_enabled);
        if catalogs.changed().await.is_err() {
            return;
        }
    }
}

/// Starts serving the etcd API.
fn serve_etcd(
    options: &ServerOptions,
    node: &Node,
    metrics: PrometheusHandle,
    listener: Listener,
    stopped: BoxFuture<'static, ()>,
) -> tokio::task::JoinHandle<Result<(), ServeError>> {
    let etcd = EtcdOptions {
        keyspace: options.etcd_keyspace.clone(),
        progress_interval: options.etcd_progress_interval,
        metrics,
    };
    tokio::spawn(quorate_etcd::serve_etcd(node.gateway.clone(), etcd, listener, stopped))
}

impl ServerOptions {
    /// Whether non-loopback addresses are allowed. With certificates they are, as clients must authenticate.
    pub fn may_be_exposed(&self) -> bool {
        self.insecure || self.certs_dir.is_some()
    }

    /// The address at which others reach a listener: its own, or the advertised host for a wildcard address.
    fn advertised_address(&self, address: &HostPort) -> HostPort {
        match &self.advertise {
            Some(advertised) if address.is_wildcard() => advertised.with_port(address.port()),
            Some(_) | None => address.clone(),
        }
    }
}

fn transport_options(
    options: &ServerOptions,
    credentials: Option<Arc<Credentials>>,
) -> TransportOptions {
    TransportOptions {
        node: NodeId(options.id),
        cluster: options.cluster.clone(),
        address_overrides: options
            .detours
            .iter()
            .map(|(id, relay)| (NodeId(*id), relay.to_string()))
            .collect(),
        credentials,
    }
}

/// A 16-byte hash that identifies the cluster name in files.
fn cluster_tag(name: &str) -> [u8; 16] {
    let mut tag = [0; 16];
    tag[..8].copy_from_slice(&stable_hash(name.as_bytes()).to_be_bytes());
    let salted = [name.as_bytes(), b"/quorate"].concat();
    tag[8..].copy_from_slice(&stable_hash(&salted).to_be_bytes());
    tag
}

fn open(options: &ServerOptions, transport: TransportOptions) -> Result<Resources, ServerError> {
    let disk = disk(options)?;
    let lock = lock_data_dir(&disk, options)?;
    let disk =
        ReservedDisk::wrap(disk, &options.dir, &["log", "engine"], options.disk_reserve_bytes);
    let dir = options.dir.join("log");
    let identity = LogIdentity { cluster: cluster_tag(&options.cluster), node: options.id };
    let memory = options.memory.limit;
    let log_options = LogOptions {
        cache_bytes_max: memory.bytes(Budget::LogCache) as u64,
        queue_bytes_max: memory.bytes(Budget::LogQueue) as u64,
        ..LogOptions::default()
    };
    let log = NodeLog::open(disk.clone(), &dir, identity, log_options)
        .map_err(|source| ServerError::Log { dir, source })?;
    let dir = options.dir.join("engine");
    let engine_options = EngineOptions {
        memory_bytes_max: options.memory.engine_bytes,
        cache_bytes: memory.bytes(Budget::EngineCache),
        files: crate::data_dir::engine_files(),
        ..EngineOptions::default()
    };
    let engine = Engine::open(disk.clone(), &dir, engine_options)
        .map_err(|source| ServerError::Engine { dir: dir.clone(), source })?;
    crate::data_dir::check_file_system(&dir);
    let randomness = Arc::new(SystemRandomness);
    let mut transport: SharedTransport = GrpcTransport::new(transport);
    let mut dev_transport = None;
    if let Some(dir) = options.dev_cluster.clone() {
        let opened = DevTransport::open(dir.clone(), options.id, transport)
            .map_err(|source| ServerError::Dir { dir, source })?;
        dev_transport = Some(opened.clone());
        transport = opened;
    }
    let seams = Environment { clock: clock(options), randomness, transport, disk };
    Ok(Resources { log, engine, seams, dev_transport, lock })
}

async fn start(
    options: &ServerOptions,
    raft: RaftNodeOptions,
    resources: Resources,
) -> Result<Node, ServerError> {
    let Resources { log, engine, seams, dev_transport, lock } = resources;
    let (memory, randomness) = (options.memory.limit, seams.randomness.clone());
    let raft = RaftNode::start(raft, seams, log, engine).await?;
    let limits = Limits {
        request_bytes_max: options.memory.request_bytes,
        single_request_bytes_max: options.memory.request_max_bytes(),
        response_bytes_max: memory.bytes(Budget::Responses),
        slow_request_threshold: options.slow_request_threshold,
        ..Limits::default()
    };
    let client = ClientId(randomness.next());
    let eventual = EventualOptions { memory, ..EventualOptions::default() };
    let eventual = start_eventual(&raft, eventual).await.map_err(ServerError::Eventual)?;
    let gateway = start_gateway(raft.clone(), eventual.clone(), GatewayOptions { client, limits });
    tokio::spawn(crate::rollouts::run(gateway.downgrade()));
    if let Some(file) = &options.secret_keys {
        crate::secret_keys::watch_file(gateway.clone(), file.clone());
    }
    tokio::spawn(crate::secret_keys::maintain(gateway.downgrade()));
    tokio::spawn(crate::secret_sweep::run(gateway.downgrade()));
    if let Some(source) = &options.jwt {
        jwt_keys::watch_file(gateway.clone(), source.clone());
    }
    if !options.audit.is_off() {
        let dir = options.dir.join(AUDIT_DIR);
        let log = AuditLog::open(&dir, AuditLimits::default());
        let log = log.map_err(|source| ServerError::Dir { dir, source })?;
        gateway.authorizer().enable_audit(options.audit.clone(), Arc::new(log));
    }
    Ok(Node { raft, eventual, gateway, dev_transport, _lock: lock })
}

/// The node's disk, with fault injection if a test requests it.
fn disk(options: &ServerOptions) -> Result<Arc<dyn Disk>, ServerError> {
    let Some(fault_file) = &options.disk_fault_file else {
        return Ok(RealDisk::shared());
    };
    // Use a new seed on each start, to vary which writes reach the disk early.
    let disk = FaultDisk::new(fault_file, SystemRandomness.next());
    let disk = disk.map_err(|source| ServerError::Dir { dir: fault_file.clone(), source })?;
    Ok(Arc::new(disk))
}

/// The node's clock, with an offset if a test requests it.
fn clock(options: &ServerOptions) -> Arc<dyn Clock> {
    let Some(path) = options.clock_offset_file.clone() else {
        return Arc::new(SystemClock);
    };
    let clock = OffsetClock::default();
    let offset = clock.offset_micros();
    offset.store(read_clock_offset(&path), Ordering::Relaxed);
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(CLOCK_OFFSET_POLL_INTERVAL).await;
            offset.store(read_clock_offset(&path), Ordering::Relaxed);
        }
    });
    Arc::new(clock)
}

/// Reads the offset and returns it in microseconds. A missing or unparsable file means no offset.
fn read_clock_offset(path: &Path) -> i64 {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let millis: i64 = text.trim().parse().unwrap_or(0);
    millis.saturating_mul(1000)
}

fn lock_data_dir(
    disk: &Arc<dyn Disk>,
    options: &ServerOptions,
) -> Result<Box<dyn DirLock>, ServerError> {
    let dir = options.dir.clone();
    let folder = |source| ServerError::Dir { dir: dir.clone(), source };
    disk.create_dir_all(&dir).map_err(folder)?;
    crate::data_dir::restrict(&dir);
    disk.lock_dir(&dir).map_err(|source| match source.kind() {
        io::ErrorKind::WouldBlock => ServerError::DirInUse { dir: dir.clone() },
        _ => folder(source),
    })
}

fn raft_options(options: &ServerOptions) -> RaftNodeOptions {
    let me = CatalogNode {
        id: options.id,
        endpoint: options.advertise.as_ref().unwrap_or(&options.listen).to_string(),
        http: options.advertised_address(&options.http_listen).to_string(),
        region: options.region.clone(),
        zone: options.zone.clone(),
        weight: options.weight,
        ..CatalogNode::default()
    };
    let mut nodes = vec![me.clone()];
    nodes.extend(options.peers.iter().map(|peer| CatalogNode {
        id: peer.id,
        endpoint: peer.address.to_string(),
        region: peer.region.clone(),
        zone: peer.zone.clone(),
        weight: peer.weight,
        ..CatalogNode::default()
    }));
    nodes.sort_by_key(|node| node.id);
    let join =
        options.peers.iter().map(|peer| (NodeId(peer.id), peer.address.to_string())).collect();
    let (bootstrap, join) = if options.join { (Vec::new(), join) } else { (nodes, Vec::new()) };
    let etcd_endpoint =
        options.etcd_listen.as_ref().map(|it| options.advertised_address(it).to_string());
    let election = options.election_ms.max(50);
    let defaults = RaftNodeOptions::new(me, &options.cluster, options.dir.clone());
    RaftNodeOptions {
        region_bytes_per_second: options.region_bytes_per_second,
        range_max_bytes: options.range_max_bytes,
        range_max_requests: options.range_max_requests,
        rebuild_after: options.rebuild_after,
        peer_budget_bytes: options.memory.limit.bytes(Budget::PeerEntries),
        memory: options.memory.limit,
        etcd_endpoint: etcd_endpoint.unwrap_or_default(),
        old_copies: crate::data_dir::old_copies(&options.dir),
        bootstrap,
        join,
        heartbeat_ms: (election / 5).max(10),
        election_min_ms: election * 5 / 6,
        election_max_ms: election * 3 / 2,
        phi_max: options.phi_max,
        retained_entries: options.kept_entries.unwrap_or(defaults.retained_entries),
        purge_entries: options.kept_entries.unwrap_or(defaults.purge_entries),
        flush_entries: options.kept_entries.unwrap_or(defaults.flush_entries),
        ..defaults
    }
}

/// Waits until the log, the engine or a replica fails, and returns the error.
async fn wait_for_disk_failure(node: &RaftNode) -> ServerError {
    let mut log = node.log().on_failure();
    let mut engine = node.engine().on_failure();
    let mut replicas = node.on_failure();
    tokio::select! {
        failed = log.wait_for(Option::is_some) => match failed.as_deref() {
            Ok(Some(error)) => disk_error(error.as_ref()),
            Ok(None) | Err(_) => ServerError::DiskFailed("the log is closed".to_owned()),
        },
        failed = engine.wait_for(Option::is_some) => match failed.as_deref() {
            Ok(Some(error)) => disk_error(error.as_ref()),
            Ok(None) | Err(_) => ServerError::DiskFailed("the engine is closed".to_owned()),
        },
        failed = replicas.wait_for(Option::is_some) => match failed.as_deref() {
            Ok(Some(error)) => ServerError::DiskFailed(error.to_string()),
            Ok(None) | Err(_) => ServerError::DiskFailed("consensus has stopped".to_owned()),
        },
    }
}

fn disk_error(error: &(dyn Error + 'static)) -> ServerError {
    if is_corruption(error) {
        ServerError::DataLost(chain(error))
    } else {
        ServerError::DiskFailed(chain(error))
    }
}
