//! Executes a plan deterministically, on a dedicated thread with a paused clock.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use quorate_raft::seed_thread;
use quorate_types::planted::{Bugs, plant_in_thread};
use tokio::time::Instant;

use crate::faults::inject;
use crate::final_checks::await_whole;
use crate::history::{Found, Tape};
use crate::invariants::Inspector;
use crate::plan::Plan;
use crate::run_thread::{apart, heard_panics, seeded_runtime};
use crate::trace::Trace;
use crate::work::Workers;
use crate::world::{Shared, World};

/// Time allowed beyond the workload for healing and final checks. A longer run counts as hung.
const BESIDE_MAX: Duration = Duration::from_secs(240);
/// Maximum time for the tasks of stopped processes to exit.
const ENDED_MAX: Duration = Duration::from_secs(60);
const THOROUGH_PAUSE: Duration = Duration::from_millis(25);

/// Statistics of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Spent {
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
}

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Descriptions of the violations. Empty if the run passed.
    pub problems: Vec<String>,
    /// The same violations, with details.
    pub found: Vec<Found>,
    /// A hash of all messages, faults, calls, responses and disk writes. The same plan yields the same hash.
    pub hash: u64,
    /// The run's statistics.
    pub spent: Spent,
}

/// A handle for inspecting a run from another thread while it executes, since a hung run never returns.
#[derive(Clone, Debug)]
pub struct Running {
    /// The events so far.
    pub trace: Trace,
}

impl Running {
    /// Creates a handle for a run that has not started. If `told` is set, the trace keeps readable lines.
    pub fn new(told: bool) -> Running {
        Running {
            trace: Trace::new(told),
        }
    }

    /// The trace's lines, oldest first.
    pub fn lines(&self) -> Vec<String> {
        self.trace.lines()
    }

    /// The trace lines that are relevant to the violations. See [`Trace::telling`].
    pub fn telling(&self, found: &[Found]) -> Vec<String> {
        self.trace.telling(found)
    }
}

/// Runs a plan to completion on a dedicated thread.
///
/// # Panics
///
/// If the system cannot create a thread or a runtime.
pub fn run(plan: &Plan, running: &Running) -> Outcome {
    let (own, to_tell) = (plan.clone(), running.clone());
    let mut outcome = apart(move || run_here(&own, &to_tell)).unwrap_or_else(|| {
        // A real server would abort too. That is not a violation if the plan corrupts a disk.
        let found = if plan.damages() {
            Vec::new()
        } else {
            vec![Found::other("the process aborted".to_owned())]
        };
        cut_short(&running.trace, found)
    });
    let texts = outcome.found.iter().map(|found| found.text.clone());
    outcome.problems = texts.collect();
    outcome
}

fn cut_short(trace: &Trace, found: Vec<Found>) -> Outcome {
    Outcome {
        problems: Vec::new(),
        found,
        hash: trace.hash(),
        spent: Spent {
            messages: trace.messages(),
            ..Spent::default()
        },
    }
}

fn run_here(plan: &Plan, running: &Running) -> Outcome {
    let runtime = seeded_runtime(plan.course);
    let trace = running.trace.clone();
    let whole = || runtime.block_on(played(plan.clone(), trace.clone()));
    let mut outcome = catch_unwind(AssertUnwindSafe(whole)).unwrap_or_else(|_| {
        let what = "the run itself panicked".to_owned();
        cut_short(&trace, vec![Found::other(what)])
    });
    seed_thread(None);
    plant_in_thread(Bugs::default());
    outcome
        .found
        .extend(heard_panics().into_iter().map(Found::other));
    outcome
}

async fn played(plan: Plan, trace: Trace) -> Outcome {
    let begun = Instant::now();
    let longest = plan.time + BESIDE_MAX;
    let world = match World::start(plan, trace.clone()).await {
        Ok(world) => world,
        Err(problem) => {
            return cut_short(&trace, vec![Found::other(problem)]);
        }
    };
    let mut calls = 0;
    let mut found = match tokio::time::timeout(longest, course(&world)).await {
        Ok(tapes) => {
            calls = tapes.iter().map(Tape::ok).sum();
            tapes.iter().flat_map(Tape::judge).collect()
        }
        Err(_) => vec![Found::other(format!(
            "the run hung: not finished after {longest:?}"
        ))],
    };
    trace.take(&world.disks_digest());
    let [moves, splits, merges] = world.changes();
    let spent = Spent {
        simulated: begun.elapsed(),
        faults: world.faults(),
        moves,
        splits,
        merges,
        messages: trace.messages(),
        calls,
    };
    found.extend(world.violations().into_iter().map(Found::other));
    world.end_all();
    found.extend(left_over(world).await.map(Found::other));
    Outcome {
        problems: Vec::new(),
        found,
        hash: trace.hash(),
        spent,
    }
}

/// Runs the clients and faults, then heals the cluster, then performs the final reads.
async fn course(world: &Shared) -> Vec<Tape> {
    let plan = &world.plan;
    let reaper = tokio::spawn(world.clone().reap());
    let inspector = plan.thorough.then(|| tokio::spawn(inspect(world.clone())));
    let faults = plan.faults.iter();
    let faults = faults.map(|fault| tokio::spawn(inject(world.clone(), *fault)));
    let faults: Vec<_> = faults.collect();
    let mut workers = start_work(world);
    tokio::time::sleep(plan.time).await;
    faults.iter().for_each(tokio::task::JoinHandle::abort);
    for worker in &mut workers {
        worker.0.stop().await;
    }
    world.make_whole().await;
    await_whole(world).await;
    // A failure from just before healing surfaces a moment later, so the reaper runs until now.
    reaper.abort();
    if let Some(inspector) = inspector {
        inspector.abort();
    }
    for (worker, _) in &workers {
        worker.finish(FINAL_CLIENTS).await;
    }
    workers.into_iter().map(|(_, tape)| tape).collect()
}

/// The first ID of the clients that perform the final reads.
pub(crate) const FINAL_CLIENTS: u64 = 1 << 32;

fn start_work(world: &Shared) -> Vec<(Workers, Tape)> {
    let plan = &world.plan;
    let kinds = plan.work.len();
    let share = |at: usize| (plan.clients + kinds - 1 - at) / kinds;
    let mut first = 0;
    let mut workers = Vec::new();
    for (at, work) in plan.work.iter().enumerate() {
        let (tape, count) = (Tape::new(*work, world.trace.clone()), share(at) as u64);
        workers.push((Workers::start(world, tape.clone(), first, count), tape));
        first += count;
    }
    workers
}

/// Checks all replicas periodically until one violates an invariant.
async fn inspect(world: Shared) {
    let mut inspector = Inspector::default();
    loop {
        tokio::time::sleep(THOROUGH_PAUSE).await;
        if let Err(problem) = inspector.look(&world) {
            return world.report_violation(problem);
        }
    }
}

/// Reports tasks that keep running after all processes have ended.
async fn left_over(world: Shared) -> Option<String> {
    let alive = || {
        tokio::runtime::Handle::current()
            .metrics()
            .num_alive_tasks()
    };
    drop(world);
    let deadline = Instant::now() + ENDED_MAX;
    while alive() > 0 {
        if Instant::now() >= deadline {
            return Some(format!(
                "{} tasks are still running after shutdown",
                alive()
            ));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    None
}
