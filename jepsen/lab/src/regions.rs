//! Three regions with oceans between them: which node is where, and how far that is.

use std::time::Duration;

use quorate_proto::v1::Geography;

use crate::hosts::{Cut, Strain, Strains};

/// Nodes are in one after the other.
pub(crate) const REGIONS: [&str; 3] = ["eu", "us", "asia"];
/// Between them, milliseconds.
pub(crate) const ROUND_TRIPS_MS: [[u64; 3]; 3] = [[0, 20, 150], [20, 0, 80], [150, 80, 0]];
/// How far apart clocks may be where reads are served by a lease.
pub(crate) const LEASE_BOUND_MS: u32 = 250;

/// The place in [`REGIONS`] of a node's region; nodes count from 1.
pub(crate) fn region_of(node: usize) -> usize {
    (node - 1) % REGIONS.len()
}

/// As `--locality` and `--peer` have it; each node of a region is in a zone of its own.
pub(crate) fn locality(node: usize) -> String {
    let zone = node.div_ceil(REGIONS.len());
    format!("region={},zone={zone}", REGIONS[region_of(node)])
}

/// The delays between so many nodes.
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

/// Of a keyspace that survives the loss of a region.
pub(crate) fn surviving(lease_reads: bool) -> Geography {
    Geography {
        survive: Some("region".to_owned()),
        leaders: None,
        lease_reads_ms: lease_reads.then_some(LEASE_BOUND_MS),
    }
}
