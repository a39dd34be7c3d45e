//! Runs the same calls in three regions, in four phases: without added latency, with inter-region
//! latency, with the leaders' region partitioned, and healed.
//!
//! `calls` generates the load, `statistics` computes the statistics, and `page::regions` renders them.

mod calls;
pub(super) mod statistics;

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::TryStreamExt;
use quorate_client::{Client, ScanOptions};
use quorate_proto::v1::Geography;
use quorate_types::{KeyspaceOptions, Mode};
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::calls::{Call, Callers, LEASED, PROBES, READ_KEY};
use self::statistics::RegionResults;
use super::options::ComparePlan;
use super::page;
use super::run::Stage;
use crate::cluster::Cluster;
use crate::error::{LabError, unless_stopped};
use crate::hosts::Link;
use crate::recovery::recover;
use crate::regions::{REGIONS, region_of, region_survival};
use crate::results::Outcome;
use crate::run::{RESULTS, create_keyspace, prepare_output_dir, write_files};
use crate::workload::KEYSPACE;

/// The keyspaces' preferred leader region, which is also the one that is partitioned.
pub(super) const LEADER_REGION: usize = 0;
/// Three nodes in each region.
const NODES: usize = 9;
/// Two replicas in each of two regions, and one in the third.
const REPLICATION: u8 = 5;
/// The file that lists each call on one line.
const CALLS: &str = "calls.csv";
/// Warm-up time for nodes to connect and measure their round trips.
const WARM_UP: Duration = Duration::from_secs(4);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// A phase of the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// No latency is added between nodes.
    Local,
    /// Inter-region latency is added.
    Wan,
    /// In addition, [`LEADER_REGION`] is partitioned from the other regions.
    Partitioned,
    /// The partition is healed, and the region catches up.
    Healed,
}

impl Phase {
    pub(super) const ALL: [Self; 4] = [Self::Local, Self::Wan, Self::Partitioned, Self::Healed];

    /// The label in charts.
    pub(super) const fn label(self) -> &'static str {
        match self {
            Self::Local => "no latency",
            Self::Wan => "WAN latency",
            Self::Partitioned => "partitioned",
            Self::Healed => "healed",
        }
    }

    /// The name in `results.json` and `calls.csv`, which scripts depend on.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Local => "no oceans",
            Self::Wan => "oceans",
            Self::Partitioned => "cut",
            Self::Healed => "healed",
        }
    }
}

/// The total duration of the load.
pub fn regions_load_time(plan: &ComparePlan) -> Duration {
    plan.load_time() + plan.options.before + plan.options.timeout + WARM_UP * 2
}

/// Runs nine nodes in three regions, with the plan's durations and rate. Writes `report.html`,
/// `regions.svg`, `results.json`, `calls.csv` and the nodes' logs to the output directory.
///
/// # Errors
///
/// Returns [`LabError`] if the lab itself fails or `stop` completes first. No process is left running.
pub async fn compare_regions(
    plan: ComparePlan,
    on_stage: impl Fn(Stage),
    stop: impl Future<Output = ()>,
) -> Result<RegionResults, LabError> {
    let dir = &plan.options.dir;
    prepare_output_dir(dir, CALLS)?;
    on_stage(Stage::Starting);
    let mut stop = std::pin::pin!(stop);
    let cluster =
        unless_stopped(Cluster::start_in_regions(NODES, dir, &plan.program), &mut stop).await?;
    let result = unless_stopped(run_phases(&plan, &cluster, on_stage), stop).await;
    cluster.close().await;
    let (calls, problems, lost) = result?;
    let results = RegionResults::from_calls(&calls, problems, lost);
    let files = [
        (CALLS, calls::as_csv(&calls)),
        (RESULTS, format!("{}\n", results.to_json())),
        ("report.html", page::regions::html(&results)),
        ("regions.svg", page::regions::svg(&results)),
    ];
    let files = files.each_ref().map(|(name, text)| (*name, text.as_str()));
    let keep_data = results.outcome() != Outcome::Held || plan.options.keep_data;
    write_files(dir, &files, keep_data)?;
    Ok(results)
}

/// Runs all phases. Returns the calls, any recovery problems, and the number of lost acknowledged writes.
async fn run_phases(
    plan: &ComparePlan,
    cluster: &Cluster,
    on_stage: impl Fn(Stage),
) -> Result<(Vec<Call>, Vec<String>, usize), LabError> {
    let options = &plan.options;
    let client = prepare(cluster).await?;
    let (phase_sender, phase) = watch::channel(None);
    let callers = Arc::new(Callers::new(cluster, options.timeout, phase)?);
    let count = (PROBES.len() * REGIONS.len()) as f64;
    let interval = Duration::from_secs_f64(count / options.rate_per_second);
    let mut streams = JoinSet::new();
    for probe in 0..PROBES.len() {
        for region in 0..REGIONS.len() {
            streams.spawn(callers.clone().stream(probe, region, interval, options.seed));
        }
    }
    let run_phase = async |phase: Option<Phase>, time: Duration| {
        phase_sender.send_replace(phase.map(|phase| (phase, Instant::now())));
        tokio::time::sleep(time).await;
    };
    on_stage(Stage::Before);
    run_phase(None, WARM_UP).await;
    run_phase(Some(Phase::Local), options.before).await;
    run_phase(None, Duration::ZERO).await;
    cluster.enable_wan_latency().await?;
    run_phase(None, WARM_UP).await;
    run_phase(Some(Phase::Wan), options.before).await;
    on_stage(Stage::Partitioned);
    cluster.block_links(0, leader_region_links()).await?;
    run_phase(Some(Phase::Partitioned), options.partition_time).await;
    // Let the partition's calls time out, so that none is served after the heal.
    run_phase(None, options.timeout).await;
    on_stage(Stage::After);
    cluster.heal().await?;
    run_phase(Some(Phase::Healed), options.after).await;
    drop(phase_sender);
    let calls = streams.join_all().await.concat();
    on_stage(Stage::Recovering);
    let problems = recover(cluster, Some(Mode::Mixed)).await.problems();
    on_stage(Stage::Reading);
    let lost = lost(&client, &calls).await?;
    Ok((calls, problems, lost))
}

/// Creates both keyspaces and writes the key that reads use.
async fn prepare(cluster: &Cluster) -> Result<Client, LabError> {
    let options = KeyspaceOptions {
        mode: Mode::Mixed,
        replication: REPLICATION,
        ..KeyspaceOptions::default()
    };
    for name in [KEYSPACE, LEASED] {
        let geography = Geography {
            leaders: Some(REGIONS[LEADER_REGION].to_owned()),
            ..region_survival(name == LEASED)
        };
        create_keyspace(cluster, name, &options, Some(geography)).await?;
        let client = cluster.client(&cluster.endpoints(), name, REQUEST_TIMEOUT)?;
        client.put(READ_KEY, "0").await.map_err(LabError::Prepare)?;
    }
    cluster.client(&cluster.endpoints(), KEYSPACE, REQUEST_TIMEOUT)
}

fn leader_region_links() -> BTreeSet<Link> {
    let links = (1..=NODES).flat_map(|from| (1..=NODES).map(move |to| Link { from, to }));
    let is_in_leader_region = |node| region_of(node) == LEADER_REGION;
    links.filter(|link| is_in_leader_region(link.from) != is_in_leader_region(link.to)).collect()
}

/// Counts the acknowledged writes that a linearizable scan does not find. Each write has its own key.
async fn lost(client: &Client, calls: &[Call]) -> Result<usize, LabError> {
    let mut missing: BTreeSet<&[u8]> = calls.iter().filter_map(Call::acknowledged_key).collect();
    let mut entries = pin!(client.scan_all(ScanOptions::default()));
    while let Some(entry) = entries.try_next().await.map_err(LabError::Prepare)? {
        missing.remove(&entry.key[..]);
    }
    Ok(missing.len())
}
