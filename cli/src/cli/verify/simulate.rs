//! `quorate simulate`: runs seeds, shows progress and reports failures.
//!
//! The simulation itself is in `quorate-simulate`. Submodules define the arguments, count failures and shrink failing runs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use parking_lot::Mutex;
use quorate_cluster::environment::{Randomness, SystemRandomness};
use quorate_simulate::{
    Exemption, ExemptionCounts, FailureClass, Outcome, Plan, RunHandle, RunStats, Violation,
};
use serde_json::json;

use crate::cli::cluster::server::log_filter;
use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::output::Output;

mod arguments;
mod rates;
mod shrink;

pub(in crate::cli) use arguments::SimulateArgs;
use arguments::TraceFilter;
use rates::Rates;

/// A seed that sends no message for this long in real time is considered hung.
const HANG_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The interval between progress lines of a timed sweep, where there is no progress bar.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);
/// A timed sweep starts below this seed, which keeps commands short and JSON numbers exact.
const RANDOM_SEED_MAX: u64 = 1_000_000_000_000;
/// Number of trailing trace lines to show.
const LINES_SHOWN_MAX: usize = 60;

/// The result of a seed that finished or hung.
struct SeedResult {
    seed: u64,
    outcome: Outcome,
}

/// State shared by the worker threads.
struct Shared {
    next: AtomicU64,
    end: u64,
    /// No seed starts after this time.
    deadline: Option<Instant>,
    args: SimulateArgs,
    run: fn(&Plan, &RunHandle) -> Outcome,
    hang_timeout: Duration,
    running: Mutex<BTreeMap<u64, RunningSeed>>,
}

/// A seed that is running, and its last observed progress.
struct RunningSeed {
    handle: RunHandle,
    messages: u64,
    progressed_at: Instant,
}

impl RunningSeed {
    /// How long it has sent no message, as far as the calls of this function have seen.
    fn stalled_for(&mut self) -> Duration {
        let messages = self.handle.trace.messages();
        if std::mem::replace(&mut self.messages, messages) != messages {
            self.progressed_at = Instant::now();
        }
        self.progressed_at.elapsed()
    }
}

/// Sends the result of each seed, and then `None`.
fn run_worker(shared: &Shared, results: &mpsc::Sender<Option<SeedResult>>) {
    loop {
        let is_late = shared.deadline.is_some_and(|it| Instant::now() >= it);
        let seed = if is_late { shared.end } else { shared.next.fetch_add(1, Ordering::Relaxed) };
        if seed >= shared.end {
            // The receiver waits for this from every worker.
            let _ = results.send(None);
            return;
        }
        let plan = shared.args.plan(seed);
        let run = || {
            let handle = RunHandle::new(false);
            let running =
                RunningSeed { handle: handle.clone(), messages: 0, progressed_at: Instant::now() };
            shared.running.lock().insert(seed, running);
            (shared.run)(&plan, &handle)
        };
        let mut outcome = run();
        if shared.args.twice && shared.running.lock().contains_key(&seed) {
            let again = run();
            if again.hash != outcome.hash {
                let problem = "a second run of the same seed diverged";
                outcome.add(Violation::safety(problem.to_owned()));
            }
        }
        // A seed that was reported as hung is no longer awaited.
        let abandoned = shared.running.lock().remove(&seed).is_none();
        if abandoned || results.send(Some(SeedResult { seed, outcome })).is_err() {
            return;
        }
    }
}

/// Returns a seed that has timed out, with its trace so far. Its thread is abandoned.
fn take_hung_seed(shared: &Shared) -> Option<SeedResult> {
    let mut running = shared.running.lock();
    let is_hung = |it: &mut RunningSeed| it.stalled_for() > shared.hang_timeout;
    let seed = running.iter_mut().find_map(|(seed, it)| is_hung(it).then_some(*seed))?;
    let run = running.remove(&seed)?.handle;
    let mut outcome = Outcome { hash: run.trace.hash(), ..Outcome::default() };
    outcome.add(Violation::progress(format!("hung: no progress for {:?}", shared.hang_timeout)));
    outcome.problems.extend(run.lines().into_iter().rev().take(LINES_SHOWN_MAX));
    Some(SeedResult { seed, outcome })
}

#[derive(Default)]
struct Totals {
    seeds: u64,
    spent: RunStats,
    hash: u64,
    failed: Vec<SeedResult>,
    /// The seeds without a violation that lack the evidence to pass, each with its first reason.
    inconclusive: BTreeMap<u64, String>,
    rates: Rates,
    exemptions: ExemptionCounts,
    /// The seeds that reached each known failure.
    known: BTreeMap<&'static str, BTreeSet<u64>>,
}

impl Totals {
    fn add(&mut self, result: SeedResult) {
        let spent = result.outcome.stats;
        self.seeds += 1;
        self.rates.add(result.seed, &result.outcome);
        self.spent.simulated += spent.simulated;
        self.spent.faults += spent.faults;
        self.spent.moves += spent.moves;
        self.spent.splits += spent.splits;
        self.spent.merges += spent.merges;
        self.spent.messages += spent.messages;
        self.spent.calls += spent.calls;
        self.spent.situations.merge(&spent.situations);
        // Independent of the order in which seeds finish.
        let seed_hash = result.outcome.hash.wrapping_mul(result.seed | 1);
        self.hash = self.hash.wrapping_add(seed_hash);
        for (exemption, count) in &result.outcome.exemptions {
            *self.exemptions.entry(*exemption).or_default() += count;
        }
        for known in &result.outcome.known {
            self.known.entry(known.name).or_default().insert(result.seed);
        }
        if !result.outcome.problems.is_empty() {
            self.failed.push(result);
        } else if let Some(reason) = result.outcome.inconclusive.first() {
            self.inconclusive.insert(result.seed, reason.clone());
        }
    }

    fn passed(&self) -> u64 {
        self.seeds - (self.failed.len() + self.inconclusive.len()) as u64
    }

    fn failures_per_thousand(&self) -> f64 {
        self.failed.len() as f64 * 1_000.0 / self.seeds.max(1) as f64
    }

    fn counts(&self) -> String {
        let (failed, inconclusive) = (self.failed.len(), self.inconclusive.len());
        format!("{} passed, {failed} failed, {inconclusive} inconclusive", self.passed())
    }

    /// Whether enough seeds had evidence. Half of a short sweep may lack it, but only five seeds plus 3 % of a long one.
    fn is_conclusive(&self) -> bool {
        self.inconclusive.len() as u64 <= (self.seeds / 2).min(5 + self.seeds * 3 / 100)
    }
}

pub(in crate::cli) async fn run(args: &SimulateArgs, mut output: Output) -> Result<(), CliError> {
    output.outlive_reader();
    if args.trace.is_some() && args.seeds().end - args.seeds().start > 1 {
        return Err(CliError::usage(
            "--trace requires a single seed".to_owned(),
            "for example --seeds 17 --trace",
        ));
    }
    if let Some((setting, scenario)) = args.ignored_setting() {
        return Err(CliError::usage(
            format!("the scenario {scenario} does not use the setting {setting}"),
            "remove the setting, or choose another --scenario",
        ));
    }
    if let Some((number, count)) = args.missing_fault() {
        let seed = args.seeds().start;
        return Err(CliError::usage(
            format!(
                "there is no fault {number}: seed {seed} has {count} in this scenario, numbered from 0"
            ),
            format!("`quorate simulate --seeds {seed} --trace` shows them with their numbers"),
        ));
    }
    if cfg!(not(tokio_unstable)) {
        output.notice("seeds may not replay exactly: build with RUSTFLAGS='--cfg tokio_unstable'");
    }
    // The simulation runs on its own threads, and no other task needs this one.
    tokio::task::block_in_place(|| simulate(args, output))
}

fn simulate(args: &SimulateArgs, mut output: Output) -> Result<(), CliError> {
    if let Some(which) = args.trace {
        return trace(args, which, output);
    }
    let started = Instant::now();
    let is_random = args.sweep_time.is_some() && args.seeds.is_none();
    let first =
        if is_random { SystemRandomness.next() % RANDOM_SEED_MAX } else { args.seeds().start };
    let totals = run_seeds(args, first, &output);
    let elapsed = started.elapsed();
    let speed = totals.spent.simulated.as_secs_f64() / elapsed.as_secs_f64().max(1e-3);
    let mut classes = BTreeSet::new();
    for result in &totals.failed {
        // A timed sweep can find the same failure hundreds of times.
        let is_new = classes.insert(FailureClass::classify(&result.outcome.problems[0]));
        let shrinks = !args.no_shrink && (is_new || args.sweep_time.is_none());
        shrink::report_failure(args, result, shrinks, &output);
    }
    for (seed, reason) in &totals.inconclusive {
        output.notice(&format!("seed {seed} is inconclusive: {reason}"));
    }
    for (seed, violation) in totals.rates.tolerated() {
        output.notice(&format!("seed {seed} has a tolerated failure of {violation}"));
    }
    for (name, seeds) in &totals.known {
        let (count, first) = (seeds.len(), seeds.first().unwrap_or(&0));
        output.notice(&format!("known failure {name}: {count} seeds, first {first}"));
    }
    let failed: Vec<u64> = totals.failed.iter().map(|result| result.seed).collect();
    if output.is_json() {
        output.json(&json!({
            "seeds": totals.seeds,
            "first_seed": first,
            "passed": totals.passed(),
            "failed": failed,
            "failures_per_thousand": totals.failures_per_thousand(),
            "rates": totals.rates.to_json(),
            "inconclusive": totals.inconclusive.keys().collect::<Vec<_>>(),
            "known_failures": totals.known,
            "situations": totals.spent.situations.counts().collect::<BTreeMap<_, _>>(),
            "probes": totals.spent.situations.probes().collect::<BTreeMap<_, _>>(),
            "hash": format!("{:016x}", totals.hash),
            "simulated_seconds": totals.spent.simulated.as_secs_f64(),
            "seconds": elapsed.as_secs_f64(),
            "faults": totals.spent.faults,
            "moves": totals.spent.moves,
            "splits": totals.spent.splits,
            "merges": totals.spent.merges,
            "messages": totals.spent.messages,
            "calls": totals.spent.calls,
        }))?;
    } else {
        let RunStats { simulated, faults, moves, splits, merges, messages, calls, situations } =
            totals.spent;
        if args.situations {
            for (name, count) in situations.counts() {
                output.line(format!("{count:>10}  {name}"))?;
            }
            for (exemption, reason) in Exemption::ALL {
                let count = totals.exemptions.get(&exemption).unwrap_or(&0);
                output.line(format!("{count:>10}  exemption {exemption:?}: {reason}"))?;
            }
            output.line(format!("\n{:>10}  probe", "seeds"))?;
            for (name, seeds) in situations.probes() {
                output.line(format!("{seeds:>10}  {name}"))?;
            }
            let reached = situations.probes().filter(|(_, seeds)| *seeds > 0).count();
            output.line(format!("{reached} of {} probes reached", situations.probes().count()))?;
        }
        let reached = situations.counts().filter(|(_, count)| *count > 0).count();
        output.line(format!(
            "{} seeds in {:.1} s: {} failed; {:.0} s simulated, {speed:.1} per second; \
             {faults} faults, {moves} moves, {splits} splits, {merges} merges, {messages} messages, \
             {calls} calls; {} inconclusive; {reached} of {} situations reached; hash {:016x}",
            totals.seeds,
            elapsed.as_secs_f64(),
            failed.len(),
            simulated.as_secs_f64(), totals.inconclusive.len(), situations.counts().count(), totals.hash
        ))?;
        if args.sweep_time.is_some() {
            let (end, rate) = (first + totals.seeds, totals.failures_per_thousand());
            let counts = totals.counts();
            output
                .line(format!("seeds {first}..{end}: {counts}; {rate:.1} failures per thousand"))?;
        }
        output.line(totals.rates.to_string())?;
    }
    output.flush()?;
    if failed.is_empty() && totals.is_conclusive() {
        Ok(())
    } else {
        Err(CliError::Reported(Exit::Failed))
    }
}

fn run_seeds(args: &SimulateArgs, first: u64, output: &Output) -> Totals {
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let jobs = args.jobs.unwrap_or(cpus).max(1);
    let started = Instant::now();
    let shared = Arc::new(Shared {
        next: AtomicU64::new(first),
        end: args.sweep_time.map_or(args.seeds().end, |_| u64::MAX),
        deadline: args.sweep_time.map(|time| started + time),
        args: args.clone(),
        run: quorate_simulate::run,
        hang_timeout: HANG_TIMEOUT,
        running: Mutex::default(),
    });
    if args.sweep_time.is_some() {
        output.notice(&format!("starting at seed {first}"));
    }
    let (bar, mut reported) = (bar(args, output), started);
    let totals = collect_results(&shared, jobs, |failure, totals| {
        if let Some((seed, problem)) = failure {
            bar.suspend(|| {
                output.notice(&format!("seed {seed}: {problem}"));
                if args.sweep_time.is_some() {
                    output.notice(&format!("replay: {}", args.command(&args.plan(seed))));
                }
            });
        }
        let (seconds, counts) = (started.elapsed().as_secs(), totals.counts());
        if args.sweep_time.is_some() && bar.is_hidden() && reported.elapsed() >= PROGRESS_INTERVAL {
            output.notice(&format!("after {seconds} s: {counts}"));
            reported = Instant::now();
        }
        bar.set_position(args.sweep_time.map_or(totals.seeds, |_| seconds));
        let RunStats { simulated, faults, .. } = totals.spent;
        bar.set_message(format!("{counts}, {} s simulated, {faults} faults", simulated.as_secs()));
    });
    bar.finish_and_clear();
    totals
}

/// Runs all seeds on `jobs` threads. After each, the callback receives the seed and its first problem if it failed,
/// and the totals.
fn collect_results(
    shared: &Arc<Shared>,
    jobs: usize,
    mut on_result: impl FnMut(Option<(u64, String)>, &Totals),
) -> Totals {
    let (sender, results) = mpsc::channel();
    let start_thread = || {
        let (shared, sender) = (shared.clone(), sender.clone());
        std::thread::spawn(move || run_worker(&shared, &sender));
    };
    (0..jobs).for_each(|_| start_thread());
    let (mut totals, mut workers) = (Totals::default(), jobs);
    while workers > 0 {
        let received = results.recv_timeout(POLL_INTERVAL).ok();
        workers -= usize::from(matches!(received, Some(None)));
        // The hung thread will not run any more seeds, so replace it.
        let hung = take_hung_seed(shared).inspect(|_| start_thread());
        for one in received.flatten().into_iter().chain(hung) {
            let failure = one.outcome.problems.first().map(|problem| (one.seed, problem.clone()));
            totals.add(one);
            on_result(failure, &totals);
        }
    }
    totals.failed.sort_by_key(|results| results.seed);
    totals
}

fn bar(args: &SimulateArgs, output: &Output) -> ProgressBar {
    if output.is_json() {
        return ProgressBar::hidden();
    }
    let (length, template) = match args.sweep_time {
        Some(time) => (time.as_secs(), "{bar:30} {pos}/{len} s; {msg}"),
        None => {
            let seeds = args.seeds();
            (seeds.end - seeds.start, "{bar:30} {pos}/{len} seeds, {eta} left; {msg}")
        }
    };
    let style = ProgressStyle::with_template(template);
    ProgressBar::new(length).with_style(style.expect("the template is valid"))
}

fn trace(args: &SimulateArgs, which: TraceFilter, mut output: Output) -> Result<(), CliError> {
    let running = RunHandle::new(true);
    let trace = running.trace.clone();
    tracing_subscriber::fmt()
        .with_env_filter(log_filter("off")?)
        .without_time()
        .with_ansi(false)
        .with_writer(move || trace.clone())
        .init();
    let plan = args.plan(args.seeds().start);
    let outcome = quorate_simulate::run(&plan, &running);
    let passed = outcome.problems.is_empty();
    let lines = match which {
        TraceFilter::Telling => running.summary(&outcome.violations),
        TraceFilter::All => {
            let problems = outcome.violations.iter().map(|it| format!("WRONG: {it}"));
            running.lines().into_iter().chain(problems).collect()
        }
    };
    for line in lines {
        output.line(line)?;
    }
    output.flush()?;
    if passed { Ok(()) } else { Err(CliError::Reported(Exit::Failed)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn passing_outcome(hash: u64) -> Outcome {
        Outcome { hash, ..Outcome::default() }
    }

    #[test]
    fn a_sweep_of_mostly_inconclusive_seeds_does_not_pass() {
        let mut totals = Totals::default();
        for (seed, has_evidence) in [(0, false), (1, true)] {
            let mut outcome = passing_outcome(seed);
            outcome.inconclusive.extend((!has_evidence).then(String::new));
            totals.add(SeedResult { seed, outcome });
            assert_eq!(totals.is_conclusive(), has_evidence);
        }
    }

    #[test]
    fn a_timed_sweep_runs_consecutive_seeds_until_its_deadline() {
        let shared = Arc::new(Shared {
            next: AtomicU64::new(0),
            end: u64::MAX,
            deadline: Some(Instant::now() + Duration::from_millis(300)),
            args: arguments::tests::parse_command("quorate simulate --for 300ms"),
            run: |plan, _| Outcome { problems: vec![String::new()], ..passing_outcome(plan.seed) },
            hang_timeout: HANG_TIMEOUT,
            running: Mutex::default(),
        });
        let totals = collect_results(&shared, 2, |_, _| ());
        assert!(totals.failed.iter().map(|it| it.seed).eq(0..totals.seeds));
    }

    #[test]
    fn a_long_sweep_may_have_only_a_few_percent_of_inconclusive_seeds() {
        for (count, passes) in [(20, true), (50, false)] {
            let inconclusive = (0..count).map(|seed| (seed, String::new())).collect();
            let totals = Totals { seeds: 1_000, inconclusive, ..Totals::default() };
            assert_eq!(totals.is_conclusive(), passes);
        }
    }

    #[test]
    fn hung_seed_is_reported_and_others_still_run() {
        let shared = Arc::new(Shared {
            next: AtomicU64::new(0),
            end: 5,
            deadline: None,
            args: arguments::tests::parse_command("quorate simulate"),
            run: |plan, _| {
                if plan.seed == 1 {
                    loop {
                        std::thread::park();
                    }
                }
                passing_outcome(plan.seed)
            },
            hang_timeout: Duration::from_millis(300),
            running: Mutex::default(),
        });
        let totals = collect_results(&shared, 1, |_, _| ());
        assert_eq!(totals.seeds, 5);
        let failed: Vec<u64> = totals.failed.iter().map(|result| result.seed).collect();
        assert_eq!(failed, [1]);
        assert!(totals.failed[0].outcome.problems[0].starts_with("hung: "));
    }
}
