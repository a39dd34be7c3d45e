//! Quorate as a comparison target: the levels to measure, and how to call each.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use quorate_client::{
    Client, ClientError, ClientOptions, Code, ReadOptions, Receipt, SESSION_BEGIN, WriteOptions,
};
use quorate_jepsen::liveness::Service;
use quorate_types::{Copies, Effect, KeyspaceOptions, Ladder, Level, Mode};
use quorate_workloads::{numbers, problem};

use super::http::Http;
use super::options::ComparePlan;
use super::probe::{OperationKind, Probe, StalenessGuarantee, StoreKind};
use super::sample::{CallOutcome, Side};
use super::self_report;
use super::sides::Topology;
use super::target::{Call, CallResult, FinalReadLevel, READINESS_PATHS, SelfReport, Target};
use crate::cluster::Cluster;
use crate::error::LabError;
use crate::hosts::Hosts;
use crate::node::Node;
use crate::recovery::recover;
use crate::run::create_keyspace;
use crate::workload::KEYSPACE;

const BOUND_MS: u64 = 5_000;
/// A generous timeout for the final reads.
const FINAL_READ_TIMEOUT: Duration = Duration::from_secs(30);
const METRICS_TIMEOUT: Duration = Duration::from_secs(5);
/// The metrics that count repair traffic, each with its name in the results.
const REPAIR_METRICS: [(&str, &str); 2] = [
    ("repair of differences", "quorate_repair_bytes_total"),
    ("hand-over of hints", "quorate_hint_bytes_handed_over_total"),
];

/// The read levels and their staleness guarantees.
const READS: [(&str, StalenessGuarantee); 8] = [
    ("linearizable", StalenessGuarantee::Fresh),
    ("bounded:5s", StalenessGuarantee::Bounded { age_ms: BOUND_MS }),
    ("session", StalenessGuarantee::None),
    ("stale", StalenessGuarantee::None),
    ("eventual:one", StalenessGuarantee::None),
    ("eventual:quorum", StalenessGuarantee::None),
    ("eventual:all", StalenessGuarantee::None),
    ("linearizable@200ms > eventual:one", StalenessGuarantee::None),
];

/// The write levels, and the store that each represents if reads use its keys.
const WRITES: [(&str, Option<StoreKind>); 7] = [
    ("linearizable", Some(StoreKind::Strong)),
    ("eventual:one", Some(StoreKind::Eventual)),
    ("eventual:quorum", None),
    ("eventual:quorum,strict", None),
    ("eventual:all", None),
    ("eventual:all,strict", None),
    ("linearizable@200ms > eventual:one", None),
];

/// A running Quorate cluster.
pub(crate) struct Quorate {
    cluster: Cluster,
    probes: Vec<Probe>,
    ladders: Vec<Ladder>,
    /// One client per node for measured calls. `readers` have a longer timeout, for the final reads.
    clients: Vec<Client>,
    readers: Vec<Client>,
    metrics: Vec<Http>,
    /// Each side's idle session tokens. A session makes one call at a time.
    sessions: [Mutex<Vec<Bytes>>; 2],
    replication: usize,
}

/// The clients for each node.
struct NodeClients {
    clients: Vec<Client>,
    readers: Vec<Client>,
    metrics: Vec<Http>,
}

impl Quorate {
    /// Starts the nodes and creates the keyspace.
    pub(crate) async fn start(plan: &ComparePlan) -> Result<Self, LabError> {
        let options = &plan.options;
        let cluster =
            Cluster::start_on(plan.hosts, options.nodes, &options.dir, &plan.program).await?;
        let built = Self::build(plan, &cluster).await;
        match built {
            Ok(NodeClients { clients, readers, metrics }) => {
                let reads = READS.map(|(level, guarantee)| Probe::read(level, guarantee));
                let writes =
                    WRITES.map(|(level, reference_store)| Probe::write(level, reference_store));
                let probes: Vec<Probe> = reads.into_iter().chain(writes).collect();
                let ladder =
                    |probe: &Probe| probe.level.parse().expect("the built-in levels are valid");
                Ok(Self {
                    ladders: probes.iter().map(ladder).collect(),
                    probes,
                    clients,
                    readers,
                    metrics,
                    sessions: Default::default(),
                    replication: plan.replication.into(),
                    cluster,
                })
            }
            Err(error) => {
                cluster.close().await;
                Err(error)
            }
        }
    }

    async fn build(plan: &ComparePlan, cluster: &Cluster) -> Result<NodeClients, LabError> {
        let keyspace = KeyspaceOptions {
            mode: Mode::Mixed,
            replication: plan.replication,
            ..KeyspaceOptions::default()
        };
        create_keyspace(cluster, KEYSPACE, &keyspace, None).await?;
        let timeout = plan.options.timeout;
        let client = |endpoint| {
            Client::connect(ClientOptions {
                endpoints: vec![endpoint],
                keyspace: KEYSPACE.to_owned(),
                timeout,
                attempt_timeout: timeout,
                retries: false,
                ..ClientOptions::default()
            })
        };
        let clients: Result<_, _> = cluster.endpoints().into_iter().map(client).collect();
        let metrics = cluster.ids().into_iter();
        let metrics = metrics.map(|id| Http::new(cluster.hosts().http(id)));
        let endpoints = cluster.endpoints().into_iter();
        let readers =
            endpoints.map(|endpoint| cluster.client(&[endpoint], KEYSPACE, FINAL_READ_TIMEOUT));
        Ok(NodeClients {
            clients: clients.map_err(LabError::Prepare)?,
            readers: readers.collect::<Result<_, _>>()?,
            metrics: metrics.collect(),
        })
    }

    async fn read(&self, call: &Call, client: &Client) -> Result<CallResult, ClientError> {
        let ladder = self.ladders[call.probe].clone();
        let session = ladder.rungs().iter().any(|rung| rung.level == Level::Session);
        let token = if session {
            call.side.map_or(SESSION_BEGIN, |side| self.take_session(side))
        } else {
            Bytes::new()
        };
        let options =
            ReadOptions { ladder: Some(ladder), token: token.clone(), ..ReadOptions::default() };
        let response = client.get_with(call.key.clone(), options).await;
        if session && let Some(side) = call.side {
            let next = response.as_ref().ok().map(|response| &response.receipt.session_token);
            let next = next.filter(|token| !token.is_empty()).unwrap_or(&token);
            self.free_sessions(side).push(next.clone());
        }
        let response = response?;
        Ok(CallResult::done(response.receipt.rung, numbers(&response)))
    }

    async fn write(
        &self,
        call: &Call,
        value: i64,
        client: &Client,
    ) -> Result<CallResult, ClientError> {
        let options = WriteOptions {
            ladder: Some(self.ladders[call.probe].clone()),
            ..WriteOptions::default()
        };
        let written = client.put_with(call.key.clone(), value.to_string(), options);
        let Receipt { rung, .. } = written.await?.receipt;
        Ok(CallResult::done(rung, Vec::new()))
    }

    fn free_sessions(&self, side: Side) -> std::sync::MutexGuard<'_, Vec<Bytes>> {
        let free = self.sessions[side.index()].lock();
        free.expect("lock is not poisoned")
    }

    fn take_session(&self, side: Side) -> Bytes {
        self.free_sessions(side).pop().unwrap_or(SESSION_BEGIN)
    }
}

/// Classifies a failed call as rejected or unanswered.
fn classify_error(error: &ClientError) -> CallResult {
    let outcome = match error {
        ClientError::Lost(_) => CallOutcome::NoResponse,
        ClientError::Server(server) if server.code == Code::DeadlineExceeded => {
            CallOutcome::NoResponse
        }
        ClientError::Server(_) | ClientError::Invalid(_) => CallOutcome::Refused,
    };
    let may_apply = match error.effect() {
        Effect::None => false,
        Effect::Applied | Effect::Unknown => true,
    };
    CallResult::failed(outcome, may_apply, problem(error))
}

/// Sums a counter's samples across all labels in a metrics page.
fn counter_total(page: &str, name: &str) -> u64 {
    let is_sample = |line: &&str| {
        let rest = line.strip_prefix(name);
        rest.is_some_and(|rest| rest.starts_with([' ', '{']))
    };
    let values = page.lines().filter(is_sample);
    let values = values.filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok());
    values.map(|value| value as u64).sum()
}

#[async_trait]
impl Target for Quorate {
    fn name(&self) -> String {
        "Quorate".to_owned()
    }

    fn probes(&self) -> &[Probe] {
        &self.probes
    }

    fn rungs(&self, probe: usize) -> usize {
        self.ladders[probe].rungs().len()
    }

    fn remarks(&self) -> Vec<String> {
        let primaries = self.replication;
        vec![
            format!(
                "One range with {primaries} primaries. Strong levels need a majority of them. Eventual \
                 levels can use any node, except strict ones, which count only primaries."
            ),
            "Strong levels see an eventual write only after the log has absorbed it, which needs a reachable \
             leader. They therefore miss the other side's eventual writes during the partition. Their \
             guarantees with respect to strong writes still apply."
                .to_owned(),
        ]
    }

    fn hosts(&self) -> &dyn Hosts {
        self.cluster.hosts()
    }

    async fn standing(&self) -> Result<Topology, LabError> {
        let endpoints = self.cluster.endpoints();
        let client = self.cluster.client(&endpoints, KEYSPACE, FINAL_READ_TIMEOUT)?;
        let ranges = client.admin().ranges(KEYSPACE, false).await;
        let ranges = ranges.map_err(LabError::Prepare)?;
        let range = ranges.first();
        let replicas = range.into_iter().flat_map(|range| &range.replicas);
        let number = |node: u64| usize::try_from(node).expect("the node count is small");
        Ok(Topology {
            nodes: self.cluster.ids(),
            primaries: replicas.map(|replica| number(replica.node)).collect(),
            leader: range.filter(|range| range.leader > 0).map(|range| number(range.leader)),
        })
    }

    async fn perform(&self, call: &Call) -> CallResult {
        let client = &self.clients[call.node - 1];
        let result = match (self.probes[call.probe].act, call.value) {
            (OperationKind::Write, Some(value)) => self.write(call, value, client).await,
            (OperationKind::Read, _) | (OperationKind::Write, None) => {
                self.read(call, client).await
            }
        };
        result.unwrap_or_else(|error| classify_error(&error))
    }

    async fn last(
        &self,
        node: usize,
        key: &str,
        level: FinalReadLevel,
    ) -> Result<Vec<i64>, String> {
        let level = match level {
            FinalReadLevel::Local => Level::eventual(Copies::One),
            FinalReadLevel::Committed => Level::Linearizable,
        };
        let options = ReadOptions { ladder: Some(level.into()), ..ReadOptions::default() };
        let client = &self.readers[node - 1];
        let response = client.get_with(key.to_owned(), options).await;
        response.map(|response| numbers(&response)).map_err(|error| error.to_string())
    }

    async fn repaired(&self) -> BTreeMap<String, u64> {
        let mut bytes: BTreeMap<String, u64> = BTreeMap::new();
        for node in &self.metrics {
            // Ignore a node that does not respond: its failed calls already show that.
            let page = tokio::time::timeout(METRICS_TIMEOUT, node.get("/metrics")).await;
            let page = page.ok().and_then(Result::ok).unwrap_or_default();
            for (mechanism, counter) in REPAIR_METRICS {
                *bytes.entry(mechanism.to_owned()).or_default() += counter_total(&page, counter);
            }
        }
        bytes
    }

    async fn heal(&self) -> Result<(), LabError> {
        self.cluster.heal().await
    }

    async fn recover(&self) -> Result<Duration, Vec<String>> {
        let recovery = recover(&self.cluster, Some(Mode::Mixed)).await;
        match (&recovery.converged, recovery.is_complete()) {
            (Some(Ok(after)), true) => Ok(*after),
            _ => Err(recovery.problems()),
        }
    }

    async fn process(&self, node: usize) -> Option<tokio::sync::MutexGuard<'_, Node>> {
        Some(self.cluster.node(node).await)
    }

    fn service(&self, probe: usize) -> Option<Service> {
        let weakest = self.ladders[probe].rungs().last()?.level;
        Some(self_report::service(self.probes[probe].act, weakest, self.replication))
    }

    async fn self_report(&self, node: usize) -> Option<SelfReport> {
        let http = &self.metrics[node - 1];
        let (levels, ready, linearizable) = tokio::join!(
            self_report::explain(&self.clients[node - 1], &self.probes, &self.ladders),
            self_report::readiness(http, READINESS_PATHS[0]),
            self_report::readiness(http, READINESS_PATHS[1]),
        );
        Some(SelfReport { node, levels, readiness: [ready, linearizable] })
    }

    async fn replica_sets(&self) -> Result<Vec<Vec<usize>>, LabError> {
        let ranges = self.readers[0].admin().ranges("", false).await;
        let ranges = ranges.map_err(LabError::Prepare)?.into_iter();
        Ok(ranges.map(|range| range.replicas.iter().map(|it| it.node as usize).collect()).collect())
    }

    async fn close(&self) {
        self.cluster.close().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_levels_are_valid() {
        for (level, _) in READS {
            let ladder: Result<Ladder, _> = level.parse();
            let rungs = ladder.map(|ladder| ladder.rungs().to_vec());
            assert!(rungs.is_ok_and(|rungs| rungs.iter().all(|rung| rung.level.read().is_ok())));
        }
        for (level, _) in WRITES {
            let ladder: Result<Ladder, _> = level.parse();
            let rungs = ladder.map(|ladder| ladder.rungs().to_vec());
            assert!(rungs.is_ok_and(|rungs| rungs.iter().all(|rung| rung.level.write().is_ok())));
        }
    }

    #[test]
    fn counters_match_by_full_name() {
        let page = "# TYPE a counter\na 3\na{node=\"2\"} 4\nab 100\n";
        assert_eq!(counter_total(page, "a"), 7);
        assert_eq!(counter_total(page, "b"), 0);
    }
}
