//! `quorate jepsen compare --all-partitions`: arguments and output of the availability atlas.

use std::time::Duration;

use clap::Args;
use quorate_lab::ForeignStore;
use quorate_lab::compare::{Atlas, AtlasOptions, AtlasPlan, CompareOptions, TargetKind, run_atlas};
use quorate_types::parse_duration;

use crate::cli::error::CliError;
use crate::cli::output::Output;
use crate::cli::output::table::table;

use super::matrix::exit_for;
use super::run::lab_error;

#[derive(Args, Debug)]
pub(super) struct AtlasArgs {
    /// Run the availability atlas instead: all 64 link states of three nodes, and 20 other faults
    #[arg(long, conflicts_with_all = ["regions", "nodes", "replication", "cut", "leader", "after", "rate", "seed", "beside"])]
    pub(super) all_partitions: bool,
    /// Run only these cells of the atlas (links/AB-BA, five/ring) or groups (links, node, idle, net, five)
    #[arg(long, value_name = "CELL[,…]", value_delimiter = ',', requires = "all_partitions")]
    cells: Vec<String>,
    /// Run these cells or groups for adapters, instead of --cells
    #[arg(long, value_name = "CELL[,…]", value_delimiter = ',', requires = "all_partitions")]
    adapter_cells: Vec<String>,
    /// Time from the start of each fault of the atlas until service is checked; an adapter can declare more
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration, requires = "all_partitions")]
    grace: Duration,
    /// Number of clusters per store that run cells of the atlas concurrently
    #[arg(long, value_name = "N", default_value_t = 2, requires = "all_partitions")]
    jobs: usize,
}

impl AtlasArgs {
    pub(super) fn options(
        &self,
        targets: &[TargetKind],
        adapters: Vec<ForeignStore>,
    ) -> AtlasOptions {
        AtlasOptions {
            targets: targets.to_vec(),
            cells: self.cells.clone(),
            adapters,
            adapter_cells: self.adapter_cells.clone(),
            grace: self.grace,
            jobs: self.jobs,
        }
    }
}

pub(super) async fn run(
    shared: CompareOptions,
    options: AtlasOptions,
    stop: impl Future<Output = ()>,
    mut output: Output,
) -> Result<(), CliError> {
    let report = shared.dir.join("report.html");
    let plan = AtlasPlan::new(shared, options).await.map_err(lab_error)?;
    output.notice("starting the clusters; Ctrl-C stops the run and reports the finished cells");
    let on_progress = |text: &str| text.lines().for_each(|line| output.notice(line));
    let atlas = run_atlas(&plan, on_progress, stop).await.map_err(lab_error)?;
    if output.is_json() {
        output.json(&atlas.to_json())?;
    } else {
        output.line(table(&Atlas::HEADINGS, atlas.table()))?;
        output.line(format!("\n{}\nreport: {}", atlas.summary(), report.display()))?;
    }
    output.flush()?;
    exit_for(atlas.outcome())
}
