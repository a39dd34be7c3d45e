//! Measures the CPU and disk load of a pool of nodes.

use std::collections::BTreeMap;

use quorate_proto::v1::NodeStatus;

/// CPU usage counts as unknown until every reachable node has been up for this long.
const MEASURED_MIN_SECONDS: u64 = 5 * 60;

/// The target utilization after nodes are added or removed.
#[derive(Debug)]
pub(super) struct UtilizationTarget {
    /// CPU utilization, 0 to 1.
    pub(super) cpus: f64,
    /// The used fraction of the disk space available for data, 0 to 1.
    pub(super) disk: f64,
    /// The number of days of data growth that must fit on the disks.
    pub(super) growth_days: f64,
}

/// A pool of nodes that share their load. Load is measured in node capacities: 1.5 fully uses one and a half
/// nodes.
#[derive(Debug)]
pub(super) struct Load<'a> {
    pub(super) nodes: Vec<&'a NodeStatus>,
    /// The number of nodes that are not being drained.
    pub(super) active_count: usize,
    /// CPU load. `None` if it has not been measured for long enough.
    pub(super) cpu_load: Option<f64>,
    /// Disk load. `None` if unknown.
    pub(super) disk_load: Option<f64>,
    /// The growth of the disk load per day. `None` if unknown.
    pub(super) growth: Option<f64>,
}

impl Load<'_> {
    /// Measures the load of these nodes. An unreachable node is assumed to hold the average amount of data.
    /// It adds no CPU load, because the others already do its work.
    pub(super) fn measure(nodes: Vec<&NodeStatus>) -> Load<'_> {
        let reachable = || nodes.iter().filter(|node| node.reachable);
        let cpu_load: Option<f64> = reachable().map(|node| cpus(node)).sum();
        let has_disk = |node: &&&NodeStatus| node.data_bytes > 0 && node.disk_total_bytes > 0;
        let sized: Vec<&&NodeStatus> = reachable().filter(has_disk).collect();
        let capacities = sized.iter().filter(|node| !node.draining).map(|node| {
            // Exclude space used by other programs: data cannot use it, and adding a node would not free it.
            (node.data_bytes + node.disk_free_bytes) as f64
        });
        let (count, capacity) =
            capacities.fold((0_u32, 0.0), |(count, sum), capacity| (count + 1, sum + capacity));
        // Extrapolates to all nodes, and converts bytes to units of one node's disk space.
        let scale = nodes.len() as f64 / sized.len() as f64 / (capacity / f64::from(count));
        let data: f64 = sized.iter().map(|node| node.data_bytes as f64).sum();
        let growth = sized.iter().map(|node| node.growth_bytes_a_day);
        let growth: Option<i64> = growth.sum();
        Load {
            active_count: nodes.iter().filter(|node| !node.draining).count(),
            cpu_load: cpu_load.filter(|_| reachable().next().is_some()),
            disk_load: (count > 0).then_some(data * scale),
            growth: growth.filter(|_| count > 0).map(|per_day| per_day as f64 * scale),
            nodes,
        }
    }

    /// Returns the number of nodes needed to carry the known load within `target`, at least one.
    pub(super) fn nodes_needed(&self, target: &UtilizationTarget) -> usize {
        let disk_load = self.disk_load.unwrap_or(0.0);
        let projected = disk_load + self.growth.unwrap_or(0.0).max(0.0) * target.growth_days;
        let cpu_load = self.cpu_load.unwrap_or(0.0);
        let nodes = (cpu_load / target.cpus).max(disk_load / target.disk).max(projected);
        // Allow for floating-point error just above a whole number.
        ((nodes - 1e-9).ceil() as usize).max(1)
    }

    /// Returns the CPU utilization if the load were spread over `nodes` nodes.
    pub(super) fn cpu_share(&self, nodes: usize) -> Option<f64> {
        self.cpu_load.map(|cpu_load| cpu_load / nodes.max(1) as f64)
    }

    /// Returns the used fraction of the disk space for data if the load were spread over `nodes` nodes.
    pub(super) fn disk_share(&self, nodes: usize) -> Option<f64> {
        self.disk_load.map(|disk_load| disk_load / nodes.max(1) as f64)
    }

    /// Returns the days until the disks are full, or `None` if that is unknown or the data is not growing.
    pub(super) fn full_in_days(&self) -> Option<u32> {
        let growth = self.growth.filter(|growth| *growth > 0.0)?;
        let capacity = (self.active_count as f64 - self.disk_load?).max(0.0);
        Some((capacity / growth).round() as u32)
    }

    /// Finds a node whose CPU utilization exceeds `threshold` and is at least twice the average of the
    /// others. Returns its ID, its utilization and that average, or `None` if the load is balanced or
    /// unknown.
    pub(super) fn hottest(&self, threshold: f64) -> Option<(u64, f64, f64)> {
        let reachable = self.nodes.iter().filter(|node| node.reachable);
        let shares = reachable.map(|node| Some((node.id, cpus(node)?)));
        let shares: Vec<(u64, f64)> = shares.collect::<Option<_>>()?;
        let (id, share) = *shares.iter().max_by(|one, other| one.1.total_cmp(&other.1))?;
        let others = shares.len().checked_sub(1).filter(|others| *others > 0)?;
        let sum: f64 = shares.iter().map(|(_, share)| share).sum();
        let average = (sum - share) / others as f64;
        (share > threshold && share >= 2.0 * average).then_some((id, share, average))
    }
}

/// Returns a node's CPU utilization, if it has been measured for long enough.
fn cpus(node: &NodeStatus) -> Option<f64> {
    let is_measured = node.uptime_seconds >= MEASURED_MIN_SECONDS;
    node.processor_share.filter(|_| is_measured)
}

/// Groups nodes into pools that share their load. If there are no more zones than replicas per range, each
/// zone holds all data and is its own pool, because a node can only relieve nodes in the same zone.
pub(super) fn pools(nodes: &[NodeStatus], copies: usize) -> Vec<Load<'_>> {
    let mut zones: BTreeMap<(&str, &str), Vec<&NodeStatus>> = BTreeMap::new();
    for node in nodes {
        zones.entry((node.region.as_str(), node.zone.as_str())).or_default().push(node);
    }
    if zones.len() > copies {
        return vec![Load::measure(nodes.iter().collect())];
    }
    zones.into_values().map(Load::measure).collect()
}
