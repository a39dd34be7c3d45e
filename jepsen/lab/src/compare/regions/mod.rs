//! Runs the same calls in three regions, in four phases: without added latency, with inter-region
//! latency ("oceans"), with the leaders' region partitioned, and healed.
//!
//! `calls` generates the load, `figures` computes the statistics, and `page::regions` renders them.

mod calls;
pub(super) mod figures;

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
use self::figures::ByRegion;
use super::options::ComparePlan;
use super::page;
use super::run::Stage;
use crate::cluster::Cluster;
use crate::error::LabError;
use crate::hosts::Cut;
use crate::recovery::recover;
use crate::regions::{REGIONS, region_of, surviving};
use crate::results::Outcome;
use crate::run::{RESULTS, fresh_folder, leave_files, make_keyspace};
use crate::workload::KEYSPACE;

/// The keyspaces' preferred leader region, which is also the one that is partitioned.
pub(super) const HOME: usize = 0;
/// Three nodes in each region.
const NODES: usize = 9;
/// Two replicas in each of two regions, and one in the third.
const REPLICATION: u8 = 5;
/// The file that lists each call on one line.
const CALLS: &str = "calls.csv";
/// Warm-up time for nodes to connect and measure their round trips.
const SETTLE: Duration = Duration::from_secs(4);
const ASK_MAX: Duration = Duration::from_secs(30);

/// A phase of the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// No latency is added between nodes.
    Near,
    /// Inter-region latency is added.
    Far,
    /// In addition, [`HOME`] is partitioned from the other regions.
    Cut,
    /// The partition is healed, and the region catches up.
    Healed,
}

impl Phase {
    pub(super) const ALL: [Self; 4] = [Self::Near, Self::Far, Self::Cut, Self::Healed];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Near => "no oceans",
            Self::Far => "oceans",
            Self::Cut => "cut",
            Self::Healed => "healed",
        }
    }
}

/// The total duration of the load.
pub fn regions_load_time(plan: &ComparePlan) -> Duration {
    plan.load_time() + plan.options.before + plan.options.timeout + SETTLE * 2
}

/// Runs nine nodes in three regions, with the plan's durations and rate. Writes `report.html`,
/// `regions.svg`, `results.json`, `calls.csv` and the nodes' logs to the output directory.
///
/// # Errors
///
/// Returns [`LabError`] if the lab itself fails or `stop` completes first. No process is left running.
pub async fn compare_regions(
    plan: ComparePlan,
    tell: impl Fn(Stage),
    stop: impl Future<Output = ()>,
) -> Result<ByRegion, LabError> {
    let dir = &plan.options.dir;
    fresh_folder(dir, CALLS)?;
    tell(Stage::Starting);
    let cluster = Cluster::start_in_regions(NODES, dir, &plan.program).await?;
    let worked = tokio::select! {
        worked = work(&plan, &cluster, tell) => worked,
        () = stop => Err(LabError::refused("the run was interrupted", "")),
    };
    cluster.close().await;
    let (calls, problems, lost) = worked?;
    let figures = ByRegion::of(&calls, problems, lost);
    let files = [
        (CALLS, calls::as_csv(&calls)),
        (RESULTS, format!("{}\n", figures.to_json())),
        ("report.html", page::regions::html(&figures)),
        ("regions.svg", page::regions::svg(&figures)),
    ];
    let files = files.each_ref().map(|(name, text)| (*name, text.as_str()));
    let keep_data = figures.outcome() != Outcome::Held || plan.options.keep_data;
    leave_files(dir, &files, keep_data)?;
    Ok(figures)
}

/// Runs all phases. Returns the calls, any recovery problems, and the number of lost acknowledged writes.
async fn work(
    plan: &ComparePlan,
    cluster: &Cluster,
    tell: impl Fn(Stage),
) -> Result<(Vec<Call>, Vec<String>, usize), LabError> {
    let options = &plan.options;
    let client = prepare(cluster).await?;
    let (tell_phase, phase) = watch::channel(None);
    let callers = Arc::new(Callers::new(cluster, options.timeout, phase)?);
    let count = (PROBES.len() * REGIONS.len()) as f64;
    let pause = Duration::from_secs_f64(count / options.rate_per_second);
    let mut streams = JoinSet::new();
    for probe in 0..PROBES.len() {
        for region in 0..REGIONS.len() {
            streams.spawn(callers.clone().stream(probe, region, pause, options.seed));
        }
    }
    let last = async |phase: Option<Phase>, time: Duration| {
        tell_phase.send_replace(phase.map(|phase| (phase, Instant::now())));
        tokio::time::sleep(time).await;
    };
    tell(Stage::Before);
    last(None, SETTLE).await;
    last(Some(Phase::Near), options.before).await;
    last(None, Duration::ZERO).await;
    cluster.lay_oceans().await?;
    last(None, SETTLE).await;
    last(Some(Phase::Far), options.before).await;
    tell(Stage::Cut);
    cluster.cut(0, around_home()).await?;
    last(Some(Phase::Cut), options.cut_time).await;
    // Let the partition's calls time out, so that none is served after the heal.
    last(None, options.timeout).await;
    tell(Stage::After);
    cluster.heal().await?;
    last(Some(Phase::Healed), options.after).await;
    drop(tell_phase);
    let calls = streams.join_all().await.concat();
    tell(Stage::Recovering);
    let problems = recover(cluster, Some(Mode::Mixed)).await.problems();
    tell(Stage::Reading);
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
            leaders: Some(REGIONS[HOME].to_owned()),
            ..surviving(name == LEASED)
        };
        make_keyspace(cluster, name, &options, Some(geography)).await?;
        let client = cluster.client(&cluster.endpoints(), name, ASK_MAX)?;
        client.put(READ_KEY, "0").await.map_err(LabError::Prepare)?;
    }
    cluster.client(&cluster.endpoints(), KEYSPACE, ASK_MAX)
}

fn around_home() -> BTreeSet<Cut> {
    let ways = (1..=NODES).flat_map(|from| (1..=NODES).map(move |to| Cut { from, to }));
    let is_home = |node| region_of(node) == HOME;
    ways.filter(|way| is_home(way.from) != is_home(way.to))
        .collect()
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
