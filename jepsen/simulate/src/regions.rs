//! Multi-region clusters: three regions with WAN latency, and faults that affect a whole region.

use std::time::Duration;

use quorate_proto::v1;

use crate::workload::Workload;
use crate::world::World;

/// Nodes are assigned to these regions round-robin.
const REGIONS: [&str; 3] = ["eu", "us", "asia"];
/// Round-trip times between the regions, in milliseconds.
const ROUND_TRIPS_MS: [[u64; 3]; 3] = [[0, 20, 150], [20, 0, 80], [150, 80, 0]];

/// The region of the node at index `at`.
pub(crate) fn region_of(at: usize) -> &'static str {
    REGIONS[at % REGIONS.len()]
}

impl World {
    /// The one-way latency between the regions of two nodes; zero if the plan has no regions.
    pub(crate) fn region_latency(&self, from: usize, to: usize) -> Duration {
        Duration::from_millis(ROUND_TRIPS_MS[from % 3][to % 3]) / 2
            * u32::from(self.plan.settings.has_regions)
    }

    /// The longest round trip between two regions; zero if the plan has no regions.
    pub(crate) fn longest_round_trip(&self) -> Duration {
        let longest_ms = ROUND_TRIPS_MS.as_flattened().iter().copied().max().unwrap_or(0);
        Duration::from_millis(longest_ms) * u32::from(self.plan.settings.has_regions)
    }

    /// The geography options for a workload's keyspace, if any. Half of all seeds pin its leaders to a
    /// region.
    pub(crate) fn geography(&self, workload: Workload) -> Option<v1::Geography> {
        let (settings, seed) = (&self.plan.settings, self.plan.seed);
        let bound = match workload {
            Workload::Leases => self.plan.lease_bound_ms(),
            Workload::Etcd => 0,
            _ => settings.lease_bound_ms,
        } as u32;
        let geography = v1::Geography {
            // With four replicas in three regions, one region holds half of them.
            survive: (settings.has_regions && settings.replication % 2 == 1)
                .then(|| "region".to_owned()),
            leaders: (settings.has_regions && seed % 4 >= 2)
                .then(|| region_of(seed as usize).to_owned()),
            lease_reads_ms: Some(bound).filter(|bound| *bound > 0 && workload.mode() != "eventual"),
        };
        (geography != v1::Geography::default()).then_some(geography)
    }

    /// Partitions a node's region from the others for `duration`.
    pub(crate) async fn isolate_region(&self, at: usize, duration: Duration) {
        let sides = self.all().partition(|other| region_of(*other) == region_of(at));
        self.partition_for(sides, true, duration).await;
    }

    /// Partitions a range's leader for `duration` and sets all other clocks ahead of its clock, so that the
    /// other nodes consider its lease expired before it does.
    pub(crate) async fn expire_leader_lease(&self, range: u64, duration: Duration) {
        let ranges = self.ranges();
        let Some((range, primaries)) = ranges.get(range as usize % ranges.len().max(1)) else {
            return;
        };
        let leads = |at: &&usize| self.group(**at, *range).is_some_and(|group| group.is_leader());
        let Some(&leader) = primaries.iter().find(leads) else {
            return;
        };
        let others: Vec<usize> = self.all().filter(|at| *at != leader).collect();
        let ahead = self.plan.settings.clock_error_ms.cast_signed();
        others.iter().for_each(|at| self.set_clock_offset(*at, ahead));
        self.set_clock_offset(leader, 0);
        self.partition_for((vec![leader], others), true, duration).await;
        self.all().for_each(|at| self.set_clock_offset(at, 0));
    }
}
