//! The simulated test cluster, whose nodes never stop, and requests to its gateways.

use std::ops::Deref;
use std::time::Duration;

use quorate_cluster::environment::SimulatedClock;
use quorate_eventual::EventualNode;
use quorate_gateway::{Gateway, GatewayError, Limits};
use quorate_proto::v1;
use quorate_raft::{RaftNode, RaftNodeOptions, seed_thread};
use quorate_server::admin::Administer;
use quorate_simulate::{
    Cluster, NodeOptions, NodeSettings, node_index, seeded_runtime, wait_until,
};
use quorate_storage::disk::SimDisk;
use quorate_storage::engine::EngineOptions;
use quorate_storage::log::LogOptions;
use quorate_types::RangeId;
use tokio::time::Instant;

pub use crate::requests::strong;
use crate::requests::{Call, get, new_keyspace, put, request_id, text};

pub const NODES: usize = 4;
/// Long enough for an election; a test that needs longer has failed.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// A cluster, and the parts of each node.
pub struct TestCluster {
    cluster: Cluster,
    pub nodes: Vec<RaftNode>,
    pub gateways: Vec<Gateway>,
    pub eventual_stores: Vec<EventualNode>,
    pub clocks: Vec<SimulatedClock>,
    pub disks: Vec<SimDisk>,
}

impl Deref for TestCluster {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

/// Runs a test in simulated time, with the same task schedule on every run.
///
/// `#[tokio::test(start_paused = true)]` is not enough: tokio would seed `select!` and the order in which
/// it wakes the receivers of a `watch` channel at random.
pub fn run_simulated(test: impl Future<Output = ()>) {
    seeded_runtime(0).block_on(test);
}

/// Runs a test that uses real sockets.
pub fn run_in_real_time(test: impl Future<Output = ()>) {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().build().unwrap().block_on(test);
}

/// Runs a test on a cluster, in simulated time.
pub fn with_cluster<Test>(seed: u64, test: impl FnOnce(TestCluster) -> Test)
where
    Test: Future<Output = ()>,
{
    run_simulated(async { test(TestCluster::start(seed, Limits::default()).await).await });
}

/// The deadline of an operation that begins now.
pub fn deadline() -> Instant {
    Instant::now() + TIMEOUT
}

/// Gives a node nearly a server's options, but low thresholds for splits and merges.
fn adjust(options: &mut NodeOptions) {
    // Without restarts, the seed and the node's ID identify a process.
    options.incarnation = 0;
    options.log = LogOptions {
        segment_bytes: 1 << 20,
        first_segment_bytes: 1 << 20,
        fill_step_bytes: 1 << 16,
        ..LogOptions::default()
    };
    options.engine = EngineOptions { files: 1, cache_bytes: 1 << 20, ..Default::default() };
    let raft = options.raft.clone();
    options.raft = RaftNodeOptions {
        bootstrap: raft.bootstrap,
        range_max_bytes: 64 << 10,
        range_max_requests: 500,
        merge_after: Duration::from_secs(60),
        ..RaftNodeOptions::new(raft.node, &raft.cluster, raft.dir)
    };
}

impl TestCluster {
    pub async fn start(seed: u64, limits: Limits) -> TestCluster {
        TestCluster::with_nodes(seed, limits, NODES).await
    }

    pub async fn with_nodes(seed: u64, limits: Limits, count: usize) -> TestCluster {
        seed_thread(Some(seed));
        let settings = NodeSettings { limits, ..NodeSettings::new(count, seed) };
        let cluster = Cluster::new(settings, count, Duration::ZERO);
        for at in cluster.all() {
            cluster.start_with(at, adjust).await.unwrap().unwrap();
        }
        cluster.await_keyspace("default").await.unwrap();
        TestCluster {
            nodes: cluster.processes().map(|it| it.raft).collect(),
            gateways: cluster.processes().map(|it| it.gateway).collect(),
            eventual_stores: cluster.processes().map(|it| it.eventual).collect(),
            clocks: cluster.all().map(|at| cluster.clock(at)).collect(),
            disks: cluster.all().map(|at| cluster.disk(at)).collect(),
            cluster,
        }
    }

    /// Waits until every replica of a keyspace is open and serves weak reads.
    pub async fn await_filled(&self, keyspace: &str) {
        let is_filled = |node: &RaftNode| {
            let catalog = node.catalog();
            let ranges = catalog.keyspace(keyspace).unwrap().ranges.iter();
            let mut held = ranges.filter(|range| range.replicas.contains(&node.node_id()));
            held.all(|range| node.group(range.id).is_some_and(|it| !it.is_filling()))
        };
        eventually("the replicas are filled", || self.nodes.iter().all(is_filled)).await;
    }

    pub async fn create(&self, name: &str, options: v1::KeyspaceOptions) -> v1::Keyspace {
        // The size limit of these nodes is so low that most keyspaces would split.
        self.create_splitting(name, options, "by-hand").await
    }

    pub async fn create_splitting(
        &self,
        name: &str,
        options: v1::KeyspaceOptions,
        splitting: &str,
    ) -> v1::Keyspace {
        let mut request = new_keyspace(name, options);
        request.split = splitting.to_owned();
        let created = self.create_keyspace(request).await;
        created.unwrap().keyspace.unwrap()
    }

    /// Starts a split, or reports its progress.
    pub async fn request_split(
        &self,
        node: usize,
        keyspace: &str,
        key: &str,
    ) -> Result<v1::SplitRangeResponse, GatewayError> {
        let (keyspace, key) = (keyspace.to_owned(), key.to_owned().into());
        let request = v1::SplitRangeRequest { keyspace, key };
        let admin = self.gateways[node].admin();
        admin.split_range(&request, deadline()).await
    }

    /// Starts a merge, or reports its progress.
    pub async fn request_merge(
        &self,
        node: usize,
        keyspace: &str,
        key: &str,
    ) -> Result<v1::MergeRangeResponse, GatewayError> {
        let (keyspace, key) = (keyspace.to_owned(), key.to_owned().into());
        let request = v1::MergeRangeRequest { keyspace, key };
        let admin = self.gateways[node].admin();
        admin.merge_range(&request, deadline()).await
    }

    pub async fn request_with_timeout<C: Call>(
        &self,
        node: usize,
        within: Duration,
        request: C,
    ) -> Result<C::Response, GatewayError> {
        let served = self.serve(node, request.untyped(), within).await;
        served.expect("the node has stopped").map(C::typed)
    }

    pub async fn request<C: Call>(
        &self,
        node: usize,
        request: C,
    ) -> Result<C::Response, GatewayError> {
        self.request_with_timeout(node, TIMEOUT, request).await
    }

    /// Sends a request that must succeed.
    pub async fn call<C: Call>(&self, node: usize, request: C) -> C::Response {
        self.request(node, request).await.unwrap()
    }

    pub async fn put(
        &self,
        node: usize,
        keyspace: &str,
        key: &str,
        value: &str,
    ) -> v1::PutResponse {
        self.call(node, put(keyspace, key, value)).await
    }

    /// The value of a key, read linearizably.
    pub async fn value(&self, node: usize, keyspace: &str, key: &str) -> Option<String> {
        let response = self.call(node, get(keyspace, key)).await;
        assert_eq!(response.found, response.entry.is_some());
        response.entry.map(|entry| text(&entry.value))
    }

    /// The ID of a request that is first sent now.
    pub fn request_id(&self, client: u64, sequence: u64) -> v1::RequestId {
        request_id(client, sequence, self.nodes[0].now())
    }

    /// The range of a key, according to the first node.
    pub fn range_of(&self, keyspace: &str, key: &str) -> RangeId {
        let catalog = self.nodes[0].catalog();
        let (range, _) = catalog.keyspace(keyspace).unwrap().route(key.as_bytes());
        range.id
    }

    /// The replicas and the leader of a key's range, as indexes into `nodes`.
    pub fn replicas(&self, keyspace: &str, key: &str) -> (Vec<usize>, Option<usize>) {
        let catalog = self.nodes[0].catalog();
        let (range, _) = catalog.keyspace(keyspace).unwrap().route(key.as_bytes());
        let replicas: Vec<usize> = range.replicas.iter().copied().map(node_index).collect();
        let leader = self.leader_among(range.id, &replicas);
        (replicas, leader)
    }

    /// The leader of a key's range, once there is one.
    pub async fn leader(&self, keyspace: &str, key: &str) -> usize {
        eventually("there is a leader", || self.replicas(keyspace, key).1.is_some()).await;
        self.replicas(keyspace, key).1.unwrap()
    }

    /// The leader of a key's range, and its two followers.
    pub async fn followers(&self, keyspace: &str, key: &str) -> (usize, [usize; 2]) {
        let leader = self.leader(keyspace, key).await;
        let mut followers = self.replicas(keyspace, key).0;
        followers.retain(|node| *node != leader);
        (leader, followers.try_into().unwrap())
    }

    /// A node without a replica of a key's range.
    pub fn stand_in(&self, keyspace: &str, key: &str) -> usize {
        self.others(&self.replicas(keyspace, key).0)[0]
    }

    /// Sets the offset of each node's clock.
    pub fn skew_clocks(&self, offsets_micros: [i64; NODES]) {
        for (clock, offset) in self.clocks.iter().zip(offsets_micros) {
            clock.set_offset(offset);
        }
    }
}

/// Waits until a condition holds.
pub async fn eventually(description: &str, condition: impl FnMut() -> bool) {
    wait_until(description, TIMEOUT, condition).await.unwrap();
}
