//! The lifecycle of a local cluster: starting the nodes, waiting for readiness, and shutting down.

use std::future::Future;
use std::path::{self, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use quorate_server::dev_network::{DevNetwork, NETWORK_FILE};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval_at, sleep_until};

use super::child::{self, Node, NodeExit, Stop};
use super::cluster_dir::ClusterDir;
use super::error::DevError;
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
    };
    network.write(&dir).map_err(|error| DevError::file("write", dir.join(NETWORK_FILE), error))?;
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
    pids: Vec<u32>,
    running: JoinSet<NodeExit>,
    stop: watch::Sender<Stop>,
    /// Aborted when dropped.
    _followers: JoinSet<()>,
}

impl<C: Console> Cluster<C> {
    fn start(topology: Topology, console: Arc<C>) -> Result<Self, DevError> {
        let nodes = topology
            .nodes
            .iter()
            .map(|plan| Node::start(&topology, plan))
            .collect::<Result<Vec<_>, _>>()?;
        let (stop, stopped) = watch::channel(Stop::No);
        let pids = nodes.iter().map(|node| node.pid).collect();
        let (mut running, mut followers) = (JoinSet::new(), JoinSet::new());
        for node in nodes {
            let console = Arc::clone(&console);
            let dir = node.plan.dir.clone();
            followers.spawn(child::follow_log(node.plan.id, dir, move |id, line| {
                console.warn(&format!("node {id}: {line}"));
            }));
            running.spawn(node.watch(stopped.clone()));
        }
        Ok(Self { topology, console, pids, running, stop, _followers: followers })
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
                    self.report_exit(&node);
                    exited.push(node.id);
                    if self.running.is_empty() {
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
                _ = waiting.tick(), if !is_ready => {
                    self.console.warn("still waiting for the cluster to serve a put");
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
    fn report_exit(&self, exited: &NodeExit) {
        if exited.stop_requested {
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
        let command: Vec<String> = std::iter::once(program)
            .chain(self.topology.arguments(plan))
            .map(|argument| quoted(&argument))
            .collect();
        text.push_str(&format!(
            "\nthe other nodes are still running; to restart this one:\n  {}",
            command.join(" ")
        ));
        self.console.warn(&text);
    }

    /// Stops all nodes gracefully, and kills them after a timeout or on a second signal.
    async fn stop(&mut self, second_signal: impl Future<Output = ()>) {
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

/// Quotes an argument for the shell, if necessary.
pub fn quoted(argument: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_=./:,".contains(c);
    if !argument.is_empty() && argument.chars().all(plain) {
        return argument.to_owned();
    }
    format!("'{}'", argument.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_quoted_where_a_shell_needs_it() {
        assert_eq!(quoted("--dir=/tmp/a-b"), "--dir=/tmp/a-b");
        assert_eq!(quoted("--dir=/tmp/my data"), "'--dir=/tmp/my data'");
        assert_eq!(quoted("it's"), r"'it'\''s'");
    }
}
