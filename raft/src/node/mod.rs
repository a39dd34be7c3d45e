//! Opens, looks up and closes a node's Raft groups. Background tasks are in `maintenance`, peer requests in
//! `dispatch`, and catalog reconciliation in `reconcile`.
//!
//! The node is built on components that own their state. Each holds only those before it: [`Groups`],
//! [`CatalogStore`], [`Membership`], [`Peers`], [`CatalogUpdater`], [`Rebalancer`].

pub(crate) mod alarms;
pub(crate) mod bootstrap;
pub(crate) mod catalog;
mod catalog_api;
pub(crate) mod catalog_updater;
pub(crate) mod checksummed_file;
mod clock;
mod consistency_check;
mod disk_health;
mod disk_space;
mod disk_stall;
pub(crate) mod disks;
pub(crate) mod dispatch;
mod etcd_compaction;
mod expiry;
pub(crate) mod group_failure;
mod group_requests;
mod groups;
pub(crate) mod handlers;
mod health;
mod initial_members;
mod log_compaction;
pub(crate) mod lost_ranges;
pub(crate) mod maintenance;
pub(crate) mod membership;
pub(crate) mod migration;
mod missed_splits;
mod peer_api;
mod peers;
mod quiescence;
mod rebalance;
pub(crate) mod reconcile;
pub(crate) mod redundancy;
pub(crate) mod replace_node;
pub(crate) mod shutdown;
mod snapshot_receiver;
pub(crate) mod status;
mod successors;
mod write_pauses;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use openraft::{Config, SnapshotPolicy};
use quorate_cluster::catalog::CatalogView;
use quorate_cluster::distances::REGION_BYTES_PER_SECOND_DEFAULT;
use quorate_cluster::environment::{Clock, Randomness};
use quorate_cluster::failure_detector::PHI_MAX_DEFAULT;
use quorate_cluster::node_clock::NodeClock;
use quorate_cluster::transport::{Calls, PEER_BUDGET_BYTES_DEFAULT, PeerHandler, SharedTransport};
use quorate_cluster::version::{CLUSTER_VERSION, ClusterVersion};
use quorate_proto::internal as wire;
use quorate_storage::disk::Disk;
use quorate_storage::engine::{Engine, EngineError};
use quorate_storage::log::NodeLog;
use quorate_types::batches::Batch;
use quorate_types::memory::{Budget, BudgetUsage, MemoryLimit};
use quorate_types::{KeyInterval, NodeId, RangeId};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::consensus::lease_wait::LeaseWait;
use crate::consensus::log_store::LogStore;
use crate::consensus::network::NetworkFactory;
use crate::consensus::pace::{self, Pace};
use crate::consensus::state_machine::RangeMachine;
use crate::group::backpressure::{MemoryFull, RangePressure, WriteThrottle};
use crate::group::claims::Claims;
use crate::group::delegated_snapshots::DelegatedTransfers;
use crate::group::leadership::Leadership;
use crate::group::lease_renewals::Renewals;
use crate::group::lease_timer::LeaseTimer;
use crate::group::load::Load;
use crate::group::overdue_values::OverdueWait;
use crate::group::phase::Phase;
use crate::group::proposals::Proposals;
use crate::group::read_index::{Member, ReadRounds};
use crate::group::read_lease::ReadLeaseState;
use crate::group::rebalance_state::{RequestOrigins, SizeEstimate, SplitState};
use crate::group::required_options::RequiredOptions;
use crate::group::reservations::ReservationQueue;
use crate::group::write_gate::WriteGate;
use crate::group::{Group, RangeRaft};
use crate::node::alarms::{AlarmSubject, Alarms};
use crate::node::catalog::CatalogStore;
use crate::node::catalog_updater::CatalogUpdater;
use crate::node::disk_health::DiskHealth;
use crate::node::disk_space::DiskSpace;
use crate::node::disks::Disks;
use crate::node::dispatch::Inbound;
use crate::node::groups::Groups;
use crate::node::handlers::{EventualHandler, ForwardHandler};
use crate::node::health::TaskFailures;
use crate::node::membership::{Membership, OldCopy};
use crate::node::missed_splits::MissedSplits;
use crate::node::peers::Peers;
use crate::node::rebalance::Rebalancer;
use crate::node::status::{NodeLoad, NodeLoadProbe};

/// Maximum entries per AppendEntries request.
const APPEND_ENTRIES_MAX: usize = 4096;
/// Commits that may await apply before a replica stops responding to its leader. Apply can wait for a flush
/// for a minute. A queued commit refers to its entries in the log, and does not hold their data.
const UNAPPLIED_COMMITS_MAX: u64 = 1 << 16;
/// A follower that lags by more entries than this gets a snapshot.
const LAG_ENTRIES_MAX: u64 = 20_000;

/// Default size at which a range is split automatically, in bytes.
pub const RANGE_MAX_BYTES_DEFAULT: u64 = 256 << 20;
/// Default request rate above which a range is split automatically, per second.
pub const RANGE_MAX_REQUESTS_DEFAULT: u64 = 2_500;
/// Default time after which an unreachable node's replicas are rebuilt.
pub const REBUILD_AFTER_DEFAULT: Duration = Duration::from_secs(600);

/// A node's identity and settings.
#[derive(Clone, Debug)]
pub struct RaftNodeOptions {
    /// This node's entry for the catalog.
    pub node: wire::CatalogNode,
    /// The cluster's name.
    pub cluster: String,
    /// The initial members of the cluster, including this node. Empty if this node joins an existing cluster.
    pub bootstrap: Vec<wire::CatalogNode>,
    /// The nodes to contact when joining, as ID and `HOST:PORT`.
    pub join: Vec<(NodeId, String)>,
    /// The directory for the catalog copy and incoming snapshots.
    pub dir: PathBuf,
    /// The leader's heartbeat interval, in milliseconds.
    pub heartbeat_ms: u64,
    /// Minimum election timeout, in milliseconds.
    pub election_min_ms: u64,
    /// Maximum election timeout, in milliseconds. Also the duration of openraft's leader lease.
    pub election_max_ms: u64,
    /// Duration of a read lease. A new leader waits at most this long, plus the clock skew bound.
    pub read_lease: Duration,
    /// Idle time after which a group quiesces.
    pub quiesce_after: Duration,
    /// The phi above which a peer counts as unreachable. See `PHI_MAX_BOUNDS` for valid values.
    pub phi_max: f64,
    /// Entries after which a range is flushed, however small it is; usually size and age decide.
    pub flush_entries: u64,
    /// Entries after which a range's log is compacted, since each entry takes some memory. Usually the byte
    /// limit is reached first.
    pub purge_entries: u64,
    /// Entries retained by compaction, so that a lagging or restarting follower does not need a snapshot.
    pub retained_entries: u64,
    /// Log size in bytes at which a range is flushed and its log compacted, regardless of the entry count.
    /// This bounds the replay at startup. While all nodes are up, the logs of all ranges share twice as much.
    pub purge_bytes: u64,
    /// Bytes retained by compaction, if that is less than `retained_entries`.
    pub retained_bytes: u64,
    /// Maximum events per range kept in memory for subscribers.
    pub recent_events_max: usize,
    /// Size of keys and values on disk at which a range is split, if its keyspace enables automatic splits.
    pub range_max_bytes: u64,
    /// Requests per second at the leader above which such a range is split at the key that halves its load.
    pub range_max_requests: u64,
    /// How long two small adjacent ranges of such a keyspace must be nearly idle before they are merged.
    pub merge_after: Duration,
    /// How long a node must be unreachable before its replicas are rebuilt on other nodes. Zero: never.
    pub rebuild_after: Duration,
    /// Bandwidth limit for snapshots, repair and hinted handoff from this node to other regions.
    pub region_bytes_per_second: u64,
    /// The log entries and snapshots that may be in flight to one peer, over all ranges.
    pub peer_budget_bytes: usize,
    /// The memory from which this node and its gateway derive their budgets.
    pub memory: MemoryLimit,
    /// The advertised `HOST:PORT` of this node's etcd API, or empty if it has none.
    pub etcd_endpoint: String,
    /// The outdated data that this node has set aside, oldest first.
    pub old_copies: Vec<OldCopy>,
}

impl RaftNodeOptions {
    /// Options with default timing.
    pub fn new(node: wire::CatalogNode, cluster: &str, dir: PathBuf) -> RaftNodeOptions {
        RaftNodeOptions {
            node,
            cluster: cluster.to_string(),
            bootstrap: Vec::new(),
            join: Vec::new(),
            dir,
            heartbeat_ms: 60,
            election_min_ms: 250,
            election_max_ms: 450,
            read_lease: Duration::from_secs(1),
            quiesce_after: Duration::from_secs(3),
            phi_max: PHI_MAX_DEFAULT,
            flush_entries: u64::MAX,
            purge_entries: 400_000,
            retained_entries: 200_000,
            purge_bytes: 128 << 20,
            retained_bytes: 64 << 20,
            recent_events_max: crate::consensus::recent_events::WINDOW_EVENTS_MAX_DEFAULT,
            range_max_bytes: RANGE_MAX_BYTES_DEFAULT,
            range_max_requests: RANGE_MAX_REQUESTS_DEFAULT,
            merge_after: Duration::from_secs(3600),
            rebuild_after: REBUILD_AFTER_DEFAULT,
            region_bytes_per_second: REGION_BYTES_PER_SECOND_DEFAULT,
            peer_budget_bytes: PEER_BUDGET_BYTES_DEFAULT,
            memory: MemoryLimit::default(),
            etcd_endpoint: String::new(),
            old_copies: Vec::new(),
        }
    }

    /// The voters of a new cluster's meta range, by lowest ID: five if there are that many nodes, otherwise
    /// up to three.
    pub(crate) fn meta_voters(&self) -> Vec<NodeId> {
        let mut ids: Vec<_> = self.bootstrap.iter().map(|n| NodeId(n.id)).collect();
        ids.sort_unstable();
        let voters = if ids.len() >= 5 { 5 } else { ids.len().min(3) };
        ids.truncate(voters);
        ids
    }
}

/// A node's interfaces to the outside world, which simulations replace.
#[derive(Clone, Debug)]
pub struct Environment {
    /// Wall clock.
    pub clock: Arc<dyn Clock>,
    /// The RNG for IDs and jitter.
    pub randomness: Arc<dyn Randomness>,
    /// Messages between nodes.
    pub transport: SharedTransport,
    /// The file system.
    pub disk: Arc<dyn Disk>,
}

/// Why a node failed to start or a group failed to open.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages describe the fields")]
pub enum StartError {
    /// The catalog copy cannot be read.
    #[error("failed to access the local catalog copy: {0}")]
    CatalogCopy(#[source] std::io::Error),
    /// The data directory has a newer cluster version than this binary supports.
    #[error(
        "the data directory has cluster version {found}, but this binary supports only up to {CLUSTER_VERSION}; run a newer binary"
    )]
    NewerVersion { found: ClusterVersion },
    /// The engine cannot open the range.
    #[error("failed to open range {range} in the engine")]
    Engine {
        range: RangeId,
        #[source]
        source: EngineError,
    },
    /// The stored state of a range cannot be used.
    #[error("failed to restore the state of range {range}")]
    Restore {
        range: RangeId,
        #[source]
        source: std::io::Error,
    },
    /// The Raft group failed to start.
    #[error("failed to start range {range}: {problem}")]
    Consensus { range: RangeId, problem: String },
    /// The records of peer disks cannot be read.
    #[error("failed to read peer disk IDs: {0}")]
    PeerDisks(#[source] std::io::Error),
    /// The list of skipped splits cannot be read or written.
    #[error("failed to access the list of skipped splits: {0}")]
    SkippedSplits(#[source] std::io::Error),
    /// This node's disk ID could not be persisted.
    #[error("failed to persist the disk ID: {0}")]
    OwnDisk(String),
    /// Outdated replicas could not be deleted.
    #[error("failed to delete the outdated replicas of an old copy; see the log")]
    OutdatedData,
    /// The Raft settings are inconsistent.
    #[error("invalid Raft settings: {0}")]
    Settings(String),
}

/// A node's groups. Cheap to clone.
#[derive(Clone)]
pub struct RaftNode {
    pub(crate) inner: Arc<Inner>,
}

quorate_types::send_and_sync!(RaftNode: inner);

pub(crate) struct Inner {
    pub(crate) weak: Weak<Inner>,
    pub(crate) options: Arc<RaftNodeOptions>,
    pub(crate) node: NodeId,
    pub(crate) env: Environment,
    pub(crate) log: NodeLog,
    pub(crate) engine: Engine,
    pub(crate) throttle: Arc<WriteThrottle>,
    pub(crate) clock: Arc<NodeClock>,
    pub(crate) calls: Arc<Calls>,
    pub(crate) config: Arc<Config>,
    pub(crate) groups: Arc<Groups>,
    /// Held while groups are opened or closed.
    pub(crate) opening: tokio::sync::Mutex<()>,
    /// The last catalog that the groups have been matched to.
    pub(crate) reconciled: watch::Sender<Arc<CatalogView>>,
    /// Held while a replica is hashed for a status request, which reads all of it.
    pub(crate) hashing: Arc<tokio::sync::Mutex<()>>,
    pub(crate) catalog: Arc<CatalogStore>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) updater: Arc<CatalogUpdater>,
    pub(crate) rebalancer: Arc<Rebalancer>,
    pub(crate) missed_splits: MissedSplits,
    pub(crate) inbound: Inbound,
    pub(crate) disks: Disks,
    pub(crate) membership: Membership,
    /// The memory budget for the recent events of all ranges.
    pub(crate) event_budget: crate::consensus::recent_events::EventBudget,
    overlay: Arc<crate::OverlayLink>,
    pub(crate) forward: OnceLock<Arc<dyn ForwardHandler>>,
    quota_checker: OnceLock<Weak<dyn handlers::QuotaChecker>>,
    pub(crate) eventual: Arc<OnceLock<Arc<dyn EventualHandler>>>,
    disk_space: DiskSpace,
    /// Reports node load. Provided by the owner of the process.
    pub(crate) load: OnceLock<NodeLoadProbe>,
    pub(crate) started_at: Instant,
    pub(crate) tasks: Mutex<Vec<AbortHandle>>,
    /// The first group that failed.
    pub(crate) failed: watch::Sender<Option<Arc<group_failure::GroupFailed>>>,
    /// Problems that do not stop the node from serving.
    pub(crate) alarms: Alarms,
    disk_health: Arc<DiskHealth>,
    task_failures: TaskFailures,
}

impl std::fmt::Debug for RaftNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftNode").field("node", &self.inner.node).finish_non_exhaustive()
    }
}

fn config(options: &RaftNodeOptions) -> Result<Arc<Config>, StartError> {
    let heartbeat_slack_ms = (options.election_min_ms).saturating_sub(2 * options.heartbeat_ms);
    let config = Config {
        cluster_name: options.cluster.clone(),
        heartbeat_interval: options.heartbeat_ms,
        // A follower that has just acknowledged entries needs no heartbeat.
        heartbeat_min_interval: Some(options.heartbeat_ms.min(heartbeat_slack_ms) / 2),
        // openraft allocates these buffers for statistics that are disabled.
        log_stage_capacity: Some(1),
        election_timeout_min: options.election_min_ms,
        election_timeout_max: options.election_max_ms,
        // Maintenance triggers each group's snapshots, based on log position and size.
        snapshot_policy: SnapshotPolicy::Never,
        // It also triggers each purge, because openraft's own would ignore what followers need.
        max_in_snapshot_log_to_keep: u64::MAX,
        replication_lag_threshold: LAG_ENTRIES_MAX,
        max_payload_entries: Batch::Append.size(APPEND_ENTRIES_MAX) as u64,
        state_machine_channel_size: Some(UNAPPLIED_COMMITS_MAX),
        // Pre-vote keeps a node that cannot win an election from disrupting the leader.
        enable_pre_vote: Some(true),
        // A restarted leader would otherwise campaign at once, without a pre-vote, and could depose its successor.
        enable_leader_restore: Some(false),
        ..Config::default()
    };
    config.validate().map(Arc::new).map_err(|e| StartError::Settings(e.to_string()))
}

impl RaftNode {
    /// Opens this node's groups and starts communicating with its peers.
    #[quorate_types::boxed_future]
    pub async fn start(
        options: RaftNodeOptions,
        env: Environment,
        log: NodeLog,
        engine: Engine,
    ) -> Result<RaftNode, StartError> {
        let catalog = CatalogStore::new(env.disk.clone(), &options.dir, false);
        let raft_node = RaftNode { inner: Inner::new(options, env, log, engine, catalog)? };
        raft_node.inner.load().await?;
        raft_node.inner.keep_only_recovered_ranges().await?;
        let known = raft_node.inner.peers.register_addresses();
        if raft_node.inner.membership.is_member() {
            raft_node.inner.open_meta_if_member().await?;
            raft_node.inner.reconcile().await?;
        }
        raft_node.inner.start_tasks(known);
        Ok(raft_node)
    }

    /// This node's ID.
    pub fn node_id(&self) -> NodeId {
        self.inner.node
    }

    /// The cluster's name.
    pub fn cluster(&self) -> &str {
        &self.inner.options.cluster
    }

    /// This node's data directory.
    pub fn dir(&self) -> &Path {
        &self.inner.options.dir
    }

    /// The local replica of a range.
    pub fn group(&self, range: RangeId) -> Option<Arc<Group>> {
        self.inner.groups.get(range)
    }

    /// The `HOST:PORT` that this process advertises to other nodes.
    pub fn advertised_endpoint(&self) -> &str {
        &self.inner.options.node.endpoint
    }

    /// All local replicas, ordered by range ID.
    pub fn groups(&self) -> Vec<Arc<Group>> {
        self.inner.groups.all()
    }

    /// The local replicas, without most of those that are quiesced and have no pending work. Only these can have a
    /// new leader, an open transaction or, as leaders, a lease.
    pub fn active_groups(&self) -> Vec<Arc<Group>> {
        self.inner.groups.active()
    }

    /// The number of local replicas.
    pub fn group_count(&self) -> usize {
        self.inner.groups.count()
    }

    /// Applies backpressure to a write that bypasses the Raft log, while memory fills faster than it is
    /// flushed. `bytes` is the size of its keys and values. Waits at most until `deadline`.
    ///
    /// # Errors
    /// Memory is full. The write may be retried later.
    pub async fn throttle_write(&self, bytes: usize, deadline: Instant) -> Result<(), MemoryFull> {
        let throttle = &self.inner.throttle;
        throttle.throttle(bytes, RangePressure::default(), deadline).await
    }

    /// 64 random bits from the node's RNG.
    pub fn random(&self) -> u64 {
        self.inner.env.randomness.next()
    }

    /// The node's log.
    pub fn log(&self) -> &NodeLog {
        &self.inner.log
    }

    /// The node's engine.
    pub fn engine(&self) -> &Engine {
        &self.inner.engine
    }

    /// See [`RaftNodeOptions::memory`].
    pub fn memory_limit(&self) -> MemoryLimit {
        self.inner.options.memory
    }

    /// The use of the memory budgets of the Raft groups, the log and the engine.
    pub fn memory_usage(&self) -> Vec<BudgetUsage> {
        let Inner { engine, log, calls, event_budget, options, .. } = &*self.inner;
        let own = [
            calls.memory_usage(),
            options.memory.usage(Budget::LogIndex, log.index_bytes()),
            options.memory.usage(Budget::EventWindows, event_budget.used_bytes()),
        ];
        [&engine.memory_usage()[..], &log.memory_usage(), &own].concat()
    }

    /// The receiving side of the transport, for callers that run their own server.
    pub fn peer_handler(&self) -> Weak<dyn PeerHandler> {
        let inner: Arc<dyn PeerHandler> = self.inner.clone();
        Arc::downgrade(&inner)
    }

    /// Sets the handler for requests that other gateways forward. Only the first call has an effect.
    pub fn set_forward_handler(&self, handler: Arc<dyn ForwardHandler>) {
        // A second handler is ignored.
        let _ = self.inner.forward.set(handler);
    }

    /// Sets the load probe. Only the first call has an effect. Without a probe, the node reports no load.
    pub fn set_load(&self, probe: impl Fn() -> NodeLoad + Send + Sync + 'static) {
        // A second one is ignored.
        let _ = self.inner.load.set(NodeLoadProbe(Box::new(probe)));
    }

    /// Sets the handler for eventual store requests from other nodes. Only the first call has an effect.
    pub fn set_eventual_handler(&self, handler: Arc<dyn EventualHandler>) {
        // A second handler is ignored.
        let _ = self.inner.eventual.set(handler);
    }

    /// What this node's Raft groups exchange with its eventual store.
    pub fn overlay_link(&self) -> &crate::OverlayLink {
        &self.inner.overlay
    }
}

impl Inner {
    /// Builds the components, lowest first, and starts receiving messages.
    fn new(
        options: RaftNodeOptions,
        env: Environment,
        log: NodeLog,
        engine: Engine,
        catalog: CatalogStore,
    ) -> Result<Arc<Inner>, StartError> {
        let node = NodeId(options.node.id);
        let config = config(&options)?;
        let first_call = env.randomness.next();
        let options = Arc::new(options);
        let clock = Arc::new(NodeClock::new(env.clock.clone()));
        let calls =
            Arc::new(Calls::new(env.transport.clone(), first_call, options.peer_budget_bytes));
        let throttle = Arc::new(WriteThrottle::new(engine.clone()));
        let disk_health = Arc::new(DiskHealth::default());
        let eventual = Arc::new(OnceLock::new());
        let groups = Arc::new(Groups::default());
        let catalog = Arc::new(catalog);
        let peers = Arc::new(Peers::new(
            options.clone(),
            &env,
            calls.clone(),
            clock.clone(),
            catalog.clone(),
            disk_health.clone(),
        ));
        let updater = Arc::new(CatalogUpdater::new(
            options.clone(),
            calls.clone(),
            groups.clone(),
            catalog.clone(),
            peers.clone(),
        ));
        let rebalancer = Arc::new(Rebalancer::new(
            options.clone(),
            groups.clone(),
            catalog.clone(),
            peers.clone(),
            updater.clone(),
            throttle.clone(),
            eventual.clone(),
        ));
        let inner = Arc::new_cyclic(|weak: &Weak<Inner>| {
            let handler: Weak<dyn PeerHandler> = weak.clone();
            env.transport.start(handler);
            Inner {
                weak: weak.clone(),
                node,
                clock,
                calls,
                config,
                groups,
                opening: tokio::sync::Mutex::default(),
                reconciled: watch::Sender::default(),
                hashing: Arc::default(),
                membership: Membership::new(node, catalog.clone()),
                catalog,
                peers,
                updater,
                rebalancer,
                missed_splits: MissedSplits::default(),
                inbound: Inbound::default(),
                disks: Disks::default(),
                overlay: Arc::default(),
                event_budget: crate::consensus::recent_events::EventBudget::new(
                    options.recent_events_max,
                    options.memory,
                ),
                forward: OnceLock::new(),
                quota_checker: OnceLock::new(),
                eventual,
                disk_space: DiskSpace::default(),
                load: OnceLock::new(),
                started_at: Instant::now(),
                tasks: Mutex::default(),
                failed: watch::Sender::default(),
                alarms: Alarms::default(),
                disk_health,
                task_failures: TaskFailures::default(),
                options,
                env,
                log,
                throttle,
                engine,
            }
        });
        Ok(inner)
    }

    /// Reads what the data directory records about this node and its cluster. Opens no replica.
    async fn load(&self) -> Result<(), StartError> {
        self.catalog.load_copy()?;
        self.remove_stale_spools();
        self.measure_space();
        self.update_space_gate();
        self.load_skipped_splits()?;
        self.load_disks().await
    }

    /// A shared handle, or `None` while the node is being dropped.
    pub(crate) fn this(&self) -> Option<Arc<Inner>> {
        self.weak.upgrade()
    }

    /// Opens the meta range if this node has a replica of it or is one of its initial voters.
    pub(crate) async fn open_meta_if_member(self: &Arc<Self>) -> Result<(), StartError> {
        let initial_members = self.options.meta_voters();
        let is_bootstrapping = self.catalog.borrow().epoch() == 0 && self.disks.own().added == 0;
        let known = self.log.group(RangeId::META.0).last().is_some()
            || self.stored_ranges()?.contains(&RangeId::META);
        if known || is_bootstrapping && initial_members.contains(&self.node) {
            let initial_members: Vec<u64> = initial_members.iter().map(|node| node.0).collect();
            let view = self.catalog.current();
            self.open_meta(&view, &initial_members).await?;
        }
        Ok(())
    }

    pub(crate) fn stored_ranges(&self) -> Result<Vec<RangeId>, StartError> {
        let stored = self.engine.ranges();
        let engine = |source| StartError::Engine { range: RangeId::META, source };
        Ok(stored.map_err(engine)?.into_iter().map(|(range, _)| RangeId(range)).collect())
    }

    pub(crate) async fn open_meta(
        self: &Arc<Self>,
        view: &CatalogView,
        initial_members: &[u64],
    ) -> Result<(), StartError> {
        let interval = quorate_types::keyspace_interval(quorate_types::KeyspaceId(0));
        self.open_group(view, RangeId::META, &interval, initial_members).await
    }

    /// Opens a replica, and initializes its group if it is new.
    pub(crate) async fn open_group(
        self: &Arc<Self>,
        view: &CatalogView,
        range: RangeId,
        interval: &KeyInterval,
        initial_members: &[u64],
    ) -> Result<(), StartError> {
        if self.groups.contains(range) || self.alarms.is_raised(AlarmSubject::Stopped(range)) {
            return Ok(());
        }
        let bounds = (interval.start.clone(), interval.end.clone());
        let table = self
            .engine
            .open_range(range.0, bounds)
            .map_err(|source| StartError::Engine { range, source })?;
        let restore = |source| StartError::Restore { range, source };
        let (id, log) = (self.replica_id(view, range), self.log.group(range.0));
        if let Some(recovery) = view.recovery(range).filter(|it| it.replica == id) {
            let keyspace = view.range(range).map(|(keyspace, _)| keyspace);
            let command = keyspace.and_then(|it| lost_ranges::history_start_command(it, None));
            lost_ranges::force_membership(&log, table.durable(), recovery, command)
                .await
                .map_err(restore)?;
        }
        if initial_members.contains(&id) && table.durable().is_none() {
            initial_members::append_if_only_voted(&log, initial_members).await.map_err(restore)?;
        }
        let mut store = LogStore::new(log);
        store.member = id;
        store.check_no_gap(table.durable()).map_err(restore)?;
        let hook = (range == RangeId::META).then(|| self.catalog.change_hook());
        let mut machine = RangeMachine::open(table, hook).map_err(restore)?;
        machine.share_event_budget(&self.event_budget);
        machine.set_overlay_link(&self.overlay);
        machine.set_clock(&self.clock);
        machine.lease_wait = Some(LeaseWait::new(self.clock.clone(), store.voted_term.clone()));
        machine.log = Some(store.clone());
        machine.set_end_hook(self.end_hook(range));
        // The node may have crashed after the range's last entry, before creating its successors.
        machine.create_successors().await.map_err(restore)?;
        let shared = machine.shared();
        let voted_term = store.voted_term.clone();
        let network = NetworkFactory {
            is_short_of_space: self.throttle.space.is_short_of_space.clone(),
            range,
            calls: self.calls.clone(),
            distances: self.peers.distances().clone(),
            sync_times: self.peers.sync_times().clone(),
            replication: Arc::default(),
        };
        let pace = Arc::<Pace>::default();
        let _startup = machine.begin_startup();
        let raft = RangeRaft::new(id, self.config.clone(), network.clone(), store, machine);
        let raft = pace::with_pace(pace.clone(), raft)
            .await
            .map_err(|error| StartError::Consensus { range, problem: error.to_string() })?;
        let (log, applied) = (self.log.group(range.0), shared.applied.subscribe());
        let member = Member { id, voted_term: voted_term.clone(), log, applied };
        let rounds =
            ReadRounds::new(raft.clone(), &network, member, pace.clone(), self.clock.clone());
        let group = Arc::new(Group {
            server_metrics: raft.server_metrics(),
            metrics: raft.metrics(),
            catalog: self.catalog.subscribe(),
            phase: Mutex::new(Phase::Opening),
            range,
            node: self.node,
            id,
            new_voters: Mutex::default(),
            kept_learners: Mutex::default(),
            split_state: SplitState::default(),
            size_estimate: SizeEstimate::default(),
            load: Load::default(),
            proposals: Proposals::new(raft.clone()),
            raft,
            shared,
            clock: self.clock.clone(),
            read_rounds: Arc::new(rounds),
            lease: ReadLeaseState::new(self.options.read_lease),
            gate: WriteGate::default(),
            is_addition_applied: AtomicBool::new(false),
            fill_index: AtomicU64::new(0),
            required_options: Mutex::new(RequiredOptions::new(self.catalog.subscribe())),
            next_to_close: Mutex::default(),
            confirmed_at: Mutex::default(),
            request_origins: RequestOrigins::default(),
            delegated_transfers: DelegatedTransfers::default(),
            replication: network.replication.clone(),
            network,
            leadership: Leadership::default(),
            installing: tokio::sync::Mutex::default(),
            voted_term,
            refused_term: AtomicU64::new(0),
            pace,
            quiesced: AtomicBool::new(false),
            active_ranges: self.groups.active_ranges.clone(),
            readers: Default::default(),
            quiesced_term: Mutex::new(0),
            lease_timer: Mutex::new(LeaseTimer::default()),
            renewals: Renewals::default(),
            queue: ReservationQueue::default(),
            overdue_wait: OverdueWait::default(),
            claims: Claims::default(),
            quota_claims: Mutex::default(),
            backlog: self.throttle.clone(),
            opened_at: Instant::now(),
            activity: AtomicU64::new(0),
        });
        self.groups.insert(group.clone());
        self.initialize_group(group, initial_members.to_vec());
        Ok(())
    }
}
