//! Quorate as a comparison target: the levels to measure, and how to call each.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use quorate_availability::{Layout, LayoutRange};
use quorate_client::{
    Client, ClientError, ClientOptions, Code, ReadOptions, Receipt, SESSION_BEGIN, WriteOptions,
};
use quorate_jepsen::liveness::Service;
use quorate_types::{
    Copies, Effect, KeyspaceOptions, Ladder, Level, Mode, Operation, Partitioning, Rung,
    served_ladder,
};
use quorate_workloads::{numbers, problem};

use super::blueprint::Blueprint;
use super::http::Http;
use super::options::ComparePlan;
use super::placement::place_like;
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

/// A generous timeout for the final reads.
const FINAL_READ_TIMEOUT: Duration = Duration::from_secs(30);
const METRICS_TIMEOUT: Duration = Duration::from_secs(5);
/// The metrics that count repair traffic, each with its name in the results.
const REPAIR_METRICS: [(&str, &str); 2] = [
    ("repair of differences", "quorate_repair_bytes_total"),
    ("hand-over of hints", "quorate_hint_bytes_handed_over_total"),
];

/// The levels that are compared with `linearizable` unless the user chooses others.
const READS: [&str; 7] = [
    "bounded:5s",
    "session",
    "stale",
    "eventual:one",
    "eventual:quorum",
    "eventual:all",
    "linearizable@200ms > eventual:one",
];
const WRITES: [&str; 6] = [
    "eventual:one",
    "eventual:quorum",
    "eventual:quorum,strict",
    "eventual:all",
    "eventual:all,strict",
    "linearizable@200ms > eventual:one",
];

/// The probes of `linearizable` and of `levels`, reads first, each with its ladder. A level is measured for every
/// operation that accepts it.
///
/// # Errors
///
/// [`LabError::Refused`] if neither reads nor writes accept a level.
pub(super) fn probes_for(levels: &[Ladder]) -> Result<Vec<(Probe, Ladder)>, LabError> {
    let check = |operation, ladder: &Ladder| served_ladder(Mode::Mixed, operation, ladder);
    for level in levels {
        if let (Err(refusal), Err(_)) =
            (check(Operation::Read, level), check(Operation::Write, level))
        {
            return Err(LabError::refused(format!("invalid --level {level}: {refusal}"), ""));
        }
    }
    let ladders = |operation, usual: &[&str]| {
        let usual = usual.iter().filter(|_| levels.is_empty());
        let usual = usual.map(|level| level.parse().expect("the built-in levels are valid"));
        let mut ladders = vec![Ladder::from(Level::Linearizable)];
        for ladder in levels.iter().cloned().chain(usual) {
            if check(operation, &ladder).is_ok() && !ladders.contains(&ladder) {
                ladders.push(ladder);
            }
        }
        ladders
    };
    let reads = ladders(Operation::Read, &READS).into_iter().map(|ladder| {
        let guarantee = match ladder.rungs() {
            [Rung { level: Level::Linearizable, .. }] => StalenessGuarantee::Fresh,
            [Rung { level: Level::Bounded(age), .. }] => {
                StalenessGuarantee::Bounded { age_ms: age.as_millis() as u64 }
            }
            _ => StalenessGuarantee::None,
        };
        (Probe::read(ladder.to_string(), guarantee), ladder)
    });
    // Reads use the keys of the linearizable writes, and of the first level that may leave writes uncommitted.
    let writes = ladders(Operation::Write, &WRITES);
    let is_eventual = |ladder: &Ladder| ladder.rungs().iter().any(|rung| rung.level.is_eventual());
    let eventual = writes.iter().position(is_eventual);
    let writes = writes.into_iter().enumerate().map(|(index, ladder)| {
        let store = match index {
            0 => Some(StoreKind::Strong),
            _ => (Some(index) == eventual).then_some(StoreKind::Eventual),
        };
        (Probe::write(ladder.to_string(), store), ladder)
    });
    Ok(reads.chain(writes).collect())
}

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
    /// Its copied ranges are in the order of the keyspace.
    blueprint: Blueprint,
}

/// The clients for each node, and the original of each range.
struct Prepared {
    copied: Vec<LayoutRange>,
    clients: Vec<Client>,
    readers: Vec<Client>,
    metrics: Vec<Http>,
}

impl Quorate {
    /// Starts the nodes and creates the keyspace.
    pub(crate) async fn start(plan: &ComparePlan) -> Result<Self, LabError> {
        let options = &plan.options;
        let (probes, ladders) = probes_for(&options.levels)?.into_iter().unzip();
        let placements = plan.blueprint.placements();
        let cluster =
            Cluster::start_on(plan.hosts, options.nodes, placements, &options.dir, &plan.program)
                .await?;
        match Self::build(plan, &cluster).await {
            Ok(Prepared { clients, readers, metrics, copied }) => Ok(Self {
                ladders,
                probes,
                clients,
                readers,
                metrics,
                sessions: Default::default(),
                replication: plan.replication.into(),
                blueprint: Blueprint { copied, ..plan.blueprint.clone() },
                cluster,
            }),
            Err(error) => {
                cluster.close().await;
                Err(error)
            }
        }
    }

    async fn build(plan: &ComparePlan, cluster: &Cluster) -> Result<Prepared, LabError> {
        let keyspace = KeyspaceOptions {
            mode: Mode::Mixed,
            replication: plan.replication,
            partitioning: match plan.blueprint.ranges {
                1 => Partitioning::Ordered,
                buckets => Partitioning::Hash(buckets),
            },
            ..KeyspaceOptions::default()
        };
        create_keyspace(cluster, KEYSPACE, &keyspace, None).await?;
        let admin = cluster.client(&cluster.endpoints(), KEYSPACE, FINAL_READ_TIMEOUT)?.admin();
        let copied = place_like(&admin, &plan.blueprint.copied).await?;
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
        Ok(Prepared {
            copied,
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
        Ok(served(&response.receipt, numbers(&response)))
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
        Ok(served(&written.await?.receipt, Vec::new()))
    }

    fn free_sessions(&self, side: Side) -> std::sync::MutexGuard<'_, Vec<Bytes>> {
        let free = self.sessions[side.index()].lock();
        free.expect("lock is not poisoned")
    }

    fn take_session(&self, side: Side) -> Bytes {
        self.free_sessions(side).pop().unwrap_or(SESSION_BEGIN)
    }
}

fn served(receipt: &Receipt, values: Vec<i64>) -> CallResult {
    CallResult {
        has_fallback: !receipt.fallback.is_empty(),
        ..CallResult::done(receipt.rung, values)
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
        let (ranges, primaries) = (self.blueprint.ranges, self.replication);
        let mut remarks = vec![
            format!(
                "Each range (of {ranges}) has {primaries} primaries. Strong levels need a majority of them. \
                 Eventual levels can use any node, except strict ones, which count only primaries."
            ),
            "Strong levels see an eventual write only after the log has absorbed it, which needs a reachable \
             leader. They therefore miss the other side's eventual writes during the partition. Their \
             guarantees with respect to strong writes still apply."
                .to_owned(),
        ];
        remarks.extend(self.blueprint.remarks.iter().cloned());
        remarks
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

    async fn layout(&self) -> Result<Option<Layout>, LabError> {
        let mut layout =
            self.readers[0].admin().layout(KEYSPACE).await.map_err(LabError::Prepare)?;
        for (range, original) in layout.ranges.iter_mut().zip(&self.blueprint.copied) {
            range.weight = original.weight;
        }
        Ok(Some(layout))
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

    fn names(levels: &[&str]) -> Vec<String> {
        let levels = Vec::from_iter(levels.iter().map(|it| it.parse().expect("a valid ladder")));
        let probes = probes_for(&levels).unwrap_or_default().into_iter();
        probes.map(|(probe, _)| format!("{} {}", probe.act, probe.level)).collect()
    }

    #[test]
    fn each_level_is_measured_for_the_operations_that_accept_it() {
        assert_eq!(names(&[]).len(), READS.len() + WRITES.len() + 2);
        let expected =
            ["read linearizable", "read stale", "write linearizable", "write eventual:2,memory"];
        assert_eq!(names(&["stale", "eventual:2,memory", "stale", "linearizable"]), expected);
        assert_eq!(names(&["stale@1s > eventual:one,memory"]), [""; 0]);
    }

    #[test]
    fn counters_match_by_full_name() {
        let page = "# TYPE a counter\na 3\na{node=\"2\"} 4\nab 100\n";
        assert_eq!(counter_total(page, "a"), 7);
        assert_eq!(counter_total(page, "b"), 0);
    }
}
