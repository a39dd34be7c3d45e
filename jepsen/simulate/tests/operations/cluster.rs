//! One simulated cluster, whose nodes serve their gRPC services on the simulated network.

use std::time::Duration;

use quorate_client::{Client, ClientOptions, Simulation};
use quorate_cluster::transport::SimulatedNetwork;
use quorate_eventual::EventualOptions;
use quorate_gateway::Limits;
use quorate_simulate::{ClientNetwork, NodeSettings, Process, WAN_PREFIX, node_id};
use quorate_storage::disk::SimDisk;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::run::{OrViolation, POLL_INTERVAL, TIMEOUT, Verdict};

struct Node {
    disk: SimDisk,
    incarnation: u64,
    process: Option<(Process, watch::Sender<()>)>,
}

pub struct Cluster {
    name: &'static str,
    settings: NodeSettings,
    peers: SimulatedNetwork,
    network: ClientNetwork,
    nodes: Vec<Node>,
}

impl Cluster {
    /// Bootstraps a cluster. With more than one node, each is in its own region.
    pub async fn bootstrap(
        name: &'static str,
        nodes: usize,
        network: &ClientNetwork,
    ) -> Verdict<Cluster> {
        let seed = network.random();
        let node = |_| {
            let disk = SimDisk::new();
            disk.set_sync_latency(Duration::from_millis(1));
            Node {
                disk,
                incarnation: 0,
                process: None,
            }
        };
        let mut cluster = Cluster {
            name,
            settings: NodeSettings {
                nodes,
                rebuild_after: None,
                has_regions: nodes > 1,
                seed,
                segment_bytes: 256 << 10,
                memory_bytes: 4 << 20,
                flush_interval: Duration::from_secs(10),
                purge_entries: 400,
                kept_entries: 100,
                range_max_bytes: None,
                followed_events_max: None,
                eventual: EventualOptions::default(),
                limits: Limits::default(),
            },
            peers: SimulatedNetwork::new(seed),
            network: network.clone(),
            nodes: (0..nodes).map(node).collect(),
        };
        cluster.start().await?;
        Ok(cluster)
    }

    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    fn address(&self, at: usize) -> String {
        format!("{}{}:7450", self.name, node_id(at))
    }

    /// The addresses at which the other cluster reaches this one.
    pub fn wan_endpoints(&self) -> Vec<String> {
        let address = |at| format!("{WAN_PREFIX}{}", self.address(at));
        (0..self.len()).map(address).collect()
    }

    /// A new client, as each run of a command has.
    pub fn client(&self, keyspace: &str) -> Client {
        let options = ClientOptions {
            endpoints: (0..self.len()).map(|at| self.address(at)).collect(),
            keyspace: keyspace.to_owned(),
            timeout: TIMEOUT,
            ..ClientOptions::default()
        };
        Client::connect(options).unwrap()
    }

    /// Cuts a node's power: unsynced writes are lost, torn or reordered.
    pub fn crash(&mut self, at: usize) {
        self.network.close(&self.address(at));
        self.peers.crash(node_id(at));
        let node = &mut self.nodes[at];
        node.disk = node.disk.power_cut(self.network.random());
        if let Some((process, _alive)) = node.process.take() {
            process.stop();
        }
    }

    /// Starts the stopped nodes, and waits until all are ready.
    pub async fn start(&mut self) -> Verdict {
        for at in 0..self.len() {
            let address = self.address(at);
            let node = &mut self.nodes[at];
            if node.process.is_some() {
                continue;
            }
            node.incarnation += 1;
            let (sender, alive) = watch::channel(());
            let (disk, clock) = (node.disk.clone(), self.network.clock());
            let (settings, peers) = (&self.settings, &self.peers);
            let process = settings.start(at, node.incarnation, disk, clock, peers, alive.clone());
            let process = Box::pin(process).await?;
            let handler =
                quorate_server::grpc_handler(&process.gateway).or_violation("serve gRPC")?;
            self.network.listen(address, handler, alive);
            node.process = Some((process, sender));
        }
        let admin = self.client("default").admin();
        let deadline = Instant::now() + TIMEOUT;
        while !self
            .processes()
            .all(|it| it.gateway.admin().ready().is_ok())
            || admin.finish_upgrade().await.is_err()
        {
            if Instant::now() > deadline {
                return Err(format!("cluster {} did not become ready", self.name));
            }
            sleep(POLL_INTERVAL).await;
        }
        self.await_catalog().await
    }

    /// Waits until all nodes have the newest catalog that any of them has.
    pub async fn await_catalog(&self) -> Verdict {
        let epochs = || self.processes().map(|it| it.raft.catalog().wire().epoch);
        let (newest, deadline) = (epochs().max(), Instant::now() + TIMEOUT);
        while epochs().min() < newest {
            if Instant::now() > deadline {
                return Err(format!("a node of {} keeps an old catalog", self.name));
            }
            sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    }

    fn processes(&self) -> impl Iterator<Item = &Process> {
        let running = self.nodes.iter().filter_map(|node| node.process.as_ref());
        running.map(|(process, _)| process)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for at in 0..self.len() {
            if self.nodes[at].process.is_some() {
                self.crash(at);
            }
        }
    }
}
