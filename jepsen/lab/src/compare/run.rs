//! Runs one comparison, from starting the nodes to writing the report.

use std::collections::BTreeSet;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use quorate_availability::Layout;
use quorate_workloads::Random;
use tokio::sync::watch;

use super::files::write_report;
use super::load::{self, Load};
use super::options::ComparePlan;
use super::results::{Comparison, FORMAT, PartitionReport, Repair, Row, Setup, WriteTotals};
use super::sample::{Key, Moment, Sample, Side, Span};
use super::sides::{Sides, Topology, choose};
use super::staleness::Ledger;
use super::statistics::{FinalRead, Run};
use super::target::{self, FinalReadLevel, Target};
use crate::error::{LabError, unless_stopped};
use crate::results::Outcome;
use crate::run::{RESULTS, prepare_output_dir, write_files};

/// The file that lists each call on one line.
const SAMPLES: &str = "samples.jsonl";
/// Time to open connections and fill caches before measurement starts.
const WARM_UP: Duration = Duration::from_secs(2);
/// Maximum concurrent final reads.
const FINAL_READ_CONCURRENCY: usize = 32;

/// The current stage, for progress reporting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The nodes are starting.
    Starting,
    /// The load runs on a healthy cluster.
    Before,
    /// The cluster is partitioned.
    Partitioned,
    /// The partition is healed, and the load continues.
    After,
    /// The lab waits for the nodes to converge.
    Recovering,
    /// The final reads are running.
    Reading,
}

/// Runs a plan until it finishes or `stop` completes, and returns the results. Writes `samples.jsonl`,
/// `results.json`, `report.html` and the nodes' logs to the output directory. The nodes' data is kept
/// if the run does not pass.
///
/// # Errors
///
/// Returns [`LabError`] if the lab itself fails. No process is left running.
pub async fn compare(
    plan: ComparePlan,
    on_stage: impl Fn(Stage),
    stop: impl Future<Output = ()>,
) -> Result<Comparison, LabError> {
    let begin = Instant::now();
    let dir = &plan.options.dir;
    prepare_output_dir(dir, SAMPLES)?;
    on_stage(Stage::Starting);
    let mut stop = pin!(stop);
    let target = unless_stopped(target::start(&plan), &mut stop).await?;
    let data = run_phases(&plan, &target, on_stage, stop).await;
    let mut crashes = Vec::new();
    for node in 1..=plan.options.nodes {
        crashes.extend(target.process(node).await.and_then(|mut process| process.crash_report()));
    }
    target.close().await;
    let data = RunData { crashes, ..data? };
    let comparison = build_comparison(&plan, &*target, &data, begin.elapsed());
    let keep_data = comparison.outcome() != Outcome::Held || plan.options.keep_data;
    let json = format!("{}\n", comparison.to_json());
    write_report(dir, &comparison, &plan.baselines)?;
    write_files(dir, &[(RESULTS, &json)], keep_data)?;
    Ok(comparison)
}

/// The raw data collected during a run.
struct RunData {
    topology: Topology,
    /// The layout when the partition started, if the store has one.
    layout: Option<Layout>,
    sides: Sides,
    samples: Vec<Sample>,
    partition: Span,
    /// When the load stopped.
    load_end: Moment,
    /// How many packets, connections or stream chunks the partition blocked.
    blocked: u64,
    /// Whether an adapter's store replaced its leader; `None` unless that was in the minority.
    has_failed_over: Option<bool>,
    repair: Repair,
    /// `None` if the run was interrupted first.
    recovered: Option<Result<Duration, Vec<String>>>,
    final_reads: Vec<FinalRead>,
    /// The errors of failed final reads.
    final_read_errors: Vec<String>,
    /// The nodes that exited by themselves.
    crashes: Vec<String>,
}

async fn run_phases(
    plan: &ComparePlan,
    target: &Arc<dyn Target>,
    on_stage: impl Fn(Stage),
    stop: impl Future<Output = ()>,
) -> Result<RunData, LabError> {
    let options = &plan.options;
    let mut stop = pin!(stop);
    let topology = target.standing().await?;
    let mut random = Random::new(options.seed, 0);
    let sides = match &plan.blueprint.sides {
        Some(sides) => sides.clone(),
        None => choose(&topology, options.cut, options.leader, &mut random)?,
    };
    let path = options.dir.join(SAMPLES);
    let load =
        Arc::new(Load::new(target.clone(), sides.clone(), plan.blueprint.ranges, WARM_UP, &path)?);
    let (stop_sender, stopped) = watch::channel(false);
    let streams = load::start(&load, options.rate_per_second, options.seed, &stopped);
    on_stage(Stage::Before);
    let mut data = RunData {
        // The leader may change; it is looked up again just before the partition.
        topology,
        layout: None,
        sides,
        samples: Vec::new(),
        partition: Span { begin: Moment::NEVER, end: Moment::NEVER },
        load_end: Moment::NEVER,
        blocked: 0,
        has_failed_over: None,
        repair: Repair::default(),
        recovered: None,
        final_reads: Vec::new(),
        final_read_errors: Vec::new(),
        crashes: Vec::new(),
    };
    let phases = async {
        tokio::time::sleep(WARM_UP + options.before).await;
        run_partition(plan, &load, &mut data, &on_stage).await?;
        on_stage(Stage::After);
        tokio::time::sleep(options.after).await;
        Ok::<(), LabError>(())
    };
    let ended = tokio::select! {
        ended = phases => Some(ended),
        () = &mut stop => None,
    };
    data.load_end = load.now();
    stop_sender.send_replace(true);
    target.heal().await?;
    streams.join_all().await;
    let samples = load.take_samples();
    data.samples = samples.map_err(|error| LabError::file(path, error))?;
    let before = std::mem::take(&mut data.repair.bytes);
    match ended {
        Some(ended) => ended?,
        None => return Ok(data),
    }
    on_stage(Stage::Recovering);
    tokio::select! {
        recovered = target.recover() => data.recovered = Some(recovered),
        () = &mut stop => return Ok(data),
    }
    on_stage(Stage::Reading);
    let after = target.repaired().await.into_iter();
    let since = after.map(|(mechanism, bytes)| {
        let before = before.get(&mechanism).copied().unwrap_or(0);
        (mechanism, bytes.saturating_sub(before))
    });
    data.repair.bytes = since.collect();
    tokio::select! {
        () = run_final_reads(&**target, plan.blueprint.ranges, &mut data) => {}
        () = &mut stop => data.recovered = None,
    }
    Ok(data)
}

/// Partitions the cluster, waits, and heals it. The recorded interval lies within the real partition.
async fn run_partition(
    plan: &ComparePlan,
    load: &Load,
    data: &mut RunData,
    on_stage: impl Fn(Stage),
) -> Result<(), LabError> {
    let target = &load.target;
    if let Ok(Topology { leader, .. }) = target.standing().await {
        data.topology.leader = leader;
    }
    data.layout = target.layout().await?;
    if let Some(layout) = &data.layout {
        let primaries = layout.ranges.iter().flat_map(|range| &range.primaries);
        let primaries = BTreeSet::from_iter(primaries.map(|node| node.0 as usize));
        data.topology.primaries = primaries.into_iter().collect();
    }
    // Save the counters as a baseline; the results report the difference.
    data.repair.bytes = target.repaired().await;
    let before = target.hosts().held().await?;
    target.cut(&data.sides).await?;
    data.partition = Span { begin: load.now(), end: Moment::NEVER };
    on_stage(Stage::Partitioned);
    tokio::time::sleep(plan.options.partition_time).await;
    data.blocked = target.hosts().held().await?.saturating_sub(before);
    let in_minority = |leader: usize| data.sides.minority.contains(&leader);
    if plan.options.adapter.is_some() && data.topology.leader.is_some_and(in_minority) {
        data.has_failed_over = Some(!target.standing().await?.leader.is_none_or(in_minority));
    }
    data.partition.end = load.now();
    target.heal().await
}

/// Reads every key locally at one node on each side, and once linearizably.
async fn run_final_reads(target: &dyn Target, ranges: u16, data: &mut RunData) {
    let ledger = Ledger::from_samples(&data.samples);
    let sources = [
        (data.sides.majority[0], FinalReadLevel::Local),
        (data.sides.minority[0], FinalReadLevel::Local),
        (data.sides.majority[0], FinalReadLevel::Committed),
    ];
    let keys = ledger.keys().into_iter();
    let requests = keys.flat_map(|key| sources.map(|(node, level)| (key, node, level)));
    let reads = requests.map(async |(key, node, level): (Key, _, _)| {
        let values = target.last(node, &key.name(ranges), level).await;
        (key, values)
    });
    let mut reads = futures::stream::iter(reads).buffer_unordered(FINAL_READ_CONCURRENCY);
    while let Some((key, values)) = reads.next().await {
        match values {
            Ok(values) => data.final_reads.push(FinalRead { key, values }),
            Err(problem) => data.final_read_errors.push(format!("{key}: {problem}")),
        }
    }
}

fn build_comparison(
    plan: &ComparePlan,
    target: &dyn Target,
    data: &RunData,
    took: Duration,
) -> Comparison {
    let ledger = Ledger::from_samples(&data.samples);
    let run = Run {
        probes: target.probes(),
        rungs: (0..target.probes().len()).map(|probe| target.rungs(probe)).collect(),
        samples: &data.samples,
        ledger: &ledger,
        partition: data.partition,
        measured: Span { begin: Moment(0), end: data.load_end },
        final_reads: &data.final_reads,
        layout: data.layout.as_ref().map(|layout| (layout, &data.sides)),
    };
    let rows = run.rows();
    let written = || rows.iter().filter_map(|row| row.written.as_ref());
    let totals = WriteTotals {
        acknowledged: written().map(|stats| stats.acknowledged).sum(),
        lost: written().map(|stats| stats.lost).sum(),
        from_nowhere: run.count_unwritten(),
        keys: ledger.keys().len(),
        last_reads: data.final_reads.len(),
        conflicts: written().map(|stats| stats.conflicts).sum(),
    };
    let mut comparison = Comparison {
        format: FORMAT,
        outcome: String::new(),
        breaches: violations(&run, &rows, &totals, data),
        doubts: inconclusive_reasons(plan, data),
        setup: setup(plan, target, took),
        cut: partition_report(data),
        rows,
        ledger: totals,
        repair: data.repair.clone(),
        recovered_ms: match &data.recovered {
            Some(Ok(after)) => Some(after.as_secs_f64() * 1e3),
            Some(Err(_)) | None => None,
        },
    };
    comparison.outcome = comparison.outcome().name().to_owned();
    comparison
}

fn setup(plan: &ComparePlan, target: &dyn Target, took: Duration) -> Setup {
    let options = &plan.options;
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    Setup {
        target: target.name(),
        nodes: options.nodes,
        replication: plan.replication.into(),
        ranges: plan.blueprint.ranges.into(),
        zones: plan.blueprint.nodes.iter().map(|node| node.zone.clone()).collect(),
        hosts: plan.hosts.name().to_owned(),
        seed: options.seed,
        rate_per_second: options.rate_per_second,
        timeout_ms: millis(options.timeout),
        remarks: target.remarks(),
        command: plan.command(),
        took_ms: millis(took),
    }
}

fn partition_report(data: &RunData) -> PartitionReport {
    let until = |moment: Moment| moment.min(data.load_end);
    let ms = |moment: Moment| until(moment).since(Moment(0)).as_secs_f64() * 1e3;
    PartitionReport {
        begin_ms: ms(data.partition.begin),
        end_ms: ms(data.partition.end),
        whole_ms: ms(data.load_end),
        sides: Side::BOTH.map(|side| data.sides.nodes(side).to_vec()),
        primaries: data.topology.primaries.clone(),
        leader: data.topology.leader,
        proof: (data.blocked > 0).then(|| format!("{} packets or chunks blocked", data.blocked)),
    }
}

/// Lists the guarantees that the store violated.
fn violations(run: &Run<'_>, rows: &[Row], ledger: &WriteTotals, data: &RunData) -> Vec<String> {
    let mut violations = data.crashes.clone();
    let durable = rows.iter().zip(run.probes).filter(|(_, probe)| !probe.may_lose_writes);
    let lost: usize = durable.filter_map(|(row, _)| Some(row.written.as_ref()?.lost)).sum();
    if lost > 0 {
        violations.push(format!("{lost} acknowledged writes were lost"));
    }
    if ledger.from_nowhere > 0 {
        let count = ledger.from_nowhere;
        violations.push(format!("{count} values were read that were never written"));
    }
    violations.extend(run.staleness_violations());
    if let Some(Err(problems)) = &data.recovered {
        violations.extend(problems.iter().cloned());
    }
    violations
}

/// Lists the reasons why the run is inconclusive.
fn inconclusive_reasons(plan: &ComparePlan, data: &RunData) -> Vec<String> {
    let mut inconclusive_reasons = Vec::new();
    match &data.recovered {
        None => inconclusive_reasons.push("the run was interrupted".to_owned()),
        Some(_) if data.blocked == 0 => {
            inconclusive_reasons.push("the partition was not confirmed".to_owned());
        }
        Some(_) => {}
    }
    if data.has_failed_over == Some(false) {
        let time = plan.options.partition_time;
        inconclusive_reasons.push(format!(
            "the majority elected no new leader within {time:?}; try a longer --cut-time"
        ));
    }
    if let Some(first) = data.final_read_errors.first() {
        let count = data.final_read_errors.len();
        inconclusive_reasons.push(format!("{count} final reads failed, starting with {first}"));
    }
    inconclusive_reasons
}
