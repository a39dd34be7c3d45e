//! `quorate jepsen run --matrix`: executes runs sequentially or in parallel, and prints a row for each.

use std::path::Path;
use std::time::Duration;

use futures::{StreamExt, stream};
use quorate_lab::{Cell, LabError, Matrix, Outcome, Plan, PlanOptions, Results, matrix};
use quorate_types::chain;
use serde_json::json;
use tokio::sync::watch;

use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::input;
use crate::cli::output::Output;
use crate::cli::output::table::table;
use crate::cli::signal::StopSignals;

use super::run::told;

/// Maximum size of a matrix file.
const MATRIX_MAX_BYTES: u64 = 1 << 20;
const HEADS: [&str; 10] = [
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
    matrix::parse(text).map_err(told)
}

/// Options for running a matrix.
pub(super) struct How {
    /// Workload duration, overriding that of the matrix.
    pub(super) time: Option<Duration>,
    /// Number of parallel runs.
    pub(super) jobs: usize,
    /// Options shared by all runs.
    pub(super) base: PlanOptions,
}

impl How {
    fn options(&self, matrix: &Matrix, place: usize) -> PlanOptions {
        let cell = &matrix.cells[place];
        PlanOptions {
            workload: cell.workload,
            nemeses: cell.nemeses.clone(),
            level: cell.level.clone(),
            mode: cell.mode,
            time: self.time.or(matrix.time).unwrap_or(self.base.time),
            seed: self.base.seed + place as u64,
            dir: self.base.dir.join(format!(
                "{:03}-{}-{}",
                place + 1,
                cell.workload.name(),
                cell.trouble()
            )),
            ..self.base.clone()
        }
    }
}

/// Runs all cells and prints their rows in order. An inconclusive cell is retried once with another seed.
pub(super) async fn run(
    matrix: Matrix,
    how: How,
    signals: &mut StopSignals,
    mut output: Output,
) -> Result<(), CliError> {
    let (stop, stopped) = watch::channel(false);
    let count = matrix.cells.len();
    let ran = stream::iter(0..count).map(|place| {
        let (options, stopped) = (how.options(&matrix, place), stopped.clone());
        async move { (place, one_or_two(options, count as u64, stopped).await) }
    });
    let mut ran = std::pin::pin!(ran.buffered(how.jobs));
    let mut rows = Vec::new();
    let mut not_held = Vec::new();
    let mut worst = Outcome::Held;
    loop {
        let next = tokio::select! {
            biased;
            next = ran.next() => next,
            () = signals.next() => {
                stop.send_replace(true);
                continue;
            }
        };
        let Some((place, Some(ran))) = next else {
            break;
        };
        let outcome = ran.as_ref().map_or(Outcome::Open, Results::outcome);
        let row = row(place + 1, &matrix.cells[place], &ran);
        if outcome != Outcome::Held {
            not_held.push(in_full(place + 1, &ran));
        }
        if output.is_json() {
            let mut json = match &ran {
                Ok(results) => results.to_json(),
                Err(error) => json!({"outcome": outcome.name(), "error": chain(error)}),
            };
            json["run"] = json!(place + 1);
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
        output.line(table(&HEADS, rows))?;
        // Print the details last, because the end of a long output is the most visible part.
        for run in not_held {
            output.line(format!("\n{run}"))?;
        }
    }
    output.flush()?;
    end(worst)
}

/// The full results and output directory of a failed or inconclusive run.
fn in_full(number: usize, ran: &Result<Results, LabError>) -> String {
    match ran {
        Ok(results) => {
            let dir = results.dir().display();
            format!("run {number}, in {dir}: {}", results.to_text().trim_end())
        }
        Err(error) => format!("run {number}: {}", chain(error)),
    }
}

/// Runs a cell, retrying with its seed plus `seeds` if inconclusive. Returns `None` if already stopped.
async fn one_or_two(
    mut options: PlanOptions,
    seeds: u64,
    stopped: watch::Receiver<bool>,
) -> Option<Result<Results, LabError>> {
    if *stopped.borrow() {
        return None;
    }
    let ran = one(options.clone(), stopped.clone()).await;
    if !ran.as_ref().is_ok_and(is_worth_another_try) {
        return Some(ran);
    }
    options.seed += seeds;
    Some(one(options, stopped).await)
}

/// Maps an outcome to an exit code.
pub(super) fn end(outcome: Outcome) -> Result<(), CliError> {
    match outcome {
        Outcome::Held => Ok(()),
        Outcome::Broken => Err(CliError::Reported(Exit::Failed)),
        Outcome::Open => Err(CliError::Reported(Exit::Usage)),
    }
}

/// Executes one run. A lab error is shown in its row and does not stop later runs.
async fn one(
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

fn row(number: usize, cell: &Cell, ran: &Result<Results, LabError>) -> Vec<String> {
    let or_usual = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    let mut row = vec![
        number.to_string(),
        cell.workload.name().to_owned(),
        cell.trouble(),
        or_usual(cell.level.as_ref().map(ToString::to_string)),
        or_usual(cell.mode.as_ref().map(ToString::to_string)),
    ];
    match ran {
        Ok(results) => {
            let (calls, answered) = results.calls();
            let said: Vec<String> = results
                .findings()
                .into_iter()
                .chain(results.doubts())
                .collect();
            let seed = results.plan().options().seed;
            row.extend([
                results.outcome().name().to_owned(),
                calls.to_string(),
                format!("{answered:.0}%"),
                results.faults_proven().to_string(),
                format!("seed {seed} {}", said.join("; "))
                    .trim_end()
                    .to_owned(),
            ]);
        }
        Err(error) => {
            let none = || "-".to_owned();
            row.extend([
                Outcome::Open.name().to_owned(),
                none(),
                none(),
                none(),
                chain(error),
            ]);
        }
    }
    row
}
