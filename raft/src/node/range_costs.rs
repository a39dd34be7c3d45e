//! What each range costs its nodes, by size and load: the catalog's leader asks all nodes now and then, and
//! places replicas by that. Only where replicas have a choice of nodes, since measuring reads ranges.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use quorate_cluster::catalog::CatalogView;
use quorate_cluster::placement::Costs;
use quorate_proto::internal::{ReplicaReport, StatusRequest};
use quorate_types::RangeId;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::node::{Inner, RaftNode};

/// Between two surveys, and between the first ones, while sizes are being measured.
const SURVEY_INTERVAL: Duration = Duration::from_secs(60);
const FIRST_SURVEYS_INTERVAL: Duration = Duration::from_secs(1);
/// Placement waits for no more surveys than these.
const FIRST_SURVEYS_MAX: u32 = 30;
/// A range that is as large, or as busy, as one may be costs as much as so many empty ones.
const FULL_COST: f64 = 32.0;
/// What one survey counts in a range's load: a burst moves nothing.
const LOAD_SHARE: f64 = 0.2;
/// With so many requests a second a cluster counts as being in use.
const IN_USE_REQUESTS: f64 = 100.0;

#[derive(Clone, Copy, Debug, Default)]
struct Usage {
    bytes: Option<u64>,
    /// A second, of all replicas.
    requests: f64,
}

/// What one leader of the catalog has learned.
pub(crate) struct Surveys {
    usage: BTreeMap<RangeId, Usage>,
    costs: Option<Costs>,
    count: u32,
    last: Instant,
    asking: Option<JoinHandle<Vec<ReplicaReport>>>,
}

impl Default for Surveys {
    fn default() -> Surveys {
        Surveys {
            usage: BTreeMap::new(),
            costs: None,
            count: 0,
            last: Instant::now(),
            asking: None,
        }
    }
}

impl Surveys {
    /// None: too little is known yet.
    pub(crate) fn costs(&self) -> Option<&Costs> {
        self.costs.as_ref()
    }

    /// Takes in a survey that is over, or begins one that is due. `is_urgent`: moves wait for the first.
    pub(crate) fn carry_on(&mut self, inner: &Arc<Inner>, view: &CatalogView, is_urgent: bool) {
        if let Some(asking) = &mut self.asking {
            let Some(reports) = asking.now_or_never() else {
                return;
            };
            self.asking = None;
            self.take_in(view, &reports.unwrap_or_default());
            self.reckon(
                inner.options.range_max_bytes,
                inner.options.range_max_requests,
            );
        }
        let is_first = self.costs.is_none() && (is_urgent || self.count > 0);
        let interval = if is_first {
            FIRST_SURVEYS_INTERVAL
        } else {
            SURVEY_INTERVAL
        };
        if self.last.elapsed() < interval || !has_choice(view) {
            return;
        }
        self.last = Instant::now();
        let node = RaftNode {
            inner: inner.clone(),
        };
        self.asking = Some(tokio::spawn(async move {
            let request = StatusRequest {
                sizes: true,
                ..StatusRequest::default()
            };
            let reports = node.reports(&request).await.into_iter();
            reports
                .filter_map(|(_, report)| report)
                .flat_map(|report| report.replicas)
                .collect()
        }));
    }

    fn take_in(&mut self, view: &CatalogView, reports: &[ReplicaReport]) {
        let ranges = view
            .keyspaces()
            .iter()
            .flat_map(|keyspace| &keyspace.ranges);
        let mut found: BTreeMap<_, _> = ranges.map(|range| (range.id, Usage::default())).collect();
        for report in reports {
            if let (Some(usage), Some(replica)) =
                (found.get_mut(&RangeId(report.range)), &report.replica)
            {
                usage.requests += replica.requests_per_second as f64;
                // Only leaders measure.
                usage.bytes = report
                    .measured_bytes
                    .filter(|_| report.leader == replica.node)
                    .or(usage.bytes);
            }
        }
        for (range, now) in &mut found {
            if let Some(before) = self.usage.get(range) {
                now.bytes = now.bytes.or(before.bytes);
                now.requests = before.requests + LOAD_SHARE * (now.requests - before.requests);
            }
        }
        self.usage = found;
        self.count += 1;
    }

    fn reckon(&mut self, max_bytes: u64, max_requests: u64) {
        let cost = |(range, usage): (&RangeId, &Usage)| {
            let full = usage.bytes? as f64 / max_bytes.max(1) as f64
                + usage.requests / max_requests.max(1) as f64;
            Some((*range, 1.0 + FULL_COST * full))
        };
        let known: BTreeMap<RangeId, f64> = self.usage.iter().filter_map(cost).collect();
        // Some ranges are always new.
        let are_most = known.len() * 10 >= self.usage.len() * 9;
        if are_most || self.costs.is_some() || self.count >= FIRST_SURVEYS_MAX {
            let requests: f64 = self.usage.values().map(|usage| usage.requests).sum();
            let mut costs = Costs::new(known);
            costs.is_in_use = requests >= IN_USE_REQUESTS;
            self.costs = Some(costs);
        }
    }
}

/// Whether some range is not on every node.
fn has_choice(view: &CatalogView) -> bool {
    let nodes = view.nodes().iter().filter(|node| !node.removed).count();
    let mut ranges = view
        .keyspaces()
        .iter()
        .flat_map(|keyspace| &keyspace.ranges);
    ranges.any(|range| range.replicas.len() < nodes)
}
