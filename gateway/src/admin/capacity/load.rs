//! Measures the CPU and disk load of a pool of nodes.

use std::collections::BTreeMap;

use quorate_proto::v1::NodeStatus;

/// CPU usage counts as unknown until every reachable node has been up for this long.
const MEASURED_MIN_SECONDS: u64 = 5 * 60;

/// The target utilization after nodes are added or removed.
#[derive(Debug)]
pub(super) struct Aim {
    /// CPU utilization, 0 to 1.
    pub(super) processors: f64,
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
    pub(super) staying: usize,
    /// CPU load. `None` if it has not been measured for long enough.
    pub(super) busy: Option<f64>,
    /// Disk load. `None` if unknown.
    pub(super) taken: Option<f64>,
    /// The growth of the disk load per day. `None` if unknown.
    pub(super) growth: Option<f64>,
}

impl Load<'_> {
    /// Measures the load of these nodes. An unreachable node is assumed to hold the average amount of data.
    /// It adds no CPU load, because the others already do its work.
    pub(super) fn of(nodes: Vec<&NodeStatus>) -> Load<'_> {
        let answering = || nodes.iter().filter(|node| node.reachable);
        let busy: Option<f64> = answering().map(|node| processors(node)).sum();
        let has_disk = |node: &&&NodeStatus| node.data_bytes > 0 && node.disk_total_bytes > 0;
        let sized: Vec<&&NodeStatus> = answering().filter(has_disk).collect();
        let rooms = sized.iter().filter(|node| !node.draining).map(|node| {
            // Exclude space used by other programs: data cannot use it, and adding a node would not free it.
            (node.data_bytes + node.disk_free_bytes) as f64
        });
        let (count, room) = rooms.fold((0_u32, 0.0), |(count, sum), room| (count + 1, sum + room));
        // Extrapolates to all nodes, and converts bytes to units of one node's disk space.
        let scale = nodes.len() as f64 / sized.len() as f64 / (room / f64::from(count));
        let data: f64 = sized.iter().map(|node| node.data_bytes as f64).sum();
        let growth = sized.iter().map(|node| node.growth_bytes_a_day);
        let growth: Option<i64> = growth.sum();
        Load {
            staying: nodes.iter().filter(|node| !node.draining).count(),
            busy: busy.filter(|_| answering().next().is_some()),
            taken: (count > 0).then_some(data * scale),
            growth: growth
                .filter(|_| count > 0)
                .map(|a_day| a_day as f64 * scale),
            nodes,
        }
    }

    /// Returns the number of nodes needed to carry the known load within `aim`, at least one.
    pub(super) fn needed(&self, aim: &Aim) -> usize {
        let taken = self.taken.unwrap_or(0.0);
        let then = taken + self.growth.unwrap_or(0.0).max(0.0) * aim.growth_days;
        let busy = self.busy.unwrap_or(0.0);
        let most = (busy / aim.processors).max(taken / aim.disk).max(then);
        // Allow for floating-point error just above a whole number.
        ((most - 1e-9).ceil() as usize).max(1)
    }

    /// Returns the CPU utilization if the load were spread over `nodes` nodes.
    pub(super) fn processor_share(&self, nodes: usize) -> Option<f64> {
        self.busy.map(|busy| busy / nodes.max(1) as f64)
    }

    /// Returns the used fraction of the disk space for data if the load were spread over `nodes` nodes.
    pub(super) fn disk_share(&self, nodes: usize) -> Option<f64> {
        self.taken.map(|taken| taken / nodes.max(1) as f64)
    }

    /// Returns the days until the disks are full, or `None` if that is unknown or the data is not growing.
    pub(super) fn full_in_days(&self) -> Option<u32> {
        let growth = self.growth.filter(|growth| *growth > 0.0)?;
        let room = (self.staying as f64 - self.taken?).max(0.0);
        Some((room / growth).round() as u32)
    }

    /// Finds a node whose CPU utilization exceeds `threshold` and is at least twice the average of the
    /// others. Returns its ID, its utilization and that average, or `None` if the load is balanced or
    /// unknown.
    pub(super) fn hottest(&self, most: f64) -> Option<(u64, f64, f64)> {
        let answering = self.nodes.iter().filter(|node| node.reachable);
        let shares = answering.map(|node| Some((node.id, processors(node)?)));
        let shares: Vec<(u64, f64)> = shares.collect::<Option<_>>()?;
        let (id, share) = *shares
            .iter()
            .max_by(|one, other| one.1.total_cmp(&other.1))?;
        let others = shares.len().checked_sub(1).filter(|others| *others > 0)?;
        let sum: f64 = shares.iter().map(|(_, share)| share).sum();
        let average = (sum - share) / others as f64;
        (share > most && share >= 2.0 * average).then_some((id, share, average))
    }
}

/// Returns a node's CPU utilization, if it has been measured for long enough.
fn processors(node: &NodeStatus) -> Option<f64> {
    let is_measured = node.uptime_seconds >= MEASURED_MIN_SECONDS;
    node.processor_share.filter(|_| is_measured)
}

/// Groups nodes into pools that share their load. If there are no more zones than replicas per range, each
/// zone holds all data and is its own pool, because a node can only relieve nodes in the same zone.
pub(super) fn pools(nodes: &[NodeStatus], copies: usize) -> Vec<Load<'_>> {
    let mut zones: BTreeMap<&str, Vec<&NodeStatus>> = BTreeMap::new();
    for node in nodes {
        zones.entry(&node.zone).or_default().push(node);
    }
    if zones.len() > copies {
        return vec![Load::of(nodes.iter().collect())];
    }
    zones.into_values().map(Load::of).collect()
}
