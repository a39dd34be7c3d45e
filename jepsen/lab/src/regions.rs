//! The three simulated regions: node placement and the latency between them ("oceans").

use std::time::Duration;

use quorate_proto::v1::Geography;

use crate::hosts::{Cut, Strain, Strains};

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
pub(crate) fn oceans(nodes: usize) -> Strains {
    let ways = (1..=nodes).flat_map(|from| (1..=nodes).map(move |to| Cut { from, to }));
    let over_water = ways.filter(|way| region_of(way.from) != region_of(way.to));
    let delayed = over_water.map(|way| {
        let round_trip = ROUND_TRIPS_MS[region_of(way.from)][region_of(way.to)];
        let delay = Duration::from_millis(round_trip) / 2;
        (
            way,
            Strain {
                delay,
                ..Strain::default()
            },
        )
    });
    delayed.collect()
}

/// The placement settings of a keyspace that survives the loss of a region.
pub(crate) fn surviving(lease_reads: bool) -> Geography {
    Geography {
        survive: Some("region".to_owned()),
        leaders: None,
        lease_reads_ms: lease_reads.then_some(LEASE_BOUND_MS),
    }
}
