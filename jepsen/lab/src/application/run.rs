//! Runs the command once, on a new cluster.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quorate_client::ReadOptions;
use quorate_types::{Ack, Copies, Level, format_duration};
use tokio::process::Command;
use tokio::time::Instant;

use super::fault::{Profile, RunPlan};
use super::history::{Access, Action, Event, Guard, History, Key, Outcome, Value};
use super::probes::{Probes, Tallies};
use super::proxy::{Listeners, Proxy};
use super::testbed::Testbed;
use super::{COMMAND_LOG, TestOptions, injectors};
use crate::cluster::Cluster;
use crate::error::{LabError, unless_stopped};
use crate::hosts::HostsKind;
use crate::logs;
use crate::process::Process;

/// The size of the cluster without faults.
const NODES_DEFAULT: usize = 3;
/// Maximum number of keys that are checked for siblings after a run.
const FINAL_READS_MAX: usize = 100;
const FINAL_READ_LEVEL: Level =
    Level::Eventual { copies: Copies::All, strict: true, ack: Ack::Disk };
/// The variables that could direct a client to another cluster, or give it credentials.
const CLEARED_VARIABLES: [&str; 4] =
    ["QUORATE_CONTEXT", "QUORATE_CERTS_DIR", "QUORATE_USER", "QUORATE_ACCESS_TOKEN"];

/// What one run has shown.
pub(super) struct RunResult {
    /// How the command failed, if it did.
    pub(super) failure: Option<String>,
    /// The end of its output.
    pub(super) output: String,
    pub(super) took: Duration,
    pub(super) profile: Profile,
    pub(super) history: History,
    pub(super) probes: Tallies,
}

/// Returns `None` if `stop` completes first.
pub(super) async fn run(
    options: &TestOptions,
    plan: &RunPlan,
    listeners: &Listeners,
    stop: impl Future<Output = ()> + Clone,
) -> Result<Option<RunResult>, LabError> {
    let nodes = plan.fault.map_or(NODES_DEFAULT, |fault| fault.nodes());
    let start = async {
        let cluster =
            Cluster::start_on(HostsKind::Proxy, nodes, &options.dir, &options.program).await?;
        Testbed::prepare(cluster).await
    };
    let Ok(started) = unless_stopped(async { Ok(start.await) }, stop.clone()).await else {
        return Ok(None);
    };
    let testbed = started?;
    let result =
        unless_stopped(async { Ok(run_on(&testbed, options, plan, listeners).await) }, stop).await;
    testbed.close().await?;
    result.ok().transpose()
}

async fn run_on(
    testbed: &Arc<Testbed>,
    options: &TestOptions,
    plan: &RunPlan,
    listeners: &Listeners,
) -> Result<RunResult, LabError> {
    let probes = match plan.fault {
        Some(fault) if fault.disrupts_cluster() => Some(Probes::prepare(testbed.clone()).await?),
        Some(_) | None => None,
    };
    let injector = injectors::create(plan, testbed.clone());
    let proxy = Proxy::start(listeners, testbed.clone(), injector, probes.clone()).await;
    testbed.spawn(testbed.clone().end_disruptions());

    let begin = Instant::now();
    let failure = run_command(options, listeners).await?;
    let took = begin.elapsed();

    let probes = match probes {
        Some(probes) => probes.finish().await,
        None => Tallies::new(),
    };
    proxy.drain().await;
    testbed.heal().await;
    proxy.record_secrets().await;
    let mut history = std::mem::take(&mut *proxy.history());
    read_siblings(testbed, &mut history).await;
    let output = logs::tail(&options.dir, COMMAND_LOG);
    Ok(RunResult { failure, output, took, profile: history.profile, history, probes })
}

/// Runs the command, and then kills what it has left running. Returns how it failed, if it did.
async fn run_command(
    options: &TestOptions,
    listeners: &Listeners,
) -> Result<Option<String>, LabError> {
    let mut command = Command::new(&options.command[0]);
    command.args(&options.command[1..]);
    for name in CLEARED_VARIABLES {
        command.env_remove(name);
    }
    command.env("QUORATE_ENDPOINTS", listeners.grpc_address.to_string());
    command.env("QUORATE_HTTP", format!("http://{}", listeners.http_address));
    let started = Process::start_group(&mut command, &options.dir.join(COMMAND_LOG));
    let mut process = started.map_err(|error| {
        let message = format!("failed to start `{}`: {error}", options.command[0].display());
        LabError::refused(
            message,
            "give a program and its arguments; for a shell command, use `sh -c '…'`",
        )
    })?;
    process.close_stdin();
    Ok(match process.wait(options.run_timeout).await {
        Some(status) if status.success() => None,
        Some(status) => Some(status.to_string()),
        None => Some(format!(
            "still running after {}; see --run-timeout",
            format_duration(options.run_timeout)
        )),
    })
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
            outlived_lock: false,
            is_first: false,
        })
    });
    for (key, read) in keys.iter().zip(join_all(reads).await) {
        if let Some(read) = read {
            history.add(&key.keyspace, Event { end: testbed.started.elapsed(), ..read });
        }
    }
}
