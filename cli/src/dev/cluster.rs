//! The lifecycle of a local cluster: starting the nodes, waiting for readiness, and shutting down.

use std::collections::BTreeMap;
use std::future::Future;
use std::path::{self, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use quorate_lab::shell_argument;
use quorate_server::dev_network::{DevNetwork, NETWORK_FILE};
use rustix::process::{Pid, Signal, kill_process};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, interval_at, sleep, sleep_until};

use super::child::{self, Node, NodeExit, Stop};
use super::cluster_dir::{ClusterDir, is_in_use, node_dir};
use super::error::DevError;
use super::processes::{self, Action, PROCESSES_FILE, ProcessFault, Processes};
use super::ready;
use super::secure;
use super::topology::Topology;

/// How long nodes may take to stop before they are killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between warnings that the cluster is not ready yet.
const NOT_READY_WARN_INTERVAL: Duration = Duration::from_secs(10);

/// Options of a local cluster.
#[derive(Clone, Debug)]
pub struct DevOptions {
    /// The number of nodes.
    pub nodes: u16,
    /// The directory for all data.
    pub dir: PathBuf,
    /// The first port, or 0 for any free ports.
    pub port: u16,
    /// The first port for etcd clients, or 0 for any free ports.
    pub etcd_port: u16,
    /// Whether to use certificates and access control. A cluster that had them before keeps them.
    pub secure: bool,
    /// Written when the cluster is ready, removed when it stops.
    pub ready_file: Option<PathBuf>,
}

/// Receives the cluster's events for display.
pub trait Console: Send + Sync + 'static {
    /// Called when the cluster is ready to serve.
    fn ready(&self, topology: &Topology, pids: &[u32]);
    /// Shows a warning to the user.
    fn warn(&self, text: &str);
}

/// Runs a cluster until the stop signal fires or all nodes have exited. A second signal kills the nodes. No
/// node is left running on return.
///
/// # Errors
///
/// [`DevError`] if the cluster failed to start, did not become ready, or exited unexpectedly.
pub async fn run<F: Future<Output = ()>>(
    options: DevOptions,
    console: Arc<impl Console>,
    mut stop_signal: impl FnMut() -> F,
) -> Result<(), DevError> {
    let dir = path::absolute(&options.dir)
        .map_err(|error| DevError::file("find", &options.dir, error))?;
    let folder = ClusterDir::open(&dir, options.nodes)?;
    folder.wait_for_nodes(|text| console.warn(text)).await?;
    let certs_dir = secure::certificates(&dir, options.secure)?;
    let mut topology =
        Topology::plan(options.nodes, options.port, options.etcd_port, folder.last_ports(), &dir)?;
    let network = DevNetwork {
        nodes: topology.nodes.iter().map(|node| node.http.to_string()).collect(),
        certs_dir: certs_dir.clone(),
        user: secure::DEV_USER.to_owned(),
        links: Vec::new(),
        clients: BTreeMap::new(),
    };
    network.write(&dir).map_err(|error| DevError::file("write", dir.join(NETWORK_FILE), error))?;
    Processes::default()
        .write(&dir)
        .map_err(|error| DevError::file("write", dir.join(PROCESSES_FILE), error))?;
    topology.network_dir = Some(dir.clone());
    topology.certs_dir = certs_dir;
    for node in topology.nodes.iter().filter(|node| node.etcd.is_none()) {
        console.warn(&format!(
            "node {} serves no etcd clients: its port is in use; --etcd-port selects other ports",
            node.id
        ));
    }
    // Bootstrapping a cluster requires all of its nodes.
    let needed =
        if folder.last_ports().is_empty() { topology.nodes.len() } else { topology.majority() };
    folder.save_ports(topology.ports())?;
    remove_ready_file(&options);
    let mut cluster = Cluster::start(topology, console)?;
    let result = cluster.serve(&options, needed, stop_signal()).await;
    remove_ready_file(&options);
    cluster.stop(stop_signal()).await;
    result
}

/// Removes the ready file, so that it never describes a cluster that is gone.
fn remove_ready_file(options: &DevOptions) {
    if let Some(path) = &options.ready_file {
        // The file usually does not exist.
        let _ = std::fs::remove_file(path);
    }
}

struct Cluster<C> {
    topology: Topology,
    console: Arc<C>,
    /// The latest process of each node, in node order.
    pids: Vec<u32>,
    running: JoinSet<NodeExit>,
    /// The nodes in `running`, each with the task that follows its log.
    alive: BTreeMap<u64, AbortHandle>,
    faults: BTreeMap<u64, ProcessFault>,
    stop: watch::Sender<Stop>,
    /// Aborted when dropped.
    followers: JoinSet<()>,
}

impl<C: Console> Cluster<C> {
    fn start(topology: Topology, console: Arc<C>) -> Result<Self, DevError> {
        let mut cluster = Self {
            pids: vec![0; topology.nodes.len()],
            topology,
            console,
            running: JoinSet::new(),
            alive: BTreeMap::new(),
            faults: BTreeMap::new(),
            stop: watch::Sender::new(Stop::No),
            followers: JoinSet::new(),
        };
        (1..=cluster.pids.len() as u64).try_for_each(|id| cluster.start_node(id))?;
        Ok(cluster)
    }

    fn start_node(&mut self, id: u64) -> Result<(), DevError> {
        let index = id as usize - 1;
        let node = Node::start(&self.topology, &self.topology.nodes[index])?;
        self.pids[index] = node.pid;
        let console = Arc::clone(&self.console);
        let follower = child::follow_log(id, node.plan.dir.clone(), move |id, line| {
            console.warn(&format!("node {id}: {line}"));
        });
        while self.followers.try_join_next().is_some() {}
        self.alive.insert(id, self.followers.spawn(follower));
        self.running.spawn(node.watch(self.stop.subscribe()));
        Ok(())
    }

    fn signal(&self, id: u64, signal: Signal) {
        let pid = Pid::from_raw(self.pids[id as usize - 1].cast_signed());
        if let Some(pid) = pid.filter(|_| self.alive.contains_key(&id)) {
            // The process may have just exited, which `running` reports.
            let _ = kill_process(pid, signal);
        }
    }

    /// Carries out the request of another command, if there is one.
    async fn serve_request(&mut self, options: &DevOptions) -> Result<(), DevError> {
        // The requester reports a file that cannot be read.
        let Some((action, nodes)) = Processes::read(&options.dir).ok().and_then(|it| it.request)
        else {
            return Ok(());
        };
        let mut started_by_hand = Vec::new();
        for id in (1..=self.pids.len() as u64).filter(|id| nodes.contains(id)) {
            if self.alive.contains_key(&id) || !is_in_use(&node_dir(&options.dir, id))? {
                self.apply(action, id).await?;
            } else {
                self.faults.remove(&id);
                started_by_hand.push(id);
            }
        }
        if let Some(path) = &options.ready_file {
            ready::write_file(path, &self.topology, &self.pids)?;
        }
        let processes = Processes { faults: self.faults.clone(), request: None, started_by_hand };
        let written = processes.write(&options.dir);
        written.map_err(|error| DevError::file("write", options.dir.join(PROCESSES_FILE), error))
    }

    async fn apply(&mut self, action: Action, id: u64) -> Result<(), DevError> {
        match (action, self.faults.get(&id)) {
            (Action::Kill, _) => self.kill(id).await,
            (Action::Restart, _) | (Action::Heal, Some(ProcessFault::Killed)) => {
                self.kill(id).await;
                self.faults.remove(&id);
                self.start_node(id)?;
            }
            (Action::Pause, None) => {
                self.signal(id, Signal::STOP);
                self.faults.insert(id, ProcessFault::Paused);
            }
            (Action::Resume | Action::Heal, Some(ProcessFault::Paused)) => {
                self.signal(id, Signal::CONT);
                self.faults.remove(&id);
            }
            (Action::Pause | Action::Resume | Action::Heal, _) => {}
        }
        Ok(())
    }

    /// Kills a node, and waits for its exit.
    async fn kill(&mut self, id: u64) {
        self.faults.insert(id, ProcessFault::Killed);
        self.signal(id, Signal::KILL);
        while self.alive.contains_key(&id)
            && let Some(exited) = self.running.join_next().await
        {
            self.on_exit(&exited.expect("watch tasks neither panic nor get aborted"));
        }
    }

    /// Runs until asked to stop or until all nodes have exited. `needed` nodes must stay up until it is
    /// ready.
    async fn serve(
        &mut self,
        options: &DevOptions,
        needed: usize,
        stop_signal: impl Future<Output = ()>,
    ) -> Result<(), DevError> {
        let topology = self.topology.clone();
        let mut readiness = pin!(ready::wait(&topology));
        let mut stop_signal = pin!(stop_signal);
        let mut waiting =
            interval_at(Instant::now() + NOT_READY_WARN_INTERVAL, NOT_READY_WARN_INTERVAL);
        let mut is_ready = false;
        let mut exited = Vec::new();
        loop {
            tokio::select! {
                () = &mut stop_signal => return Ok(()),
                Some(node) = self.running.join_next() => {
                    let node = node.expect("watch tasks neither panic nor get aborted");
                    self.on_exit(&node);
                    exited.push(node.id);
                    if self.running.is_empty() && self.faults.is_empty() {
                        return Err(DevError::AllStopped);
                    }
                    if !is_ready && self.running.len() < needed {
                        return Err(DevError::NotReady { nodes: exited });
                    }
                }
                unresponsive = &mut readiness, if !is_ready => {
                    is_ready = true;
                    self.announce(options, &unresponsive, &exited)?;
                }
                () = sleep(processes::POLL_INTERVAL), if is_ready => self.serve_request(options).await?,
                _ = waiting.tick(), if !is_ready => {
                    self.console.warn("still waiting for the cluster to serve a write");
                }
            }
        }
    }

    fn announce(
        &self,
        options: &DevOptions,
        unresponsive: &[u64],
        exited: &[u64],
    ) -> Result<(), DevError> {
        for id in unresponsive.iter().filter(|id| !exited.contains(id)) {
            self.console.warn(&format!("node {id} is not responding on its own port yet"));
        }
        if let Some(path) = &options.ready_file {
            ready::write_file(path, &self.topology, &self.pids)?;
        }
        self.console.ready(&self.topology, &self.pids);
        Ok(())
    }

    /// Reports an unexpected node exit, with its cause and the command to restart it.
    fn on_exit(&mut self, exited: &NodeExit) {
        if let Some(follower) = self.alive.remove(&exited.id) {
            follower.abort();
        }
        if exited.stop_requested || self.faults.get(&exited.id) == Some(&ProcessFault::Killed) {
            return;
        }
        let plan = self.topology.nodes.iter().find(|plan| plan.id == exited.id);
        let plan = plan.expect("every process belongs to a planned node");
        let status_text = match &exited.status {
            Ok(status) => status.to_string(),
            Err(error) => error.to_string(),
        };
        let mut text = format!("node {} exited unexpectedly ({status_text})", exited.id);
        for line in child::log_tail(&plan.dir) {
            text.push_str(&format!("\n  | {line}"));
        }
        let program = std::env::args().next().unwrap_or_default();
        let dir = plan.dir.parent().unwrap_or(&plan.dir).to_string_lossy();
        text.push_str(&format!(
            "\nthe other nodes are still running; to restart this one:\n  {} dev restart {} --dir {}",
            shell_argument(&program),
            exited.id,
            shell_argument(&dir)
        ));
        self.console.warn(&text);
    }

    /// Stops all nodes gracefully, and kills them after a timeout or on a second signal.
    async fn stop(&mut self, second_signal: impl Future<Output = ()>) {
        self.faults.keys().for_each(|id| self.signal(*id, Signal::CONT));
        self.stop.send_replace(Stop::Gracefully);
        let deadline = Instant::now() + STOP_TIMEOUT;
        let mut kill_trigger = pin!(async {
            tokio::select! {
                () = second_signal => {}
                () = sleep_until(deadline) => {}
            }
        });
        let mut killed = false;
        while !self.running.is_empty() {
            tokio::select! {
                _ = self.running.join_next() => {}
                () = &mut kill_trigger, if !killed => {
                    killed = true;
                    let remaining = self.running.len();
                    self.console.warn(&format!("killing {remaining} node(s) that did not stop"));
                    self.stop.send_replace(Stop::Now);
                }
            }
        }
    }
}
