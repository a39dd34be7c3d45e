//! The simulated test cluster, and request helpers.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::environment::{SeededRandomness, SimulatedClock};
use quorate_cluster::transport::SimulatedNetwork;
use quorate_eventual::{EventualNode, EventualOptions};
use quorate_gateway::{Context, Gateway, GatewayError, GatewayOptions, Limits, start_eventual};
use quorate_proto::internal::CatalogNode;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_raft::{Environment, RaftNode, RaftNodeOptions, seed_thread};
use quorate_server::start_gateway;
use quorate_simulate::seeded_runtime;
use quorate_storage::disk::{Disk, ReservedDisk, SimDisk};
use quorate_storage::engine::{Engine, EngineOptions};
use quorate_storage::log::{LogIdentity, LogOptions, NodeLog};
use quorate_types::{ClientId, NodeId, Timestamp};
use tokio::time::Instant;

pub const NODES: u64 = 4;
const EPOCH: Timestamp = Timestamp(1_700_000_000_000_000);
/// Long enough for an election; a test that needs longer has failed.
pub const TIMEOUT: Duration = Duration::from_secs(30);

pub struct TestCluster {
    pub network: SimulatedNetwork,
    pub nodes: Vec<RaftNode>,
    pub gateways: Vec<Gateway>,
    pub eventual_stores: Vec<EventualNode>,
    pub clocks: Vec<Arc<SimulatedClock>>,
    pub disks: Vec<SimDisk>,
}

/// Runs a test in simulated time, with the same task schedule on every run.
///
/// `#[tokio::test(start_paused = true)]` is not enough: tokio would seed `select!` and the order in which
/// it wakes the receivers of a `watch` channel at random.
pub fn run_simulated(test: impl Future<Output = ()>) {
    seeded_runtime(0).block_on(test);
}

/// Runs a test on a cluster, in simulated time.
pub fn with_cluster<Test>(seed: u64, test: impl FnOnce(TestCluster) -> Test)
where
    Test: Future<Output = ()>,
{
    run_simulated(async { test(TestCluster::start(seed, Limits::default()).await).await });
}

impl TestCluster {
    pub async fn start(seed: u64, limits: Limits) -> TestCluster {
        TestCluster::with_nodes(seed, limits, NODES).await
    }

    pub async fn with_nodes(seed: u64, limits: Limits, count: u64) -> TestCluster {
        seed_thread(Some(seed));
        let network = SimulatedNetwork::new(seed);
        let mut nodes = Vec::new();
        let mut gateways = Vec::new();
        // In tests on real time, clocks that start one after another would disagree.
        let clocks: Vec<_> = (0..count)
            .map(|_| Arc::new(SimulatedClock::new(EPOCH)))
            .collect();
        let mut eventual_stores = Vec::new();
        let disks: Vec<SimDisk> = (0..count).map(|_| SimDisk::new()).collect();
        for (id, (disk, clock)) in (1..).zip(disks.iter().zip(&clocks)) {
            let node = start_node(id, count, seed, &network, clock.clone(), disk.clone()).await;
            let options = GatewayOptions {
                client: ClientId(id << 32),
                limits,
            };
            let eventual = start_eventual(&node, EventualOptions::default()).await;
            let eventual = eventual.unwrap();
            gateways.push(start_gateway(node.clone(), eventual.clone(), options));
            eventual_stores.push(eventual);
            nodes.push(node);
        }
        let world = TestCluster {
            network,
            nodes,
            gateways,
            eventual_stores,
            clocks,
            disks,
        };
        world.await_catalog("default").await;
        world
    }

    /// Waits until every node knows a keyspace.
    pub async fn await_catalog(&self, keyspace: &str) {
        let knows = |node: &RaftNode| node.catalog().keyspace(keyspace).is_some();
        eventually("the catalog is known everywhere", || {
            self.nodes.iter().all(knows)
        })
        .await;
    }

    /// Waits until every replica of a keyspace is open and serves weak reads.
    pub async fn await_filled(&self, keyspace: &str) {
        let is_filled = |node: &RaftNode| {
            let catalog = node.catalog();
            let ranges = catalog.keyspace(keyspace).unwrap().ranges.iter();
            let mut held = ranges.filter(|range| range.replicas.contains(&node.node_id()));
            held.all(|range| node.group(range.id).is_some_and(|it| !it.is_filling()))
        };
        eventually("the replicas are filled", || {
            self.nodes.iter().all(is_filled)
        })
        .await;
    }

    pub async fn create(&self, name: &str, options: v1::KeyspaceOptions) -> v1::Keyspace {
        let request = v1::CreateKeyspaceRequest {
            name: name.to_owned(),
            options: Some(options),
            // The size limit of these nodes is so low that most keyspaces would split.
            split: "by-hand".to_owned(),
            ..v1::CreateKeyspaceRequest::default()
        };
        let response = self.gateways[0]
            .admin()
            .create_keyspace(request, Instant::now() + TIMEOUT)
            .await;
        self.await_catalog(name).await;
        response.unwrap().keyspace.unwrap()
    }

    pub async fn request_with_timeout(
        &self,
        node: usize,
        within: Duration,
        request: Request,
    ) -> Result<Response, GatewayError> {
        let now = Instant::now();
        self.gateways[node]
            .serve(request, Context::new(now, now + within))
            .await
    }

    pub async fn request(&self, node: usize, request: Request) -> Result<Response, GatewayError> {
        self.request_with_timeout(node, TIMEOUT, request).await
    }

    pub async fn put(
        &self,
        node: usize,
        keyspace: &str,
        key: &str,
        value: &str,
    ) -> v1::PutResponse {
        match self.request(node, put(keyspace, key, value)).await.unwrap() {
            Response::Put(put) => put,
            other => panic!("{other:?}"),
        }
    }

    pub async fn get(&self, node: usize, request: v1::GetRequest) -> v1::GetResponse {
        match self.request(node, Request::Get(request)).await.unwrap() {
            Response::Get(get) => get,
            other => panic!("{other:?}"),
        }
    }

    /// The value of a key, read linearizably.
    pub async fn value(&self, node: usize, keyspace: &str, key: &str) -> Option<String> {
        let response = self.get(node, get(keyspace, key)).await;
        assert_eq!(response.found, response.entry.is_some());
        response
            .entry
            .map(|entry| String::from_utf8(entry.value.to_vec()).unwrap())
    }

    pub async fn scan(
        &self,
        node: usize,
        request: v1::ScanRequest,
    ) -> Result<v1::ScanResponse, GatewayError> {
        match self.request(node, Request::Scan(request)).await? {
            Response::Scan(scan) => Ok(scan),
            other => panic!("{other:?}"),
        }
    }

    /// The replicas and the leader of a key's range, as indexes into `nodes`.
    pub fn replicas(&self, keyspace: &str, key: &str) -> (Vec<usize>, Option<usize>) {
        let to_index = |node: NodeId| usize::try_from(node.0 - 1).unwrap();
        let catalog = self.nodes[0].catalog();
        let (range, _) = catalog.keyspace(keyspace).unwrap().route(key.as_bytes());
        let replicas: Vec<usize> = range.replicas.iter().copied().map(to_index).collect();
        let leads = |at: &usize| {
            self.nodes[*at]
                .group(range.id)
                .is_some_and(|g| g.is_leader())
        };
        let leader = replicas.iter().copied().find(leads);
        (replicas, leader)
    }

    /// The leader of a key's range, once there is one.
    pub async fn leader(&self, keyspace: &str, key: &str) -> usize {
        eventually("there is a leader", || {
            self.replicas(keyspace, key).1.is_some()
        })
        .await;
        self.replicas(keyspace, key).1.unwrap()
    }

    /// Partitions one node from all others.
    pub fn isolate(&self, node: usize) {
        let isolated = NodeId(node as u64 + 1);
        let others: Vec<NodeId> = self
            .nodes
            .iter()
            .map(RaftNode::node_id)
            .filter(|id| *id != isolated)
            .collect();
        self.network.partition(&[isolated], &others);
    }
}

/// Waits until a condition holds.
pub async fn eventually(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(
            Instant::now() < deadline,
            "timed out waiting for: {description}"
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

pub fn put(keyspace: &str, key: &str, value: &str) -> Request {
    Request::Put(v1::PutRequest {
        keyspace: keyspace.to_owned(),
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value.as_bytes()),
        ..v1::PutRequest::default()
    })
}

pub fn get(keyspace: &str, key: &str) -> v1::GetRequest {
    v1::GetRequest {
        keyspace: keyspace.to_owned(),
        key: Bytes::copy_from_slice(key.as_bytes()),
        ..v1::GetRequest::default()
    }
}

/// Sets the consistency level of a put or a get.
pub fn at_level(request: Request, text: &str) -> Request {
    let consistency = level(text);
    match request {
        Request::Put(put) => Request::Put(v1::PutRequest { consistency, ..put }),
        Request::Get(get) => Request::Get(v1::GetRequest { consistency, ..get }),
        other => other,
    }
}

/// Parses one level, or a ladder with `@MILLISECONDS` after its rungs.
pub fn level(text: &str) -> Option<v1::Consistency> {
    let rung = |text: &str| {
        let (name, budget) = text.trim().split_once('@').unwrap_or((text.trim(), "0"));
        let (name, strict) = (name.trim_end_matches(",strict"), name.ends_with(",strict"));
        let copies = match name {
            "eventual:one" => v1::Copies::One,
            "eventual:all" => v1::Copies::All,
            _ => v1::Copies::Unspecified,
        };
        let (level, staleness_max_ms) = match name.split_once(':') {
            Some(("eventual", _)) => (v1::Level::Eventual, 0),
            Some((_, age)) => (v1::Level::Bounded, age.parse().unwrap()),
            None => (
                v1::Level::from_str_name(&format!("LEVEL_{}", name.to_uppercase())).unwrap(),
                0,
            ),
        };
        let budget_ms = budget.parse().unwrap();
        v1::Rung {
            level: level as i32,
            staleness_max_ms,
            budget_ms,
            copies: copies as i32,
            strict,
            ..v1::Rung::default()
        }
    };
    let rungs = text.split('>').map(rung).collect();
    Some(v1::Consistency {
        fence: false,
        rungs,
        ..v1::Consistency::default()
    })
}

pub fn hashed(buckets: u16) -> v1::KeyspaceOptions {
    v1::KeyspaceOptions {
        partitioning: format!("hash({buckets})"),
        ..Default::default()
    }
}

pub fn strong(partitioning: &str) -> v1::KeyspaceOptions {
    v1::KeyspaceOptions {
        mode: "strong".to_owned(),
        partitioning: partitioning.to_owned(),
        ..v1::KeyspaceOptions::default()
    }
}

async fn start_node(
    id: u64,
    count: u64,
    seed: u64,
    network: &SimulatedNetwork,
    clock: Arc<SimulatedClock>,
    disk: SimDisk,
) -> RaftNode {
    let disk: Arc<dyn Disk> = Arc::new(disk);
    let dir = PathBuf::from(format!("/node{id}"));
    disk.create_dir_all(&dir).unwrap();
    let disk = ReservedDisk::wrap(disk, &dir, &[], None);
    let identity = LogIdentity {
        cluster: [7; 16],
        node: id,
    };
    let log_options = LogOptions {
        segment_bytes: 1 << 20,
        first_segment_bytes: 1 << 20,
        fill_step_bytes: 1 << 16,
        ..LogOptions::default()
    };
    let log = NodeLog::open(disk.clone(), &dir.join("log"), identity, log_options).unwrap();
    let engine_options = EngineOptions {
        files: 1,
        cache_bytes: 1 << 20,
        ..Default::default()
    };
    let engine = Engine::open(disk.clone(), &dir.join("engine"), engine_options).unwrap();
    let nodes: Vec<CatalogNode> = (1..=count)
        .map(|id| CatalogNode {
            id,
            weight: 1,
            ..CatalogNode::default()
        })
        .collect();
    let me = nodes[usize::try_from(id - 1).unwrap()].clone();
    let options = RaftNodeOptions {
        bootstrap: nodes,
        range_max_bytes: 64 << 10,
        range_max_requests: 500,
        merge_after: Duration::from_secs(60),
        ..RaftNodeOptions::new(me, "simulated", dir)
    };
    let seams = Environment {
        clock,
        randomness: Arc::new(SeededRandomness::new(
            seed.wrapping_mul(31).wrapping_add(id),
        )),
        transport: network.link(NodeId(id)),
        disk,
    };
    RaftNode::start(options, seams, log, engine).await.unwrap()
}
