//! `quorate jepsen run --matrix`: executes runs sequentially or in parallel, and prints a row for each.

use std::path::Path;
use std::time::Duration;

use futures::{StreamExt, stream};
use quorate_lab::{
    Cell, LabError, Matrix, Outcome, Plan, PlanOptions, Results, WorkloadKind, matrix,
};
use quorate_types::chain;
use serde_json::json;
use tokio::sync::watch;

use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::input;
use crate::cli::output::Output;
use crate::cli::output::table::table;

use super::interrupts::Interrupts;
use super::run::lab_error;

/// Maximum size of a matrix file.
const MATRIX_MAX_BYTES: u64 = 1 << 20;
/// A retry doubles the run's time, up to this limit.
const EXTENDED_TIME_MAX: Duration = Duration::from_secs(60);
const HEADERS: [&str; 10] = [
    "run", "workload", "nemesis", "level", "mode", "outcome", "calls", "answered", "faults", "said",
];

/// Loads a built-in matrix by name, or a matrix file.
pub(super) fn read(name: &str) -> Result<Matrix, CliError> {
    let file;
    let text = match name {
        "quick" => matrix::QUICK,
        "nightly" => matrix::NIGHTLY,
        path => {
            let bytes = input::read_file(Path::new(path), MATRIX_MAX_BYTES)?;
            file = String::from_utf8_lossy(&bytes).into_owned();
            &file
        }
    };
    matrix::parse(text).map_err(lab_error)
}

/// Options for running a matrix.
pub(super) struct MatrixOptions {
    /// Workload duration, overriding that of the matrix.
    pub(super) time: Option<Duration>,
    /// Number of parallel runs.
    pub(super) jobs: usize,
    /// Options shared by all runs.
    pub(super) base: PlanOptions,
}

impl MatrixOptions {
    fn options(&self, matrix: &Matrix, index: usize) -> PlanOptions {
        let cell = &matrix.cells[index];
        PlanOptions {
            workload: cell.workload,
            nemeses: cell.nemeses.clone(),
            level: cell.level.clone(),
            mode: cell.mode,
            time: self.time.or(matrix.time).unwrap_or(self.base.time),
            seed: self.base.seed + index as u64,
            dir: self.base.dir.join(format!(
                "{:03}-{}-{}",
                index + 1,
                cell.workload.name(),
                cell.nemesis_names()
            )),
            ..self.base.clone()
        }
    }
}

/// Runs all cells and prints their rows in order. An inconclusive cell is retried with another seed.
pub(super) async fn run(
    matrix: Matrix,
    matrix_options: MatrixOptions,
    signals: &mut Interrupts,
    mut output: Output,
) -> Result<(), CliError> {
    let (stop, stopped) = watch::channel(false);
    let count = matrix.cells.len();
    let result = stream::iter(0..count).map(|index| {
        let (options, stopped) = (matrix_options.options(&matrix, index), stopped.clone());
        async move { (index, run_with_retry(options, count as u64, stopped).await) }
    });
    let mut result = std::pin::pin!(result.buffered(matrix_options.jobs));
    let mut rows = Vec::new();
    let mut not_held = Vec::new();
    let mut worst = Outcome::Held;
    loop {
        let next = tokio::select! {
            biased;
            next = result.next() => next,
            () = signals.next() => {
                stop.send_replace(true);
                continue;
            }
        };
        let Some((index, Some(result))) = next else {
            break;
        };
        let outcome = result.as_ref().map_or(Outcome::Open, Results::outcome);
        let row = row(index + 1, &matrix.cells[index], &result);
        if outcome != Outcome::Held {
            not_held.push(run_details(index + 1, &result));
        }
        if output.is_json() {
            let mut json = match &result {
                Ok(results) => results.to_json(),
                Err(error) => json!({"outcome": outcome.name(), "error": chain(error)}),
            };
            json["run"] = json!(index + 1);
            output.json(&json)?;
        } else {
            output.line(row.join("  "))?;
        }
        output.flush()?;
        rows.push(row);
        worst = match (worst, outcome) {
            (Outcome::Broken, _) | (_, Outcome::Broken) => Outcome::Broken,
            (Outcome::Open, _) | (_, Outcome::Open) => Outcome::Open,
            (Outcome::Held, Outcome::Held) => Outcome::Held,
        };
    }
    if !output.is_json() {
        output.line("")?;
        output.line(table(&HEADERS, rows))?;
        // Print the details last, because the end of a long output is the most visible part.
        for run in not_held {
            output.line(format!("\n{run}"))?;
        }
    }
    output.flush()?;
    exit_for(worst)
}

/// The full results and output directory of a failed or inconclusive run.
fn run_details(number: usize, result: &Result<Results, LabError>) -> String {
    match result {
        Ok(results) => {
            let dir = results.dir().display();
            format!("run {number}, in {dir}: {}", results.to_text().trim_end())
        }
        Err(error) => format!("run {number}: {}", chain(error)),
    }
}

/// Runs a cell, retrying with its seed plus `seed_offset` if inconclusive. Returns `None` if already stopped.
async fn run_with_retry(
    mut options: PlanOptions,
    seed_offset: u64,
    stopped: watch::Receiver<bool>,
) -> Option<Result<Results, LabError>> {
    if *stopped.borrow() {
        return None;
    }
    let mut is_retry = false;
    loop {
        let result = run_once(options.clone(), stopped.clone()).await;
        match retry_time(options.workload, options.time, is_retry) {
            Some(time) if result.as_ref().is_ok_and(is_worth_another_try) => options.time = time,
            _ => return Some(result),
        }
        options.seed += seed_offset;
        is_retry = true;
    }
}

/// The duration of the run that follows an inconclusive one of this `time`, if any. On a busy machine, a short run
/// may need more time to collect its evidence. A negative control needs a race, so it is retried up to the limit.
fn retry_time(workload: WorkloadKind, time: Duration, is_retry: bool) -> Option<Duration> {
    let extended = time.max((time * 2).min(EXTENDED_TIME_MAX));
    (!is_retry || (workload.is_control() && extended > time)).then_some(extended)
}

/// Maps an outcome to an exit code.
pub(in crate::cli) fn exit_for(outcome: Outcome) -> Result<(), CliError> {
    match outcome {
        Outcome::Held => Ok(()),
        Outcome::Broken => Err(CliError::Reported(Exit::Failed)),
        Outcome::Open => Err(CliError::Reported(Exit::Usage)),
    }
}

/// Executes one run. A lab error is shown in its row and does not stop later runs.
async fn run_once(
    options: PlanOptions,
    mut stopped: watch::Receiver<bool>,
) -> Result<Results, LabError> {
    let plan = Plan::new(options).await?;
    let stop = async move {
        // The sender outlives all runs.
        let _ = stopped.wait_for(|stopped| *stopped).await;
    };
    quorate_lab::run(plan, stop).await
}

fn is_worth_another_try(results: &Results) -> bool {
    results.outcome() == Outcome::Open && !results.was_interrupted()
}

fn row(number: usize, cell: &Cell, result: &Result<Results, LabError>) -> Vec<String> {
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    let mut row = vec![
        number.to_string(),
        cell.workload.name().to_owned(),
        cell.nemesis_names(),
        or_dash(cell.level.as_ref().map(ToString::to_string)),
        or_dash(cell.mode.as_ref().map(ToString::to_string)),
    ];
    match result {
        Ok(results) => {
            let (calls, served_percent) = results.calls();
            let notes: Vec<String> =
                results.findings().into_iter().chain(results.inconclusive_reasons()).collect();
            let seed = results.plan().options().seed;
            row.extend([
                results.outcome().label().to_owned(),
                calls.to_string(),
                format!("{served_percent:.0}%"),
                results.faults_proven().to_string(),
                format!("seed {seed} {}", notes.join("; ")).trim_end().to_owned(),
            ]);
        }
        Err(error) => {
            let none = || "-".to_owned();
            row.extend([Outcome::Open.label().to_owned(), none(), none(), none(), chain(error)]);
        }
    }
    row
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_negative_control_is_retried_up_to_the_time_limit() {
        for (workload, expected) in [
            (WorkloadKind::Lock, &[8, 16][..]),
            (WorkloadKind::LockControl, &[8, 16, 32, 60]),
            (WorkloadKind::LockControl, &[90, 90]),
        ] {
            let mut times = vec![Duration::from_secs(expected[0])];
            while let Some(time) = retry_time(workload, times[times.len() - 1], times.len() > 1) {
                times.push(time);
            }
            assert_eq!(Vec::from_iter(times.iter().map(Duration::as_secs)), expected);
        }
    }
}
