//! `quorate dev test`: arguments and output of an application's test under faults.

use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

use clap::{Args, value_parser};
use quorate_lab::application::{
    self, FaultKind, FindingKind, RUNS_MAX, Report, RunSummary, TestOptions,
};
use quorate_types::parse_duration;

use crate::cli::error::CliError;
use crate::cli::output::Output;
use crate::cli::output::table::table;
use crate::cli::verify::jepsen::{Interrupts, exit_for, lab_error};

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate dev test -- pytest
  quorate dev test -- go test -count=1 ./...
  quorate dev test --deny lost-update,unfenced-write -- node --test

The command runs once without faults, and then under each fault, until a run fails. Each run gets a
new, empty cluster. QUORATE_ENDPOINTS has its gRPC address, and QUORATE_HTTP its HTTP URL.

Exit codes: 0 passed, 1 the command failed or a denied finding occurred, 2 no request met a fault.")]
pub(super) struct TestArgs {
    /// Inject only these faults: lag, split-brain, slow-writes, stalled-holder, lost-responses, minority,
    /// partition, kill, pause
    #[arg(long, value_name = "FAULT[,…]", value_delimiter = ',')]
    fault: Vec<FaultKind>,
    /// Fail on these findings, even if the command succeeds: unfenced-write, lost-update, unmerged-siblings,
    /// missed-own-write, stale-read, unknown-outcome, refused
    #[arg(long, value_name = "KIND[,…]", value_delimiter = ',')]
    deny: Vec<FindingKind>,
    /// Number of runs under faults [default: each variant of each fault once]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=i64::from(RUNS_MAX)))]
    runs: Option<u32>,
    /// Random seed; the same seed gives the same requests the same faults
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Fail a run that takes longer than this
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_duration)]
    run_timeout: Duration,
    /// Port for gRPC, followed by the one for HTTP, for programs with a fixed address; 0 picks free ports
    #[arg(long, value_name = "PORT", default_value_t = 0, value_parser = value_parser!(u16).range(..65535))]
    port: u16,
    /// The program to run, and its arguments
    #[arg(value_name = "COMMAND", required = true, last = true)]
    command: Vec<OsString>,
}

pub(super) async fn run(args: TestArgs, dir: &Path, mut output: Output) -> Result<(), CliError> {
    let program = std::env::current_exe();
    let options = TestOptions {
        command: args.command,
        faults: args.fault,
        runs: args.runs,
        seed: args.seed,
        denied: args.deny,
        run_timeout: args.run_timeout,
        port: args.port,
        dir: dir.to_owned(),
        program: program
            .map_err(|error| CliError::file("find", Path::new("this program"), error))?,
    };
    let mut interrupts = Interrupts::listen()?;
    let on_run = |run: &RunSummary| output.notice(&run.to_string());
    let report = application::test(&options, on_run, interrupts.next()).await.map_err(lab_error)?;
    if output.is_json() {
        output.json(&report.to_json())?;
    } else {
        let groups = report.table();
        if !groups.is_empty() {
            output.line(format!("\n{}", table(&Report::HEADINGS, groups)))?;
        }
        output.line(format!("\n{}", report.summary()))?;
    }
    output.flush()?;
    exit_for(report.outcome())
}
