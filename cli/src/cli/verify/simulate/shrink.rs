//! Reports a failed seed: its problems, and the smallest run found that has the same kind of problem.
//!
//! The shrinking algorithm is in `quorate-simulate`.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use quorate_simulate::{Budget, Plan, RunHandle, RunStats};

use super::{HANG_TIMEOUT, SeedResult, SimulateArgs};
use crate::cli::output::Output;

/// Maximum number of runs spent on shrinking one seed.
const RUNS_MAX: u64 = 4_000;
const TICK: Duration = Duration::from_millis(200);

/// Prints the problems of a failed seed, then shrinks it if `shrinks` is set.
pub(super) fn report_failure(
    args: &SimulateArgs,
    played: &SeedResult,
    shrinks: bool,
    output: &Output,
) {
    let plan = args.plan(played.seed);
    let problems = &played.outcome.problems;
    let mut kinds = Vec::from_iter(played.outcome.violations.iter().map(|it| it.kind.name()));
    kinds.dedup();
    output.notice(&format!("seed {} failed: {}", played.seed, kinds.join(", ")));
    for problem in problems {
        output.notice(&format!("  {problem}"));
    }
    output.notice(&format!("replay: {}", args.command(&plan)));
    let hangs = played.outcome.stats == RunStats::default();
    if !shrinks || hangs {
        return;
    }
    let shrunk_plan = shrink_plan(args, &plan, problems, output);
    output.notice(&format!("smaller: {} --trace=telling", args.command(&shrunk_plan)));
    let running = RunHandle::new(true);
    let outcome = quorate_simulate::run(&shrunk_plan, &running);
    for line in running.summary(&outcome.violations) {
        output.notice(&format!("  {line}"));
    }
}

fn shrink_plan(args: &SimulateArgs, plan: &Plan, problems: &[String], output: &Output) -> Plan {
    let started = Instant::now();
    let deadline = started + args.shrink_time;
    let bar = if output.is_json() { ProgressBar::hidden() } else { ProgressBar::new_spinner() };
    bar.enable_steady_tick(TICK);
    bar.set_message("shrinking");
    let budget = Budget { runs_max: RUNS_MAX };
    let run_with_deadline = |plan: &Plan| run_with_deadline(plan, deadline);
    let on_progress = |plan: &Plan, runs: u64| {
        bar.set_message(format!("shrinking: {} after {runs} runs", describe_size(plan)));
    };
    let shrunk = quorate_simulate::shrink(plan, problems, budget, run_with_deadline, on_progress);
    bar.finish_and_clear();
    output.notice(&format!(
        "shrunk in {} runs and {:.0} s: {} -> {}",
        shrunk.runs,
        started.elapsed().as_secs_f64(),
        describe_size(plan),
        describe_size(&shrunk.plan)
    ));
    shrunk.plan
}

fn describe_size(plan: &Plan) -> String {
    format!(
        "{} faults, {} nodes, {} clients, {} ms",
        plan.faults.len(),
        plan.nodes,
        plan.clients,
        plan.time.as_millis()
    )
}

/// Runs a plan on a thread, which is abandoned if it hangs. Returns its problems, or `None` on timeout.
fn run_with_deadline(plan: &Plan, deadline: Instant) -> Option<Vec<String>> {
    let remaining = deadline.saturating_duration_since(Instant::now());
    if remaining.is_zero() {
        return None;
    }
    let (sender, receiver) = mpsc::channel();
    let plan = plan.clone();
    std::thread::spawn(move || {
        let outcome = quorate_simulate::run(&plan, &RunHandle::new(false));
        // The receiver may have timed out.
        let _ = sender.send(outcome.problems);
    });
    receiver.recv_timeout(remaining.min(HANG_TIMEOUT)).ok()
}
