//! Estimates each range's cost from its size and load, for replica placement. The meta leader periodically
//! surveys all nodes. Measuring scans ranges, so surveys run only if some range is not on every node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use quorate_cluster::catalog::CatalogView;
use quorate_cluster::placement::{Costs, Space};
use quorate_proto::internal::{ReplicaReport, StatusRequest};
use quorate_types::{NodeId, RangeId};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::node::RANGE_MAX_BYTES_DEFAULT;
use crate::node::disk_space::INTAKE_FACTOR;
use crate::node::rebalance::Rebalancer;

/// Interval between surveys, and between the initial surveys while sizes are being measured.
const SURVEY_INTERVAL: Duration = Duration::from_secs(60);
const FIRST_SURVEYS_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between surveys while moves wait for disk space.
const SPACE_SURVEYS_INTERVAL: Duration = Duration::from_secs(10);
/// A node gives up replicas once its disk has been full for this long.
const FULL_TIME_MIN: Duration = Duration::from_secs(15);
/// Maximum number of surveys that placement waits for.
const FIRST_SURVEYS_MAX: u32 = 30;
/// The cost that a range adds at its size limit or at its load limit, in units of an empty range.
const FULL_COST: f64 = 32.0;
/// Weight of one survey in a range's average load, so that a short burst triggers no move.
const LOAD_SMOOTHING: f64 = 0.2;
/// Requests per second at which a cluster counts as in use.
const IN_USE_REQUESTS: f64 = 100.0;

#[derive(Clone, Copy, Debug, Default)]
struct Usage {
    bytes: Option<u64>,
    /// An upper bound that includes the writes since that measurement.
    bytes_max: Option<u64>,
    /// Requests per second, summed over all replicas.
    requests: f64,
}

/// The survey state of one meta leader.
pub(crate) struct Surveys {
    usage: BTreeMap<RangeId, Usage>,
    costs: Option<Costs>,
    full_since: BTreeMap<NodeId, Instant>,
    count: u32,
    last: Instant,
    in_flight: Option<JoinHandle<Vec<ReplicaReport>>>,
}

impl Default for Surveys {
    fn default() -> Surveys {
        Surveys {
            usage: BTreeMap::new(),
            costs: None,
            full_since: BTreeMap::new(),
            count: 0,
            last: Instant::now(),
            in_flight: None,
        }
    }
}

impl Surveys {
    /// The range costs, or `None` until enough ranges have been measured.
    pub(crate) fn costs(&self) -> Option<&Costs> {
        self.costs.as_ref()
    }

    /// The current space of the nodes, and the sizes from the last survey.
    pub(crate) fn space(&mut self, rebalancer: &Rebalancer, view: &CatalogView) -> Space {
        let gate = &rebalancer.throttle.space;
        let needed = |bytes: u64| bytes.saturating_mul(INTAKE_FACTOR);
        let sizes =
            self.usage.iter().filter_map(|(range, it)| Some((*range, needed(it.bytes_max?))));
        let mut space = Space {
            range_bytes: sizes.collect(),
            unknown_range_bytes: needed(
                rebalancer.options.range_max_bytes.min(RANGE_MAX_BYTES_DEFAULT),
            ),
            ..Space::default()
        };
        for node in view.nodes().iter().map(|node| node.id) {
            space.spare_bytes.extend(gate.spare_bytes(node).map(|bytes| (node, bytes)));
            if !gate.is_disk_full(node) {
                self.full_since.remove(&node);
            } else if self.full_since.entry(node).or_insert_with(Instant::now).elapsed()
                >= FULL_TIME_MIN
            {
                space.full_nodes.push(node);
            }
        }
        space
    }

    /// Processes a finished survey, or starts one if it is due. `is_urgent` means that moves are waiting for
    /// the first result, and `lacks_space` that some do not fit at the sizes that are known.
    pub(crate) fn poll(
        &mut self,
        rebalancer: &Arc<Rebalancer>,
        view: &CatalogView,
        is_urgent: bool,
        lacks_space: bool,
    ) {
        if let Some(in_flight) = &mut self.in_flight {
            let Some(reports) = in_flight.now_or_never() else {
                return;
            };
            self.in_flight = None;
            self.record_reports(view, &reports.unwrap_or_default());
            self.compute_costs(
                rebalancer.options.range_max_bytes,
                rebalancer.options.range_max_requests,
            );
        }
        let is_first = self.costs.is_none() && (is_urgent || self.count > 0);
        let ranges = view.keyspaces().iter().flat_map(|keyspace| &keyspace.ranges);
        let lacks_size = || {
            ranges
                .into_iter()
                .any(|it| self.usage.get(&it.id).is_none_or(|it| it.bytes_max.is_none()))
        };
        let interval = if is_first || lacks_space && lacks_size() {
            FIRST_SURVEYS_INTERVAL
        } else if lacks_space {
            SPACE_SURVEYS_INTERVAL
        } else {
            SURVEY_INTERVAL
        };
        if self.last.elapsed() < interval || !has_placement_choice(view) {
            return;
        }
        self.last = Instant::now();
        let rebalancer = rebalancer.clone();
        self.in_flight = Some(tokio::spawn(async move {
            let request = StatusRequest { sizes: true, ..StatusRequest::default() };
            let mut nodes = rebalancer.peers.ids();
            nodes.push(rebalancer.node);
            nodes.sort_unstable();
            let requests =
                nodes.into_iter().map(|node| rebalancer.replica_reports(node, request.clone()));
            futures::future::join_all(requests).await.into_iter().flatten().collect()
        }));
    }

    fn record_reports(&mut self, view: &CatalogView, reports: &[ReplicaReport]) {
        let ranges = view.keyspaces().iter().flat_map(|keyspace| &keyspace.ranges);
        let mut usage_by_range: BTreeMap<_, _> =
            ranges.map(|range| (range.id, Usage::default())).collect();
        for report in reports {
            if let (Some(usage), Some(replica)) =
                (usage_by_range.get_mut(&RangeId(report.range)), &report.replica)
            {
                usage.requests += replica.requests_per_second as f64;
                // Only leaders measure.
                if report.leader == replica.node {
                    usage.bytes = report.measured_bytes.or(usage.bytes);
                    usage.bytes_max = replica.size_bytes.or(usage.bytes_max);
                }
            }
        }
        for (range, now) in &mut usage_by_range {
            if let Some(before) = self.usage.get(range) {
                now.bytes = now.bytes.or(before.bytes);
                now.bytes_max = now.bytes_max.or(before.bytes_max);
                now.requests = before.requests + LOAD_SMOOTHING * (now.requests - before.requests);
            }
        }
        self.usage = usage_by_range;
        self.count += 1;
    }

    fn compute_costs(&mut self, max_bytes: u64, max_requests: u64) {
        let cost = |(range, usage): (&RangeId, &Usage)| {
            let full = usage.bytes? as f64 / max_bytes.max(1) as f64
                + usage.requests / max_requests.max(1) as f64;
            Some((*range, 1.0 + FULL_COST * full))
        };
        let known: BTreeMap<RangeId, f64> = self.usage.iter().filter_map(cost).collect();
        // Require only 90%, because there may always be new ranges.
        let has_enough = known.len() * 10 >= self.usage.len() * 9;
        if has_enough || self.costs.is_some() || self.count >= FIRST_SURVEYS_MAX {
            let requests: f64 = self.usage.values().map(|usage| usage.requests).sum();
            let mut costs = Costs::new(known);
            costs.is_under_load = requests >= IN_USE_REQUESTS;
            self.costs = Some(costs);
        }
    }
}

/// Whether some range is not replicated on every node.
fn has_placement_choice(view: &CatalogView) -> bool {
    let nodes = view.nodes().iter().filter(|node| !node.removed).count();
    let mut ranges = view.keyspaces().iter().flat_map(|keyspace| &keyspace.ranges);
    ranges.any(|range| range.replicas.len() < nodes)
}
