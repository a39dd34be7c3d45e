//! Executes a plan deterministically, on a dedicated thread with a paused clock.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use quorate_client::simulate_in_thread;
use quorate_raft::seed_thread;
use quorate_types::planted::{Bugs, plant_in_thread};
use tokio::time::Instant;

use crate::client_network::ClientNetwork;
use crate::exemptions::{Exemption, ExemptionCounts};
use crate::faults::inject;
use crate::final_checks::{await_recovery, rolling_restart};
use crate::idle_faults::interrupt_idle_cluster;
use crate::invariants::InvariantChecker;
use crate::known_failures::{self, KNOWN_FAILURES, KnownViolation};
use crate::overload::stall_under_load;
use crate::plan::{Family, Plan};
use crate::run_thread::{run_isolated, seeded_runtime, take_panics};
use crate::situations::{Situation, Situations};
use crate::trace::Trace;
use crate::violation::Violation;
use crate::workload::Workers;
use crate::world::{SharedWorld, World};

/// Time allowed beyond the workload for healing and final checks. A longer run counts as hung.
const EXTRA_TIME_MAX: Duration = Duration::from_secs(240);
/// Maximum time for the tasks of stopped processes to exit.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval between checks of invariants. It grows in long runs, to keep their number below the maximum.
const INVARIANT_CHECK_INTERVAL: Duration = Duration::from_millis(25);
const INVARIANT_CHECKS_MAX: u32 = 500;

/// Statistics of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RunStats {
    /// Elapsed simulated time.
    pub simulated: Duration,
    /// Number of faults injected.
    pub faults: u64,
    /// Number of completed replica moves.
    pub moves: u64,
    /// Number of range splits.
    pub splits: u64,
    /// Number of range merges.
    pub merges: u64,
    /// Number of messages sent.
    pub messages: u64,
    /// Number of calls that took effect.
    pub calls: u64,
    /// The situations that the run reached.
    pub situations: Situations,
}

/// The result of a run.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// Descriptions of the violations. Empty if the run passed.
    pub problems: Vec<String>,
    /// The same violations, with details. Those of safety come first.
    pub violations: Vec<Violation>,
    /// The violations that do not fail the run. They are not among the problems.
    pub tolerated: Vec<Violation>,
    /// The violations that known failures explain. They are not among the problems.
    pub known: Vec<KnownViolation>,
    /// The checks that the run skipped or weakened.
    pub exemptions: ExemptionCounts,
    /// Why the run proves nothing although it may have no violation. Empty if it has enough evidence.
    pub inconclusive: Vec<String>,
    /// A hash of all messages, faults, calls, responses and disk writes. The same plan yields the same hash.
    pub hash: u64,
    /// The run's statistics.
    pub stats: RunStats,
}

impl Outcome {
    /// Adds a violation after the others of its kind.
    pub fn add(&mut self, violation: Violation) {
        if violation.is_tolerated {
            return self.tolerated.push(violation);
        }
        let at = self.violations.partition_point(|it| it.kind <= violation.kind);
        self.problems.insert(at, violation.text.clone());
        self.violations.insert(at, violation);
    }
}

/// A handle for inspecting a run from another thread while it executes, since a hung run never returns.
#[derive(Clone, Debug)]
pub struct RunHandle {
    /// The events so far.
    pub trace: Trace,
}

impl RunHandle {
    /// Creates a handle for a run that has not started. If `keep_lines` is set, the trace keeps readable lines.
    pub fn new(keep_lines: bool) -> RunHandle {
        RunHandle { trace: Trace::new(keep_lines) }
    }

    /// The trace's lines, oldest first.
    pub fn lines(&self) -> Vec<String> {
        self.trace.lines()
    }

    /// The trace lines that are relevant to the violations.
    pub fn summary(&self, violations: &[Violation]) -> Vec<String> {
        self.trace.summary(violations)
    }
}

/// Runs a plan to completion on a dedicated thread.
///
/// # Panics
///
/// If the system cannot create a thread or a runtime.
pub fn run(plan: &Plan, handle: &RunHandle) -> Outcome {
    let (thread_plan, thread_handle) = (plan.clone(), handle.clone());
    let mut outcome = run_isolated(move || run_on_this_thread(&thread_plan, &thread_handle))
        .unwrap_or_else(|| {
            // A real server would abort too. That is not a violation if the plan corrupts a disk.
            if plan.corrupts_data() {
                let exemptions = [(Exemption::CorruptNode, 1)].into();
                return Outcome { exemptions, ..aborted_outcome(&handle.trace, Vec::new()) };
            }
            aborted_outcome(
                &handle.trace,
                vec![Violation::safety("the process aborted".to_owned())],
            )
        });
    if plan.accepts_known_failures {
        outcome.known = known_failures::extract(KNOWN_FAILURES, &mut outcome.violations);
    }
    for violation in std::mem::take(&mut outcome.violations) {
        outcome.add(violation);
    }
    outcome
}

fn aborted_outcome(trace: &Trace, violations: Vec<Violation>) -> Outcome {
    Outcome {
        inconclusive: vec!["the run did not complete".to_owned()],
        violations,
        hash: trace.hash(),
        stats: RunStats { messages: trace.messages(), ..RunStats::default() },
        ..Outcome::default()
    }
}

fn run_on_this_thread(plan: &Plan, handle: &RunHandle) -> Outcome {
    let runtime = seeded_runtime(plan.execution_seed);
    let trace = handle.trace.clone();
    let run_to_end = || runtime.block_on(execute(plan.clone(), trace.clone()));
    let mut outcome = catch_unwind(AssertUnwindSafe(run_to_end)).unwrap_or_else(|_| {
        let message = "the run itself panicked".to_owned();
        aborted_outcome(&trace, vec![Violation::safety(message)])
    });
    outcome.stats.situations.record_probes();
    seed_thread(None);
    simulate_in_thread(None);
    plant_in_thread(Bugs::default());
    outcome.violations.extend(take_panics().into_iter().map(Violation::safety));
    outcome
}

async fn execute(plan: Plan, trace: Trace) -> Outcome {
    let started = Instant::now();
    let world = match World::start(plan, trace.clone()).await {
        Ok(world) => world,
        Err(problem) => {
            return aborted_outcome(&trace, vec![Violation::progress(problem)]);
        }
    };
    let log = world.causes.log.collect();
    // More of a run then survives the removal of a fault.
    world.network.separate_streams();
    let (calls, mut violations) = run_and_check(&world).await;
    drop(log);
    trace.mix_numbers(&world.disks_digest());
    let [moves, splits, merges] = world.change_counts();
    let situations = *world.situations.lock();
    if situations.count(Situation::WriteAcknowledged) == 0 {
        world.report_inconclusive("no write was acknowledged".to_owned());
    }
    let inconclusive = world.inconclusive.lock().clone();
    let stats = RunStats {
        situations,
        simulated: started.elapsed(),
        faults: world.faults(),
        moves,
        splits,
        merges,
        messages: trace.messages(),
        calls,
    };
    violations.extend(world.violations.lock().clone());
    let exemptions = world.exemptions.lock().clone();
    world.stop_all();
    violations.extend(leaked_tasks(world).await.map(Violation::safety));
    Outcome {
        inconclusive,
        violations,
        exemptions,
        hash: trace.hash(),
        stats,
        ..Outcome::default()
    }
}

impl World {
    /// Runs the steps of a scenario. If one fails or hangs, that is a violation of progress, and the caller still checks
    /// the history. The steps report violations of safety themselves.
    pub(crate) async fn run_steps(&self, steps: impl Future<Output = Result<(), String>>) {
        let timeout = self.plan.time + self.scaled(EXTRA_TIME_MAX);
        match tokio::time::timeout(timeout, steps).await {
            Ok(Ok(())) => {}
            Ok(Err(problem)) => self.report_stall(problem),
            Err(_) => self.report_stall(format!("the run hung: not finished after {timeout:?}")),
        }
    }
}

/// Returns the number of successful calls, and the violations in their histories.
async fn run_and_check(world: &SharedWorld) -> (u64, Vec<Violation>) {
    match world.plan.script {
        Some(Family::Accidents) => {
            return (Box::pin(crate::accidents::run(world)).await, Vec::new());
        }
        Some(_) => {
            let inspector = world.plan.thorough.then(|| tokio::spawn(inspect(world.clone())));
            let result = Box::pin(crate::levels::run(world)).await;
            inspector.iter().for_each(tokio::task::JoinHandle::abort);
            return result;
        }
        None => {}
    }
    // The client library gets its clock and its random numbers from here.
    let environment = ClientNetwork::new(world.plan.execution_seed, world.clock(0));
    simulate_in_thread(Some(Arc::new(environment)));
    let mut workers = Vec::new();
    let phases = async {
        for work in &world.plan.workloads {
            workers.push(Workers::prepare(world, *work).await);
        }
        run_phases(world, &mut workers).await;
        Ok(())
    };
    world.run_steps(Box::pin(phases)).await;
    workers.iter().for_each(Workers::signal_stop);
    let violations = workers.iter().flat_map(Workers::check_history);
    (workers.iter().map(Workers::ok).sum(), violations.collect())
}

/// Runs the clients and faults, checks liveness, heals the cluster, and performs the final reads.
async fn run_phases(world: &SharedWorld, workers: &mut [Workers]) {
    let plan = &world.plan;
    let writes = || world.situations.lock().count(Situation::WriteAcknowledged);
    let initial_writes = writes();
    let reaper = tokio::spawn(world.clone().reap());
    let inspector = plan.thorough.then(|| tokio::spawn(inspect(world.clone())));
    let faults = plan.faults.iter();
    let faults = faults.map(|fault| tokio::spawn(inject(world.clone(), *fault)));
    let faults: Vec<_> = faults.collect();
    start_clients(plan, workers);
    tokio::time::sleep(plan.time).await;
    faults.iter().for_each(tokio::task::JoinHandle::abort);
    if !plan.settings.stays_busy {
        workers.iter().for_each(Workers::signal_stop);
    }
    if plan.settings.checks_liveness {
        world.check_liveness().await;
    }
    workers.iter().for_each(Workers::signal_stop);
    for clients in &mut *workers {
        clients.join().await;
    }
    if initial_writes > 0 && writes() == initial_writes {
        world.report_inconclusive("only the initial data was written".to_owned());
    }
    world.heal_all().await;
    let held_until = *world.held_until.lock();
    if let Some(time) = held_until {
        tokio::time::sleep_until(time).await;
    }
    if let Err(problem) = world.finish_replication_changes().await {
        world.report_stall(problem);
    }
    await_recovery(world).await;
    // It cannot finish without a node that stays down.
    if plan.settings.interrupts_idle_cluster && world.can_take_more_faults() {
        interrupt_idle_cluster(world).await;
    }
    if plan.settings.overloads && world.can_take_more_faults() {
        stall_under_load(world).await;
    }
    world.check_entry_sizes();
    // A failure from just before healing surfaces a moment later, so the reaper runs until now.
    reaper.abort();
    if let Some(inspector) = inspector {
        inspector.abort();
    }
    for clients in workers {
        clients.finish().await;
    }
    if !world.is_unsafe() {
        world.check_ledger().await;
    }
    if world.can_take_more_faults()
        && let Err(problem) = world.check_corrected_clocks().await
    {
        world.report_stall(format!("corrected clocks: {problem}"));
    }
    if plan.settings.restarts_nodes
        && world.can_take_more_faults()
        && let Err(problem) = rolling_restart(world).await
    {
        world.report_delay(format!("rolling restart: {problem}"));
    }
    if plan.settings.sends_sudden_requests && world.can_take_more_faults() {
        world.send_sudden_requests().await;
    }
}

/// The first ID of the clients that perform the final reads.
pub(crate) const FINAL_CLIENTS: u64 = 1 << 32;

/// Divides the plan's clients among its workloads.
fn start_clients(plan: &Plan, workers: &mut [Workers]) {
    let (kinds, mut first) = (workers.len(), 0);
    for (at, clients) in workers.iter_mut().enumerate() {
        let count = (plan.clients + kinds - 1 - at) / kinds;
        clients.start(first..first + count);
        first += count;
    }
}

/// Checks all replicas periodically until one violates an invariant.
async fn inspect(world: SharedWorld) {
    let mut inspector = InvariantChecker::default();
    let interval = INVARIANT_CHECK_INTERVAL.max(world.plan.time / INVARIANT_CHECKS_MAX);
    loop {
        tokio::time::sleep(interval).await;
        if let Err(problem) = inspector.check_all(&world) {
            return world.report_violation(problem);
        }
    }
}

/// Reports tasks that keep running after all processes have ended.
async fn leaked_tasks(world: SharedWorld) -> Option<String> {
    let alive = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
    // The restart that ends a long fault may still be pending.
    let pending = world.plan.faults.iter().map(|it| it.duration).max().unwrap_or_default();
    drop(world);
    let deadline = Instant::now() + pending + SHUTDOWN_TIMEOUT;
    while alive() > 0 {
        if Instant::now() >= deadline {
            return Some(format!("{} tasks are still running after shutdown", alive()));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    None
}
