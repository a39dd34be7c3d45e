//! Any store as a comparison target, through the registers of the adapter protocol.

use std::collections::{BTreeMap, HashMap};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use futures::future::join_all;
use serde_json::{Value as Json, json};
use tokio::sync::MutexGuard;

use super::options::ComparePlan;
use super::probe::{Probe, StalenessGuarantee, StoreKind};
use super::sample::CallOutcome;
use super::sides::Topology;
use super::target::{Call, CallResult, FinalReadLevel, Target};
use crate::cluster::Cluster;
use crate::error::LabError;
use crate::foreign::{
    BACKOFF, ClientPool, FINAL_READ_ATTEMPTS, ForeignStore, Monitor, ReadPromise, Response,
    UNWRITTEN_KEY, WritePromise,
};
use crate::hosts::Hosts;
use crate::node::Node;
use crate::workload::WorkloadKind;

/// Client processes per node and level.
const POOL_SIZE: usize = 2;

/// Each declared level, with the store as its clients call it. The strongest read comes first.
fn levels(store: &ForeignStore) -> impl Iterator<Item = (Probe, ForeignStore)> {
    let reads = store.manifest.reads.iter().enumerate().map(move |(index, level)| {
        let guarantee = match level.promise {
            ReadPromise::Linearizable => StalenessGuarantee::Fresh,
            ReadPromise::Bounded(age) => {
                StalenessGuarantee::Bounded { age_ms: age.as_millis() as u64 }
            }
            ReadPromise::None => StalenessGuarantee::None,
        };
        (Probe::read(&level.name, guarantee), store.at(index, 0))
    });
    let writes = store.manifest.writes.iter().enumerate().map(move |(index, level)| {
        let is_linearizable = level.promise == WritePromise::Linearizable;
        let reference = (index == 0 || is_linearizable).then_some(StoreKind::Strong);
        let probe = Probe {
            is_linearizable,
            may_lose_writes: level.promise == WritePromise::None,
            ..Probe::write(&level.name, reference)
        };
        (probe, store.at(0, index))
    });
    reads.chain(writes)
}

/// A running third-party store.
pub(crate) struct Adapter {
    name: String,
    cluster: Cluster,
    probes: Vec<Probe>,
    /// The clients of each node, by probe, so that stalled writes do not delay reads.
    clients: Vec<Vec<ClientPool>>,
    /// The number of each key, because the protocol's keys are integers.
    keys: Mutex<HashMap<String, i64>>,
    timeout: Duration,
}

impl Adapter {
    /// Starts the nodes and client processes, and waits until the store has a leader.
    pub(crate) async fn start(plan: &ComparePlan) -> Result<Self, LabError> {
        let options = &plan.options;
        let store = options.adapter.as_ref().expect("the plan was validated");
        let cluster = Cluster::foreign(plan.hosts, options.nodes, &options.dir, store)
            .await?
            .start_or_close()
            .await?;
        let endpoints = cluster.endpoints();
        let pools = |home: &String| -> Vec<ClientPool> {
            let configs = levels(store).map(|(_, store)| {
                store.client_config(WorkloadKind::Register, home, &endpoints, &options.dir)
            });
            configs.map(|config| ClientPool::new(config, POOL_SIZE)).collect()
        };
        let adapter = Self {
            name: store.manifest.name.clone(),
            cluster,
            probes: levels(store).map(|(probe, _)| probe).collect(),
            clients: endpoints.iter().map(pools).collect(),
            keys: Mutex::default(),
            timeout: options.timeout,
        };
        // Start the processes now, so that their startup time is not measured.
        for pool in adapter.clients.iter().flatten() {
            join_all((0..POOL_SIZE).map(|_| pool.call("read", UNWRITTEN_KEY, Json::Null))).await;
        }
        if let Err(error) = adapter.monitor().require_leader().await {
            adapter.close().await;
            return Err(error);
        }
        Ok(adapter)
    }

    fn monitor(&self) -> &Monitor {
        self.cluster.monitor().expect("the store is not Quorate")
    }

    fn key_number(&self, key: &str) -> i64 {
        let mut keys = self.keys.lock().expect("lock is not poisoned");
        let next = keys.len() as i64;
        *keys.entry(key.to_owned()).or_insert(next)
    }
}

/// The values of a register. A corrupt value becomes a number that no client writes.
fn values(read: &Json) -> Vec<i64> {
    match read {
        Json::Null => Vec::new(),
        value => vec![value.as_i64().unwrap_or(i64::MIN)],
    }
}

#[async_trait]
impl Target for Adapter {
    fn name(&self) -> String {
        self.name.clone()
    }

    fn probes(&self) -> &[Probe] {
        &self.probes
    }

    fn rungs(&self, _probe: usize) -> usize {
        1
    }

    fn remarks(&self) -> Vec<String> {
        vec![format!(
            "Calls go through adapter processes, at most {POOL_SIZE} of each level at a time \
             per node. Latencies include the adapter and the wait for a free process."
        )]
    }

    fn hosts(&self) -> &dyn Hosts {
        self.cluster.hosts()
    }

    async fn standing(&self) -> Result<Topology, LabError> {
        Ok(Topology {
            nodes: self.cluster.ids(),
            primaries: self.cluster.ids(),
            leader: self.monitor().leader().await,
        })
    }

    async fn perform(&self, call: &Call) -> CallResult {
        let f = call.value.map_or("read", |_| "write");
        let pool = &self.clients[call.node - 1][call.probe];
        let response = pool.call(f, self.key_number(&call.key), json!(call.value));
        let response = tokio::time::timeout(self.timeout, response).await;
        match response.unwrap_or_else(|_| Response::Info("timed out".to_owned())) {
            Response::Ok(_) if call.value.is_some() => CallResult::done(0, Vec::new()),
            Response::Ok(read) => CallResult::done(0, values(&read)),
            Response::Fail(problem) => CallResult::failed(
                CallOutcome::Refused,
                false,
                problem.unwrap_or_else(|| "failed".to_owned()),
            ),
            Response::Info(problem) => CallResult::failed(CallOutcome::NoResponse, true, problem),
        }
    }

    async fn last(
        &self,
        node: usize,
        key: &str,
        _level: FinalReadLevel,
    ) -> Result<Vec<i64>, String> {
        let readers = &self.clients[node - 1][0];
        let key = self.key_number(key);
        for _ in 1..FINAL_READ_ATTEMPTS {
            if let Response::Ok(read) = readers.call("read", key, Json::Null).await {
                return Ok(values(&read));
            }
            tokio::time::sleep(BACKOFF).await;
        }
        let response = readers.call("read", key, Json::Null).await;
        Ok(values(&response.into_result()?))
    }

    async fn repaired(&self) -> BTreeMap<String, u64> {
        BTreeMap::new()
    }

    async fn heal(&self) -> Result<(), LabError> {
        self.cluster.heal().await
    }

    async fn recover(&self) -> Result<Duration, Vec<String>> {
        let begin = Instant::now();
        let connected = self.monitor().wait_until_connected().await;
        connected.map(|()| begin.elapsed()).map_err(|problem| vec![problem])
    }

    async fn process(&self, node: usize) -> Option<MutexGuard<'_, Node>> {
        Some(self.cluster.node(node).await)
    }

    async fn close(&self) {
        self.cluster.close().await;
    }
}
