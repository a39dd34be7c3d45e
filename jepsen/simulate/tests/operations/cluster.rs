//! One simulated cluster, whose nodes serve their gRPC services on the simulated network.

use std::time::Duration;

use quorate_client::{Client, ClientOptions, Simulation};
use quorate_simulate::{ClientNetwork, NodeSettings, WAN_PREFIX, node_id, wait_until};
use tokio::time::{Instant, sleep};

use crate::run::{OrViolation, POLL_INTERVAL, TIMEOUT, Verdict};

pub struct Cluster {
    name: &'static str,
    network: ClientNetwork,
    nodes: quorate_simulate::Cluster,
}

impl Cluster {
    /// Bootstraps a cluster. With more than one node, each is in its own region.
    pub async fn bootstrap(
        name: &'static str,
        nodes: usize,
        network: &ClientNetwork,
    ) -> Verdict<Cluster> {
        let settings = NodeSettings {
            has_regions: nodes > 1,
            segment_bytes: 256 << 10,
            memory_bytes: 4 << 20,
            flush_interval: Duration::from_secs(10),
            ..NodeSettings::new(nodes, network.random())
        };
        let nodes = quorate_simulate::Cluster::new(settings, nodes, Duration::from_millis(1));
        nodes.all().for_each(|at| nodes.set_clock(at, network.clock()));
        let mut cluster = Cluster { name, network: network.clone(), nodes };
        cluster.start().await?;
        Ok(cluster)
    }

    pub fn len(&self) -> usize {
        self.nodes.all().len()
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
        self.nodes.cut_power(at, self.network.random());
    }

    /// Starts the stopped nodes, and waits until all are ready.
    pub async fn start(&mut self) -> Verdict {
        for at in 0..self.len() {
            if self.nodes.process(at).is_some() {
                continue;
            }
            let process = self.nodes.start(at).await.ok_or("a node stopped while it started")??;
            let handler =
                quorate_server::grpc_handler(&process.gateway).or_violation("serve gRPC")?;
            self.network.listen(self.address(at), handler, process.alive);
        }
        let admin = self.client("default").admin();
        let deadline = Instant::now() + TIMEOUT;
        while !self.nodes.processes().all(|it| it.gateway.admin().ready().is_ok())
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
        let epochs = || self.nodes.processes().map(|it| it.raft.catalog().wire().epoch);
        let newest = epochs().max();
        let description = format!("all nodes of {} have the newest catalog", self.name);
        wait_until(&description, TIMEOUT, || epochs().min() >= newest).await
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for at in 0..self.len() {
            if self.nodes.process(at).is_some() {
                self.crash(at);
            }
        }
    }
}
