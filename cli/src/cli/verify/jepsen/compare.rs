//! `quorate jepsen compare`: arguments, progress bar and result table.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use quorate_lab::compare::{
    ANSWER_LEGEND, CompareOptions, ComparePlan, Comparison, HEADINGS, LEGEND, LayoutOptions,
    LeaderSide, Original, PartitionShape, REGION_HEADINGS, REGION_LEGEND, Stage, TargetKind,
    compare, compare_regions, regions_load_time, write_report,
};
use quorate_lab::{ForeignStore, HostsKind, LabError, Outcome};
use quorate_types::{Ladder, parse_duration};

use crate::cli::error::CliError;
use crate::cli::global::{GlobalArgs, parse_endpoint};
use crate::cli::output::Output;
use crate::cli::output::table::table;

use super::adapter;
use super::atlas::{self, AtlasArgs};
use super::interrupts::Interrupts;
use super::matrix::exit_for;
use super::run::lab_error;

const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate jepsen compare
  quorate jepsen compare --like db1:7450 --keyspace orders --partitioned zone-a
  quorate jepsen compare --nodes 6 --zones 3 --ranges 32 --partitioned a --level eventual:quorum
  quorate jepsen compare --ranges 1 --leader majority --cut-time 30s --seed 7
  quorate jepsen compare --hosts proxy --before 3s --cut-time 5s --after 5s --rate 150
  quorate jepsen compare --target quorate,etcd --cut halves,leader   # four on one page
  quorate jepsen compare --adapter mongodb.toml --adapter redis.toml   # Quorate and two others
  quorate jepsen compare --beside earlier/results.json
  quorate jepsen compare --regions   # nine nodes in three regions, one of them partitioned
  quorate jepsen compare --all-partitions   # a heat map of 84 faults, for Quorate and etcd
  quorate jepsen compare --all-partitions --target quorate --cells links/AB-BA,five

Partitions five nodes with 16 ranges into groups of three and two. Clients on both sides send the
same requests, with one stream per read and write level. The report starts with the share of the
keys that each level served on each side, beside the prediction of `explain --if-partitioned`, and
with its staleness, lost writes and conflicts. A sentence states what each weaker level gained over
linearizable, and what that cost. --details and the result files add latencies, the time without
service, and the cost of reconciling both sides.

--like only reads the layout of the running cluster; the load and the partition are local. Without
--partitioned, the minority side has one replica of the first range, its leader. --leader majority
puts that leader on the majority side, and --cut leader isolates only that leader.

etcd is tested under the same partition with the operations it supports: linearizable puts and
gets, and serializable gets. This requires --hosts netns and an etcd binary, which is taken from
--etcd-binary, ETCD or PATH.

The output directory contains report.html (start here), its charts as SVG and its data as CSV,
results.json, samples.jsonl (one line per request) and the node logs. Multiple stores, partitions
and leader sides run sequentially, each on a new cluster in its own directory, and share one
report.

--all-partitions measures every level at every node under each fault, in about 15 minutes. It fails
if a node does not serve a level that the fault allows, if `explain` or readiness is wrong, or if
etcd serves linearizable requests where Quorate does not. Its defaults are --target quorate,etcd
--before 2s --cut-time 10s.

Hosts: netns (the kernel drops packets; needs Linux, root, `ip` and `nft`) or proxy (relays stall
the traffic; works anywhere).

Exit codes: 0 all guarantees held and the cluster recovered, 1 failed, 2 inconclusive.")]
pub(in crate::cli) struct CompareArgs {
    /// Store to test: quorate, etcd, or adapter (see --adapter and --node)
    #[arg(
        long,
        value_name = "STORE[,…]",
        default_value = "quorate",
        default_value_if("all_partitions", "true", "quorate,etcd"),
        value_delimiter = ','
    )]
    target: Vec<TargetKind>,
    /// Run nine nodes in three regions instead: measure latency by level and region, and isolate one region
    #[arg(long, conflicts_with_all = ["target", "nodes", "replication", "cut", "leader", "hosts", "beside"])]
    regions: bool,
    #[command(flatten)]
    atlas: AtlasArgs,
    /// Path to the etcd binary [default: the first in PATH]
    #[arg(long, value_name = "FILE", env = "ETCD")]
    etcd_binary: Option<PathBuf>,
    /// Add the store that an adapter's file declares, at each of its levels; may be repeated
    #[arg(long, value_name = "FILE.toml", conflicts_with = "regions")]
    adapter: Vec<PathBuf>,
    /// For --target adapter: shell command that starts a node of any store, as in `jepsen run`
    #[arg(long, value_name = "COMMAND", requires = "client")]
    node: Option<String>,
    /// For --target adapter: command that starts a client, which communicates in JSON lines
    #[arg(long, value_name = "COMMAND", requires = "node")]
    client: Option<String>,
    /// For --target adapter: the store's name in the report
    #[arg(long, value_name = "NAME", default_value = "adapter", requires = "node")]
    name: String,
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 5)]
    nodes: usize,
    /// Replication factor [default: 3; etcd has a replica on every node]
    #[arg(long, value_name = "N")]
    replication: Option<u8>,
    /// Number of Quorate's ranges [default: 16]
    #[arg(long, value_name = "N", conflicts_with_all = ["regions", "all_partitions"])]
    ranges: Option<u16>,
    /// Number of zones, named a, b, …; or zone names, which are assigned to the nodes in turn
    #[arg(long, value_name = "N|NAME,…", value_delimiter = ',', conflicts_with_all = ["regions", "all_partitions"])]
    zones: Vec<String>,
    /// Copy the nodes, zones and replicas of a running cluster's --keyspace to local processes
    #[arg(long, value_name = "ENDPOINTS", value_delimiter = ',', value_parser = parse_endpoint)]
    #[arg(conflicts_with_all = ["regions", "all_partitions", "nodes", "replication", "ranges", "zones"])]
    like: Vec<String>,
    /// Nodes, zones or regions that form one side of the partition
    #[arg(long, value_name = "NAME[,…]", value_delimiter = ',')]
    #[arg(conflicts_with_all = ["regions", "all_partitions", "cut", "leader"])]
    partitioned: Vec<String>,
    /// Level or ladder of Quorate to compare with linearizable; may be repeated [default: the usual ones]
    #[arg(long, value_name = "LEVEL", conflicts_with_all = ["regions", "all_partitions"])]
    level: Vec<Ladder>,
    /// Also print latencies, gaps and recovery times for each level and side
    #[arg(long, conflicts_with_all = ["regions", "all_partitions"])]
    details: bool,
    /// Shape of the partition: halves, or leader to isolate the leader
    #[arg(long, value_name = "CUT[,…]", default_value = "halves", value_delimiter = ',')]
    cut: Vec<PartitionShape>,
    /// Side of the partition that has the first range's leader: minority or majority
    #[arg(long, value_name = "SIDE[,…]", default_value = "minority", value_delimiter = ',')]
    leader: Vec<LeaderSide>,
    /// Time to run before the partition
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = duration)]
    #[arg(default_value_if("all_partitions", "true", "2s"))]
    before: Duration,
    /// Duration of the partition
    #[arg(long, value_name = "DURATION", default_value = "20s", value_parser = duration)]
    #[arg(default_value_if("all_partitions", "true", "10s"))]
    cut_time: Duration,
    /// Time to run after the partition heals
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = duration)]
    after: Duration,
    /// Total requests per second, across all levels and both sides
    #[arg(long, value_name = "N", default_value_t = 300.0)]
    rate: f64,
    /// Timeout of each request; requests are not retried
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = duration)]
    call_timeout: Duration,
    /// Random seed; the same seed makes the same choices, apart from races
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// How nodes are isolated: netns or proxy [default: netns if available]
    #[arg(long, value_name = "HOSTS")]
    hosts: Option<HostsKind>,
    /// Directory for the report, results, samples and logs [default: quorate-jepsen/compare-STORE-SEED]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Keep the nodes' data even if the run succeeds
    #[arg(long)]
    keep_data: bool,
    /// Include the results of earlier comparisons in the report
    #[arg(long, value_name = "RESULTS.json[,…]", value_delimiter = ',')]
    beside: Vec<PathBuf>,
}

fn duration(text: &str) -> Result<Duration, String> {
    parse_duration(text).map_err(|error| error.to_string())
}

/// Reads the layout of the keyspace that `--like` names. Nothing else is sent to that cluster.
async fn read_original(endpoints: &[String], global: GlobalArgs) -> Result<Original, CliError> {
    let client = global.with_endpoints(endpoints).with_saved_context(false)?.session()?.client;
    let keyspace = client.keyspace_name().to_owned();
    let layout = client.admin().layout(&keyspace).await?;
    Ok(Original { endpoints: endpoints.join(","), keyspace, layout })
}

pub(super) async fn run(
    mut args: CompareArgs,
    global: GlobalArgs,
    mut output: Output,
) -> Result<(), CliError> {
    output.warn_about_debug_build();
    let like = match &args.like[..] {
        [] => None,
        endpoints => Some(read_original(endpoints, global).await?),
    };
    let mut signals = Interrupts::listen()?;
    if args.regions {
        return run_regions(options(args)?, signals.next(), output).await;
    }
    let mut adapters =
        args.adapter.iter().map(|path| adapter::read(path)).collect::<Result<Vec<_>, _>>()?;
    if !adapters.is_empty() && !args.target.contains(&TargetKind::Adapter) {
        args.target.push(TargetKind::Adapter);
    }
    if let Some((node, client)) = args.node.clone().zip(args.client.clone()) {
        adapters.push(ForeignStore::from_commands(args.name.clone(), node, client));
    }
    if args.atlas.all_partitions {
        let selection = args.atlas.options(&args.target, adapters);
        return atlas::run(options(args)?, selection, signals.next(), output).await;
    }
    let (partitions, targets) = (partitions(&args), args.target.clone());
    let has_details = args.details;
    let mut first = options(args)?;
    first.layout.like = like;
    let stores = first.for_stores(&targets, &adapters).map_err(lab_error)?;
    let cases: Vec<CompareOptions> = partitions
        .iter()
        .flat_map(|&(cut, leader)| {
            stores.iter().map(move |store| CompareOptions { cut, leader, ..store.clone() })
        })
        .collect();
    // Validate all cases before running any of them.
    let mut plans = Vec::new();
    for case in &cases {
        let mut options = case.clone();
        if cases.len() > 1 {
            options
                .dir
                .push([case.label().as_str(), case.cut.name(), case.leader.name()].join("-"));
        }
        plans.push(ComparePlan::new(options).await.map_err(lab_error)?);
    }
    let earlier = plans[0].baselines().to_vec();
    let (mut all, mut is_stopped) = (Vec::new(), false);
    for plan in plans {
        let stop = async {
            signals.next().await;
            is_stopped = true;
        };
        let comparison =
            with_progress(plan.load_time(), async |on_stage| compare(plan, on_stage, stop).await)
                .await?;
        show(&comparison, cases.len() > 1, has_details, &mut output)?;
        all.push(comparison);
        if is_stopped {
            break;
        }
    }
    if cases.len() > 1 {
        write_report(&first.dir, &all[0], &[&all[1..], &earlier].concat()).map_err(lab_error)?;
    }
    if !output.is_json() {
        output.line(format!("report: {}", first.dir.join("report.html").display()))?;
    }
    output.flush()?;
    let has_outcome = |outcome: &Outcome| all.iter().any(|result| result.outcome() == *outcome);
    exit_for(
        [Outcome::Broken, Outcome::Open].into_iter().find(has_outcome).unwrap_or(Outcome::Held),
    )
}

async fn run_regions(
    options: CompareOptions,
    stop: impl Future<Output = ()>,
    mut output: Output,
) -> Result<(), CliError> {
    let report = options.dir.join("report.html");
    let hosts = Some(HostsKind::Proxy);
    let plan = ComparePlan::new(CompareOptions { hosts, ..options }).await.map_err(lab_error)?;
    let load = regions_load_time(&plan);
    let figures =
        with_progress(load, async |on_stage| compare_regions(plan, on_stage, stop).await).await?;
    if output.is_json() {
        output.json(&figures.to_json())?;
    } else {
        output.line(table(&REGION_HEADINGS, figures.table()))?;
        output.line(format!("\n{REGION_LEGEND}\n\n{}", figures.summary()))?;
        output.line(format!("report: {}", report.display()))?;
    }
    output.flush()?;
    exit_for(figures.outcome())
}

/// Every distinct combination of partition shape and leader side.
fn partitions(args: &CompareArgs) -> Vec<(PartitionShape, LeaderSide)> {
    let mut cases = Vec::new();
    for &cut in &args.cut {
        for &side in &args.leader {
            // An isolated leader is always in the minority.
            let side = if cut == PartitionShape::Leader { LeaderSide::Minority } else { side };
            if !cases.contains(&(cut, side)) {
                cases.push((cut, side));
            }
        }
    }
    cases
}

fn show(
    comparison: &Comparison,
    is_one_of_several: bool,
    has_details: bool,
    output: &mut Output,
) -> Result<(), CliError> {
    if output.is_json() {
        output.json(&comparison.to_json())?;
    } else {
        if is_one_of_several {
            output.line(format!("\n{}", comparison.name()))?;
        }
        for answer in comparison.answer() {
            output.line(format!(
                "{}\n{}\n",
                answer.caption,
                table(&answer.headings, answer.rows)
            ))?;
        }
        for (level, text) in comparison.tradeoffs() {
            output.line(wrap(&format!("- {level} {text}"), "  "))?;
        }
        for note in comparison.notes().iter().map(String::as_str).chain([ANSWER_LEGEND]) {
            output.line(format!("\n{}", wrap(note, "")))?;
        }
        if has_details {
            output.line(format!("\n{}\n\n{LEGEND}", table(&HEADINGS, comparison.table())))?;
        }
        output.line("")?;
        output.line(comparison.summary())?;
    }
    output.flush()
}

/// Breaks text into lines of at most 100 columns, and starts each further line with `indent`.
fn wrap(text: &str, indent: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        // A unit stays with its number.
        let limit = if matches!(word, "%" | "s" | "ms") { 100 } else { 97 };
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < limit => *line += &format!(" {word}"),
            Some(_) => lines.push(format!("{indent}{word}")),
            None => lines.push(word.to_owned()),
        }
    }
    lines.join("\n")
}

/// The options for the first case.
fn options(args: CompareArgs) -> Result<CompareOptions, CliError> {
    if args.node.is_some() && !args.target.contains(&TargetKind::Adapter) {
        return Err(CliError::usage(
            "--node and --client apply only to the target `adapter`",
            "add --target adapter, or --target quorate,adapter",
        ));
    }
    let program = std::env::current_exe();
    let program =
        program.map_err(|error| CliError::file("find", Path::new("this program"), error))?;
    let dir = args.dir.unwrap_or_else(|| {
        let label = if args.regions {
            "regions"
        } else if args.atlas.all_partitions {
            "atlas"
        } else {
            args.target[0].name()
        };
        let name = format!("compare-{label}-{}", args.seed);
        PathBuf::from("quorate-jepsen").join(name)
    });
    let dir = std::path::absolute(&dir).map_err(|error| CliError::file("use", &dir, error))?;
    Ok(CompareOptions {
        target: args.target[0],
        etcd_binary: args.etcd_binary,
        adapter: None,
        nodes: args.nodes,
        replication: args.replication,
        layout: LayoutOptions {
            ranges: args.ranges,
            zones: args.zones,
            partitioned: args.partitioned,
            like: None,
        },
        levels: args.level,
        cut: args.cut[0],
        leader: args.leader[0],
        before: args.before,
        partition_time: args.cut_time,
        after: args.after,
        rate_per_second: args.rate,
        timeout: args.call_timeout,
        seed: args.seed,
        hosts: args.hosts,
        dir,
        program,
        keep_data: args.keep_data,
        baselines: args.beside,
    })
}

/// Runs `work` with a terminal progress bar that shows the current stage.
async fn with_progress<T>(
    load: Duration,
    work: impl AsyncFnOnce(&dyn Fn(Stage)) -> Result<T, LabError>,
) -> Result<T, CliError> {
    let bar = bar(load);
    let started = std::cell::Cell::new(None);
    let on_stage = |stage: Stage| {
        bar.set_message(stage_label(stage));
        if stage == Stage::Before {
            started.set(Some(Instant::now()));
        }
    };
    let mut running = std::pin::pin!(work(&on_stage));
    let mut ticker = tokio::time::interval(REDRAW_INTERVAL);
    let result = loop {
        tokio::select! {
            result = &mut running => break result,
            _ = ticker.tick() => {
                let elapsed = started.get().map_or(Duration::ZERO, |started: Instant| started.elapsed());
                bar.set_position(elapsed.min(load).as_millis() as u64);
            }
        }
    };
    bar.finish_and_clear();
    result.map_err(lab_error)
}

fn bar(load: Duration) -> ProgressBar {
    let style = ProgressStyle::with_template("{spinner} {bar:40} {elapsed} {msg}");
    let target = ProgressDrawTarget::stderr();
    let bar = ProgressBar::with_draw_target(Some(load.as_millis() as u64), target);
    bar.enable_steady_tick(REDRAW_INTERVAL);
    match style {
        Ok(style) => bar.with_style(style),
        Err(_) => bar,
    }
}

fn stage_label(stage: Stage) -> &'static str {
    match stage {
        Stage::Starting => "starting nodes",
        Stage::Before => "before the partition",
        Stage::Partitioned => "partitioned",
        Stage::After => "healed",
        Stage::Recovering => "waiting for nodes to settle",
        Stage::Reading => "reading all keys",
    }
}
