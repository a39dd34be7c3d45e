//! The three simulated regions: node placement and the latency between them.

use std::time::Duration;

use quorate_proto::v1::Geography;

use crate::hosts::{Link, LinkFault, LinkFaults};

/// The region names. Nodes are assigned round-robin.
pub(crate) const REGIONS: [&str; 3] = ["eu", "us", "asia"];
/// Round-trip times between regions, in milliseconds.
pub(crate) const ROUND_TRIPS_MS: [[u64; 3]; 3] = [[0, 20, 150], [20, 0, 80], [150, 80, 0]];
/// The maximum clock skew that lease reads allow.
pub(crate) const LEASE_BOUND_MS: u32 = 250;

/// The index in [`REGIONS`] of a node's region. Nodes are numbered from 1.
pub(crate) fn region_of(node: usize) -> usize {
    (node - 1) % REGIONS.len()
}

/// A node's locality for `--locality` and `--peer`. Each node in a region has its own zone.
pub(crate) fn locality(node: usize) -> String {
    let zone = node.div_ceil(REGIONS.len());
    format!("region={},zone={zone}", REGIONS[region_of(node)])
}

/// The inter-region link delays for a cluster of `nodes` nodes.
pub(crate) fn wan_latency(nodes: usize) -> LinkFaults {
    let links = (1..=nodes).flat_map(|from| (1..=nodes).map(move |to| Link { from, to }));
    let inter_region = links.filter(|link| region_of(link.from) != region_of(link.to));
    let delayed = inter_region.map(|link| {
        let round_trip = ROUND_TRIPS_MS[region_of(link.from)][region_of(link.to)];
        let delay = Duration::from_millis(round_trip) / 2;
        (link, LinkFault { delay, ..LinkFault::default() })
    });
    delayed.collect()
}

/// The placement settings of a keyspace that survives the loss of a region.
pub(crate) fn region_survival(lease_reads: bool) -> Geography {
    Geography {
        survive: Some("region".to_owned()),
        leaders: None,
        lease_reads_ms: lease_reads.then_some(LEASE_BOUND_MS),
    }
}
