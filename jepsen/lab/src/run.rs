//! Executes one run, from starting the nodes to writing the report.

use std::fs;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::FutureExt;
use quorate_client::Upkeep;
use quorate_proto::v1::Geography;
use quorate_types::{KeyspaceOptions, Mode, Reason};
use quorate_workloads::{Caller, Random, Workload};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::check::check_history;
use crate::cluster::Cluster;
use crate::counterexample::Counterexample;
use crate::error::{LabError, unless_stopped};
use crate::harness::LabHarness;
use crate::logs::CLIENT_LOG;
use crate::nemesis::{Fault, NemesisContext, finish_upgrade, run_nemesis};
use crate::page;
use crate::plan::Plan;
use crate::receipts::{ReceiptChecker, ReceiptReport};
use crate::record::{Counts, Recorder};
use crate::recovery::{Recovery, recover};
use crate::regions::region_survival;
use crate::results::{Outcome, Results};
use crate::schedule::ScheduledFault;
use crate::workload::{Foreign, KEYSPACE};

const HISTORY: &str = "history.jsonl";
pub(crate) const RESULTS: &str = "results.json";
pub(crate) const REPORT: &str = "report.html";
const DATA: &str = "data";
/// Maximum time to create the keyspace and the workload's initial data.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(30);
/// A third-party store that names no leader for this long is taken to have none.
const OPTIONAL_LEADER_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long an interrupted run may still take to check its history.
const INTERRUPTED_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs a plan until its time is up or `stop` completes, and returns the results. Writes
/// `history.jsonl`, `results.json`, `report.html` and the nodes' logs to the output directory. The
/// nodes' data is kept if the run does not pass.
///
/// # Errors
///
/// Returns [`LabError`] if the lab itself fails. No process is left running.
pub async fn run(mut plan: Plan, stop: impl Future<Output = ()>) -> Result<Results, LabError> {
    let begin = Instant::now();
    let options = &plan.options;
    let native = options.workload.create(options)?;
    let foreign =
        options.foreign.clone().map(|store| Arc::new(Foreign::new(store, options, native.model())));
    let workload = foreign.clone().map_or(native, |foreign| foreign);
    let mode = match options.foreign {
        None => Some(options.workload.keyspace(options)?.mode),
        Some(_) => None,
    };
    prepare_output_dir(&options.dir, HISTORY)?;
    let history = options.dir.join(HISTORY);
    let stop = stop.shared();
    let cluster = Arc::new(unless_stopped(Cluster::start(&plan), stop.clone()).await?);
    let data = async {
        plan.has_leader = unless_stopped(has_leader(&plan, &cluster), stop.clone()).await?;
        let prepare = prepare(&plan, &cluster, &*workload, foreign.as_deref());
        unless_stopped(prepare, stop.clone()).await?;
        run_load(&plan, &cluster, workload.clone(), mode, &history, stop.clone()).await
    };
    let data = data.await;
    let crashes = cluster.crashes().await;
    cluster.close().await;
    let data = data?;
    if let Some(source) = data.recorder.take_error() {
        return Err(LabError::file(history, source));
    }
    let fault_violations = data.faults.iter().filter_map(|fault| fault.violation.clone());
    let violations = fault_violations.chain(data.recorder.violations());
    let violations = violations.chain(data.receipts.violations.iter().cloned());
    let violations = violations.chain(data.upgrade_error).chain(crashes.iter().cloned()).collect();
    let stop = stop.then(|()| tokio::time::sleep(INTERRUPTED_CHECK_TIMEOUT));
    let check = check_history(history.clone(), plan.model()?, stop).await?;
    let counterexample = Counterexample::read(&history, &check.report, &data.faults);
    let results = Results {
        lacks_cas: foreign.as_ref().is_some_and(|it| it.lacks_cas()),
        write_audit: foreign.map(|it| it.write_audit()).unwrap_or_default(),
        workload_gap: workload.evidence_gap(),
        violations,
        crashed_nodes: crashes.len(),
        check,
        counterexample: counterexample.map_err(|error| LabError::file(history, error))?,
        receipts: data.receipts,
        schedule: data.schedule,
        load_counts: data.load_counts,
        counts: data.recorder.counts(),
        slices: data.recorder.slices(),
        problems: data.recorder.problems(),
        faults: data.faults,
        recovery: data.recovery,
        interrupted: data.interrupted,
        took: begin.elapsed(),
        plan,
    };
    write_results(&results)?;
    Ok(results)
}

/// The raw data collected during a run.
struct RunData {
    recorder: Arc<Recorder>,
    faults: Vec<Fault>,
    schedule: Vec<ScheduledFault>,
    receipts: ReceiptReport,
    /// The calls before the final reads.
    load_counts: Counts,
    /// `None` if the run was interrupted first.
    recovery: Option<Recovery>,
    interrupted: bool,
    /// Why an upgrade could not be finished.
    upgrade_error: Option<String>,
}

async fn run_load(
    plan: &Plan,
    cluster: &Arc<Cluster>,
    workload: Arc<dyn Workload>,
    mode: Option<Mode>,
    history: &Path,
    stop: impl Future<Output = ()> + Clone,
) -> Result<RunData, LabError> {
    let clock_skew = plan.options.nemeses.iter().map(|nemesis| nemesis.clock_skew()).max();
    let keyspace = plan.options.workload.keyspace(&plan.options)?;
    let may_merge = keyspace.mode != Mode::Eventual;
    let receipts = Arc::new(ReceiptChecker::new(keyspace, clock_skew.unwrap_or_default()));
    let recorder = Arc::new(Recorder::create(history)?);
    let (stop_sender, stopped) = watch::channel(false);
    let context = Arc::new(NemesisContext {
        cluster: cluster.clone(),
        recorder: recorder.clone(),
        keyspace: KEYSPACE.to_owned(),
        ranges_min: plan.options.ranges,
        may_merge,
        faults: Mutex::default(),
        failover_turn: Arc::default(),
        plan: plan.clone(),
        schedule: Mutex::default(),
        stopped: stopped.clone(),
    });
    let harness = LabHarness {
        endpoints: cluster.endpoints(),
        nodes: cluster.ids(),
        receipts: receipts.clone(),
        recorder: recorder.clone(),
        retries: workload.retries() || plan.options.retries,
        certs_dir: cluster.certs_dir().map(Path::to_owned),
    };
    let mut callers = JoinSet::new();
    for caller in create_callers(plan, &harness) {
        callers.spawn(run_caller(caller, workload.clone(), call_interval(plan), stopped.clone()));
    }
    let mut nemeses = JoinSet::new();
    for (number, nemesis) in plan.options.nemeses.iter().enumerate() {
        nemeses.spawn(run_nemesis(context.clone(), *nemesis, number, plan.options.seed));
    }
    tokio::select! {
        () = tokio::time::sleep(plan.options.time).then(|()| context.wait_for_failovers()) => {}
        () = stop.clone() => {}
    }
    stop_sender.send_replace(true);
    let mut failed = None;
    while let Some(ended) = nemeses.join_next().await {
        let ended = ended.unwrap_or_else(|error| Err(LabError::Check(error.to_string())));
        failed = failed.or(ended.err());
    }
    cluster.heal().await?;
    callers.join_all().await;
    let load_counts = recorder.counts();
    let upgrade_error = if cluster.versions().has_old_program() && !cluster.is_upgraded() {
        let finish = finish_upgrade(cluster).map(|result| Ok(result.err()));
        unless_stopped(finish, stop.clone()).await.unwrap_or_default()
    } else {
        None
    };
    if let Some(error) = failed {
        return Err(error);
    }
    let finish = async {
        let recovery = recover(cluster, mode).await;
        // Skip the final reads if replicas have not converged: they would report delayed writes as lost.
        if recovery.is_complete() {
            let harness = LabHarness {
                // A node may have been replaced.
                endpoints: cluster.endpoints(),
                nodes: cluster.ids(),
                ..harness
            };
            run_final_reads(plan, &harness, &*workload).await;
        }
        Ok(recovery)
    };
    let recovery = unless_stopped(finish, stop).await.ok();
    let interrupted = recovery.is_none();
    let mut faults = std::mem::take(&mut *context.faults.lock().expect("lock is not poisoned"));
    faults.sort_by_key(|fault| fault.begin);
    let schedule = context.schedule.lock().expect("lock is not poisoned").clone();
    Ok(RunData {
        schedule,
        receipts: receipts.report(),
        load_counts,
        recorder,
        faults,
        recovery,
        interrupted,
        upgrade_error,
    })
}

/// Whether the store has a leader, as far as the nemeses care. A third-party store must name one if a nemesis targets
/// the leader, or if a partition meets a declared failover time.
async fn has_leader(plan: &Plan, cluster: &Cluster) -> Result<bool, LabError> {
    let nemeses = &plan.options.nemeses;
    let needs_failover = nemeses.iter().any(|it| plan.needs_failover(*it));
    let Some(monitor) = cluster.monitor() else { return Ok(true) };
    if nemeses.iter().any(|it| it.targets_leader())
        || needs_failover && !monitor.failover_time.is_zero()
    {
        return monitor.require_leader().await.map(|()| true);
    }
    Ok(needs_failover && monitor.await_leader(OPTIONAL_LEADER_TIMEOUT).await)
}

async fn prepare(
    plan: &Plan,
    cluster: &Cluster,
    workload: &dyn Workload,
    foreign: Option<&Foreign>,
) -> Result<(), LabError> {
    if let (Some(store), Some(foreign)) = (&plan.options.foreign, foreign) {
        let prepared = foreign.start(cluster.endpoints(), plan.callers()).await;
        return prepared.map_err(|problem| LabError::Command {
            command: store.manifest.client.clone(),
            problem: problem + &crate::logs::tail(&plan.options.dir, CLIENT_LOG),
        });
    }
    let keyspace = plan.options.workload.keyspace(&plan.options)?;
    let options = &plan.options;
    let geography = options.regions.then(|| region_survival(options.lease_reads));
    create_keyspace(cluster, KEYSPACE, &keyspace, geography).await?;
    let client = cluster.client(&cluster.endpoints(), KEYSPACE, PREPARE_TIMEOUT)?;
    workload.prepare(&client).await.map_err(LabError::Prepare)
}

/// Creates a keyspace and waits until every node knows it.
pub(crate) async fn create_keyspace(
    cluster: &Cluster,
    name: &str,
    keyspace: &KeyspaceOptions,
    geography: Option<Geography>,
) -> Result<(), LabError> {
    let admin = cluster.client(&cluster.endpoints(), name, PREPARE_TIMEOUT)?.admin();
    let maintenance = Upkeep { geography, ..Upkeep::default() };
    let begin = Instant::now();
    while let Err(error) = admin.create_keyspace_with(name, keyspace, maintenance.clone()).await {
        match error.reason() {
            // An earlier attempt created it, but its response was lost.
            Some(Reason::KeyspaceExists) => break,
            Some(_) | None if begin.elapsed() > PREPARE_TIMEOUT => {
                return Err(LabError::Prepare(error));
            }
            Some(_) | None => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
    for endpoint in cluster.endpoints() {
        let client = cluster.client(&[endpoint], name, PREPARE_TIMEOUT)?;
        // Nodes learn of a new keyspace shortly after it is created.
        while let Err(error) = client.get("lab/ready").await {
            if begin.elapsed() > PREPARE_TIMEOUT {
                return Err(LabError::Prepare(error));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

fn create_callers(plan: &Plan, harness: &LabHarness) -> Vec<Caller> {
    let count = plan.callers();
    let caller = |number| {
        let random = Random::new(plan.options.seed, 1 + number as u64);
        // Reserve one process ID per node for the final reads.
        let stride = count + harness.endpoints.len() + plan.spares();
        Caller::new(number, stride, Arc::new(harness.clone()), random)
    };
    (0..count).map(caller).collect()
}

/// The average pause between two calls of one caller.
fn call_interval(plan: &Plan) -> Duration {
    Duration::from_secs_f64(plan.callers() as f64 / plan.options.rate_per_second)
}

/// Makes calls at a steady average rate until the run ends. A call in flight is allowed to finish.
async fn run_caller(
    mut caller: Caller,
    workload: Arc<dyn Workload>,
    interval: Duration,
    mut stopped: watch::Receiver<bool>,
) {
    loop {
        let wait = caller.random.between(Duration::ZERO, interval * 2);
        let due = Instant::now() + wait;
        let ended = tokio::time::timeout_at(due.into(), stopped.wait_for(|stopped| *stopped));
        if ended.await.is_ok() {
            return;
        }
        workload.step(&mut caller).await;
    }
}

/// Runs the final reads after recovery, with one new caller per node.
async fn run_final_reads(plan: &Plan, harness: &LabHarness, workload: &dyn Workload) {
    let (clients, nodes) = (plan.callers(), harness.endpoints.len());
    let reading = (0..nodes).map(async |index| {
        // This caller uses a reserved process ID and connects only to its own node.
        // A third-party client is always given all endpoints.
        let known = match plan.options.foreign {
            None => index..index + 1,
            Some(_) => 0..nodes,
        };
        let harness = LabHarness {
            endpoints: harness.endpoints[known.clone()].to_vec(),
            nodes: harness.nodes[known.clone()].to_vec(),
            retries: true,
            ..harness.clone()
        };
        let random = Random::new(plan.options.seed, 10_000 + index as u64);
        let number = clients + index;
        let stride = clients + plan.options.nodes + plan.spares();
        let mut caller = Caller::new(number, stride, Arc::new(harness), random);
        caller.home = Some(index - known.start);
        workload.finish(&mut caller).await;
    });
    futures::future::join_all(reading).await;
}

/// Creates the output directory and removes the files of an earlier run. A run's directory is
/// recognized by the file named `record`, which this function creates.
pub(crate) fn prepare_output_dir(dir: &Path, record: &str) -> Result<(), LabError> {
    let is_used = |dir: &Path| fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some());
    if is_used(dir) && !dir.join(record).exists() {
        let message =
            format!("{} is not empty and is not the output of an earlier run", dir.display());
        return Err(LabError::refused(message, "pass an empty directory to --dir"));
    }
    fs::create_dir_all(dir).map_err(|error| LabError::file(dir, error))?;
    for name in [record, RESULTS, REPORT, CLIENT_LOG] {
        remove(&dir.join(name), |path| fs::remove_file(path))?;
    }
    remove(&dir.join(DATA), |path| fs::remove_dir_all(path))?;
    let record = dir.join(record);
    fs::write(&record, "").map_err(|error| LabError::file(&record, error))?;
    for log in logs(dir) {
        remove(&log, |path| fs::remove_file(path))?;
    }
    Ok(())
}

fn logs(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let paths = entries.map(|entry| entry.path());
    let is_log = |path: &PathBuf| {
        let name = path.file_name().and_then(|name| name.to_str());
        name.is_some_and(|name| name.starts_with("node-") && name.ends_with(".log"))
    };
    paths.filter(is_log).collect()
}

fn remove(path: &Path, remove_fn: impl Fn(&Path) -> std::io::Result<()>) -> Result<(), LabError> {
    match remove_fn(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(LabError::file(path, error))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

fn write_results(results: &Results) -> Result<(), LabError> {
    let json = format!("{:#}\n", results.to_json());
    let keep_data = results.outcome() != Outcome::Held || results.plan.options.keep_data;
    write_files(results.dir(), &[(RESULTS, &json), (REPORT, &page::html(results))], keep_data)
}

/// Writes the result files, and deletes the nodes' data unless `keep_data` is set.
pub(crate) fn write_files(
    dir: &Path,
    files: &[(&str, &str)],
    keep_data: bool,
) -> Result<(), LabError> {
    for (name, text) in files {
        let path = dir.join(name);
        fs::write(&path, text).map_err(|error| LabError::file(&path, error))?;
    }
    if !keep_data {
        remove(&dir.join(DATA), |path| fs::remove_dir_all(path))?;
    }
    Ok(())
}
