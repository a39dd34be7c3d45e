//! `quorate dev test`: arguments and output of an application's test under faults.

use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

use clap::{Args, value_parser};
use quorate_lab::application::{
    self, Exemption, FaultKind, FindingKind, RUNS_MAX, Report, TestOptions,
};
use quorate_types::parse_duration;
use tokio::sync::mpsc;

use crate::cli::error::CliError;
use crate::cli::output::Output;
use crate::cli::output::table::table;
use crate::cli::verify::jepsen::{Interrupts, exit_for, lab_error};

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate dev test -- pytest
  quorate dev test -- go test -count=1 ./...
  quorate dev test --require-coverage --deny lost-update,unfenced-write -- node --test

The command runs once without faults, and then until each of its access patterns has met each fault
that can affect it, or a run fails. Each run gets a new, empty cluster. QUORATE_ENDPOINTS has its
gRPC address, QUORATE_HTTP its HTTP URL, and ETCDCTL_ENDPOINTS its address for etcd's clients.

Exit codes: 0 passed, 1 the command failed, a denied finding occurred or required coverage is
missing, 2 no request met a fault.")]
pub(super) struct TestArgs {
    /// Inject only these faults: lag, split-brain, slow-writes, stalled-holder, lost-responses, minority,
    /// partition, kill, pause
    #[arg(long, value_name = "FAULT[,…]", value_delimiter = ',')]
    fault: Vec<FaultKind>,
    /// Fail on these findings, even if the command succeeds: unfenced-write, lost-update, unmerged-siblings,
    /// missed-own-write, stale-read, unknown-outcome, refused
    #[arg(long, value_name = "KIND[,…]", value_delimiter = ',')]
    deny: Vec<FindingKind>,
    /// Do not apply --deny, or its one KIND, to the keys with this prefix; can be repeated
    #[arg(long, value_name = "[KIND=]PREFIX", requires = "deny")]
    exempt: Vec<Exemption>,
    /// Fail unless every access pattern has met every fault that can affect it
    #[arg(long)]
    require_coverage: bool,
    /// Start no fault after this time [default: none with --require-coverage or --runs; otherwise each fault runs
    /// at least once, and is not repeated after 8m]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    time_limit: Option<Duration>,
    /// Number of runs under faults [default: as many as coverage needs]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=i64::from(RUNS_MAX)))]
    runs: Option<u32>,
    /// Random seed; the same seed gives the same requests the same faults
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Fail a run that takes longer than this, apart from the time that faults add
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_duration)]
    run_timeout: Duration,
    /// Port for gRPC, followed by the one for HTTP, for programs with a fixed address; 0 picks free ports
    #[arg(long, value_name = "PORT", default_value_t = 0, value_parser = value_parser!(u16).range(..65535))]
    port: u16,
    /// Port for etcd's clients, for programs with a fixed address; 0 picks a free port
    #[arg(long, value_name = "PORT", default_value_t = 0)]
    etcd_port: u16,
    /// The program to run, and its arguments
    #[arg(value_name = "COMMAND", required = true, last = true)]
    command: Vec<OsString>,
}

pub(super) async fn run(args: TestArgs, dir: &Path, mut output: Output) -> Result<(), CliError> {
    output.outlive_reader();
    let program = std::env::current_exe();
    let options = TestOptions {
        command: args.command,
        faults: args.fault,
        runs: args.runs,
        time_limit: args.time_limit,
        requires_coverage: args.require_coverage,
        exemptions: args.exempt,
        etcd_port: args.etcd_port,
        seed: args.seed,
        denied: args.deny,
        run_timeout: args.run_timeout,
        port: args.port,
        dir: dir.to_owned(),
        program: program
            .map_err(|error| CliError::file("find", Path::new("this program"), error))?,
    };
    let mut interrupts = Interrupts::listen()?;
    let (sender, signals) = mpsc::channel(2);
    tokio::spawn(async move { while sender.send(interrupts.next_signal().await).await.is_ok() {} });
    let report = application::test(&options, |line| output.notice(line), signals)
        .await
        .map_err(lab_error)?;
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
