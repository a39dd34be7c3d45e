//! Runs one cell on a running cluster: warm-up, fault, recovery and final reads.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use futures::StreamExt;

use super::cells::Cell;
use super::fault::Fault;
use super::load::Load;
use super::plan::StorePlan;
use super::results::Measurement;
use super::statistics::Recording;
use crate::compare::sample::{Moment, Sample, Span};
use crate::compare::staleness::Ledger;
use crate::compare::target::{FinalReadLevel, Target};
use crate::error::LabError;

/// Maximum time for a healthy cluster to serve a whole warm-up.
const WARM_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// The time without requests before the fault of an idle cell, in which ranges quiesce.
const IDLE_TIME: Duration = Duration::from_secs(6);
const FINAL_READ_CONCURRENCY: usize = 8;

/// Measures `cell`. `dir` is the cluster's directory. After an error, the fault may still be in effect.
pub(super) async fn measure(
    plan: &StorePlan,
    target: &dyn Target,
    cell: &Cell,
    dir: &Path,
) -> Result<Measurement, LabError> {
    let (grace, fault_time) = (plan.grace, plan.fault_time);
    let load = Load::new(target, &cell.name);
    let replica_sets = target.replica_sets().await?;
    let mut samples = Vec::new();
    let nodes = warm_up(plan, target, cell, &load, &mut samples).await?;
    let running: Vec<usize> = cell.running_roles().map(|role| nodes[role]).collect();

    let fault = Fault::inject(target, cell, &nodes, dir).await?;
    let begin = load.now();
    let calls = async {
        let pause = if cell.is_idle { grace } else { Duration::ZERO };
        tokio::time::sleep(pause).await;
        load.run(&running, fault_time - pause).await
    };
    let reports = async {
        tokio::time::sleep(grace).await;
        load.self_reports(&running, fault_time - grace).await
    };
    // The fault outlasts the last call, so that none is served by a healed cluster.
    let (calls, reports) = tokio::join!(calls, reports);
    samples.extend(calls);
    let mut violations = exited_nodes(target, &nodes).await;
    let mut inconclusive = fault.heal().await?;

    let ledger = Ledger::from_samples(&samples);
    let mut lost = None;
    match target.recover().await {
        Ok(_) => match find_lost(target, &load, &ledger).await {
            Ok(values) => lost = Some(values),
            Err(problem) => inconclusive.push(format!("a final read failed: {problem}")),
        },
        Err(problems) => violations.extend(problems),
    }
    let after = |time| Moment(begin.0 + Moment::after(time).0);
    let recording = Recording {
        cell,
        probes: target.probes(),
        services: (0..target.probes().len()).map(|probe| target.service(probe)).collect(),
        nodes,
        replica_sets,
        fault: Span { begin, end: after(fault_time) },
        grace_end: after(grace),
        samples,
        ledger,
        reports,
        lost,
    };
    let mut measurement = recording.measurement(target.name());
    measurement.violations.extend(violations);
    measurement.inconclusive.extend(inconclusive);
    Ok(measurement)
}

/// Runs the load until every call is served, so that no effect of the previous cell remains. Returns the
/// node ID of each role, starting with the leader.
async fn warm_up(
    plan: &StorePlan,
    target: &dyn Target,
    cell: &Cell,
    load: &Load<'_>,
    samples: &mut Vec<Sample>,
) -> Result<Vec<usize>, LabError> {
    let mut nodes: Vec<usize> = (1..=cell.state.nodes).collect();
    let begin = Instant::now();
    loop {
        let calls = load.run(&nodes, plan.base.options.before).await;
        let problem = calls.iter().find_map(|call| call.problem.clone());
        samples.extend(calls);
        if problem.is_none() {
            if cell.is_idle {
                tokio::time::sleep(IDLE_TIME).await;
            }
            if let Some(leader) = target.standing().await?.leader {
                nodes.rotate_left(leader - 1);
                return Ok(nodes);
            }
        }
        if begin.elapsed() > WARM_UP_TIMEOUT + plan.base.options.failover_time() {
            return Err(LabError::NotReady {
                waited_seconds: begin.elapsed().as_secs(),
                problem: problem.unwrap_or_else(|| "no leader is known".to_owned()),
            });
        }
    }
}

/// Describes the processes that have exited. Healing would restart them and hide that.
async fn exited_nodes(target: &dyn Target, nodes: &[usize]) -> Vec<String> {
    let mut exited = Vec::new();
    for &node in nodes {
        if target.process(node).await.is_some_and(|mut process| !process.is_running()) {
            exited.push(format!("the process of node {node} exited"));
        }
    }
    exited
}

/// Reads every key that has an acknowledged write, and returns the values of the lost writes.
async fn find_lost(
    target: &dyn Target,
    load: &Load<'_>,
    ledger: &Ledger,
) -> Result<BTreeSet<i64>, String> {
    // A store without linearizable reads may still lag at other nodes.
    let topology = target.standing().await.map_err(|error| error.to_string())?;
    let node = topology.leader.unwrap_or(1);
    let keys = ledger.keys().into_iter().filter(|key| ledger.acknowledged(*key) > 0);
    let reads = keys.map(async |key| {
        let values = target.last(node, &load.key_name(key), FinalReadLevel::Committed).await;
        values.map(|values| ledger.lost(key, &values, None))
    });
    let mut reads = futures::stream::iter(reads).buffer_unordered(FINAL_READ_CONCURRENCY);
    let mut lost = BTreeSet::new();
    while let Some(values) = reads.next().await {
        lost.extend(values?);
    }
    Ok(lost)
}
