//! Runs the command once, on a new cluster.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quorate_client::ReadOptions;
use quorate_types::{Ack, Copies, Level};
use tokio::time::Instant;

use super::call::Api;
use super::command::{self, Ending};
use super::coverage::{RunPlan, Targets, Tracked};
use super::fault::{FaultKind, Trial};
use super::history::{Access, Action, Event, Guard, History, Key, Outcome, Value};
use super::probes::{LastingSide, Probes, Tallies};
use super::proxy::{Listeners, Proxy};
use super::testbed::Testbed;
use super::{COMMAND_LOG, Signals, TestOptions};
use crate::cluster::Cluster;
use crate::error::LabError;
use crate::logs;

/// The size of the cluster without faults.
const NODES_DEFAULT: usize = 3;
/// Maximum number of keys that are checked for siblings after a run.
const FINAL_READS_MAX: usize = 100;
const FINAL_READ_LEVEL: Level =
    Level::Eventual { copies: Copies::All, strict: true, ack: Ack::Disk };
/// How much of the end of the command's output is kept.
const OUTPUT_MAX_BYTES: u64 = 64 << 10;

/// What one run has shown.
pub(super) struct RunResult {
    /// How the command failed, if it did.
    pub(super) failure: Option<String>,
    /// The end of its output.
    pub(super) output: String,
    pub(super) took: Duration,
    pub(super) history: History,
    pub(super) probes: Tallies,
    /// What its fault would serve if it lasted.
    pub(super) lasting: Option<Vec<LastingSide>>,
}

/// One run of the command.
pub(super) struct Run<'a> {
    pub(super) options: &'a TestOptions,
    pub(super) plan: &'a RunPlan,
    pub(super) listeners: &'a Listeners,
    /// Receives the time so far and the number of requests, at intervals.
    pub(super) on_progress: &'a mut dyn FnMut(Duration, usize),
}

impl Run<'_> {
    /// Returns `None` if a signal arrives first.
    pub(super) async fn execute(
        mut self,
        targets: Option<Targets>,
        signals: &mut Signals,
    ) -> Result<Option<(RunResult, Tracked)>, LabError> {
        let (options, fault) = (self.options, self.plan.trial.map(Trial::fault));
        let start = async {
            let nodes = self.plan.trial.map_or(NODES_DEFAULT, Trial::nodes);
            let cluster = Cluster::start_with_etcd(nodes, &options.dir, &options.program).await?;
            let testbed = Testbed::prepare(cluster).await?;
            let probes = match fault.filter(|fault| fault.disrupts_cluster()) {
                Some(fault) => {
                    Some(Probes::prepare(testbed.clone(), fault != FaultKind::Minority).await?)
                }
                None => None,
            };
            Ok::<_, LabError>((testbed, probes))
        };
        let (testbed, probes) = tokio::select! {
            biased;
            Some(_) = signals.recv() => return Ok(None),
            started = start => started?,
        };
        let result = self.execute_on(&testbed, probes, targets, signals).await;
        testbed.close().await?;
        result
    }

    async fn execute_on(
        &mut self,
        testbed: &Arc<Testbed>,
        probes: Option<Arc<Probes>>,
        targets: Option<Targets>,
        signals: &mut Signals,
    ) -> Result<Option<(RunResult, Tracked)>, LabError> {
        let proxy =
            Proxy::start(self.listeners, testbed.clone(), self.plan, targets, probes.clone()).await;
        testbed.spawn(testbed.clone().end_disruptions());

        let begin = Instant::now();
        let on_progress = |elapsed| {
            let calls = proxy.history().calls;
            (self.on_progress)(elapsed, calls);
        };
        let failure =
            match command::run(self.options, self.listeners, &proxy, signals, on_progress).await? {
                Ending::Succeeded => None,
                Ending::Failed(reason) => Some(reason),
                Ending::Interrupted => return Ok(None),
            };
        let took = begin.elapsed();

        let tallies = match &probes {
            Some(probes) => probes.finish().await,
            None => Tallies::new(),
        };
        proxy.drain().await;
        proxy.end_faults().await;
        proxy.record_secrets().await;
        let lasting = match &probes {
            Some(probes) => probes.predict().await,
            None => None,
        };
        let mut history = std::mem::take(&mut *proxy.history());
        read_siblings(testbed, &mut history).await;
        let output = logs::read_end(&self.options.dir.join(COMMAND_LOG), OUTPUT_MAX_BYTES)
            .unwrap_or_default();
        let output = String::from_utf8_lossy(&output).into_owned();
        Ok(Some((
            RunResult { failure, output, took, history, probes: tallies, lasting },
            proxy.tracked(),
        )))
    }
}

/// Reads the keys that may have siblings from all replicas. A key that cannot be read is skipped.
async fn read_siblings(testbed: &Testbed, history: &mut History) {
    let may_have_siblings = |events: &[Event]| {
        let puts = events.iter().filter(|it| it.access.action == Action::Put);
        let may_be_concurrent = |it: &Event| {
            it.access.guard == Guard::Context
                || it.served_level.is_some_and(|level| level.is_eventual())
        };
        puts.clone().count() > 1 && puts.into_iter().any(may_be_concurrent)
    };
    let keys = history.keys.iter().filter(|(_, events)| may_have_siblings(events));
    let keys: Vec<Key> = keys.map(|(key, _)| key.clone()).take(FINAL_READS_MAX).collect();
    let Ok(client) = testbed.client("default") else { return };
    let reads = keys.iter().map(async |key| {
        let begin = testbed.started.elapsed();
        let options =
            ReadOptions { ladder: Some(FINAL_READ_LEVEL.into()), ..ReadOptions::default() };
        let got =
            client.keyspace(&key.keyspace).ok()?.get_with(key.name.clone(), options).await.ok()?;
        let values =
            got.entry.iter().chain(&got.siblings).map(|it| Value::new(&it.value)).collect();
        Some(Event {
            access: Access::new(Action::Get, &key.name, values),
            api: Api::Grpc,
            name: "get",
            source: None,
            write_id: None,
            node: got.receipt.node.0 as usize,
            begin,
            end: Duration::ZERO,
            level: None,
            served_level: Some(FINAL_READ_LEVEL),
            fell_back: false,
            revision: 0,
            outcome: Outcome::Done,
            is_delivered: true,
            fault: None,
            lost_lock: None,
            is_first: false,
        })
    });
    for (key, read) in keys.iter().zip(join_all(reads).await) {
        if let Some(read) = read {
            history.add(&key.keyspace, Event { end: testbed.started.elapsed(), ..read });
        }
    }
}
