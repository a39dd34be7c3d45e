//! Status reports about a node and its replicas.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::catalog::CatalogView;
use quorate_cluster::clock_offsets::Offset;
use quorate_cluster::version::CLUSTER_VERSION;
use quorate_proto::internal as wire;
use quorate_proto::v1;
use quorate_proto::v1::NodeStatus;
use quorate_types::{NodeId, boxed_future};

use crate::group::Group;
use crate::group::report::replica_report;
use crate::node::alarms::AlarmSubject;
use crate::node::{Inner, RaftNode};

/// A node's load, as measured by its own process.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct NodeLoad {
    /// Utilization of the available CPUs, from 0 to 1, over the last five minutes or since startup if that is
    /// shorter. `None` if unknown.
    pub cpu_share: Option<f64>,
    /// Size of the data directory on disk, or 0 if unknown.
    pub data_bytes: u64,
    /// Growth of the data directory per day, negative if it shrinks. `None` if there are too few samples.
    pub growth_bytes_a_day: Option<i64>,
    /// Whether the node has recently lacked the CPU time for some requests.
    pub is_overloaded: bool,
}

/// Returns the current load.
pub(crate) struct NodeLoadProbe(pub(crate) Box<dyn Fn() -> NodeLoad + Send + Sync>);

impl RaftNode {
    /// Reports this node and its replicas. With `hash`, includes a hash of each replica's logical state.
    pub async fn local_report(&self, hash: bool, keyspace: &str) -> wire::StatusResponse {
        let request = wire::StatusRequest {
            hash,
            keyspace: keyspace.to_string(),
            ..wire::StatusRequest::default()
        };
        self.inner.report(&request).await
    }

    /// Collects reports from all nodes in the catalog, with `None` for nodes that do not respond.
    pub async fn reports(
        &self,
        request: &wire::StatusRequest,
    ) -> Vec<(NodeId, Option<wire::StatusResponse>)> {
        let mut nodes = self.inner.peers.ids();
        nodes.push(self.inner.node);
        nodes.sort_unstable();
        let requests = nodes.into_iter().map(|node| {
            let request = request.clone();
            async move { (node, self.inner.request_report(node, request).await) }
        });
        futures::future::join_all(requests).await
    }

    /// One node's status without its replicas, or `None` if it does not respond.
    pub async fn node_status(&self, node: NodeId) -> Option<NodeStatus> {
        self.inner.request_report(node, node_only_request()).await?.node
    }

    /// The part of a peer's clock offset that message delay cannot explain, milliseconds.
    pub fn peer_clock_offset_ms(&self, node: NodeId) -> Option<i64> {
        Some(self.peer_clock_offset(node)?.min_magnitude() / 1_000)
    }

    /// Bounds on a peer's clock minus this node's, or `None` if no heartbeat has arrived from it.
    pub fn peer_clock_offset(&self, node: NodeId) -> Option<Offset> {
        self.inner.clock.offset_of(node)
    }

    /// As [`crate::Group::clock_uncertainty`], for a range whose leader is not known. `None` if a wrong clock
    /// makes it impossible to derive ages from revisions.
    pub fn clock_uncertainty(&self) -> Option<Duration> {
        let clock = &self.inner.clock;
        clock.age_of(clock.now()).map(|_| clock.uncertainty(None))
    }

    /// The hot keys of ranges that a node leads. Empty if the node does not respond.
    pub async fn hot_keys_of(&self, node: NodeId) -> Vec<v1::HotKey> {
        let report = self.inner.request_report(node, node_only_request()).await;
        report.map_or_else(Vec::new, |report| report.hot_keys)
    }
}

/// A status request for the node only, without replicas.
pub(crate) fn node_only_request() -> wire::StatusRequest {
    wire::StatusRequest {
        // No keyspace has this name.
        keyspace: "\0".to_string(),
        ..wire::StatusRequest::default()
    }
}

impl Inner {
    #[boxed_future]
    pub(crate) async fn request_report(
        &self,
        node: NodeId,
        request: wire::StatusRequest,
    ) -> Option<wire::StatusResponse> {
        if node == self.node {
            return Some(self.report(&request).await);
        }
        self.peers.request_status(node, request).await
    }

    pub(crate) async fn report(&self, request: &wire::StatusRequest) -> wire::StatusResponse {
        if let Some(slice) = &request.slice {
            return wire::StatusResponse {
                slice_hash: self.serve_hash(slice).await,
                ..wire::StatusResponse::default()
            };
        }
        if request.secret_keys
            && let Some(handler) = self.forward.get()
        {
            return wire::StatusResponse {
                secret_keys: handler.secret_keys().await,
                ..wire::StatusResponse::default()
            };
        }
        if request.sizes {
            self.rebalancer.request_sizes();
        }
        let view = self.catalog.current();
        let mut replicas = Vec::new();
        let mut leaders = 0;
        let mut apply_lag = 0;
        for group in self.groups.all() {
            let keyspace = view.range(group.range).map_or("", |(k, _)| k.name.as_str());
            let mut report = replica_report(&group, self.rebalancer.flushed_bytes(&group));
            leaders += u32::from(group.is_leader());
            if let Some(replica) = &report.replica {
                apply_lag = apply_lag.max(replica.committed.saturating_sub(replica.applied));
            }
            if !request.keyspace.is_empty() && request.keyspace != keyspace {
                continue;
            }
            report.last = self.last_entry(&group);
            report.is_filled = self.eventual.get().is_none_or(|it| it.is_filled(group.range));
            if !request.lost_writes.is_empty() {
                let machine = group.shared.machine.lock();
                let recent = machine.recent_transactions();
                report.transactions = recent.affected_by(&request.lost_writes);
                report.transactions_known_after = Some(recent.known_after().0);
            }
            if request.hash {
                add_hash(&group, &self.hashing, &mut report).await;
                self.add_eventual(&group, &mut report).await;
            }
            replicas.push(report);
        }
        let engine = self.engine.stats();
        let problem = self.problem().unwrap_or_else(|| self.alarms.text());
        let store = self.eventual.get();
        let groups = self.groups.all();
        let is_filling = |group: &&Arc<Group>| store.is_some_and(|p| !p.is_filled(group.range));
        let filling = groups.iter().filter(is_filling).count();
        let filling = u32::try_from(filling).unwrap_or(u32::MAX);
        let disk = self.disk_space.space();
        let load = self.load.get().map(|probe| probe.0()).unwrap_or_default();
        let (hints, hint_bytes) = store.map_or((0, 0), |store| store.hints());
        let repair_lag = store.map_or(Duration::ZERO, |store| store.repair_lag());
        let node = NodeStatus {
            id: self.node.0,
            endpoint: self.options.node.endpoint.clone(),
            http: self.options.node.http.clone(),
            etcd: self.options.etcd_endpoint.clone(),
            region: self.options.node.region.clone(),
            zone: self.options.node.zone.clone(),
            weight: self.options.node.weight,
            reachable: true,
            version: env!("CARGO_PKG_VERSION").to_string(),
            uptime_seconds: self.started_at.elapsed().as_secs(),
            ranges: u32::try_from(self.groups.count()).unwrap_or(u32::MAX),
            leaders,
            log_bytes: self.log.size_bytes(),
            engine_bytes: self.engine.size_bytes(),
            memory_bytes: engine.memory_bytes as u64,
            apply_lag,
            trouble: problem,
            clock_offset_ms: 0,
            hints,
            hint_bytes,
            peers: self.peers.views(),
            repair_lag_ms: u64::try_from(repair_lag.as_millis()).unwrap_or(u64::MAX),
            // The requester fills this in from the catalog.
            draining: false,
            alarms: self.alarms.kinds(),
            disk_free_bytes: disk.free_bytes,
            disk_total_bytes: disk.total_bytes,
            knows_version: CLUSTER_VERSION.0,
            processor_share: load.cpu_share,
            data_bytes: load.data_bytes,
            growth_bytes_a_day: load.growth_bytes_a_day,
            overloaded: load.is_overloaded,
            old_copies: self.old_copies().map(|it| it.dir.display().to_string()).collect(),
            started_without_peers: self.options.bootstrap.len() == 1,
        };
        wire::StatusResponse {
            node: Some(node),
            replicas,
            filling,
            slice_hash: Bytes::new(),
            hot_keys: self.rebalancer.hot_keys(&view),
            indexes: self.index_reports(&view),
            is_barred: !self.membership.is_member(),
            old_replicas: self.old_replicas(),
            stopped_ranges: self.alarms.stopped_ranges(),
            secret_keys: None,
        }
    }

    /// The last entry that a replica has in its log or in its table.
    fn last_entry(&self, group: &Group) -> Option<wire::LogId> {
        let logged = self.log.group(group.range.0).last().map(|id| (id.term, id.index));
        let applied = group.table().applied().map(|at| (at.term, at.index));
        logged.max(applied).map(|(term, index)| wire::LogId { term, index })
    }

    /// This node's progress on unfinished index builds.
    fn index_reports(&self, view: &CatalogView) -> Vec<wire::IndexReport> {
        let unfinished = view.indexes().filter(|(_, index)| index.is_unfinished());
        let reports = unfinished.map(|(_, index)| {
            let progress = self.engine.index_progress(index.engine_index.id);
            wire::IndexReport {
                id: index.engine_index.id,
                rows: progress.rows,
                is_built: progress.is_built,
            }
        });
        reports.collect()
    }

    async fn add_eventual(&self, group: &Arc<Group>, report: &mut wire::ReplicaReport) {
        let Some(store) = self.eventual.get().cloned() else {
            return;
        };
        let range = group.range;
        let result = tokio::task::spawn_blocking(move || store.report(range)).await;
        if let (Ok(Some(status)), Some(replica)) = (result, &mut report.replica) {
            replica.eventual = Some(status);
        }
    }

    /// Why this node does not serve.
    pub(crate) fn problem(&self) -> Option<String> {
        if let Some(error) = self.log.failed() {
            return Some(format!("the log has failed: {error}"));
        }
        if let Some(error) = self.engine.failed() {
            return Some(format!("the engine has failed: {error}"));
        }
        self.lack_of_space_to_rejoin().or_else(|| self.membership.problem())
    }
}

impl RaftNode {
    /// Raises the `secret-key` alarm with this text, or clears it.
    pub fn set_secret_key_alarm(&self, text: Option<String>) {
        let (alarms, subject) = (&self.inner.alarms, AlarmSubject::SecretKey);
        match text {
            Some(text) => alarms.raise(subject, text),
            None => alarms.clear(subject),
        }
    }

    /// Why this node does not serve, or `None` if it does.
    pub fn problem(&self) -> Option<String> {
        self.inner.problem()
    }

    /// Raises the alarm about an expired certificate with this message, or clears it.
    pub fn set_certificate_problem(&self, problem: Option<String>) {
        self.inner.alarms.set(AlarmSubject::CertificateExpired, problem);
    }

    /// The message of the alarm about an expired certificate, if it is raised.
    pub fn certificate_problem(&self) -> Option<String> {
        self.inner.alarms.message(AlarmSubject::CertificateExpired)
    }
}

async fn add_hash(
    group: &Arc<Group>,
    hashing: &Arc<tokio::sync::Mutex<()>>,
    report: &mut wire::ReplicaReport,
) {
    let guard = Arc::clone(hashing).lock_owned().await;
    let table = group.shared.table.clone();
    // The thread keeps the lock, because it continues when the request is cancelled.
    let hash = move || {
        let _guard = guard;
        table.hash()
    };
    let hashed = tokio::task::spawn_blocking(hash).await;
    if let (Ok(Ok((position, hash))), Some(replica)) = (hashed, &mut report.replica) {
        replica.hash = hash.iter().map(|byte| format!("{byte:02x}")).collect();
        replica.hash_applied = position.index;
    }
}
