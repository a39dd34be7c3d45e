//! `quorate bench`: arguments and output. The load generator is in `quorate_bench`.

use std::time::Duration;

use clap::{Args, ValueEnum};
use quorate_bench::{Distribution, LoadOptions, QuorateTarget, Report, Workload};
use quorate_client::connection::Connection;
use quorate_types::limits::{SCAN_ROWS_MAX, VALUE_MAX_BYTES_CAP};
use quorate_types::{Ladder, parse_duration};
use serde_json::{Value, json};

use crate::cli::error::CliError;
use crate::cli::kv::transfer::Spinner;
use crate::cli::output::Output;

/// Maximum number of clients, each with its own connection.
const CLIENTS_MAX: u64 = 10_000;
/// Maximum in-flight requests per client, which is the capacity of one pipeline.
const DEPTH_MAX: u64 = quorate_client::limits::PIPELINE_IN_FLIGHT_MAX as u64;
/// Maximum number of distinct keys, so that key numbers have a fixed width.
const KEYS_MAX: u64 = 1_000_000_000_000;

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate bench --workload put --clients 64 --duration 10s
  quorate bench --workload get --clients 4 --depth 64 --level stale --output json
  quorate bench --workload mixed:0.9 --clients 8 --rate 5000")]
pub(in crate::cli) struct BenchArgs {
    /// Workload: put, get, scan, mixed:SHARE_OF_GETS, or txn:KEYS
    #[arg(long)]
    workload: Workload,
    /// Number of clients, each with its own connections
    #[arg(long, value_name = "N", default_value = "1", value_parser = clap::value_parser!(u64).range(1..=CLIENTS_MAX))]
    clients: u64,
    /// In-flight requests per client stream; 1 uses unary calls
    #[arg(long, value_name = "D", default_value = "1", value_parser = clap::value_parser!(u64).range(1..=DEPTH_MAX))]
    depth: u64,
    /// Value size in bytes
    #[arg(long, value_name = "N", default_value = "256", value_parser = clap::value_parser!(u64).range(0..=VALUE_MAX_BYTES_CAP as u64))]
    value_bytes: u64,
    /// Number of distinct keys
    #[arg(long, value_name = "K", default_value = "10000", value_parser = clap::value_parser!(u64).range(1..=KEYS_MAX))]
    keys: u64,
    /// Key popularity: uniform, zipfian as in YCSB, or fixed for each request in flight
    #[arg(long, value_name = "NAME", default_value = "uniform")]
    distribution: Distribution,
    /// Rows per scan
    #[arg(long, value_name = "N", default_value = "100", value_parser = clap::value_parser!(u32).range(1..=SCAN_ROWS_MAX as i64))]
    scan_rows: u32,
    /// Duration of the measurement
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_nonzero_duration)]
    duration: Duration,
    /// Warm-up time before the measurement starts
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = parse_duration)]
    warmup: Duration,
    /// Consistency level for reads, and for writes if it applies to them [default: the keyspace's]
    #[arg(long, value_name = "LEVEL")]
    level: Option<Ladder>,
    /// Make each request see all eventual writes acknowledged by a majority (except scans)
    #[arg(long)]
    fence: bool,
    /// Read the key before each put, and pass its causal context; the pair counts as one request
    #[arg(long)]
    with_context: bool,
    /// Total requests per second, sent on a fixed schedule [default: as fast as responses arrive]
    #[arg(long, value_name = "R", value_parser = parse_rate)]
    rate: Option<f64>,
    /// Whether to preload all keys; auto preloads for workloads that read
    #[arg(long, value_name = "WHEN", default_value = "auto")]
    load: Preload,
    /// Random seed; the same seed generates the same keys and values
    #[arg(long, value_name = "N", default_value = "1")]
    seed: u64,
}

/// Whether keys are preloaded before the benchmark starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Preload {
    Auto,
    Always,
    Never,
}

fn parse_nonzero_duration(text: &str) -> Result<Duration, String> {
    let length = parse_duration(text).map_err(|error| error.to_string())?;
    if length.is_zero() {
        return Err("duration must be greater than zero, for example 10s".to_owned());
    }
    Ok(length)
}

fn parse_rate(text: &str) -> Result<f64, String> {
    text.parse()
        .ok()
        .filter(|rate: &f64| rate.is_finite() && *rate >= 0.001)
        .ok_or_else(|| "expected requests per second, at least 0.001".to_owned())
}

impl BenchArgs {
    fn options(&self) -> LoadOptions {
        LoadOptions {
            workload: self.workload,
            clients: self.clients as usize,
            depth: self.depth as usize,
            value_bytes: self.value_bytes as usize,
            keys: self.keys,
            distribution: self.distribution,
            scan_rows: self.scan_rows,
            duration: self.duration,
            warmup: self.warmup,
            rate: self.rate,
            seed: self.seed,
        }
    }

    fn target(&self, connection: Connection) -> Result<QuorateTarget, CliError> {
        let rungs = || self.level.iter().flat_map(|ladder| ladder.rungs());
        let reads = rungs().try_for_each(|rung| rung.level.read().map(|_| ()));
        let writes = rungs().try_for_each(|rung| rung.level.write().map(|_| ()));
        if self.with_context && self.workload == Workload::Get {
            return Err(CliError::usage(
                "--with-context needs a workload with puts",
                "use --workload put",
            ));
        }
        if self.workload.reads() {
            reads.map_err(|error| CliError::usage(error.to_string(), ""))?;
        } else {
            writes.map_err(|error| CliError::usage(error.to_string(), ""))?;
        }
        Ok(QuorateTarget {
            connection,
            read: self.level.clone().filter(|_| reads.is_ok()),
            write: self.level.clone().filter(|_| writes.is_ok()),
            fence: self.fence,
            with_context: self.with_context,
        })
    }
}

pub(in crate::cli) async fn run(
    args: BenchArgs,
    connection: Connection,
    mut output: Output,
) -> Result<(), CliError> {
    let options = args.options();
    let target = args.target(connection)?;
    output.warn_about_debug_build();
    let load = match args.load {
        Preload::Auto => args.workload.reads(),
        Preload::Always => true,
        Preload::Never => false,
    };
    if load {
        let progress = Spinner::show("keys loaded");
        target.preload(&options, &|keys| progress.advance(keys)).await?;
    }
    let report = target.run(&options).await?;
    for (message, times) in &report.messages {
        output.notice(&format!("{times} failed: {message}"));
    }
    if output.is_json() {
        output.json(&as_json(&args, &report))?
    } else {
        output.line(as_text(&report))?
    }
    output.flush()
}

fn as_json(args: &BenchArgs, report: &Report) -> Value {
    let mut value = report.json();
    for (name, setting) in [
        ("workload", json!(args.workload.to_string())),
        ("level", json!(args.level.as_ref().map(ToString::to_string))),
        ("clients", json!(args.clients)),
        ("depth", json!(args.depth)),
        ("value_bytes", json!(args.value_bytes)),
        ("keys", json!(args.keys)),
        ("distribution", json!(args.distribution.to_string())),
        ("rate", json!(args.rate)),
    ] {
        value[name] = setting;
    }
    value
}

fn as_text(report: &Report) -> String {
    format!(
        "{} requests in {:.1} s, {} failed\n\
         {:.0} requests/s\n\
         latency: p50 {}  p90 {}  p99 {}  p99.9 {}  max {}",
        report.ops,
        report.elapsed.as_secs_f64(),
        report.errors,
        report.ops_per_second,
        millis(report.p50_us),
        millis(report.p90_us),
        millis(report.p99_us),
        millis(report.p999_us),
        millis(report.max_us),
    )
}

fn millis(micros: u64) -> String {
    format!("{:.2} ms", micros as f64 / 1000.0)
}
