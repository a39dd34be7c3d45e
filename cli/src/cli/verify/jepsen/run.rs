//! `quorate jepsen run`: arguments and result output.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use quorate_lab::{
    Cell, FaultTiming, HostsKind, LabError, Matrix, Nemesis, Plan, PlanOptions, Schedule,
    TimeRange, WorkloadKind,
};
use quorate_types::{Ladder, Mode, chain, parse_duration};

use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::input;
use crate::cli::output::Output;

use super::adapter;
use super::interrupts::Interrupts;
use super::matrix;

const TIME_DEFAULT: Duration = Duration::from_secs(60);
/// Maximum size of the results file that `--replay` reads.
const RESULTS_MAX_BYTES: u64 = 64 << 20;

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate jepsen run --workload register --nemesis kill --time 15s
  quorate jepsen run --workload mixed --nemesis halves,kill-leader --seed 7
  quorate jepsen run --matrix quick
  quorate jepsen run --workload set --level eventual:quorum --nemesis bridge --hosts proxy
  quorate jepsen run --node './store serve' --client './store speak' --nemesis halves,kill
  quorate jepsen run --adapter mongodb.toml --write-level w:1 --nemesis isolate-leader

Workloads: register, append, batch, bank, set, counter, sessions, bounded, expiring, siblings,
mixed, fence, ladders, levels, lock, lease-lock, watch, index. The workloads sessions-control,
fence-control, lock-control, lease-lock-control, watch-control, bank-control and index-control
violate their guarantee on purpose, and the checker must detect that.

Nemeses: none, halves, minority, majority-ring, bridge, one-way, isolate-leader, isolate-region,
flapping, kill, kill-leader, kill-majority, kill-all, pause, pause-leader, pause-all,
rolling-restart, transfer-leader, move, split, drain, join, upgrade, clock-skew, clock-strobe.
Disk faults: power-cut, power-cut-all, disk-slow, disk-full, fsync-error, bit-flip. Link faults:
delay, slow-link, loss, reset.

Hosts: netns (the kernel drops packets; needs Linux, root, `ip` and `nft`) or proxy (relays stall
the traffic; works anywhere). Both can partition pairs of nodes in one or both directions, limit
bandwidth and reset connections. Only proxy can add delay, and only netns can add packet loss.
Unsupported faults are rejected before the run starts.

Exit codes: 0 the guarantee held and the cluster recovered, 1 failed, 2 inconclusive.")]
pub(in crate::cli) struct RunArgs {
    /// Client workload; a comma-separated list starts one run for each
    #[arg(long, value_name = "WORKLOAD[,…]", default_value = "register")]
    #[arg(value_delimiter = ',', action = clap::ArgAction::Set)]
    workload: Vec<WorkloadKind>,
    /// Run a matrix of workloads, nemeses, levels and modes: quick, nightly, or a file
    #[arg(long, value_name = "FILE|quick|nightly")]
    #[arg(conflicts_with_all = ["workload", "nemesis", "level", "mode"])]
    matrix: Option<String>,
    /// Number of matrix runs to execute in parallel. Each has its own cluster and uses about a third of two
    /// CPUs
    #[arg(long, value_name = "N", requires = "matrix", default_value = "1")]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=16))]
    jobs: u8,
    /// Comma-separated faults to inject together, or none
    #[arg(long, value_name = "NEMESIS[,…]", default_value = "none")]
    nemesis: String,
    /// Duration of each fault, fixed or a range such as 5s..20s [default: up to 4s, plus an adapter's failover
    /// time; a leader fault lasts until a failover]
    #[arg(long, value_name = "DURATION[..DURATION]")]
    fault_time: Option<TimeRange>,
    /// Pause between the faults of a nemesis [default: 400ms..2s, and longer after a prolonged fault]
    #[arg(long, value_name = "DURATION[..DURATION]")]
    fault_interval: Option<TimeRange>,
    /// Longest time that a leader fault waits for a failover; a run without one is inconclusive [default: 30s,
    /// plus an adapter's failover time]
    #[arg(long, value_name = "DURATION", value_parser = duration, conflicts_with = "fault_time")]
    failover_timeout: Option<Duration>,
    /// Model to check: for append and batch an isolation level such as snapshot-isolation, for set `eventual`
    /// [default: the strongest]
    #[arg(long, value_name = "CONSISTENCY")]
    consistency: Option<String>,
    /// Inject the faults in an earlier run's results.json at the same times; a failed run prints the
    /// full command
    #[arg(long, value_name = "FILE", conflicts_with = "matrix")]
    replay: Option<PathBuf>,
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 5)]
    nodes: usize,
    /// Duration of the workload [default: 60s, or as set by the matrix]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    time: Option<Duration>,
    /// Random seed; the same seed makes the same choices, apart from races
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Consistency level of requests [default: depends on the workload]
    #[arg(long, value_name = "LEVEL")]
    level: Option<Ladder>,
    /// Keyspace mode [default: mixed]
    #[arg(long, value_name = "MODE")]
    mode: Option<Mode>,
    /// How nodes are isolated: netns or proxy [default: netns if available]
    #[arg(long, value_name = "HOSTS")]
    hosts: Option<HostsKind>,
    /// Directory for the history, results, report and logs [default: quorate-jepsen/WORKLOAD-SEED]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Number of concurrent clients
    #[arg(long, value_name = "N", default_value_t = 10)]
    clients: usize,
    /// Total requests per second, across all clients
    #[arg(long, value_name = "N", default_value_t = 200.0)]
    rate: f64,
    /// Replication factor [default: 3]
    #[arg(long, value_name = "N")]
    replication: Option<u8>,
    /// Minimum percentage of requests that must be served for the run to count
    #[arg(long, value_name = "PERCENT", default_value_t = 25)]
    served_min: u8,
    /// Test another store: shell command that starts a node, run on the node's host
    #[arg(long, value_name = "COMMAND", requires = "client", conflicts_with = "matrix")]
    node: Option<String>,
    /// Test another store: command that starts a client, which communicates in JSON lines
    #[arg(long, value_name = "COMMAND", requires = "node")]
    client: Option<String>,
    /// Test another store: its adapter's file, which declares the commands and levels
    #[arg(long, value_name = "FILE.toml", conflicts_with_all = ["node", "matrix", "secure", "regions", "upgrade_from"])]
    adapter: Option<PathBuf>,
    /// The adapter's level for reads [default: its strongest]
    #[arg(long, value_name = "LEVEL", requires = "adapter")]
    read_level: Option<String>,
    /// The adapter's level for writes [default: its strongest]
    #[arg(long, value_name = "LEVEL", requires = "adapter")]
    write_level: Option<String>,
    /// Keep the nodes' data even if the run succeeds
    #[arg(long)]
    keep_data: bool,
    /// Initial and minimum number of ranges for the bank workload with the split nemesis
    #[arg(long, value_name = "N", default_value = "1")]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=32))]
    ranges: u8,
    /// Retry eventual writes whose response was lost
    #[arg(long)]
    retries: bool,
    /// Use TLS for nodes and clients, with certificates generated for the run
    #[arg(long, conflicts_with = "node")]
    secure: bool,
    /// Place the nodes in three regions, 20, 80 and 150 ms apart; the keyspace survives the loss of one
    #[arg(long, conflicts_with_all = ["node", "upgrade_from"])]
    regions: bool,
    /// Serve linearizable reads under a read lease, assuming at most 250 ms of clock offset
    #[arg(long, requires = "regions")]
    lease_reads: bool,
    /// Binary of the previous release, which nodes run until the upgrade nemesis replaces it
    #[arg(long, value_name = "PROGRAM", conflicts_with_all = ["node", "matrix"])]
    upgrade_from: Option<PathBuf>,
    /// Log entries that each range retains; a node that falls further behind gets a snapshot
    #[arg(long, value_name = "N")]
    kept_entries: Option<u64>,
    /// Enable a planted bug in the nodes
    #[arg(long, value_name = "NAME", hide = true, value_parser = plant)]
    plant: Option<String>,
}

fn duration(text: &str) -> Result<Duration, String> {
    parse_duration(text).map_err(|error| error.to_string())
}

/// Validates the name of a planted bug.
fn plant(name: &str) -> Result<String, String> {
    quorate_types::planted::Bug::named(name).map(|_| name.to_owned())
}

/// Extra command-line arguments for the nodes.
fn node_arguments(args: &RunArgs) -> Vec<String> {
    let kept = args.kept_entries.map(|kept| format!("--kept-entries={kept}"));
    let plant = args.plant.as_ref().map(|name| format!("--plant={name}"));
    kept.into_iter().chain(plant).collect()
}

/// Parses a comma-separated list of nemeses, or `none`.
fn nemeses(text: &str) -> Result<Vec<Nemesis>, CliError> {
    if text == "none" {
        return Ok(Vec::new());
    }
    let parse = |name: &str| {
        name.parse()
            .map_err(|known: String| CliError::usage(format!("unknown nemesis `{name}`"), known))
    };
    text.split(',').map(parse).collect()
}

/// The requested matrix, or `None` for a single run.
fn requested_matrix(args: &RunArgs) -> Result<Option<Matrix>, CliError> {
    if let Some(name) = &args.matrix {
        return matrix::read(name).map(Some);
    }
    let nemeses = nemeses(&args.nemesis)?;
    let cell = |workload: &WorkloadKind| Cell {
        workload: *workload,
        nemeses: nemeses.clone(),
        level: args.level.clone(),
        mode: args.mode,
    };
    if args.replay.is_some() && args.workload.len() > 1 {
        return Err(CliError::usage("--replay supports only one workload", ""));
    }
    let cells: Vec<Cell> = args.workload.iter().map(cell).collect();
    Ok((cells.len() > 1).then_some(Matrix { cells, time: None }))
}

pub(super) async fn run(args: RunArgs, mut output: Output) -> Result<(), CliError> {
    let mut signals = Interrupts::listen()?;
    if let Some(matrix) = requested_matrix(&args)? {
        let matrix_options =
            matrix::MatrixOptions { time: args.time, jobs: args.jobs.into(), base: options(args)? };
        return matrix::run(matrix, matrix_options, &mut signals, output).await;
    }
    let plan = Plan::new(options(args)?).await.map_err(lab_error)?;
    let results = quorate_lab::run(plan, signals.next()).await.map_err(lab_error)?;
    if output.is_json() {
        output.json(&results.to_json())?;
    } else {
        output.line(results.to_text().trim_end())?;
        output.line(format!("report: {}", results.dir().join("report.html").display()))?;
    }
    output.flush()?;
    matrix::exit_for(results.outcome())
}

fn read_schedule(path: &Path) -> Result<Schedule, CliError> {
    Schedule::parse(&input::read_text(path, RESULTS_MAX_BYTES)?).map_err(lab_error)
}

fn options(args: RunArgs) -> Result<PlanOptions, CliError> {
    let program = std::env::current_exe();
    let program =
        program.map_err(|error| CliError::file("find", Path::new("this program"), error))?;
    let node_arguments = node_arguments(&args);
    let upgrade_from = (args.upgrade_from.as_deref())
        .map(|before| {
            std::path::absolute(before).map_err(|error| CliError::file("find", before, error))
        })
        .transpose()?;
    let dir = args.dir.unwrap_or_else(|| {
        let name = match (&args.matrix, &args.workload[..]) {
            (None, [workload]) => workload.name(),
            _ => "matrix",
        };
        PathBuf::from("quorate-jepsen").join(format!("{name}-{}", args.seed))
    });
    let dir = std::path::absolute(&dir).map_err(|error| CliError::file("use", &dir, error))?;
    Ok(PlanOptions {
        workload: args.workload[0],
        nemeses: nemeses(&args.nemesis)?,
        replay: args.replay.as_deref().map(read_schedule).transpose()?,
        nodes: args.nodes,
        time: args.time.unwrap_or(TIME_DEFAULT),
        seed: args.seed,
        level: args.level,
        hosts: args.hosts,
        dir,
        program,
        old_program: upgrade_from,
        clients: args.clients,
        rate_per_second: args.rate,
        mode: args.mode,
        replication: args.replication,
        served_min_percent: args.served_min,
        timing: FaultTiming {
            duration: args.fault_time,
            interval: args.fault_interval,
            failover_timeout: args.failover_timeout,
        },
        consistency: args.consistency,
        foreign: adapter::select(args.adapter.as_deref(), args.node, args.client)?
            .map(|store| store.with_levels(args.read_level.as_deref(), args.write_level.as_deref()))
            .transpose()
            .map_err(lab_error)?,
        keep_data: args.keep_data,
        ranges: args.ranges.into(),
        retries: args.retries,
        secure: args.secure,
        regions: args.regions,
        lease_reads: args.lease_reads,
        node_arguments,
    })
}

/// Converts a lab error, which makes the run inconclusive.
pub(in crate::cli) fn lab_error(error: LabError) -> CliError {
    let hint = error.hint().to_owned();
    CliError::refused(Exit::Usage, chain(&error), hint)
}
