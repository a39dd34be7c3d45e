//! `quorate jepsen check`: checks a recorded history against a model.

use std::fs::{self, File};
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use quorate_documents::TextReader;
use quorate_jepsen::history::operations;
use quorate_jepsen::picture::html;
use quorate_jepsen::{Budget, CheckError, Evidence, Model, Options, Report, Verdict, check};
use quorate_types::{chain, parse_duration};
use serde_json::json;

use super::watchdog::{self, Limits};
use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::output::Output;

#[derive(Args, Clone, Debug)]
#[command(after_help = "Example:
  quorate jepsen check --model cas-register history.edn
  quorate jepsen check --model list-append --consistency serializable history.jsonl
  quorate jepsen check --model cas-register --independent --output json history.json
  quorate jepsen check --model mutex --report report.html history.edn

Exit codes: 0 valid, 1 invalid, 2 unknown result or the file is not a history of the model.")]
pub(in crate::cli) struct CheckArgs {
    /// Model to check the history against: cas-register, append-kv, mutex, list-append, rw-register, set,
    /// set-full, counter, bank, long-fork, sessions, bounded, causal, mixed, watch, levels
    #[arg(long, value_name = "MODEL")]
    model: Model,
    /// Check each key separately; values must be [KEY VALUE], or events must have a `key`
    #[arg(long)]
    independent: bool,
    /// Consistency model for transactions [default: strict-serializable]; for sets, `linearizable` forbids
    /// stale reads
    #[arg(long, value_name = "CONSISTENCY")]
    consistency: Option<String>,
    /// Assume no other writers: reading a value that the history did not write is an error
    #[arg(long)]
    closed: bool,
    /// Allow negative account balances in the bank model
    #[arg(long)]
    negative_balances: bool,
    /// Number of keys per read in the long-fork model
    #[arg(long, value_name = "N", default_value_t = Options::default().group_size_keys)]
    group_size: usize,
    /// Time limit for the whole check, after which the result is unknown
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_deadline)]
    deadline: Duration,
    /// Memory limit for the whole check, above which the result is unknown
    #[arg(long, value_name = "MIB", default_value_t = 4096)]
    memory_mib: usize,
    /// Write an HTML report with diagrams of the anomalies
    #[arg(long, value_name = "FILE.html")]
    report: Option<PathBuf>,
    /// History file: EDN, JSON, JSON lines, or Jepsen output (console output, jepsen.log, history.txt)
    file: PathBuf,
}

fn parse_deadline(text: &str) -> Result<Duration, String> {
    parse_duration(text).map_err(|error| error.to_string())
}

pub(super) fn run(args: &CheckArgs, output: Output) -> Result<(), CliError> {
    let limits =
        Limits { time: args.deadline, memory_bytes: args.memory_mib.saturating_mul(1 << 20) };
    let owned_args = args.clone();
    let report = watchdog::run(limits, move |budget| check_file(&owned_args, budget))?;
    if let Some(path) = &args.report {
        let page = html(&report, args.model.name());
        fs::write(path, page).map_err(|error| CliError::file("write", path, error))?;
    }
    let printed = print_report(args, &report, output);
    match report.verdict {
        Verdict::Valid => printed,
        Verdict::Invalid => Err(CliError::Reported(Exit::Failed)),
        Verdict::Unknown => Err(CliError::Reported(Exit::Usage)),
    }
}

fn check_file(args: &CheckArgs, budget: &mut Budget<'_>) -> Result<Report, CliError> {
    let options = Options {
        independent: args.independent,
        consistency: args.consistency.clone(),
        closed: args.closed,
        negative_balances: args.negative_balances,
        group_size_keys: args.group_size,
    };
    let path = args.file.display();
    let unreadable =
        |problem: String| CliError::refused(Exit::Usage, format!("{path}: {problem}"), "");
    if args.file.is_dir() {
        let problem = "is a directory; specify the history.edn, history.txt or jepsen.log in it";
        return Err(unreadable(problem.to_owned()));
    }
    let file = File::open(&args.file).map_err(|error| unreadable(error.to_string()))?;
    let mut operations = operations(TextReader::new(file), &args.file);
    let mut evidence = Evidence::default();
    let counted = operations.by_ref().inspect(|operation| {
        if let Ok(operation) = operation {
            evidence.add(operation);
        }
    });
    let result = check(counted, args.model, &options, budget);
    let mut report = result.map_err(|error| match &error {
        CheckError::Option(problem) => CliError::usage(problem.clone(), ""),
        CheckError::Read(_) | CheckError::Misfit(_) | CheckError::TooLong => {
            unreadable(chain(&error))
        }
    })?;
    report.read = Some(operations.stats());
    Ok(match evidence.gap() {
        Some(gap) if report.verdict == Verdict::Valid => report.inconclusive(&gap),
        _ => report,
    })
}

fn print_report(args: &CheckArgs, report: &Report, mut output: Output) -> Result<(), CliError> {
    if output.is_json() {
        let mut json = report.to_json(args.model.name());
        json["file"] = json!(args.file.display().to_string());
        output.json(&json)?;
    } else {
        output.line(report.to_text(args.model.name()).trim_end())?;
    }
    output.flush()
}
