//! Round-trip times to other regions, and the bandwidth limit for background traffic between
//! regions.
//!
//! All nodes in the local region count as equally near, regardless of measurements. So in a cluster
//! without regions, no node is preferred and nothing is throttled. Heartbeats measure the round
//! trips.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use quorate_types::NodeId;
use tokio::time::Instant;

use crate::catalog::CatalogView;

/// Default rate at which a node sends snapshots, repairs and handoffs to other regions.
pub const REGION_BYTES_PER_SECOND_DEFAULT: u64 = 16 << 20;
/// Assumed round trip to a node in another region until one is measured.
const UNMEASURED: Duration = Duration::from_secs(1);

/// One node's distances to the other nodes.
#[derive(Debug)]
pub struct Distances {
    has_regions: AtomicBool,
    /// The region and round trip of each node in another region.
    far: RwLock<BTreeMap<NodeId, (String, Duration)>>,
    bytes_per_second: u64,
    /// The time until which the bandwidth is reserved.
    taken_until: Mutex<Instant>,
}

impl Distances {
    /// Starts with no remote nodes. For `bytes_per_second`, see [`Distances::pace`].
    pub fn new(bytes_per_second: u64) -> Distances {
        Distances {
            has_regions: AtomicBool::new(false),
            far: RwLock::default(),
            bytes_per_second: bytes_per_second.max(1),
            taken_until: Mutex::new(Instant::now()),
        }
    }

    /// Updates the regions from a catalog, and the round trips as measured from `me`.
    pub fn follow(
        &self,
        view: &CatalogView,
        me: NodeId,
        round_trip: impl Fn(NodeId) -> Option<Duration>,
    ) {
        let own = view.region_of(me);
        let far = view
            .nodes()
            .iter()
            .filter(|node| !node.removed && node.region != own);
        let far = far.map(|node| {
            let distance = round_trip(node.id)
                .unwrap_or(UNMEASURED)
                .max(Duration::from_micros(1));
            (node.id, (node.region.clone(), distance))
        });
        let far = far.collect();
        *self.far.write() = far;
        self.has_regions
            .store(view.has_regions(), Ordering::Relaxed);
    }

    /// Whether any node has a region.
    pub fn has_regions(&self) -> bool {
        self.has_regions.load(Ordering::Relaxed)
    }

    /// The round trip to a node in another region; zero within the local region.
    pub fn to(&self, node: NodeId) -> Duration {
        if !self.has_regions() {
            return Duration::ZERO;
        }
        self.far
            .read()
            .get(&node)
            .map_or(Duration::ZERO, |(_, distance)| *distance)
    }

    /// Whether two nodes are in the same remote region.
    pub fn are_together_elsewhere(&self, one: NodeId, other: NodeId) -> bool {
        let far = self.far.read();
        far.get(&one)
            .zip(far.get(&other))
            .is_some_and(|(one, other)| one.0 == other.0)
    }

    /// Throttles background traffic: waits for as long as `bytes` take at the bandwidth limit,
    /// which all background work of this node shares. Does not wait for a node in the local region.
    pub async fn pace(&self, node: NodeId, bytes: usize) {
        if self.to(node).is_zero() {
            return;
        }
        metrics::counter!("quorate_region_background_bytes_total").increment(bytes as u64);
        let takes = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        let until = {
            let mut taken_until = self.taken_until.lock();
            *taken_until = Instant::now().max(*taken_until) + takes;
            *taken_until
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
        distances.follow(&view, NodeId(1), |node| Some(Duration::from_millis(node.0)));
        assert_eq!(
            [2, 7].map(|node| distances.to(NodeId(node)).as_millis()),
            [0, 7]
        );
        assert!(distances.are_together_elsewhere(NodeId(4), NodeId(6)));
        assert!(!distances.are_together_elsewhere(NodeId(4), NodeId(7)));
        let began = Instant::now();
        let pace = |node| distances.pace(NodeId(node), 1_000);
        tokio::join!(pace(2), pace(4), pace(7));
        assert_eq!(began.elapsed().as_secs(), 2);
    }
}
