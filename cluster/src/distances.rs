//! Round-trip times to other regions, and the bandwidth limit for background traffic between
//! regions.
//!
//! All nodes in the local region count as equally near, regardless of measurements. So in a cluster
//! without regions, no node is preferred and nothing is throttled. Heartbeats measure the round
//! trips.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_types::NodeId;
use tokio::time::Instant;
use tracing_mutex::parkinglot::{Mutex, RwLock};

use crate::catalog::CatalogView;

/// Default rate at which a node sends snapshots, repairs and handoffs to other regions.
pub const REGION_BYTES_PER_SECOND_DEFAULT: u64 = 16 << 20;
/// Assumed round trip to a node in another region until one is measured.
const ROUND_TRIP_DEFAULT: Duration = Duration::from_secs(1);

/// One node's distances to the other nodes.
#[derive(Debug)]
pub struct Distances {
    has_regions: AtomicBool,
    /// The region and round trip of each node in another region.
    remote: RwLock<BTreeMap<NodeId, (String, Duration)>>,
    bytes_per_second: u64,
    /// The time until which the bandwidth is reserved.
    reserved_until: Mutex<Instant>,
}

impl Distances {
    /// Starts with no remote nodes. For `bytes_per_second`, see [`Distances::throttle`].
    pub fn new(bytes_per_second: u64) -> Distances {
        Distances {
            has_regions: AtomicBool::new(false),
            remote: RwLock::default(),
            bytes_per_second: bytes_per_second.max(1),
            reserved_until: Mutex::new(Instant::now()),
        }
    }

    /// Updates the regions from a catalog, and the round trips as measured from `me`.
    pub fn update(
        &self,
        view: &CatalogView,
        me: NodeId,
        round_trip: impl Fn(NodeId) -> Option<Duration>,
    ) {
        let local_region = view.region_of(me);
        let remote =
            view.nodes().iter().filter(|node| !node.removed && node.region != local_region);
        let remote = remote.map(|node| {
            let distance =
                round_trip(node.id).unwrap_or(ROUND_TRIP_DEFAULT).max(Duration::from_micros(1));
            (node.id, (node.region.clone(), distance))
        });
        let remote = remote.collect();
        *self.remote.write() = remote;
        self.has_regions.store(view.has_regions(), Ordering::Relaxed);
    }

    /// Whether any node has a region.
    pub fn has_regions(&self) -> bool {
        self.has_regions.load(Ordering::Relaxed)
    }

    /// The round trip to a node in another region; zero within the local region.
    pub fn round_trip_to(&self, node: NodeId) -> Duration {
        if !self.has_regions() {
            return Duration::ZERO;
        }
        self.remote.read().get(&node).map_or(Duration::ZERO, |(_, distance)| *distance)
    }

    /// Whether two nodes are in the same remote region.
    pub fn are_in_same_remote_region(&self, one: NodeId, other: NodeId) -> bool {
        let remote = self.remote.read();
        remote.get(&one).zip(remote.get(&other)).is_some_and(|(one, other)| one.0 == other.0)
    }

    /// Throttles background traffic: waits for as long as `bytes` take at the bandwidth limit,
    /// which all background work of this node shares. Does not wait for a node in the local region.
    pub async fn throttle(&self, node: NodeId, bytes: usize) {
        if self.round_trip_to(node).is_zero() {
            return;
        }
        metrics::counter!("quorate_region_background_bytes_total").increment(bytes as u64);
        let transfer_time = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        let until = {
            let mut reserved_until = self.reserved_until.lock();
            *reserved_until = Instant::now().max(*reserved_until) + transfer_time;
            *reserved_until
        };
        tokio::time::sleep_until(until).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::regions::tests::catalog;

    #[tokio::test(start_paused = true)]
    async fn all_work_for_other_regions_shares_one_bandwidth() {
        let distances = Distances::new(1_000);
        let view = CatalogView::new(catalog(3)).unwrap();
        distances.update(&view, NodeId(1), |node| Some(Duration::from_millis(node.0)));
        assert_eq!([2, 7].map(|node| distances.round_trip_to(NodeId(node)).as_millis()), [0, 7]);
        assert!(distances.are_in_same_remote_region(NodeId(4), NodeId(6)));
        assert!(!distances.are_in_same_remote_region(NodeId(4), NodeId(7)));
        let started = Instant::now();
        let throttle = |node| distances.throttle(NodeId(node), 1_000);
        tokio::join!(throttle(2), throttle(4), throttle(7));
        assert_eq!(started.elapsed().as_secs(), 2);
    }
}
