//! The nodes of a run, and the operations that nemeses perform on them. Several nemeses can run at
//! once. Each has its own set of blocked links, and their union is in effect. A node that has lost its
//! data is replaced by a spare, for which a host is reserved.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, Instant};

use quorate_client::{Client, ClientOptions};
use serde_json::Value as Json;
use tokio::process::Command;
use tokio::sync::{Mutex, MutexGuard};

use crate::certificates;
use crate::disk::DiskFiles;
use crate::error::LabError;
use crate::foreign::{Answer, ForeignStore, NodeWords, shell};
use crate::hosts::{Cut, Hosts, HostsKind, Meet, Strains};
use crate::nemesis::DATA_LOSS;
use crate::node::Node;
use crate::plan::Plan;
use crate::regions::{locality, oceans};
use crate::versions::Versions;

/// The cluster name stored in the nodes' data.
const CLUSTER_NAME: &str = "lab";
/// Maximum time for a new cluster to start serving.
const READY_MAX: Duration = Duration::from_secs(60);
pub(crate) const LOOK_PAUSE: Duration = Duration::from_millis(100);
/// The timeout for status requests, such as finding the leader.
pub(crate) const ASK_MAX: Duration = Duration::from_secs(1);
/// The key that is read to check whether a third-party store is serving.
const UNWRITTEN_KEY: i64 = -1;
const HAND_OVER_MAX: Duration = Duration::from_secs(4);
/// Maximum time to wait for a replica move, during other faults, before trying the next one.
const MOVE_MAX: Duration = Duration::from_secs(15);

/// Maximum time for a spare to replace a lost node. Other nodes may be down or partitioned meanwhile.
const REPLACE_MAX: Duration = Duration::from_secs(40);
const REPLACE_PAUSE: Duration = Duration::from_millis(500);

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

/// The nodes of a run.
pub(crate) struct Cluster {
    hosts: Arc<dyn Hosts>,
    /// The initial members, followed by the spares.
    nodes: Vec<Mutex<Node>>,
    founders: usize,
    /// The current members and the next unused spare.
    members: RwLock<Members>,
    versions: Versions,
    /// Whether the upgrade is finished, which enables the new binary's features.
    is_upgraded: AtomicBool,
    /// The store under test, if it is not Quorate.
    foreign: Option<ForeignStore>,
    node_arguments: Vec<String>,
    /// The certificate directory, if nodes and clients use TLS.
    certs_dir: Option<PathBuf>,
    data: PathBuf,
    /// Whether nodes run with disk fault injection.
    fault_disks: bool,
    /// Whether nodes are assigned to regions.
    has_regions: bool,
    /// Whether inter-region latency is enabled. It is independent of other link faults and of healing.
    has_oceans: AtomicBool,
    /// The links that each nemesis blocks.
    cuts: Mutex<BTreeMap<usize, BTreeSet<Cut>>>,
    /// The links that each nemesis degrades.
    strains: Mutex<BTreeMap<usize, Strains>>,
    /// The node whose files were corrupted.
    damaged: Mutex<Option<usize>>,
}

#[derive(Clone, Debug)]
struct Members {
    ids: BTreeSet<usize>,
    next_spare: usize,
}

impl Cluster {
    /// Starts all nodes, and waits until they serve.
    pub(crate) async fn start(plan: &Plan) -> Result<Self, LabError> {
        let options = &plan.options;
        let places = options.nodes + plan.spares();
        let meet = match options.foreign {
            None => Meet::WithClients,
            Some(_) => Meet::Apart,
        };
        let hosts = plan.hosts.open(places, meet).await?;
        let certs_dir = if options.secure {
            let addresses = (1..=places).map(|id| hosts.listen(id).ip()).collect();
            let made = certificates::make(&options.program, &options.dir, addresses).await;
            match made {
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
            founders: options.nodes,
            members: RwLock::new(Members {
                ids: (1..=options.nodes).collect(),
                next_spare: options.nodes + 1,
            }),
            foreign: options.foreign.clone(),
            node_arguments: options.node_arguments.clone(),
            fault_disks: options.nemeses.iter().any(|nemesis| nemesis.is_of_disks()),
            has_regions: options.regions,
            has_oceans: options.regions.into(),
            versions: Versions::one(&options.program).from(options.before.clone(), places),
            ..Self::plain(hosts, places, &options.dir, &options.program)
        };
        cluster.started().await
    }

    /// Starts `nodes` nodes with `program`'s `server` command, without spares, and waits until they serve.
    pub(crate) async fn start_on(
        hosts: HostsKind,
        nodes: usize,
        dir: &Path,
        program: &Path,
    ) -> Result<Self, LabError> {
        let hosts = hosts.open(nodes, Meet::WithClients).await?;
        Self::plain(hosts, nodes, dir, program).started().await
    }

    /// Starts a cluster in three regions, with no latency between them until [`Cluster::lay_oceans`].
    pub(crate) async fn start_in_regions(
        nodes: usize,
        dir: &Path,
        program: &Path,
    ) -> Result<Self, LabError> {
        let hosts = HostsKind::Proxy.open(nodes, Meet::WithClients).await?;
        let cluster = Self {
            has_regions: true,
            ..Self::plain(hosts, nodes, dir, program)
        };
        cluster.started().await
    }

    fn plain(hosts: Arc<dyn Hosts>, nodes: usize, dir: &Path, program: &Path) -> Self {
        Self {
            hosts,
            nodes: (1..=nodes)
                .map(|id| Mutex::new(Node::new(id, dir.join(format!("node-{id}.log")))))
                .collect(),
            founders: nodes,
            members: RwLock::new(Members {
                ids: (1..=nodes).collect(),
                next_spare: nodes + 1,
            }),
            versions: Versions::one(program),
            is_upgraded: AtomicBool::new(false),
            foreign: None,
            node_arguments: Vec::new(),
            certs_dir: None,
            data: dir.join("data"),
            fault_disks: false,
            has_regions: false,
            has_oceans: AtomicBool::new(false),
            cuts: Mutex::default(),
            strains: Mutex::default(),
            damaged: Mutex::default(),
        }
    }

    async fn started(self) -> Result<Self, LabError> {
        match self.start_all().await {
            Ok(()) => Ok(self),
            Err(error) => {
                self.close().await;
                Err(error)
            }
        }
    }

    async fn start_all(&self) -> Result<(), LabError> {
        let made = std::fs::create_dir_all(&self.data);
        made.map_err(|error| LabError::file(&self.data, error))?;
        self.hosts.strain(&self.oceans()).await?;
        for id in self.ids() {
            self.start_node(id).await?;
        }
        match &self.foreign {
            None => self.wait_until_ready().await,
            Some(_) => self.wait_until_all_serve().await,
        }
    }

    async fn wait_until_all_serve(&self) -> Result<(), LabError> {
        for id in self.ids() {
            let served = self.serves(id, READY_MAX).await;
            served.map_err(|problem| LabError::NotReady {
                waited_seconds: READY_MAX.as_secs(),
                problem: format!("node {id}: {problem}"),
            })?;
        }
        Ok(())
    }

    /// Retries a put until it succeeds, because a cluster rejects requests while it bootstraps.
    async fn wait_until_ready(&self) -> Result<(), LabError> {
        let begin = Instant::now();
        loop {
            let client = self.client(&self.endpoints(), "default", ASK_MAX)?;
            let Err(error) = client.put("lab/ready", "yes").await else {
                return Ok(());
            };
            if begin.elapsed() > READY_MAX {
                return Err(LabError::NotReady {
                    waited_seconds: READY_MAX.as_secs(),
                    problem: error.to_string(),
                });
            }
            tokio::time::sleep(LOOK_PAUSE).await;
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
            None => Ok(self.server(id)),
            Some(store) => self.foreign_node(id, store),
        }
    }

    fn foreign_node(&self, id: usize, store: &ForeignStore) -> Result<Command, LabError> {
        let dir = self.folder(id);
        std::fs::create_dir_all(&dir).map_err(|error| LabError::file(&dir, error))?;
        let peers = self.ids().into_iter().filter(|peer| *peer != id);
        let reached = |peer| {
            let relay = self.hosts.detour(id, peer);
            relay.unwrap_or_else(|| self.hosts.http(peer)).to_string()
        };
        let words = NodeWords {
            node: id,
            nodes: self.nodes.len(),
            listen: self.hosts.listen(id).to_string(),
            peer_listen: self.hosts.http(id).to_string(),
            peers: peers.map(reached).collect(),
            dir: dir.display().to_string(),
        };
        let mut command = self.hosts.command(id, Path::new("sh"));
        command.args(shell(&store.node)).envs(words.environment());
        Ok(command)
    }

    fn server(&self, id: usize) -> Command {
        let mut command = self.hosts.command(id, self.versions.of(id));
        command.arg("server").arg(format!("--id={id}"));
        command.arg(format!("--dir={}", self.folder(id).display()));
        command.arg(format!("--listen={}", self.hosts.listen(id)));
        command.arg(format!("--http-listen={}", self.hosts.http(id)));
        command.arg(format!("--cluster={CLUSTER_NAME}"));
        command.arg("--stdin-watch");
        // Certificates from the environment belong to the user's other clusters.
        command.env_remove("QUORATE_CERTS_DIR");
        match &self.certs_dir {
            Some(dir) => command.arg(format!("--certs-dir={}", dir.display())),
            None => command.arg("--insecure"),
        };
        command.args(&self.node_arguments);
        let locality = |node| self.has_regions.then(|| locality(node));
        command.args(locality(id).map(|place| format!("--locality={place}")));
        command.arg(format!(
            "--clock-offset-file={}",
            self.clock_file(id).display()
        ));
        if self.fault_disks {
            let orders = self.disk(id);
            command.arg(format!("--disk-fault-file={}", orders.path().display()));
        }
        // Spares join through the current members; initial members always list each other.
        let is_founder = id <= self.founders;
        let peers = if is_founder {
            (1..=self.founders).collect()
        } else {
            self.ids()
        };
        command.args((!is_founder).then_some("--join"));
        for peer in peers.into_iter().filter(|peer| *peer != id) {
            let place = locality(peer).map_or(String::new(), |place| format!(",{place}"));
            command.arg(format!("--peer={peer}={}{place}", self.hosts.listen(peer)));
        }
        for peer in (1..=self.nodes.len()).filter(|peer| *peer != id) {
            if let Some(relay) = self.hosts.detour(id, peer) {
                command.arg(format!("--detour={peer}={relay}"));
            }
        }
        command
    }

    /// A node's data directory.
    pub(crate) fn folder(&self, id: usize) -> PathBuf {
        self.data.join(format!("node-{id}"))
    }

    /// The files that control a node's disk faults.
    pub(crate) fn disk(&self, id: usize) -> DiskFiles {
        DiskFiles::of(id, &self.data)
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

    /// The largest clock offset that the other nodes observe for the nodes `of`, in milliseconds.
    pub(crate) async fn clock_offset(&self, of: &[usize]) -> Option<i64> {
        let others = self.ids().into_iter().filter(|id| !of.contains(id));
        let endpoints: Vec<String> = others.map(|id| self.endpoint(id)).collect();
        let client = self.client(&endpoints, "default", ASK_MAX).ok()?;
        let status = client.admin().status().await.ok()?;
        let of = |id: u64| of.iter().any(|node| *node as u64 == id);
        let offsets = status.nodes.iter().filter(|node| of(node.id));
        offsets
            .map(|node| node.clock_offset_ms)
            .max_by_key(|offset| offset.abs())
    }

    /// Sets the links that one nemesis blocks, in addition to those of the others.
    pub(crate) async fn cut(&self, nemesis: usize, cuts: BTreeSet<Cut>) -> Result<(), LabError> {
        let mut all = self.cuts.lock().await;
        all.insert(nemesis, cuts);
        let joined = all.values().flatten().copied().collect();
        self.hosts.cut(&joined).await
    }

    fn oceans(&self) -> Strains {
        let is_apart = self.has_oceans.load(Ordering::Relaxed);
        oceans(if is_apart { self.nodes.len() } else { 0 })
    }

    /// Enables inter-region latency permanently.
    pub(crate) async fn lay_oceans(&self) -> Result<(), LabError> {
        self.has_oceans.store(true, Ordering::Relaxed);
        self.hosts.strain(&self.oceans()).await
    }

    /// Sets the links that one nemesis degrades, in addition to those of the others.
    pub(crate) async fn strain(&self, nemesis: usize, strains: Strains) -> Result<(), LabError> {
        let mut all = self.strains.lock().await;
        all.insert(nemesis, strains);
        let mut joined = self.oceans();
        for (way, strain) in all.values().flatten() {
            let both = joined.get(way).map_or(*strain, |other| strain.and(*other));
            joined.insert(*way, both);
        }
        self.hosts.strain(&joined).await
    }

    /// Asks a node to transfer its leaderships. Returns how many ranges it led and how many it transferred.
    pub(crate) async fn hand_over(&self, id: usize) -> Option<(u32, u32)> {
        let client = self
            .client(&[self.endpoint(id)], "default", HAND_OVER_MAX)
            .ok()?;
        let handed = client.admin().hand_over().await.ok()?;
        Some((handed.led, handed.handed_over))
    }

    /// Picks a replica of one of the keyspace's ranges and a target node without one. `choice` is two
    /// random numbers. Returns `None` if there is no such node or no node responds.
    pub(crate) async fn planned_move(
        &self,
        keyspace: &str,
        choice: (usize, usize),
    ) -> Option<PlannedMove> {
        let client = self.client(&self.endpoints(), keyspace, ASK_MAX).ok()?;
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
        let begin = Instant::now();
        while begin.elapsed() < MOVE_MAX {
            let Ok(client) = self.client(&self.endpoints(), "default", ASK_MAX) else {
                return;
            };
            if let Ok(answer) = client.admin().move_range(range, from, to).await {
                *progress = format!("{} after {:.1?}", answer.step, begin.elapsed());
                if answer.done {
                    return;
                }
            }
            tokio::time::sleep(LOOK_PAUSE).await;
        }
    }

    /// The node whose files were corrupted, unless it has been replaced.
    pub(crate) async fn damaged(&self) -> Option<usize> {
        *self.damaged.lock().await
    }

    pub(crate) async fn set_damaged(&self, id: usize) {
        *self.damaged.lock().await = Some(id);
    }

    /// The exit code of a node's last process, if it exited on its own.
    pub(crate) async fn exit_of(&self, id: usize) -> Option<i32> {
        let mut node = self.node(id).await;
        if node.is_running() { None } else { node.exit }
    }

    /// Replaces the corrupted node with a spare, if it has exited with the data-loss code.
    pub(crate) async fn replace_lost(&self) -> Result<(), LabError> {
        let mut damaged = self.damaged.lock().await;
        let Some(lost) = *damaged else {
            return Ok(());
        };
        if self.exit_of(lost).await != Some(DATA_LOSS) {
            return Ok(());
        }
        let Some(spare) = self.take_spare() else {
            return Ok(());
        };
        self.members
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .ids
            .remove(&lost);
        *damaged = None;
        self.start_node(spare).await?;
        let endpoints: Vec<String> = self.endpoints();
        let client = self.client(&endpoints, "default", REPLACE_MAX)?;
        let begin = Instant::now();
        let (lost_id, spare_id) = (lost as u64, spare as u64);
        // Retry until the other nodes see that the lost node is down and the spare is up.
        while let Err(error) = client.admin().replace_node(lost_id, spare_id, |_| {}).await {
            if begin.elapsed() > REPLACE_MAX {
                return Err(LabError::NotReplaced {
                    node: lost,
                    waited_seconds: REPLACE_MAX.as_secs(),
                    problem: error.to_string(),
                });
            }
            tokio::time::sleep(REPLACE_PAUSE).await;
        }
        Ok(())
    }

    /// The node that leads the most ranges of a keyspace, or `None` if that cannot be determined.
    pub(crate) async fn leader(&self, keyspace: &str) -> Option<usize> {
        let client = self.client(&self.endpoints(), keyspace, ASK_MAX).ok()?;
        let ranges = client.admin().ranges(keyspace, false).await.ok()?;
        let mut led: BTreeMap<u64, usize> = BTreeMap::new();
        for range in ranges.iter().filter(|range| range.leader > 0) {
            *led.entry(range.leader).or_default() += 1;
        }
        let (leader, _) = led.into_iter().max_by_key(|(_, ranges)| *ranges)?;
        usize::try_from(leader).ok()
    }

    /// Removes all faults: restores links, clocks and disks, and resumes or restarts all nodes.
    pub(crate) async fn heal(&self) -> Result<(), LabError> {
        self.cuts.lock().await.clear();
        self.hosts.cut(&BTreeSet::new()).await?;
        self.strains.lock().await.clear();
        self.hosts.strain(&self.oceans()).await?;
        for id in self.ids() {
            self.set_clock(id, 0)?;
            if self.fault_disks {
                self.disk(id).order("")?;
            }
            self.node(id).await.resume()?;
            self.start_node(id).await?;
        }
        self.replace_lost().await
    }

    /// Waits until a request sent directly to the node succeeds, and returns the time that took.
    pub(crate) async fn serves(&self, id: usize, longest: Duration) -> Result<Duration, String> {
        let begin = Instant::now();
        let endpoint = [self.endpoint(id)];
        let mut problem = "no request was sent".to_owned();
        while begin.elapsed() < longest {
            if !self.node(id).await.is_running() {
                return Err("its process exited unexpectedly".to_owned());
            }
            let asked = match &self.foreign {
                None => self.ask_node(id, &endpoint).await,
                Some(store) => self.ask_foreign_node(store, &endpoint[0]).await,
            };
            match asked {
                Ok(()) => return Ok(begin.elapsed()),
                Err(told) => problem = told,
            }
            tokio::time::sleep(LOOK_PAUSE).await;
        }
        Err(problem)
    }

    async fn ask_node(&self, id: usize, endpoint: &[String]) -> Result<(), String> {
        let client = self.client(endpoint, "default", ASK_MAX);
        let client = client.map_err(|error| error.to_string())?;
        let put = client.put(format!("lab/serves/{id}"), "yes").await;
        put.map(drop).map_err(|error| error.to_string())
    }

    /// Starts a new client process and reads a key that is never written.
    async fn ask_foreign_node(&self, store: &ForeignStore, endpoint: &str) -> Result<(), String> {
        let program = store.program(endpoint, &self.endpoints());
        let mut program = program.map_err(|error| error.to_string())?;
        match program.call("read", UNWRITTEN_KEY, &Json::Null).await.0 {
            Answer::Ok(_) => Ok(()),
            Answer::Fail(problem) => Err(problem.unwrap_or_else(|| "a read failed".to_owned())),
            Answer::Info(problem) => Err(problem),
        }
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
