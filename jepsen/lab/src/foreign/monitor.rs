//! The lab's own calls to a third-party store, which are not part of the history: readiness, the
//! leader, and whether the nodes are connected again.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::future::join_all;
use serde_json::{Value as Json, json};

use super::{ClientPool, ForeignStore};
use crate::cluster::{POLL_INTERVAL, REQUEST_TIMEOUT};
use crate::error::LabError;
use crate::workload::WorkloadKind;

/// The register that is read to check whether a node serves.
pub(crate) const UNWRITTEN_KEY: i64 = -1;
/// The register that is written to check whether the nodes are connected.
const MARKER_KEY: i64 = -2;
/// The register that is written to check whether a new leader serves.
const FAILOVER_KEY: i64 = -3;
/// Maximum time for a cluster that serves to report a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time after the heal for a write to reach all nodes.
const CONNECTED_TIMEOUT: Duration = Duration::from_secs(20);

/// One client for each node.
pub(crate) struct Monitor {
    clients: Vec<ClientPool>,
    /// How many markers have been written.
    markers: AtomicU64,
    /// The time that the adapter declares. It extends all waits for the store.
    pub(crate) failover_time: Duration,
}

impl Monitor {
    pub(crate) fn new(store: &ForeignStore, endpoints: &[String], dir: &Path) -> Self {
        let configs = endpoints
            .iter()
            .map(|home| store.client_config(WorkloadKind::Register, home, endpoints, dir));
        Self {
            clients: configs.map(|config| ClientPool::new(config, 1)).collect(),
            markers: AtomicU64::new(0),
            failover_time: store.manifest.failover,
        }
    }

    /// Checks that a node serves a read.
    pub(crate) async fn probe(&self, node: usize) -> Result<(), String> {
        let response = self.clients[node - 1].call("read", UNWRITTEN_KEY, Json::Null).await;
        response.into_result().map(drop)
    }

    /// Whether a node acknowledges a write.
    pub(crate) async fn accepts_write(&self, node: usize) -> bool {
        let write = self.clients[node - 1].call("write", FAILOVER_KEY, json!(node));
        write.await.into_result().is_ok()
    }

    /// The node that most nodes report as the leader.
    pub(crate) async fn leader(&self) -> Option<usize> {
        self.leader_at(&Vec::from_iter(1..=self.clients.len())).await
    }

    /// The node that most of `nodes` report as the leader.
    pub(crate) async fn leader_at(&self, nodes: &[usize]) -> Option<usize> {
        let requests = nodes.iter().map(|node| {
            let pool = &self.clients[node - 1];
            tokio::time::timeout(REQUEST_TIMEOUT, pool.call("leader", UNWRITTEN_KEY, Json::Null))
        });
        let responses = join_all(requests).await.into_iter();
        let votes: Vec<usize> = responses
            .filter_map(|response| serde_json::from_value(response.ok()?.into_result().ok()?).ok())
            .filter(|node| (1..=self.clients.len()).contains(node))
            .collect();
        let count = |node: &usize| votes.iter().filter(|vote| *vote == node).count();
        votes.iter().copied().max_by_key(count)
    }

    /// Whether the nodes name a leader within `timeout`.
    pub(crate) async fn await_leader(&self, timeout: Duration) -> bool {
        let begin = Instant::now();
        while self.leader().await.is_none() {
            if begin.elapsed() > timeout {
                return false;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        true
    }

    /// Rejects a store whose client does not implement `leader`.
    pub(crate) async fn require_leader(&self) -> Result<(), LabError> {
        if self.await_leader(LEADER_TIMEOUT + self.failover_time).await {
            return Ok(());
        }
        Err(LabError::refused(
            "failed to find the store's leader",
            r#"the client must respond to {"f":"leader"} with {"type":"ok","value":NODE}, counting nodes from 1"#,
        ))
    }

    /// Waits until all nodes return a value that was written during this call. Until then, a deposed
    /// leader may still serve its own state, and final reads would misreport which writes survive.
    pub(crate) async fn wait_until_connected(&self) -> Result<(), String> {
        let begin = Instant::now();
        let marker = json!(self.markers.fetch_add(1, Ordering::Relaxed) + 1);
        let timeout = CONNECTED_TIMEOUT + self.failover_time;
        let mut written = Err(String::new());
        while begin.elapsed() < timeout {
            // Not every node may accept writes.
            for pool in &self.clients {
                let result = pool.call("write", MARKER_KEY, marker.clone()).await.into_result();
                written = written.or(result.clone());
                if result.is_ok() {
                    break;
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            let reads = self.clients.iter().map(|pool| pool.call("read", MARKER_KEY, Json::Null));
            let mut reads = join_all(reads).await.into_iter();
            if written.is_ok() && reads.all(|read| read.into_result().as_ref() == Ok(&marker)) {
                return Ok(());
            }
        }
        Err(match written {
            Ok(_) => format!("a new write did not reach all nodes within {timeout:?}"),
            Err(problem) => format!("no node accepted a write within {timeout:?}: {problem}"),
        })
    }
}
