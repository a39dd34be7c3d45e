//! One simulated cluster, whose nodes serve their gRPC services on the simulated network.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_client::{Client, ClientOptions, Simulation};
use quorate_cluster::placement::all_ranges;
use quorate_proto::v1;
use quorate_raft::Redundancy;
use quorate_simulate::{
    ClientNetwork, NodeSettings, Process, WAN_PREFIX, node_id, node_index, wait_until,
};
use quorate_storage::disk::SimDisk;
use quorate_types::NodeId;
use tokio::time::{Instant, sleep};

use crate::run::{OrViolation, POLL_INTERVAL, TIMEOUT, Verdict};

pub struct Cluster {
    name: &'static str,
    network: ClientNetwork,
    pub nodes: quorate_simulate::Cluster,
}

impl Cluster {
    /// Bootstraps a cluster. With three nodes, each is in its own region.
    pub async fn bootstrap(
        name: &'static str,
        nodes: usize,
        network: &ClientNetwork,
    ) -> Verdict<Cluster> {
        let settings = NodeSettings {
            has_regions: nodes == 3,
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
        self.client_of(0..self.len(), keyspace)
    }

    /// A new client that is given only these nodes.
    pub fn client_of(&self, nodes: impl IntoIterator<Item = usize>, keyspace: &str) -> Client {
        let options = ClientOptions {
            endpoints: nodes.into_iter().map(|at| self.address(at)).collect(),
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

    /// Stops a node, and gives it another disk.
    pub fn replace_disk(&mut self, at: usize, disk: SimDisk) {
        self.network.close(&self.address(at));
        self.nodes.stop(at, |_| disk);
    }

    /// Starts a stopped node.
    pub async fn start_node(&mut self, at: usize) -> Verdict<Process> {
        let process = self.nodes.start(at).await.ok_or("a node stopped while it started")??;
        let handler = quorate_server::grpc_handler(&process.gateway).or_violation("serve gRPC")?;
        self.network.listen(self.address(at), handler, process.alive.clone());
        Ok(process)
    }

    /// The nodes whose failure would cost some range its majority, from the true state of all replicas.
    fn needed_nodes(&self) -> BTreeSet<u64> {
        let catalogs = self.nodes.processes().map(|it| it.raft.catalog());
        let catalog = catalogs.max_by_key(|it| it.epoch()).unwrap();
        let mut needed = BTreeSet::new();
        for range in all_ranges(&catalog) {
            let replicas = catalog.replicas(range);
            let runs = |node: &&NodeId| {
                self.nodes
                    .process(node_index(**node))
                    .is_some_and(|it| it.raft.group(range).is_some())
            };
            let running = Vec::from_iter(replicas.iter().filter(runs).map(|node| node.0));
            if running.len() == replicas.len() / 2 + 1 {
                needed.extend(running);
            }
        }
        needed
    }

    /// Waits until the advice names exactly the nodes that must not fail.
    pub async fn check_advice(&self) -> Verdict {
        let (admin, deadline) = (self.client("default").admin(), Instant::now() + TIMEOUT);
        loop {
            let headline = admin.advise().await.or_violation("get advice")?.headline;
            let sentence = headline.split(". ").last().unwrap();
            let listed = sentence.split_once(" must not fail").unwrap_or_default().0;
            let named = BTreeSet::from_iter(listed.split([' ', ',']).flat_map(str::parse::<u64>));
            let needed = self.needed_nodes();
            if named == needed {
                return Ok(());
            }
            if Instant::now() > deadline {
                return Err(format!(
                    "the nodes {needed:?} are needed, but the advice is: {headline}"
                ));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Recovers all ranges that have no majority, once there is one with a survivor.
    pub async fn recover_ranges(&self) -> Verdict<Vec<v1::LostRange>> {
        let (admin, deadline) = (self.client("default").admin(), Instant::now() + TIMEOUT);
        loop {
            let lost = admin.recover_ranges(&[], false).await;
            if lost
                .as_ref()
                .is_ok_and(|all| !all.is_empty() && all.iter().all(|it| it.survivor != 0))
            {
                return admin.recover_ranges(&[], true).await.or_violation("recover ranges");
            }
            if Instant::now() > deadline {
                return Err(format!("no range can be recovered: {lost:?}"));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until all ranges have their replicas, and none moves.
    pub async fn await_replicas(&self) -> Verdict {
        let is_settled = |it: Process| {
            it.raft.redundancy() == Redundancy::default() && it.raft.catalog().moving().is_empty()
        };
        let description = "all ranges have their replicas";
        wait_until(description, TIMEOUT * 4, || self.nodes.processes().all(is_settled)).await
    }

    /// Starts the stopped nodes, and waits until all are ready.
    pub async fn start(&mut self) -> Verdict {
        for at in 0..self.len() {
            if self.nodes.process(at).is_none() {
                self.start_node(at).await?;
            }
        }
        let deadline = Instant::now() + TIMEOUT;
        while !self.nodes.processes().all(|it| it.gateway.health().ready().is_ok()) {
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
