//! Runs one comparison, from starting the nodes to writing the report.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use tokio::sync::watch;

use super::etcd::Etcd;
use super::files::write_report;
use super::load::{self, Load};
use super::options::{ComparePlan, TargetKind};
use super::quorate::Quorate;
use super::results::{Comparison, CutTold, FORMAT, LedgerTold, Repair, Setup};
use super::sample::{Moment, Sample, Side, Span};
use super::sides::{Sides, Standing, choose};
use super::staleness::Ledger;
use super::statistics::{LastRead, Run};
use super::target::{LastLevel, Target};
use crate::error::LabError;
use crate::random::Random;
use crate::results::Outcome;
use crate::run::{RESULTS, fresh_folder, leave_files};

/// The file that lists each call on one line.
const SAMPLES: &str = "samples.jsonl";
/// Time to open connections and fill caches before measurement starts.
const WARM_UP: Duration = Duration::from_secs(2);
/// Maximum concurrent final reads.
const LAST_AT_ONCE: usize = 32;

/// The current stage, for progress reporting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The nodes are starting.
    Starting,
    /// The load runs on a healthy cluster.
    Before,
    /// The cluster is partitioned.
    Cut,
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
    tell: impl Fn(Stage),
    stop: impl Future<Output = ()>,
) -> Result<Comparison, LabError> {
    let begin = Instant::now();
    let dir = &plan.options.dir;
    fresh_folder(dir, SAMPLES)?;
    tell(Stage::Starting);
    let target: Arc<dyn Target> = match plan.options.target {
        TargetKind::Quorate => Arc::new(Quorate::start(&plan).await?),
        TargetKind::Etcd => Arc::new(Etcd::start(&plan).await?),
    };
    let worked = work(&plan, &target, tell, stop).await;
    target.close().await;
    let worked = worked?;
    let comparison = told(&plan, &*target, &worked, begin.elapsed());
    let keep_data = comparison.outcome() != Outcome::Held || plan.options.keep_data;
    let json = format!("{}\n", comparison.to_json());
    write_report(dir, &comparison, &plan.beside)?;
    leave_files(dir, &[(RESULTS, &json)], keep_data)?;
    Ok(comparison)
}

/// The raw data collected during a run.
struct Worked {
    standing: Standing,
    sides: Sides,
    samples: Vec<Sample>,
    cut: Span,
    /// When the load stopped.
    over: Moment,
    /// How many packets, connections or stream chunks the partition blocked.
    held: u64,
    repair: Repair,
    /// `None` if the run was interrupted first.
    recovered: Option<Result<Duration, Vec<String>>>,
    last: Vec<LastRead>,
    /// The errors of failed final reads.
    unread: Vec<String>,
}

async fn work(
    plan: &ComparePlan,
    target: &Arc<dyn Target>,
    tell: impl Fn(Stage),
    stop: impl Future<Output = ()>,
) -> Result<Worked, LabError> {
    let options = &plan.options;
    let mut stop = pin!(stop);
    let standing = target.standing().await?;
    let mut random = Random::of(options.seed, 0);
    let sides = choose(&standing, options.cut, options.leader, &mut random)?;
    let path = options.dir.join(SAMPLES);
    let load = Arc::new(Load::new(target.clone(), sides.clone(), WARM_UP, &path)?);
    let (tell_over, over) = watch::channel(false);
    let streams = load::start(&load, options.rate_per_second, options.seed, &over);
    tell(Stage::Before);
    let mut worked = Worked {
        // The leader may change; it is looked up again just before the partition.
        standing,
        sides,
        samples: Vec::new(),
        cut: Span {
            begin: Moment::NEVER,
            end: Moment::NEVER,
        },
        over: Moment::NEVER,
        held: 0,
        repair: Repair::default(),
        recovered: None,
        last: Vec::new(),
        unread: Vec::new(),
    };
    let course = async {
        tokio::time::sleep(WARM_UP + options.before).await;
        through_the_cut(plan, &load, &mut worked, &tell).await?;
        tell(Stage::After);
        tokio::time::sleep(options.after).await;
        Ok::<(), LabError>(())
    };
    let ended = tokio::select! {
        ended = course => Some(ended),
        () = &mut stop => None,
    };
    worked.over = load.now();
    tell_over.send_replace(true);
    target.heal().await?;
    streams.join_all().await;
    let samples = load.take_samples();
    worked.samples = samples.map_err(|error| LabError::file(path, error))?;
    let before = std::mem::take(&mut worked.repair.bytes);
    match ended {
        Some(ended) => ended?,
        None => return Ok(worked),
    }
    tell(Stage::Recovering);
    tokio::select! {
        recovered = target.recover() => worked.recovered = Some(recovered),
        () = &mut stop => return Ok(worked),
    }
    tell(Stage::Reading);
    let after = target.repaired().await.into_iter();
    let since = after.map(|(what, bytes)| {
        let before = before.get(&what).copied().unwrap_or(0);
        (what, bytes.saturating_sub(before))
    });
    worked.repair.bytes = since.collect();
    tokio::select! {
        () = last_reads(&**target, &mut worked) => {}
        () = &mut stop => worked.recovered = None,
    }
    Ok(worked)
}

/// Partitions the cluster, waits, and heals it. The recorded interval lies within the real partition.
async fn through_the_cut(
    plan: &ComparePlan,
    load: &Load,
    worked: &mut Worked,
    tell: impl Fn(Stage),
) -> Result<(), LabError> {
    let target = &load.target;
    if let Ok(Standing { leader, .. }) = target.standing().await {
        worked.standing.leader = leader;
    }
    // Save the counters as a baseline; the results report the difference.
    worked.repair.bytes = target.repaired().await;
    let before = target.hosts().held().await?;
    target.cut(&worked.sides).await?;
    worked.cut = Span {
        begin: load.now(),
        end: Moment::NEVER,
    };
    tell(Stage::Cut);
    tokio::time::sleep(plan.options.cut_time).await;
    worked.held = target.hosts().held().await?.saturating_sub(before);
    worked.cut.end = load.now();
    target.heal().await
}

/// Reads every key locally at one node on each side, and once linearizably.
async fn last_reads(target: &dyn Target, worked: &mut Worked) {
    let ledger = Ledger::of(&worked.samples);
    let ways = [
        (worked.sides.majority[0], LastLevel::Local),
        (worked.sides.minority[0], LastLevel::Local),
        (worked.sides.majority[0], LastLevel::Decided),
    ];
    let keys = ledger.keys().into_iter();
    let asked = keys.flat_map(|key| ways.map(|(node, level)| (key, node, level)));
    let reads = asked.map(async |(key, node, level)| {
        let values = target.last(node, &key.to_string(), level).await;
        (key, values)
    });
    let mut reads = futures::stream::iter(reads).buffer_unordered(LAST_AT_ONCE);
    while let Some((key, values)) = reads.next().await {
        match values {
            Ok(values) => worked.last.push(LastRead { key, values }),
            Err(problem) => worked.unread.push(format!("{key}: {problem}")),
        }
    }
}

fn told(plan: &ComparePlan, target: &dyn Target, worked: &Worked, took: Duration) -> Comparison {
    let ledger = Ledger::of(&worked.samples);
    let run = Run {
        probes: target.probes(),
        rungs: (0..target.probes().len())
            .map(|probe| target.rungs(probe))
            .collect(),
        samples: &worked.samples,
        ledger: &ledger,
        cut: worked.cut,
        whole: Span {
            begin: Moment(0),
            end: worked.over,
        },
        last: &worked.last,
    };
    let rows = run.rows();
    let written = || rows.iter().filter_map(|row| row.written.as_ref());
    let ledger_told = LedgerTold {
        acknowledged: written().map(|told| told.acknowledged).sum(),
        lost: written().map(|told| told.lost).sum(),
        from_nowhere: run.written_by_nobody(),
        keys: ledger.keys().len(),
        last_reads: worked.last.len(),
        conflicts: written().map(|told| told.conflicts).sum(),
    };
    let mut comparison = Comparison {
        format: FORMAT,
        outcome: String::new(),
        breaches: breaches(&run, &ledger_told, worked),
        doubts: doubts(worked),
        setup: setup(plan, target, took),
        cut: cut_told(worked),
        rows,
        ledger: ledger_told,
        repair: worked.repair.clone(),
        recovered_ms: match &worked.recovered {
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
        hosts: plan.hosts.name().to_owned(),
        seed: options.seed,
        rate_per_second: options.rate_per_second,
        timeout_ms: millis(options.timeout),
        remarks: target.remarks(),
        command: plan.command(),
        took_ms: millis(took),
    }
}

fn cut_told(worked: &Worked) -> CutTold {
    let until = |moment: Moment| moment.min(worked.over);
    let ms = |moment: Moment| until(moment).since(Moment(0)).as_secs_f64() * 1e3;
    CutTold {
        begin_ms: ms(worked.cut.begin),
        end_ms: ms(worked.cut.end),
        whole_ms: ms(worked.over),
        sides: Side::BOTH.map(|side| worked.sides.nodes(side).to_vec()),
        primaries: worked.standing.primaries.clone(),
        leader: worked.standing.leader,
        proof: (worked.held > 0).then(|| format!("{} packets or chunks blocked", worked.held)),
    }
}

/// Lists the guarantees that the store violated.
fn breaches(run: &Run<'_>, ledger: &LedgerTold, worked: &Worked) -> Vec<String> {
    let mut breaches = Vec::new();
    if ledger.lost > 0 {
        breaches.push(format!("{} acknowledged writes were lost", ledger.lost));
    }
    if ledger.from_nowhere > 0 {
        let count = ledger.from_nowhere;
        breaches.push(format!("{count} values were read that were never written"));
    }
    breaches.extend(run.broken_promises());
    if let Some(Err(problems)) = &worked.recovered {
        breaches.extend(problems.iter().cloned());
    }
    breaches
}

/// Lists the reasons why the run is inconclusive.
fn doubts(worked: &Worked) -> Vec<String> {
    let mut doubts = Vec::new();
    match &worked.recovered {
        None => doubts.push("the run was interrupted".to_owned()),
        Some(_) if worked.held == 0 => {
            doubts.push("the partition was not confirmed".to_owned());
        }
        Some(_) => {}
    }
    if let Some(first) = worked.unread.first() {
        let count = worked.unread.len();
        doubts.push(format!("{count} final reads failed, starting with {first}"));
    }
    doubts
}
