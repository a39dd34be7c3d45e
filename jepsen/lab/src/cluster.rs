//! The nodes of a run, and the operations that nemeses perform on them. Several nemeses can run at
//! once. Each has its own set of blocked links, and their union is in effect. A node that has lost its
//! data is replaced by a spare, for which a host is reserved.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::{Duration, Instant};

use quorate_client::{Client, ClientOptions};
use tokio::process::Command;
use tokio::sync::{Mutex, MutexGuard};

use crate::certificates;
use crate::disk::DiskFiles;
use crate::error::LabError;
use crate::foreign::{ForeignStore, Monitor, NodeConfig, PeerAddresses, shell};
use crate::hosts::{Hosts, HostsKind, Link, LinkFaults, PeerPort};
use crate::logs;
use crate::nemesis::DATA_LOSS;
use crate::node::Node;
use crate::plan::Plan;
use crate::ports::free_addresses;
use crate::regions::{locality, wan_latency};
use crate::versions::Versions;

/// The cluster name stored in the nodes' data.
const CLUSTER_NAME: &str = "lab";
/// The key that shows that a new cluster serves.
pub(crate) const READY_KEY: &str = "lab/ready";
/// Maximum time for a new cluster to start serving.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for status requests, such as finding the leader.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Longer than a node waits for the status of a peer that does not respond.
const LEADERS_TIMEOUT: Duration = Duration::from_secs(3);
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum time to wait for a replica move, during other faults, before trying the next one.
const MOVE_TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum time for a spare to replace a lost node. Other nodes may be down or partitioned meanwhile.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(40);
const REPLACE_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A planned replica move.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PlannedMove {
    range: u64,
    from: u64,
    to: u64,
}

impl std::fmt::Display for PlannedMove {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { range, from, to } = self;
        write!(f, "range {range} from node {from} to node {to}")
    }
}

/// Where a node is, and how much it holds.
#[derive(Clone, Debug)]
pub(crate) struct NodePlacement {
    /// As in `--locality`.
    pub(crate) locality: String,
    pub(crate) weight: usize,
}

/// The nodes of a run.
pub(crate) struct Cluster {
    hosts: Arc<dyn Hosts>,
    /// The initial members, followed by the spares.
    nodes: Vec<Mutex<Node>>,
    initial_members: usize,
    /// The current members and the next unused spare.
    members: RwLock<Members>,
    versions: Versions,
    /// Whether the upgrade is finished, which enables the new binary's features.
    is_upgraded: AtomicBool,
    /// The store under test, if it is not Quorate.
    foreign: Option<ForeignStore>,
    monitor: OnceLock<Monitor>,
    node_arguments: Vec<String>,
    /// Each node's address for etcd's clients; empty if they are not served.
    etcd_addresses: Vec<SocketAddr>,
    /// The certificate directory, if nodes and clients use TLS.
    certs_dir: Option<PathBuf>,
    /// The directory of the logs.
    dir: PathBuf,
    data: PathBuf,
    /// Whether nodes run with disk fault injection.
    fault_disks: bool,
    /// The placement of each node; empty if they have no zones or regions.
    placements: Vec<NodePlacement>,
    /// Whether inter-region latency is enabled. It is independent of other link faults and of healing.
    has_wan_latency: AtomicBool,
    /// The links that each nemesis blocks.
    blocked_links: Mutex<BTreeMap<usize, BTreeSet<Link>>>,
    /// The links that each nemesis degrades.
    link_faults: Mutex<BTreeMap<usize, LinkFaults>>,
    /// The node whose files were corrupted.
    corrupt_node: Mutex<Option<usize>>,
}

#[derive(Clone, Debug)]
struct Members {
    ids: BTreeSet<usize>,
    next_spare: usize,
}

fn in_regions(nodes: usize) -> Vec<NodePlacement> {
    (1..=nodes).map(|node| NodePlacement { locality: locality(node), weight: 1 }).collect()
}

impl Cluster {
    /// Starts all nodes, and waits until they serve.
    pub(crate) async fn start(plan: &Plan) -> Result<Self, LabError> {
        let options = &plan.options;
        let host_count = options.nodes + plan.spares();
        let peer_port = match &options.foreign {
            None => PeerPort::Shared,
            Some(store) => PeerPort::Separate(store.manifest.peer_ports),
        };
        let hosts = plan.hosts.open(host_count, peer_port).await?;
        let certs_dir = if options.secure {
            let addresses = (1..=host_count).map(|id| hosts.listen(id).ip()).collect();
            let created = certificates::create(&options.program, &options.dir, addresses).await;
            match created {
                Ok(dir) => Some(dir),
                Err(error) => {
                    hosts.close().await;
                    return Err(error);
                }
            }
        } else {
            None
        };
        let cluster = Self {
            certs_dir,
            initial_members: options.nodes,
            members: RwLock::new(Members {
                ids: (1..=options.nodes).collect(),
                next_spare: options.nodes + 1,
            }),
            foreign: options.foreign.clone(),
            node_arguments: options.node_arguments.clone(),
            fault_disks: options.nemeses.iter().any(|nemesis| nemesis.needs_disk_faults()),
            placements: if options.regions { in_regions(host_count) } else { Vec::new() },
            has_wan_latency: options.regions.into(),
            versions: Versions::single(&options.program)
                .with_old_program(options.old_program.clone(), host_count),
            ..Self::new(hosts, host_count, &options.dir, &options.program)
        };
        cluster.start_or_close().await
    }

    /// Starts `nodes` nodes with `program`'s `server_command` command, without spares, and waits until they serve.
    pub(crate) async fn start_on(
        hosts: HostsKind,
        nodes: usize,
        placements: Vec<NodePlacement>,
        dir: &Path,
        program: &Path,
    ) -> Result<Self, LabError> {
        let hosts = hosts.open(nodes, PeerPort::Shared).await?;
        Self { placements, ..Self::new(hosts, nodes, dir, program) }.start_or_close().await
    }

    /// Like [`Cluster::start_on`] with proxies, but the nodes also serve etcd's clients.
    pub(crate) async fn start_with_etcd(
        nodes: usize,
        dir: &Path,
        program: &Path,
    ) -> Result<Self, LabError> {
        let etcd_addresses = free_addresses(nodes).map_err(LabError::Listen)?;
        let hosts = HostsKind::Proxy.open(nodes, PeerPort::Shared).await?;
        Self { etcd_addresses, ..Self::new(hosts, nodes, dir, program) }.start_or_close().await
    }

    /// Creates the hosts for `nodes` nodes of a third-party store, without starting the nodes.
    pub(crate) async fn foreign(
        hosts: HostsKind,
        nodes: usize,
        dir: &Path,
        store: &ForeignStore,
    ) -> Result<Self, LabError> {
        let hosts = hosts.open(nodes, PeerPort::Separate(store.manifest.peer_ports)).await?;
        Ok(Self { foreign: Some(store.clone()), ..Self::new(hosts, nodes, dir, Path::new("sh")) })
    }

    /// Starts a cluster in three regions, with no latency between them until [`Cluster::enable_wan_latency`].
    pub(crate) async fn start_in_regions(
        nodes: usize,
        dir: &Path,
        program: &Path,
    ) -> Result<Self, LabError> {
        Self::start_on(HostsKind::Proxy, nodes, in_regions(nodes), dir, program).await
    }

    fn new(hosts: Arc<dyn Hosts>, nodes: usize, dir: &Path, program: &Path) -> Self {
        Self {
            hosts,
            nodes: (1..=nodes)
                .map(|id| Mutex::new(Node::new(id, dir.join(format!("node-{id}.log")))))
                .collect(),
            initial_members: nodes,
            members: RwLock::new(Members { ids: (1..=nodes).collect(), next_spare: nodes + 1 }),
            versions: Versions::single(program),
            is_upgraded: AtomicBool::new(false),
            foreign: None,
            monitor: OnceLock::new(),
            node_arguments: Vec::new(),
            etcd_addresses: Vec::new(),
            certs_dir: None,
            dir: dir.to_owned(),
            data: dir.join("data"),
            fault_disks: false,
            placements: Vec::new(),
            has_wan_latency: AtomicBool::new(false),
            blocked_links: Mutex::default(),
            link_faults: Mutex::default(),
            corrupt_node: Mutex::default(),
        }
    }

    /// Starts the nodes, and waits until they serve.
    pub(crate) async fn start_or_close(self) -> Result<Self, LabError> {
        match self.start_all().await {
            Ok(()) => Ok(self),
            Err(error) => {
                self.close().await;
                Err(error)
            }
        }
    }

    async fn start_all(&self) -> Result<(), LabError> {
        let created = std::fs::create_dir_all(&self.data);
        created.map_err(|error| LabError::file(&self.data, error))?;
        self.hosts.strain(&self.wan_latency()).await?;
        for id in self.ids() {
            self.start_node(id).await?;
        }
        match &self.foreign {
            None => self.wait_until_ready().await,
            Some(_) => self.wait_until_all_serve().await,
        }
    }

    /// The last output of a node and of the adapter's clients.
    pub(crate) fn log_tails(&self, id: usize) -> String {
        logs::tail(&self.dir, &format!("node-{id}.log")) + &logs::tail(&self.dir, logs::CLIENT_LOG)
    }

    async fn wait_until_all_serve(&self) -> Result<(), LabError> {
        let begin = Instant::now();
        for id in self.ids() {
            // A new cluster may need several rounds of elections.
            let elections = self.monitor().map_or(Duration::ZERO, |it| it.failover_time * 3);
            let served = self.wait_until_serving(id, READY_TIMEOUT + elections).await;
            served.map_err(|problem| LabError::NotReady {
                waited_seconds: begin.elapsed().as_secs(),
                problem: format!("node {id}: {problem}{}", self.log_tails(id)),
            })?;
        }
        Ok(())
    }

    /// Retries a put until it succeeds, because a cluster rejects requests while it bootstraps.
    async fn wait_until_ready(&self) -> Result<(), LabError> {
        let start_time = Instant::now();
        loop {
            let client = self.client(&self.endpoints(), "default", REQUEST_TIMEOUT)?;
            let Err(error) = client.put(READY_KEY, "yes").await else {
                return Ok(());
            };
            if start_time.elapsed() > READY_TIMEOUT {
                return Err(LabError::NotReady {
                    waited_seconds: READY_TIMEOUT.as_secs(),
                    problem: error.to_string(),
                });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn members(&self) -> Members {
        let members = self.members.read();
        members.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The IDs of all current members, in ascending order.
    pub(crate) fn ids(&self) -> Vec<usize> {
        self.members().ids.into_iter().collect()
    }

    /// How many lost nodes can still be replaced.
    pub(crate) fn spares_left(&self) -> usize {
        self.nodes.len() + 1 - self.members().next_spare
    }

    /// Adds a spare to the members and returns its ID, if one is left.
    pub(crate) fn take_spare(&self) -> Option<usize> {
        let mut members = self.members.write().unwrap_or_else(PoisonError::into_inner);
        let spare = members.next_spare;
        (spare <= self.nodes.len()).then(|| {
            members.next_spare += 1;
            members.ids.insert(spare);
            spare
        })
    }

    /// Which program each node runs.
    pub(crate) fn versions(&self) -> &Versions {
        &self.versions
    }

    /// Whether an upgrade was finished.
    pub(crate) fn is_upgraded(&self) -> bool {
        self.is_upgraded.load(Ordering::Relaxed)
    }

    pub(crate) fn set_upgraded(&self) {
        self.is_upgraded.store(true, Ordering::Relaxed);
    }

    pub(crate) fn hosts(&self) -> &dyn Hosts {
        &*self.hosts
    }

    pub(crate) async fn node(&self, id: usize) -> MutexGuard<'_, Node> {
        self.nodes[id - 1].lock().await
    }

    /// A node's client endpoint.
    pub(crate) fn endpoint(&self, id: usize) -> String {
        self.hosts.listen(id).to_string()
    }

    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.ids().into_iter().map(|id| self.endpoint(id)).collect()
    }

    pub(crate) fn etcd_addresses(&self) -> &[SocketAddr] {
        &self.etcd_addresses
    }

    /// Creates a client with its own connections.
    pub(crate) fn client(
        &self,
        endpoints: &[String],
        keyspace: &str,
        timeout: Duration,
    ) -> Result<Client, LabError> {
        let options = ClientOptions {
            endpoints: endpoints.to_vec(),
            keyspace: keyspace.to_owned(),
            timeout,
            ..ClientOptions::default()
        };
        certificates::connect(options, self.certs_dir())
    }

    /// The certificate directory, or `None` if connections do not use TLS.
    pub(crate) fn certs_dir(&self) -> Option<&Path> {
        self.certs_dir.as_deref()
    }

    /// Starts a node unless it is running or has been replaced.
    pub(crate) async fn start_node(&self, id: usize) -> Result<(), LabError> {
        if !self.members().ids.contains(&id) {
            return Ok(());
        }
        let command = self.command(id)?;
        let mut node = self.node(id).await;
        if !node.is_running() {
            node.start(command)?;
        }
        Ok(())
    }

    fn command(&self, id: usize) -> Result<Command, LabError> {
        match &self.foreign {
            None => Ok(self.server_command(id)),
            Some(store) => self.foreign_command(id, store),
        }
    }

    fn foreign_command(&self, id: usize, store: &ForeignStore) -> Result<Command, LabError> {
        let dir = self.data_dir(id);
        std::fs::create_dir_all(&dir).map_err(|error| LabError::file(&dir, error))?;
        let peer_port = |index| {
            let address_of = |to| self.hosts.peer_address(Link { from: id, to }, index).to_string();
            let peers = self.ids().into_iter().filter(|peer| *peer != id);
            PeerAddresses { listen: address_of(id), peers: peers.map(address_of).collect() }
        };
        let config = NodeConfig {
            node: id,
            nodes: self.nodes.len(),
            listen: self.hosts.listen(id).to_string(),
            peer_ports: (0..store.manifest.peer_ports).map(peer_port).collect(),
            dir: dir.display().to_string(),
        };
        let mut command = self.hosts.command(id, Path::new("sh"));
        command.args(shell(&store.manifest.node)).envs(config.environment());
        Ok(command)
    }

    fn server_command(&self, id: usize) -> Command {
        let mut command = self.hosts.command(id, self.versions.program_of(id));
        command.arg("server").arg(format!("--id={id}"));
        command.arg(format!("--dir={}", self.data_dir(id).display()));
        command.arg(format!("--listen={}", self.hosts.listen(id)));
        command.arg(format!("--http-listen={}", self.hosts.http(id)));
        command.args(self.etcd_addresses.get(id - 1).map(|it| format!("--etcd-listen={it}")));
        command.arg(format!("--cluster={CLUSTER_NAME}"));
        command.arg("--stdin-watch");
        // Certificates from the environment belong to the user's other clusters.
        command.env_remove("QUORATE_CERTS_DIR");
        match &self.certs_dir {
            Some(dir) => command.arg(format!("--certs-dir={}", dir.display())),
            None => command.arg("--insecure"),
        };
        command.args(&self.node_arguments);
        if let Some(NodePlacement { locality, weight }) = self.placements.get(id - 1) {
            command.args([format!("--locality={locality}"), format!("--weight={weight}")]);
        }
        command.arg(format!("--clock-offset-file={}", self.clock_file(id).display()));
        if self.fault_disks {
            let fault_files = self.disk(id);
            command.arg(format!("--disk-fault-file={}", fault_files.path().display()));
        }
        // Spares join through the current members; initial members always list each other.
        let is_initial_member = id <= self.initial_members;
        let peers =
            if is_initial_member { (1..=self.initial_members).collect() } else { self.ids() };
        command.args((!is_initial_member).then_some("--join"));
        for peer in peers.into_iter().filter(|peer| *peer != id) {
            let placement = self.placements.get(peer - 1);
            let locality_arg = placement
                .map_or(String::new(), |it| format!(",{},weight={}", it.locality, it.weight));
            command.arg(format!("--peer={peer}={}{locality_arg}", self.hosts.listen(peer)));
        }
        for peer in (1..=self.nodes.len()).filter(|peer| *peer != id) {
            if let Some(relay) = self.hosts.detour(id, peer) {
                command.arg(format!("--detour={peer}={relay}"));
            }
        }
        command
    }

    /// A node's data directory.
    pub(crate) fn data_dir(&self, id: usize) -> PathBuf {
        self.data.join(format!("node-{id}"))
    }

    /// The files that control a node's disk faults.
    pub(crate) fn disk(&self, id: usize) -> DiskFiles {
        DiskFiles::new(id, &self.data)
    }

    fn clock_file(&self, id: usize) -> PathBuf {
        self.data.join(format!("clock-{id}"))
    }

    /// Sets a node's clock offset in milliseconds; 0 restores the correct time.
    pub(crate) fn set_clock(&self, id: usize, offset_ms: i64) -> Result<(), LabError> {
        let path = self.clock_file(id);
        let written = std::fs::write(&path, offset_ms.to_string());
        written.map_err(|error| LabError::file(path, error))
    }

    /// The largest clock offset that the other nodes observe for the nodes `observed`, in milliseconds.
    pub(crate) async fn clock_offset(&self, observed: &[usize]) -> Option<i64> {
        let others = self.ids().into_iter().filter(|id| !observed.contains(id));
        let endpoints: Vec<String> = others.map(|id| self.endpoint(id)).collect();
        let client = self.client(&endpoints, "default", REQUEST_TIMEOUT).ok()?;
        let status = client.admin().status().await.ok()?;
        let observed = |id: u64| observed.iter().any(|node| *node as u64 == id);
        let offsets = status.nodes.iter().filter(|node| observed(node.id));
        offsets.map(|node| node.clock_offset_ms).max_by_key(|offset| offset.abs())
    }

    /// Sets the links that one nemesis blocks, in addition to those of the others.
    pub(crate) async fn block_links(
        &self,
        nemesis: usize,
        blocked_links: BTreeSet<Link>,
    ) -> Result<(), LabError> {
        let mut all = self.blocked_links.lock().await;
        all.insert(nemesis, blocked_links);
        let combined = all.values().flatten().copied().collect();
        self.hosts.cut(&combined).await
    }

    fn wan_latency(&self) -> LinkFaults {
        let is_enabled = self.has_wan_latency.load(Ordering::Relaxed);
        wan_latency(if is_enabled { self.nodes.len() } else { 0 })
    }

    /// Enables inter-region latency permanently.
    pub(crate) async fn enable_wan_latency(&self) -> Result<(), LabError> {
        self.has_wan_latency.store(true, Ordering::Relaxed);
        self.hosts.strain(&self.wan_latency()).await
    }

    /// Sets the links that one nemesis degrades, in addition to those of the others.
    pub(crate) async fn degrade_links(
        &self,
        nemesis: usize,
        link_faults: LinkFaults,
    ) -> Result<(), LabError> {
        let mut all = self.link_faults.lock().await;
        all.insert(nemesis, link_faults);
        let mut combined = self.wan_latency();
        for (link, fault) in all.values().flatten() {
            let both = combined.get(link).map_or(*fault, |other| fault.combine(*other));
            combined.insert(*link, both);
        }
        self.hosts.strain(&combined).await
    }

    /// Asks a node to transfer its leaderships. Returns how many ranges it led and how many it transferred.
    pub(crate) async fn transfer_leadership(&self, id: usize) -> Option<(u32, u32)> {
        let client = self.client(&[self.endpoint(id)], "default", LEADER_TRANSFER_TIMEOUT).ok()?;
        let response = client.admin().hand_over().await.ok()?;
        Some((response.led, response.handed_over))
    }

    /// Picks a replica of one of the keyspace's ranges and a target node without one. `choice` is two
    /// random numbers. Returns `None` if there is no such node or no node responds.
    pub(crate) async fn planned_move(
        &self,
        keyspace: &str,
        choice: (usize, usize),
    ) -> Option<PlannedMove> {
        let client = self.client(&self.endpoints(), keyspace, REQUEST_TIMEOUT).ok()?;
        let ranges = client.admin().ranges(keyspace, false).await.ok()?;
        let range = ranges.get(choice.0 % ranges.len().max(1))?;
        let holders: Vec<u64> = range.replicas.iter().map(|replica| replica.node).collect();
        let ids = self.ids().into_iter().map(|id| id as u64);
        let free: Vec<u64> = ids.filter(|id| !holders.contains(id)).collect();
        Some(PlannedMove {
            range: range.id,
            from: *holders.get(choice.1 % holders.len().max(1))?,
            to: *free.get(choice.1 % free.len().max(1))?,
        })
    }

    /// Moves a replica and stores the last reported status in `progress`, which stays empty if no node
    /// accepted the move.
    pub(crate) async fn move_replica(&self, planned: PlannedMove, progress: &mut String) {
        let PlannedMove { range, from, to } = planned;
        let start_time = Instant::now();
        while start_time.elapsed() < MOVE_TIMEOUT {
            let Ok(client) = self.client(&self.endpoints(), "default", REQUEST_TIMEOUT) else {
                return;
            };
            if let Ok(response) = client.admin().move_range(range, from, to).await {
                *progress = format!("{} after {:.1?}", response.step, start_time.elapsed());
                if response.done {
                    return;
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The node whose files were corrupted, unless it has been replaced.
    pub(crate) async fn corrupt_node(&self) -> Option<usize> {
        *self.corrupt_node.lock().await
    }

    pub(crate) async fn set_corrupt_node(&self, id: usize) {
        *self.corrupt_node.lock().await = Some(id);
    }

    /// The exit code of a node's last process, if it exited on its own.
    pub(crate) async fn exit_code(&self, id: usize) -> Option<i32> {
        let mut node = self.node(id).await;
        if node.is_running() { None } else { node.exit }
    }

    /// Describes each node that has exited although no fault explains it.
    pub(crate) async fn crashes(&self) -> Vec<String> {
        let mut crashes = Vec::new();
        for node in &self.nodes {
            crashes.extend(node.lock().await.crash_report());
        }
        crashes
    }

    /// Replaces the corrupted node with a spare, if it has exited with the data-loss code.
    pub(crate) async fn replace_lost(&self) -> Result<(), LabError> {
        let mut corrupt_node = self.corrupt_node.lock().await;
        let Some(lost) = *corrupt_node else {
            return Ok(());
        };
        if self.exit_code(lost).await != Some(DATA_LOSS) {
            return Ok(());
        }
        let Some(spare) = self.take_spare() else {
            return Ok(());
        };
        self.members.write().unwrap_or_else(PoisonError::into_inner).ids.remove(&lost);
        *corrupt_node = None;
        self.start_node(spare).await?;
        let endpoints: Vec<String> = self.endpoints();
        let client = self.client(&endpoints, "default", REPLACE_TIMEOUT)?;
        let start_time = Instant::now();
        let (lost_id, spare_id) = (lost as u64, spare as u64);
        // Retry until the other nodes see that the lost node is down and the spare is up.
        while let Err(error) = client.admin().replace_node(lost_id, spare_id, |_| {}).await {
            if start_time.elapsed() > REPLACE_TIMEOUT {
                return Err(LabError::NotReplaced {
                    node: lost,
                    waited_seconds: REPLACE_TIMEOUT.as_secs(),
                    problem: error.to_string(),
                });
            }
            tokio::time::sleep(REPLACE_RETRY_INTERVAL).await;
        }
        Ok(())
    }

    /// The known leader of each range, according to `nodes`. A third-party store counts as one range.
    pub(crate) async fn leaders(&self, keyspace: &str, nodes: &[usize]) -> BTreeMap<u64, usize> {
        if let Some(monitor) = self.monitor() {
            return BTreeMap::from_iter(monitor.leader_at(nodes).await.map(|leader| (0, leader)));
        }
        let endpoints: Vec<String> = nodes.iter().map(|id| self.endpoint(*id)).collect();
        let Ok(client) = self.client(&endpoints, keyspace, LEADERS_TIMEOUT) else {
            return BTreeMap::new();
        };
        let ranges = client.admin().ranges(keyspace, false).await.unwrap_or_default();
        ranges
            .iter()
            .filter(|range| range.leader > 0)
            .map(|range| (range.id, range.leader as usize))
            .collect()
    }

    /// Removes all faults: restores links, clocks and disks, and resumes or restarts all nodes.
    pub(crate) async fn heal(&self) -> Result<(), LabError> {
        self.blocked_links.lock().await.clear();
        self.hosts.cut(&BTreeSet::new()).await?;
        self.link_faults.lock().await.clear();
        self.hosts.strain(&self.wan_latency()).await?;
        for id in self.ids() {
            self.set_clock(id, 0)?;
            if self.fault_disks {
                self.disk(id).set_faults("")?;
            }
            self.node(id).await.resume()?;
            self.start_node(id).await?;
        }
        self.replace_lost().await
    }

    /// Waits until a request sent directly to the node succeeds, and returns the time that took.
    pub(crate) async fn wait_until_serving(
        &self,
        id: usize,
        timeout: Duration,
    ) -> Result<Duration, String> {
        let start_time = Instant::now();
        let endpoint = [self.endpoint(id)];
        let mut problem = "no request was sent".to_owned();
        while start_time.elapsed() < timeout {
            if !self.node(id).await.is_running() {
                return Err(format!("its process exited unexpectedly; see node-{id}.log"));
            }
            let result = match self.monitor() {
                None => self.probe_node(id, &endpoint).await,
                Some(monitor) => monitor.probe(id).await,
            };
            match result {
                Ok(()) => return Ok(start_time.elapsed()),
                Err(error) => problem = error,
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(problem)
    }

    async fn probe_node(&self, id: usize, endpoint: &[String]) -> Result<(), String> {
        let client = self.client(endpoint, "default", REQUEST_TIMEOUT);
        let client = client.map_err(|error| error.to_string())?;
        let put = client.put(format!("lab/serves/{id}"), "yes").await;
        put.map(drop).map_err(|error| error.to_string())
    }

    /// The lab's own clients of a third-party store; `None` for Quorate.
    pub(crate) fn monitor(&self) -> Option<&Monitor> {
        let store = self.foreign.as_ref()?;
        Some(self.monitor.get_or_init(|| Monitor::new(store, &self.endpoints(), &self.dir)))
    }

    /// Kills all processes and tears down the hosts.
    pub(crate) async fn close(&self) {
        for node in &self.nodes {
            // If the kill fails, the process exits when its standard input closes.
            let _ = node.lock().await.kill().await;
        }
        self.hosts.close().await;
    }
}
