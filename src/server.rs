//! The assembly of one node: opens its folder, log and engine, starts its groups, and serves its
//! ports until it is told to stop.
//!
//! Only here do the parts meet. What each of them does is in its own crate.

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
use quorate_cluster::transport::{GrpcTransport, PeerService, TransportOptions};
use quorate_eventual::{EventualError, EventualNode, EventualOptions};
use quorate_gateway::{
    AuditPolicy, EtcdOptions, Gateway, GatewayOptions, Limits, Listener, PrometheusHandle,
    ServeError, start_eventual,
};
use quorate_proto::internal::CatalogNode;
use quorate_raft::{DiskSpace, RaftNode, RaftNodeOptions, Seams, StartError};
use quorate_storage::disk::{Disk, FaultDisk, FolderLock, RealDisk};
use quorate_storage::engine::{Engine, EngineError, EngineOptions};
use quorate_storage::log::{LogError, LogIdentity, LogOptions, NodeLog};
use quorate_tls::{Acceptor, CertsError, Credentials, Holder, Port};
use quorate_types::{ClientId, NodeId, chain, stable_hash};
use thiserror::Error;
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use crate::address::{HostPort, is_outside_loopback};
use crate::audit::log::{AuditLog, Limits as AuditLimits};
use crate::certificates;
use crate::jwt_keys::{self, JwtSource};
use crate::node_load;
use crate::notify::{self, Progress};

/// Clients' requests in work when a node stops get so long to be answered.
const DRAIN_CLIENTS_MAX: Duration = Duration::from_millis(150);
/// After that, and with the calls of its peers at their end, everything may take so long.
const DRAIN_MAX: Duration = Duration::from_millis(500);
/// Largest share of a range's memory that its log's cache takes, bytes.
const LOG_CACHE_MAX_BYTES: u64 = 16 << 20;
/// A file that makes the clock wrong is looked at so often.
const CLOCK_OFFSET_LOOK_PAUSE: Duration = Duration::from_millis(20);
/// In the node's folder.
const AUDIT_FOLDER: &str = "audit";
/// The page cache of the engine's files, bytes.
const ENGINE_CACHE_BYTES: usize = 64 << 20;

/// One other node that this one knows from its command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerOptions {
    /// The node's id.
    pub id: u64,
    /// Where it serves gRPC.
    pub address: HostPort,
    /// Its region; empty: none.
    pub region: String,
    /// Its failure domain.
    pub zone: String,
    /// Its weight on the ring.
    pub weight: u32,
}

/// All that a node is told when it starts.
#[derive(Clone, Debug, PartialEq)]
pub struct ServerOptions {
    /// This node's id.
    pub id: u64,
    /// Its data folder.
    pub dir: PathBuf,
    /// Where it serves gRPC.
    pub listen: HostPort,
    /// Where others reach that; none: as it is written there.
    pub advertise: Option<HostPort>,
    /// Where it serves metrics and health over HTTP.
    pub http_listen: HostPort,
    /// Where it serves etcd's clients; none: nowhere.
    pub etcd_listen: Option<HostPort>,
    /// The keyspace that these see.
    pub etcd_keyspace: String,
    /// How often a watch of theirs without events says how far it has come.
    pub etcd_progress_interval: Duration,
    /// The other nodes.
    pub peers: Vec<PeerOptions>,
    /// Nodes that are dialled at a relay, by id.
    pub detours: Vec<(u64, HostPort)>,
    /// A file with a number, by which this node's clock is wrong, milliseconds.
    pub clock_offset_file: Option<PathBuf>,
    /// A file that says what is wrong with this node's disk, which then holds back what is not synced.
    pub disk_fault_file: Option<PathBuf>,
    /// Entries that a range's log keeps for late followers; none: as many as is usual.
    pub kept_entries: Option<u64>,
    /// This node's region; empty: none.
    pub region: String,
    /// What snapshots, repair and hand-over may send to other regions.
    pub region_bytes_per_second: u64,
    /// This node's failure domain.
    pub zone: String,
    /// This node's weight on the ring.
    pub weight: u32,
    /// The cluster's name.
    pub cluster: String,
    /// Join a cluster that is there, instead of founding one with the peers.
    pub join: bool,
    /// Addresses outside loopback are allowed without certificates.
    pub insecure: bool,
    /// The folder with this node's certificate; none: it serves without TLS.
    pub certs_dir: Option<PathBuf>,
    /// Stop as on SIGTERM when standard input ends.
    pub stdin_watch: bool,
    /// How long a follower waits for its leader before it stands for election, milliseconds.
    pub election_ms: u64,
    /// How suspicious a node's silence may be before it is taken to be away.
    pub phi_max: f64,
    /// Memory that the engine's tables may take, bytes.
    pub engine_memory_max_bytes: u64,
    /// Bytes of a range past which it is cut in two, where its keyspace wants that.
    pub range_max_bytes: u64,
    /// Requests a second of a range past which it is cut in two there.
    pub range_max_requests: u64,
    /// Bytes of requests that may be in work at once.
    pub in_flight_max_bytes: u64,
    /// Which requests have a line in the audit log.
    pub audit: AuditPolicy,
    /// Whose JWTs it accepts.
    pub jwt: Option<JwtSource>,
}

/// Why a node did not start, or stopped.
#[derive(Debug, Error)]
#[allow(missing_docs, reason = "the messages say what the fields are")]
pub enum ServerError {
    /// A certificate or key that cannot be used.
    #[error(transparent)]
    Certificates(#[from] CertsError),
    /// An address that others can reach, without TLS.
    #[error("{address} can be reached from outside ({found}), and this node has no certificate")]
    Exposed {
        /// The address.
        address: HostPort,
        /// What it stands for.
        found: IpAddr,
    },
    /// An address that cannot be listened on.
    #[error("cannot listen on {address}")]
    Listen {
        /// The address.
        address: HostPort,
        #[source]
        source: io::Error,
    },
    /// The folder belongs to a running node.
    #[error("the folder {dir} is in use by another process")]
    FolderInUse { dir: PathBuf },
    /// The folder cannot be used.
    #[error("the folder {dir} cannot be used")]
    Folder {
        dir: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The log does not open.
    #[error("the log in {dir} does not open")]
    Log {
        dir: PathBuf,
        #[source]
        source: LogError,
    },
    /// The engine does not open.
    #[error("the engine in {dir} does not open")]
    Engine {
        dir: PathBuf,
        #[source]
        source: EngineError,
    },
    /// The groups do not start.
    #[error("the node does not start")]
    Start(#[from] StartError),
    /// The eventual path does not start.
    #[error("the eventual path does not start")]
    Eventual(#[source] EventualError),
    /// Metrics cannot be collected.
    #[error("metrics: {0}")]
    Metrics(String),
    /// A port is not served any more.
    #[error("a port is not served any more")]
    Serve(#[from] ServeError),
    /// The disk has failed: nothing may be acknowledged any more.
    #[error("the node stops serving: {0}")]
    DiskFailed(String),
    /// What is on the disk does not match its checksum.
    #[error("the node stops serving: {0}")]
    DataLost(String),
    /// Signals cannot be taken.
    #[error("cannot install the signal handlers")]
    Signals(#[source] io::Error),
}

impl ServerError {
    /// Whether acknowledged data of this node is damaged: it must be replaced.
    pub fn is_data_loss(&self) -> bool {
        matches!(self, Self::DataLost(_)) || is_damage(self)
    }
}

/// Whether an error, or what led to it, is a checksum that did not match.
fn is_damage(error: &(dyn Error + 'static)) -> bool {
    let log = error.downcast_ref::<LogError>();
    let engine = error.downcast_ref::<EngineError>();
    // What an error of the system wraps is not among its sources.
    let wrapped = error
        .downcast_ref::<io::Error>()
        .and_then(io::Error::get_ref);
    log.is_some_and(|log| matches!(log, LogError::Damaged { .. }))
        || engine.is_some_and(|engine| {
            matches!(
                engine,
                EngineError::Damaged { .. } | EngineError::Corrupt { .. }
            )
        })
        || wrapped.is_some_and(|wrapped| is_damage(wrapped))
        || error.source().is_some_and(is_damage)
}

/// What a node holds until it stops.
struct Node {
    raft: RaftNode,
    eventual: EventualNode,
    gateway: Gateway,
    _lock: Box<dyn FolderLock>,
}

/// Runs one node until SIGTERM, SIGINT, or the end of a watched standard input.
///
/// # Errors
///
/// [`ServerError`] where the node cannot start or cannot go on.
pub async fn run(options: ServerOptions) -> Result<(), ServerError> {
    let mut metrics = None;
    while serve(&options, &mut metrics).await? == Ended::OldCopy {
        set_aside(&options.dir)?;
    }
    Ok(())
}

/// Why a node has ended, without a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ended {
    /// It was told to.
    Stopped,
    /// Its folder is an old copy: it goes on with an empty one.
    OldCopy,
}

/// Moves what an old copy has out of the way. Nothing of it is deleted.
fn set_aside(dir: &Path) -> Result<(), ServerError> {
    let names = (1..).map(|number: u32| dir.join(format!("old-copy-{number}")));
    let aside = names.into_iter().find(|name| !name.exists());
    let aside = aside.unwrap_or_else(|| dir.join("old-copy"));
    let moved = std::fs::create_dir(&aside).and_then(|()| {
        let parts = ["log", "engine"].into_iter();
        let mut there = parts.filter(|part| dir.join(part).exists());
        there.try_for_each(|part| std::fs::rename(dir.join(part), aside.join(part)))
    });
    moved.map_err(|source| ServerError::Folder {
        dir: dir.to_owned(),
        source,
    })?;
    let aside = aside.display();
    tracing::warn!("an old copy of this node's data lies in {aside}, which can be deleted");
    Ok(())
}

/// Serves until the node ends. The recorder of metrics is one for the whole process.
async fn serve(
    options: &ServerOptions,
    recorder: &mut Option<PrometheusHandle>,
) -> Result<Ended, ServerError> {
    let credentials = match &options.certs_dir {
        Some(dir) => Some(Credentials::open(dir, Holder::Node)?),
        None => None,
    };
    let listen = async |address, port| {
        let acceptor = credentials.clone().map(|it| Acceptor::new(it, port));
        let listener = listen(address, options.may_be_exposed()).await?;
        Ok::<_, ServerError>(Listener::new(listener, acceptor))
    };
    let grpc = listen(&options.listen, Port::Grpc).await?;
    let http = listen(&options.http_listen, Port::Pages).await?;
    let etcd = match &options.etcd_listen {
        Some(address) => Some(listen(address, Port::Etcd).await?),
        None => None,
    };
    let metrics = match recorder {
        Some(metrics) => metrics.clone(),
        None => {
            let installed = quorate_gateway::install_recorder();
            let installed = installed.map_err(|error| ServerError::Metrics(error.to_string()))?;
            recorder.insert(installed).clone()
        }
    };
    if let Some(credentials) = &credentials {
        let reached_at = options.advertise.as_ref().unwrap_or(&options.listen);
        certificates::watch::check_host(credentials, reached_at);
        certificates::watch::start(credentials.clone()).map_err(ServerError::Signals)?;
    }
    let transport = transport_options(options, credentials.clone());
    let node = start(options, transport.clone()).await?;
    if let Some(credentials) = credentials {
        tokio::spawn(follow_rights(credentials, node.raft.watch_catalog()));
    }
    let (stop, stopped) = watch::channel(false);
    let (stop_peers, peers_stopped) = watch::channel(false);
    let until = |mut stopped: watch::Receiver<bool>| -> BoxFuture<'static, ()> {
        Box::pin(async move {
            // An error means that the node is gone: stop as well.
            let _ = stopped.wait_for(|stop| *stop).await;
        })
    };
    let dir = options.dir.clone();
    node.raft.set_disk_space(move || disk_space(&dir));
    let load = node_load::start(options.dir.clone());
    node.raft.set_load(move || *load.borrow());
    node.gateway.tell_nodes_wanted();
    let peers = PeerService::new(transport, node.raft.peer_handler(), peers_stopped);
    let routes = peers.add_to(quorate_gateway::routes(&node.gateway)?);
    let mut serving = tokio::spawn(quorate_gateway::serve_grpc(
        routes,
        grpc,
        until(stopped.clone()),
    ));
    let pages = quorate_gateway::serve_http(
        node.gateway.clone(),
        metrics.clone(),
        http,
        until(stopped.clone()),
    );
    let pages = tokio::spawn(pages);
    let etcd =
        etcd.map(|listener| serve_etcd(options, &node, metrics, listener, until(stopped.clone())));
    tracing::info!(id = options.id, listen = %options.listen, http = %options.http_listen, "serving");
    notify::tell(Progress::Ready);
    if options.advertise.is_none() && options.listen.is_wildcard() {
        tracing::warn!(
            listen = %options.listen,
            "others cannot be told where this node is: --advertise HOST:PORT says it"
        );
    }
    let ended = tokio::select! {
        told = told_to_stop(options.stdin_watch) => {
            told.map(|()| Ended::Stopped).map_err(ServerError::Signals)
        }
        failed = disk_failed(&node.raft) => Err(failed),
        () = node.raft.is_to_begin_anew() => Ok(Ended::OldCopy),
        served = &mut serving => match served {
            Ok(Err(error)) => Err(error.into()),
            Ok(Ok(())) | Err(_) => Ok(Ended::Stopped),
        },
    };
    tracing::info!("stopping");
    // A node that begins anew goes on: it would be killed for not ending.
    if !matches!(ended, Ok(Ended::OldCopy)) {
        notify::tell(Progress::Stopping);
    }
    if ended.is_ok() {
        node.raft.hand_over().await;
    }
    node.gateway.stop();
    stop.send_replace(true);
    // Answers to requests that this node has sent on come in by its peers' calls: those end last.
    if tokio::time::timeout(DRAIN_CLIENTS_MAX, &mut serving)
        .await
        .is_err()
    {
        stop_peers.send_replace(true);
        if tokio::time::timeout(DRAIN_MAX, &mut serving).await.is_err() {
            serving.abort();
        }
    }
    pages.abort();
    if let Some(etcd) = etcd {
        etcd.abort();
    }
    node.eventual.stop();
    node.raft.stop().await;
    ended
}

/// While rights are checked, clients may prove by a token alone who they are. Ends with the node.
async fn follow_rights(
    credentials: Arc<Credentials>,
    mut catalogs: watch::Receiver<Arc<CatalogView>>,
) {
    loop {
        let is_checked = catalogs.borrow_and_update().access().is_enabled();
        credentials.admit_unproved(is_checked);
        if catalogs.changed().await.is_err() {
            return;
        }
    }
}

/// How full the disk with a folder is; nothing where the system does not tell.
fn disk_space(dir: &Path) -> DiskSpace {
    rustix::fs::statvfs(dir).map_or_else(
        |_| DiskSpace::default(),
        |disk| DiskSpace {
            free_bytes: disk.f_bavail.saturating_mul(disk.f_frsize),
            total_bytes: disk.f_blocks.saturating_mul(disk.f_frsize),
        },
    )
}

/// Serves etcd's clients beside ours.
fn serve_etcd(
    options: &ServerOptions,
    node: &Node,
    metrics: PrometheusHandle,
    listener: Listener,
    stopped: BoxFuture<'static, ()>,
) -> tokio::task::JoinHandle<Result<(), ServeError>> {
    let endpoint = options.etcd_listen.as_ref();
    let endpoint = endpoint.map(|address| options.reached_at(address).to_string());
    node.raft.set_etcd_endpoint(endpoint.unwrap_or_default());
    let etcd = EtcdOptions {
        keyspace: options.etcd_keyspace.clone(),
        progress_interval: options.etcd_progress_interval,
        metrics,
    };
    tokio::spawn(quorate_gateway::serve_etcd(
        node.gateway.clone(),
        etcd,
        listener,
        stopped,
    ))
}

/// Listens on the first address that a name stands for and that can be had. What it stands for is
/// judged, not how it is written.
pub(crate) async fn listen(
    address: &HostPort,
    may_be_exposed: bool,
) -> Result<TcpListener, ServerError> {
    let failed = |source| ServerError::Listen {
        address: address.clone(),
        source,
    };
    let mut refused = io::Error::from(io::ErrorKind::AddrNotAvailable);
    for found in address.resolve().await.map_err(failed)? {
        if is_outside_loopback(found.ip()) && !may_be_exposed {
            return Err(ServerError::Exposed {
                address: address.clone(),
                found: found.ip(),
            });
        }
        match TcpListener::bind(found).await {
            Ok(listener) => return Ok(listener),
            Err(error) => refused = error,
        }
    }
    Err(failed(refused))
}

impl ServerOptions {
    /// Whether addresses outside loopback are allowed: with certificates everybody is asked for one.
    pub fn may_be_exposed(&self) -> bool {
        self.insecure || self.certs_dir.is_some()
    }

    /// Where others reach what this node serves at an address: there, or, where it listens on all
    /// addresses of its machine, at the host that it advertises.
    fn reached_at(&self, address: &HostPort) -> HostPort {
        match &self.advertise {
            Some(advertised) if address.is_wildcard() => advertised.at_port(address.port()),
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
        detours: options
            .detours
            .iter()
            .map(|(id, relay)| (NodeId(*id), relay.to_string()))
            .collect(),
        credentials,
    }
}

/// Sixteen bytes that stand for the cluster's name in files.
fn cluster_tag(name: &str) -> [u8; 16] {
    let mut tag = [0; 16];
    tag[..8].copy_from_slice(&stable_hash(name.as_bytes()).to_be_bytes());
    let salted = [name.as_bytes(), b"/quorate"].concat();
    tag[8..].copy_from_slice(&stable_hash(&salted).to_be_bytes());
    tag
}

async fn start(options: &ServerOptions, transport: TransportOptions) -> Result<Node, ServerError> {
    let disk = disk(options)?;
    let lock = take_folder(&disk, options)?;
    let dir = options.dir.join("log");
    let identity = LogIdentity {
        cluster: cluster_tag(&options.cluster),
        node: options.id,
    };
    let log_options = LogOptions {
        cache_bytes_max: LOG_CACHE_MAX_BYTES,
        ..LogOptions::default()
    };
    let log = NodeLog::open(disk.clone(), &dir, identity, log_options)
        .map_err(|source| ServerError::Log { dir, source })?;
    let dir = options.dir.join("engine");
    let engine_options = EngineOptions {
        memory_bytes_max: usize::try_from(options.engine_memory_max_bytes).unwrap_or(usize::MAX),
        cache_bytes: ENGINE_CACHE_BYTES,
        ..EngineOptions::default()
    };
    let engine = Engine::open(disk.clone(), &dir, engine_options)
        .map_err(|source| ServerError::Engine { dir, source })?;
    let randomness = Arc::new(SystemRandomness);
    let seams = Seams {
        clock: clock(options),
        randomness: randomness.clone(),
        transport: GrpcTransport::new(transport),
        disk,
    };
    let raft = RaftNode::start(raft_options(options), seams, log, engine).await?;
    let limits = Limits {
        request_bytes_max: usize::try_from(options.in_flight_max_bytes).unwrap_or(usize::MAX),
        ..Limits::default()
    };
    let client = ClientId(randomness.next());
    let eventual = start_eventual(&raft, EventualOptions::default())
        .await
        .map_err(ServerError::Eventual)?;
    let gateway = Gateway::new(
        raft.clone(),
        eventual.clone(),
        GatewayOptions { client, limits },
    );
    if let Some(source) = &options.jwt {
        jwt_keys::follow(gateway.clone(), source.clone());
    }
    if !options.audit.is_off() {
        let dir = options.dir.join(AUDIT_FOLDER);
        let log = AuditLog::open(&dir, AuditLimits::default());
        let log = log.map_err(|source| ServerError::Folder { dir, source })?;
        gateway.audit_to(options.audit.clone(), Arc::new(log));
    }
    Ok(Node {
        raft,
        eventual,
        gateway,
        _lock: lock,
    })
}

/// The node's disk; a faulty one if a test wants that.
fn disk(options: &ServerOptions) -> Result<Arc<dyn Disk>, ServerError> {
    let Some(orders) = &options.disk_fault_file else {
        return Ok(RealDisk::shared());
    };
    // Another seed with each start: what reaches the disk early is not to be the same for ever.
    let disk = FaultDisk::new(orders, SystemRandomness.next());
    let disk = disk.map_err(|source| ServerError::Folder {
        dir: orders.clone(),
        source,
    })?;
    Ok(Arc::new(disk))
}

/// The node's clock; a wrong one if a test wants that.
fn clock(options: &ServerOptions) -> Arc<dyn Clock> {
    let Some(path) = options.clock_offset_file.clone() else {
        return Arc::new(SystemClock);
    };
    let clock = OffsetClock::default();
    let offset = clock.offset_micros();
    offset.store(offset_in(&path), Ordering::Relaxed);
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(CLOCK_OFFSET_LOOK_PAUSE).await;
            offset.store(offset_in(&path), Ordering::Relaxed);
        }
    });
    Arc::new(clock)
}

/// Microseconds; a file that is not there, or is just being written, leaves the clock right.
fn offset_in(path: &Path) -> i64 {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let millis: i64 = text.trim().parse().unwrap_or(0);
    millis.saturating_mul(1000)
}

fn take_folder(
    disk: &Arc<dyn Disk>,
    options: &ServerOptions,
) -> Result<Box<dyn FolderLock>, ServerError> {
    let dir = options.dir.clone();
    let folder = |source| ServerError::Folder {
        dir: dir.clone(),
        source,
    };
    disk.create_dir_all(&dir).map_err(folder)?;
    disk.lock_folder(&dir)
        .map_err(|source| match source.kind() {
            io::ErrorKind::WouldBlock => ServerError::FolderInUse { dir: dir.clone() },
            _ => folder(source),
        })
}

fn raft_options(options: &ServerOptions) -> RaftNodeOptions {
    let me = CatalogNode {
        id: options.id,
        endpoint: options
            .advertise
            .as_ref()
            .unwrap_or(&options.listen)
            .to_string(),
        http: options.reached_at(&options.http_listen).to_string(),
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
    let join = options
        .peers
        .iter()
        .map(|peer| (NodeId(peer.id), peer.address.to_string()))
        .collect();
    let (bootstrap, join) = if options.join {
        (Vec::new(), join)
    } else {
        (nodes, Vec::new())
    };
    let election = options.election_ms.max(50);
    let usual = RaftNodeOptions::new(me, &options.cluster, options.dir.clone());
    RaftNodeOptions {
        region_bytes_per_second: options.region_bytes_per_second,
        range_max_bytes: options.range_max_bytes,
        range_max_requests: options.range_max_requests,
        bootstrap,
        join,
        heartbeat_ms: (election / 5).max(10),
        election_min_ms: election * 5 / 6,
        election_max_ms: election * 3 / 2,
        phi_max: options.phi_max,
        kept_entries: options.kept_entries.unwrap_or(usual.kept_entries),
        purge_entries: options.kept_entries.unwrap_or(usual.purge_entries),
        flush_entries: options.kept_entries.unwrap_or(usual.flush_entries),
        ..usual
    }
}

async fn told_to_stop(stdin_watch: bool) -> io::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
        () = stdin_ended(), if stdin_watch => {}
    }
    Ok(())
}

async fn stdin_ended() {
    let mut stdin = tokio::io::stdin();
    let mut nothing = [0; 64];
    // The parent writes nothing; the end, or an error, means that it is gone.
    while matches!(stdin.read(&mut nothing).await, Ok(read) if read > 0) {}
}

/// Waits until the log, the engine or a replica has failed, and says why.
async fn disk_failed(node: &RaftNode) -> ServerError {
    let mut log = node.log().on_failure();
    let mut engine = node.engine().on_failure();
    let mut replicas = node.on_failure();
    tokio::select! {
        failed = log.wait_for(Option::is_some) => match failed.as_deref() {
            Ok(Some(error)) => told_of_disk(error.as_ref()),
            Ok(None) | Err(_) => ServerError::DiskFailed("the log is closed".to_owned()),
        },
        failed = engine.wait_for(Option::is_some) => match failed.as_deref() {
            Ok(Some(error)) => told_of_disk(error.as_ref()),
            Ok(None) | Err(_) => ServerError::DiskFailed("the engine is closed".to_owned()),
        },
        failed = replicas.wait_for(Option::is_some) => match failed.as_deref() {
            Ok(Some(error)) => ServerError::DiskFailed(error.to_string()),
            Ok(None) | Err(_) => ServerError::DiskFailed("consensus has ended".to_owned()),
        },
    }
}

fn told_of_disk(error: &(dyn Error + 'static)) -> ServerError {
    if is_damage(error) {
        ServerError::DataLost(chain(error))
    } else {
        ServerError::DiskFailed(chain(error))
    }
}
