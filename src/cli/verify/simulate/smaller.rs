//! Reports a failed seed: its problems, and the smallest run found that has the same kind of problem.
//!
//! The shrinking algorithm is in `quorate-simulate`.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use quorate_simulate::{Budget, Plan, Running, Spent};

use super::{HANGS_AFTER, Played, SimulateArgs};
use crate::cli::output::Output;

/// Maximum number of runs spent on shrinking one seed.
const RUNS_MAX: u64 = 4_000;
const TICK: Duration = Duration::from_millis(200);

/// Prints the problems of a failed seed, then shrinks it.
pub(super) fn tell(args: &SimulateArgs, played: &Played, output: &Output) {
    let plan = Plan::of(played.seed, &args.options());
    let problems = &played.outcome.problems;
    output.remark(&format!("seed {} failed:", played.seed));
    for problem in problems {
        output.remark(&format!("  {problem}"));
    }
    output.remark(&format!("replay: {}", args.command(&plan)));
    let hangs = played.outcome.spent == Spent::default();
    if args.no_shrink || hangs {
        return;
    }
    let small = smallest(args, &plan, problems, output);
    output.remark(&format!(
        "smaller: {} --trace=telling",
        args.command(&small)
    ));
    let running = Running::new(true);
    let outcome = quorate_simulate::run(&small, &running);
    for line in running.telling(&outcome.found) {
        output.remark(&format!("  {line}"));
    }
}

fn smallest(args: &SimulateArgs, plan: &Plan, problems: &[String], output: &Output) -> Plan {
    let begun = Instant::now();
    let deadline = begun + args.shrink_time;
    let bar = if output.is_json() {
        ProgressBar::hidden()
    } else {
        ProgressBar::new_spinner()
    };
    bar.enable_steady_tick(TICK);
    bar.set_message("shrinking");
    let budget = Budget { runs_max: RUNS_MAX };
    let play = |plan: &Plan| play(plan, deadline);
    let better = |plan: &Plan, runs: u64| {
        bar.set_message(format!("shrinking: {} after {runs} runs", size(plan)));
    };
    let shrunk = quorate_simulate::shrink(plan, problems, budget, play, better);
    bar.finish_and_clear();
    output.remark(&format!(
        "shrunk in {} runs and {:.0} s: {} -> {}",
        shrunk.runs,
        begun.elapsed().as_secs_f64(),
        size(plan),
        size(&shrunk.plan)
    ));
    shrunk.plan
}

fn size(plan: &Plan) -> String {
    format!(
        "{} faults, {} nodes, {} clients, {} ms",
        plan.faults.len(),
        plan.nodes,
        plan.clients,
        plan.time.as_millis()
    )
}

/// Runs a plan on a thread, which is abandoned if it hangs. Returns its problems, or `None` on timeout.
fn play(plan: &Plan, deadline: Instant) -> Option<Vec<String>> {
    let left = deadline.saturating_duration_since(Instant::now());
    if left.is_zero() {
        return None;
    }
    let (sender, played) = mpsc::channel();
    let plan = plan.clone();
    std::thread::spawn(move || {
        let outcome = quorate_simulate::run(&plan, &Running::new(false));
        // The receiver may have timed out.
        let _ = sender.send(outcome.problems);
    });
    played.recv_timeout(left.min(HANGS_AFTER)).ok()
}
