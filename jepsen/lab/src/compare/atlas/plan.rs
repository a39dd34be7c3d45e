//! The options of an atlas, validated before anything starts.

use std::time::Duration;

use quorate_types::format_duration;

use super::cells::{self, Cell};
use super::fault::check_strace;
use crate::compare::blueprint::Blueprint;
use crate::compare::options::{CompareOptions, ComparePlan, TargetKind};
use crate::error::LabError;
use crate::foreign::ForeignStore;
use crate::hosts::HostsKind;

/// Maximum number of concurrent clusters per store.
const JOBS_MAX: usize = 8;
/// Minimum duration of a fault after the grace period, so that every stream has several calls in it.
const CHECKED_TIME_MIN: Duration = Duration::from_secs(3);

/// The options of an atlas, in addition to those of a comparison.
#[derive(Clone, Debug)]
pub struct AtlasOptions {
    /// The stores to measure.
    pub targets: Vec<TargetKind>,
    /// The names of cells or groups to run; empty means all.
    pub cells: Vec<String>,
    /// The stores that [`TargetKind::Adapter`] stands for.
    pub adapters: Vec<ForeignStore>,
    /// The cells or groups that adapters run; empty means the same as `cells`.
    pub adapter_cells: Vec<String>,
    /// The time from the start of a fault until nodes must meet their obligations. An adapter that
    /// declares a longer failover time gets that instead, and faults that are longer by the difference.
    pub grace: Duration,
    /// The number of concurrent clusters per store, from 1 to 8.
    pub jobs: usize,
}

/// A validated atlas.
#[derive(Clone, Debug)]
pub struct AtlasPlan {
    pub(super) shared: CompareOptions,
    pub(super) options: AtlasOptions,
    pub(super) stores: Vec<StorePlan>,
    /// The selected cells that a store cannot run, each with the reason.
    pub(super) skipped: Vec<String>,
}

/// A store and the cells that it runs.
#[derive(Clone, Debug)]
pub(super) struct StorePlan {
    pub(super) base: ComparePlan,
    pub(super) cells: Vec<Cell>,
    pub(super) grace: Duration,
    pub(super) fault_time: Duration,
}

impl StorePlan {
    /// The number of nodes and the hosts that a cell needs. Cells with the same layout share a cluster.
    pub(super) fn layout(&self, cell: &Cell) -> (usize, HostsKind) {
        let has_delay = !cell.degradation.delay.is_zero();
        (cell.state.nodes, if has_delay { HostsKind::Proxy } else { self.base.hosts })
    }

    /// The plan of a cluster that starts with `cell`. Every node has a replica, as in etcd.
    pub(super) fn cluster(&self, cell: &Cell) -> ComparePlan {
        let mut plan = self.base.clone();
        (plan.options.nodes, plan.hosts) = self.layout(cell);
        plan.replication = u8::try_from(cell.state.nodes).expect("the node count is small");
        plan.blueprint = Blueprint::SINGLE_RANGE;
        let name = format!("{}-{}", plan.options.label(), cell.name.replace('/', "-"));
        plan.options.dir.extend([CLUSTERS, &name]);
        plan
    }
}

/// The directory with one subdirectory of logs and data per cluster.
pub(super) const CLUSTERS: &str = "clusters";

/// Why a store cannot run a cell, if it cannot.
fn unsupported(plan: &ComparePlan, cell: &Cell) -> Option<&'static str> {
    if cell.degradation.loss_percent > 0 && plan.hosts == HostsKind::Proxy {
        Some("packet loss needs --hosts netns")
    } else if !cell.degradation.delay.is_zero()
        && plan.options.target != TargetKind::Quorate
        && plan.hosts != HostsKind::Proxy
    {
        Some("delay needs proxies, but this store runs in network namespaces")
    } else {
        None
    }
}

impl AtlasOptions {
    fn validate(&self, fault_time: Duration) -> Result<(), LabError> {
        if !(1..=JOBS_MAX).contains(&self.jobs) {
            let message = format!("--jobs {} must be from 1 to {JOBS_MAX}", self.jobs);
            return Err(LabError::refused(message, ""));
        }
        if fault_time.saturating_sub(self.grace) < CHECKED_TIME_MIN {
            let [fault, min, grace] =
                [fault_time, CHECKED_TIME_MIN, self.grace].map(format_duration);
            let message =
                format!("--cut-time {fault} must be at least {min} longer than --grace {grace}");
            return Err(LabError::refused(message, ""));
        }
        Ok(())
    }
}

impl AtlasPlan {
    /// Validates the options without starting anything. Each cell determines its own nodes, partition and
    /// load, so those fields of `shared` are ignored.
    ///
    /// # Errors
    ///
    /// [`LabError::Refused`] describes the invalid option or the missing program.
    pub async fn new(shared: CompareOptions, options: AtlasOptions) -> Result<Self, LabError> {
        options.validate(shared.partition_time)?;
        let selected = cells::select(&options.cells)?;
        let (mut stores, mut skipped) = (Vec::<StorePlan>::new(), Vec::new());
        let for_adapters = match &options.adapter_cells[..] {
            [] => selected.clone(),
            names => cells::select(names)?,
        };
        for store in shared.for_stores(&options.targets, &options.adapters)? {
            let base = match ComparePlan::new(store).await {
                Err(LabError::Refused { message, hint }) if !stores.is_empty() => {
                    let hint = format!("{hint}; --target quorate measures Quorate alone");
                    return Err(LabError::refused(message, hint));
                }
                other => other?,
            };
            let mut cells = Vec::new();
            let wanted = if base.options.adapter.is_some() { &for_adapters } else { &selected };
            for cell in wanted {
                match unsupported(&base, cell) {
                    Some(reason) => {
                        skipped.push(format!("{} on {}: {reason}", cell.name, base.options.label()))
                    }
                    None => cells.push(cell.clone()),
                }
            }
            let grace = options.grace.max(base.options.failover_time());
            let fault_time = shared.partition_time - options.grace + grace;
            stores.push(StorePlan { base, cells, grace, fault_time });
        }
        if stores.iter().flat_map(|store| &store.cells).any(|cell| !cell.state.stalled.is_empty()) {
            check_strace().await?;
        }
        let plan = Self { shared, options, stores, skipped };
        match plan.measurements() {
            0 => Err(LabError::refused(
                "none of the selected cells can run",
                plan.skipped.join("; "),
            )),
            _ => Ok(plan),
        }
    }

    /// The number of cells to run, summed over the stores.
    pub(super) fn measurements(&self) -> usize {
        self.stores.iter().map(|store| store.cells.len()).sum()
    }

    /// The command line that repeats this atlas.
    pub(super) fn command(&self) -> String {
        let targets: Vec<&str> = self.options.targets.iter().map(|kind| kind.name()).collect();
        let mut command = format!(
            "quorate jepsen compare --all-partitions --target {} --before {} --cut-time {} --grace {} \
             --call-timeout {} --jobs {} --hosts {}",
            targets.join(","),
            format_duration(self.shared.before),
            format_duration(self.shared.partition_time),
            format_duration(self.options.grace),
            format_duration(self.shared.timeout),
            self.options.jobs,
            self.stores[0].base.hosts.name(),
        );
        if !self.options.cells.is_empty() {
            command += &format!(" --cells {}", self.options.cells.join(","));
        }
        if !self.options.adapter_cells.is_empty() {
            command += &format!(" --adapter-cells {}", self.options.adapter_cells.join(","));
        }
        command.extend(self.stores.iter().map(|store| store.base.adapter_flags()));
        command
    }
}
