//! `quorate explain`: shows which levels are available now, and which failures would make each unavailable.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use quorate_client::level_from_wire;
use quorate_proto::v1;
use quorate_server::admin::as_json::explain_as_json;

use super::explain_outage::{self, OutageArgs};
use super::ranges::percent;
use crate::cli::error::CliError;
use crate::cli::global::Session;
use crate::cli::input;
use crate::cli::output::Output;
use crate::cli::output::table::table;

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate explain greeting
  quorate explain --keyspace orders
  quorate explain greeting --endpoints 127.0.0.1:7454 --output json
  quorate explain --keyspace orders --if-down zone-a
  quorate explain --if-partitioned 1,2 --level eventual:quorum --level linearizable

The result is one node's view, so it differs on the two sides of a network partition. Latencies
come from recent requests on that node. VISIBLE is an estimate (PBS) of the time after an eventual
put is acknowledged until 999 of 1,000 gets see it. Bounds are never estimates.

--if-down and --if-partitioned change nothing in the cluster. They predict, from the placement of
replicas, the share of the keyspace's keys that each level would serve in a lasting outage. A NAME
is a node ID, a zone, a region or REGION/ZONE; write zone=1 if a name has several meanings. With a
key, they predict only its range. `quorate jepsen compare --like` measures the same on a copy.")]
pub(in crate::cli) struct ExplainArgs {
    /// Key (used as raw bytes) [default: the keyspace's least available range]
    key: Option<OsString>,
    #[command(flatten)]
    outage: OutageArgs,
}

pub(in crate::cli) async fn run(args: ExplainArgs, session: Session) -> Result<(), CliError> {
    let key = args.key.as_ref().map(|key| input::argument(key));
    if args.outage.is_given() {
        return explain_outage::run(&args.outage, key, session).await;
    }
    let Session { client, mut output } = session;
    let admin = client.admin();
    let response = admin.explain(client.keyspace_name(), key).await?;
    if output.is_json() {
        output.json(&explain_as_json(&response))?
    } else {
        print(&mut output, &response)?
    }
    output.flush()
}

fn level_text(level: &v1::LevelOutlook) -> String {
    let rung = level.level.unwrap_or_default();
    level_from_wire(&rung).map_or_else(|| "unknown".to_owned(), |level| level.to_string())
}

fn nodes(nodes: &[u64]) -> String {
    let nodes: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    nodes.join(", ")
}

/// Formats both percentiles, or a dash if either is missing.
fn latency(p50: Option<u64>, p99: Option<u64>) -> String {
    match (p50, p99) {
        (Some(p50), Some(p99)) => format!("{} / {}", millis(p50), millis(p99)),
        (Some(_), None) | (None, Some(_)) | (None, None) => "-".to_owned(),
    }
}

fn millis(micros: u64) -> String {
    format!("{:.1} ms", micros as f64 / 1_000.0)
}

fn age(level: &v1::LevelOutlook) -> String {
    let bound = level.staleness_ms.map(|millis| {
        let bound = Duration::from_millis(millis);
        format!("at most {bound:?}")
    });
    let estimate = level.visible_after_us.map(|after| format!("visible after {}", millis(after)));
    bound.or(estimate).unwrap_or_else(|| "-".to_owned())
}

/// Describes the keyspace's region and zone settings; `None` if there are none.
fn geography(geography: &v1::Geography, has_regions: bool) -> Option<String> {
    let mut parts = Vec::new();
    if !geography.survive().is_empty() {
        parts.push(format!("survives the loss of a {}", geography.survive()));
    }
    match geography.leaders() {
        "" if has_regions => parts.push("leaders are placed near the writers".to_owned()),
        "" => {}
        region => parts.push(format!("leaders are in {region}")),
    }
    if let Some(bound) = geography.lease_reads_ms.filter(|bound| *bound > 0) {
        parts.push(format!("lease reads assume a clock bound of {bound} ms"));
    }
    (!parts.is_empty()).then(|| parts.join("; "))
}

/// Describes the hot key of the range.
fn describe_hot_key(hot: &v1::HotKey) -> String {
    let (share, requests) = (percent(hot.share), hot.range_requests_per_second);
    if hot.key.is_empty() {
        format!(
            "another key is hot: it receives {share} of the range's {requests} requests per second"
        )
    } else {
        format!("the key is hot: it receives {share} of the range's {requests} requests per second")
    }
}

fn print(output: &mut Output, response: &v1::ExplainResponse) -> Result<(), CliError> {
    let (node, range, mode) = (response.answered_by, response.range, &response.mode);
    output.line(format!("range {range}, mode {mode}, as node {node} sees it now"))?;
    let has_regions = response.holders.iter().any(|holder| !holder.region.is_empty());
    if let Some(text) =
        response.geography.as_ref().and_then(|settings| geography(settings, has_regions))
    {
        output.line(text)?;
    }
    if let Some(hot) = &response.hot_key {
        output.line(describe_hot_key(hot))?;
    }
    output.line("")?;
    let holders = response.holders.iter().map(|holder| {
        let role = match (holder.primary, holder.leader) {
            (_, true) => "leader",
            (true, false) => "replica",
            (false, false) => "stand-in",
        };
        let is_local = holder.node == node;
        let state = match (is_local, holder.reachable) {
            (true, _) => "here",
            (false, true) => "in reach",
            (false, false) => "out of reach",
        };
        let node = match (holder.region.as_str(), holder.distance_us) {
            ("", _) => holder.node.to_string(),
            (region, 0) => format!("{} in {region}", holder.node),
            (region, micros) => format!("{} in {region}, {} away", holder.node, millis(micros)),
        };
        [
            node,
            role.to_owned(),
            state.to_owned(),
            latency(holder.read_p50_us, holder.read_p99_us),
            latency(holder.copy_p50_us, holder.copy_p99_us),
        ]
    });
    let headers = ["node", "role", "state", "read p50 / p99", "copy p50 / p99"];
    output.line(table(&headers, holders))?;
    output.line("")?;
    let levels = response.levels.iter().map(|level| {
        let (available, why) = if level.servable {
            ("yes", format!("refused if {}", level.refused_if))
        } else {
            ("NO", level.problem.clone())
        };
        [
            level.operation.clone(),
            level_text(level),
            available.to_owned(),
            nodes(&level.through),
            latency(level.p50_us, level.p99_us),
            age(level),
            why,
        ]
    });
    let headers = ["", "level", "now", "through", "p50 / p99", "age", "why"];
    output.line(table(&headers, levels))
}
