//! Capacity advice: whether a cluster needs more nodes or could run with fewer. A pure function of node
//! reports.
//!
//! `load` computes the numbers and `messages` explains them. This module only advises: the operator adds and
//! removes nodes.

mod load;
mod messages;
#[cfg(test)]
mod tests;

use quorate_cluster::catalog::CatalogView;
use quorate_cluster::placement::DEFICIT_MIN;
use quorate_proto::v1::NodeStatus;
use quorate_types::limits::REPLICATION_DEFAULT;

use self::load::{Load, UtilizationTarget, pools};
use super::advice::Remedy;

/// Above this utilization, more nodes are recommended. The headroom is for bursts and for a node failure.
const SCALE_OUT: UtilizationTarget = UtilizationTarget { cpus: 0.6, disk: 0.7, growth_days: 14.0 };
/// Removing nodes is recommended only if the rest stay below this utilization. It is well below `SCALE_OUT`,
/// so that a removed node is not needed again soon.
const SCALE_IN: UtilizationTarget = UtilizationTarget { cpus: 0.45, disk: 0.5, growth_days: 60.0 };

/// The recommendation on the number of nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Add nodes.
    Add,
    /// Remove nodes.
    Remove,
    /// Keep the current number of nodes.
    Enough,
    /// The load must be spread first: a new node would get none of it.
    Spread,
    /// There are not enough measurements to decide.
    Unknown,
}

impl Verdict {
    /// Returns the machine-readable name. These names are stable.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Verdict::Add => "add",
            Verdict::Remove => "remove",
            Verdict::Enough => "enough",
            Verdict::Spread => "spread",
            Verdict::Unknown => "unknown",
        }
    }
}

/// The facts from the catalog that capacity advice depends on.
#[derive(Clone, Debug)]
pub(crate) struct Layout {
    /// The cluster's name.
    cluster: String,
    /// Whether the number of replicas will grow once there are enough nodes.
    replication_grows: bool,
    /// The largest number of replicas that any range needs.
    replication: usize,
    /// The total number of replicas of all ranges: the units of load that nodes can share.
    replicas: usize,
    /// A node ID that has never been used.
    free_id: u64,
}

impl Layout {
    pub(crate) fn new(catalog: &CatalogView, cluster: &str) -> Layout {
        let ranges = || catalog.keyspaces().iter().flat_map(|one| &one.ranges);
        let keyspaces = || catalog.keyspaces().iter();
        let fewest_nodes = REPLICATION_DEFAULT.into();
        let replication = keyspaces().map(|one| catalog.replication_on(one, fewest_nodes).into());
        // The meta range gives up further replicas when their nodes are drained.
        let meta_replicas = catalog.meta_voters().len().min(REPLICATION_DEFAULT.into());
        let replication = replication.chain([meta_replicas]);
        let ids = catalog.nodes().iter().map(|node| node.id.0);
        Layout {
            cluster: cluster.to_owned(),
            replication_grows: keyspaces().any(|one| {
                one.has_automatic_replication && one.options.replication < REPLICATION_DEFAULT
            }),
            replication: replication.max().unwrap_or(0),
            replicas: ranges().map(|range| range.replicas.len()).sum(),
            free_id: ids.max().unwrap_or(0) + 1,
        }
    }

    /// Returns the largest number of nodes that would each get a share of the replicas.
    fn useful_nodes_max(&self) -> usize {
        (self.replicas as f64 / DEFICIT_MIN) as usize
    }
}

/// The current and recommended number of nodes, with reasons.
#[derive(Debug)]
pub(crate) struct Capacity {
    /// The number of nodes that are not being drained.
    pub(crate) nodes: usize,
    pub(crate) nodes_wanted: usize,
    pub(crate) verdict: Verdict,
    /// Explanatory sentences. The first one also states the verdict.
    pub(crate) reasons: Vec<String>,
    pub(crate) remedies: Vec<Remedy>,
    /// CPU utilization, 0 to 1. `None` if unknown.
    pub(crate) cpu_share: Option<f64>,
    /// The used fraction of the disk space available for data, 0 to 1. `None` if unknown.
    pub(crate) disk_share: Option<f64>,
    /// Days until the disks are full. `None` if unknown or if the data is not growing.
    pub(crate) full_in_days: Option<u32>,
}

impl Capacity {
    /// Computes the advice from the status of all nodes, including unreachable ones.
    pub(crate) fn new(
        nodes: &[NodeStatus],
        layout: &Layout,
        can_drain: impl Fn(u64) -> bool,
    ) -> Capacity {
        let all = Load::measure(nodes.iter().collect());
        let hottest = all.hottest(SCALE_OUT.cpus);
        let mut pools = pools(nodes, layout.replication);
        if hottest.is_some() {
            // With one overloaded node, CPU load does not indicate how many nodes are needed.
            pools.iter_mut().for_each(|pool| pool.cpu_load = None);
        }
        let needed_total =
            pools.iter().map(|pool| pool.nodes_needed(&SCALE_OUT).max(pool.active_count));
        let mut needed_total: usize = needed_total.sum();
        if layout.replication_grows
            && (all.active_count + 1..=needed_total).contains(&REPLICATION_DEFAULT.into())
        {
            // The new nodes must also hold the additional replicas.
            let factor = f64::from(REPLICATION_DEFAULT) / layout.replication.max(1) as f64;
            let for_data = all.disk_load.unwrap_or(0.0) * factor / SCALE_OUT.disk;
            needed_total = needed_total.max(for_data.ceil() as usize);
        }
        let scale_out_count = needed_total.min(layout.useful_nodes_max()).max(all.active_count);
        let scale_in_count = min_nodes(&pools).max(layout.replication).min(all.active_count);
        let surplus =
            (scale_in_count < all.active_count).then(|| surplus_node(&pools, can_drain)).flatten();
        let (verdict, nodes_wanted) = if scale_out_count > all.active_count {
            (Verdict::Add, scale_out_count)
        } else if needed_total > all.active_count || hottest.is_some() {
            (Verdict::Spread, all.active_count)
        } else if all.cpu_load.is_none() {
            (Verdict::Unknown, all.active_count)
        } else if surplus.is_some() {
            (Verdict::Remove, scale_in_count)
        } else {
            (Verdict::Enough, all.active_count)
        };
        let mut capacity = Capacity {
            nodes: all.active_count,
            nodes_wanted,
            verdict,
            reasons: Vec::new(),
            remedies: Vec::new(),
            cpu_share: all.cpu_share(all.active_count),
            disk_share: all.disk_share(all.active_count),
            full_in_days: all.full_in_days(),
        };
        messages::explain(&mut capacity, &all, &pools, layout, surplus);
        capacity
    }
}

/// Returns the node to remove next. It has the highest possible ID, because deployments that number nodes by
/// machine remove the last one first.
fn surplus_node(pools: &[Load<'_>], can_drain: impl Fn(u64) -> bool) -> Option<u64> {
    let idle = pools.iter().filter(|pool| pool.nodes_needed(&SCALE_IN) < pool.active_count);
    let mut ids = Vec::from_iter(idle.flat_map(|pool| &pool.nodes).map(|node| node.id));
    ids.sort_unstable();
    ids.into_iter().rfind(|id| can_drain(*id))
}

/// Returns the fewest nodes that keep every pool within `SCALE_IN`. Returns the current number while any node
/// is unreachable, is being drained, or lacks measurements.
fn min_nodes(pools: &[Load<'_>]) -> usize {
    let is_known = |pool: &Load<'_>| {
        let is_stable = |node: &&NodeStatus| node.reachable && !node.draining;
        pool.cpu_load.is_some() && pool.growth.is_some() && pool.nodes.iter().all(is_stable)
    };
    let are_known = pools.iter().all(is_known);
    let needed = |pool: &Load<'_>| {
        if are_known {
            pool.nodes_needed(&SCALE_IN).min(pool.active_count)
        } else {
            pool.active_count
        }
    };
    pools.iter().map(needed).sum()
}
