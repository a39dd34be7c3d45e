//! Tracks the freshness of each node's catalog copy, using node heartbeats. Newer copies are fetched
//! elsewhere.

use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::catalog::CatalogView;
use quorate_types::{NodeId, RangeId};
use tokio::time::Instant;

use crate::node::RaftNode;

/// Interval for polling the catalog epochs that peers report.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl RaftNode {
    /// Time since a majority of the meta range last reported no catalog newer than this node's. If that has
    /// never happened, the node's uptime.
    pub fn catalog_age(&self) -> Duration {
        let (inner, catalog) = (&self.inner, self.catalog());
        let uptime = inner.started_at.elapsed();
        let peers = inner.inbound.peers.lock();
        let age_for = |voter: &NodeId| {
            if *voter == inner.node {
                return Duration::ZERO;
            }
            let agreed = peers.get(voter).and_then(|peer| peer.catalog_current_at);
            agreed.map_or(uptime, |agreed| agreed.elapsed())
        };
        let mut ages: Vec<Duration> = catalog
            .replicas(RangeId::META)
            .iter()
            .map(age_for)
            .collect();
        ages.sort_unstable();
        ages.get(ages.len() / 2).copied().unwrap_or(uptime)
    }

    /// The epoch of the catalog on this node's disk. A restart never goes back to an older one.
    pub fn saved_catalog_epoch(&self) -> u64 {
        *self.inner.saved_epoch.lock()
    }

    /// Returns a catalog with all changes acknowledged before this call, or `None` if the meta range does not
    /// respond.
    pub async fn confirmed_catalog(&self, deadline: Instant) -> Option<Arc<CatalogView>> {
        let newest = self.inner.fetch_latest_catalog(None, 0, deadline).await?;
        if newest.epoch > self.catalog().epoch() {
            self.inner.adopt_catalog(newest);
        }
        Some(self.catalog())
    }

    /// Waits until all reachable nodes have at least this catalog epoch, or until the deadline.
    pub async fn await_catalog_everywhere(&self, epoch: u64, deadline: Instant) {
        let inner = &self.inner;
        let is_behind = |node: NodeId| {
            let peer_epoch = inner
                .inbound
                .peers
                .lock()
                .get(&node)
                .map(|peer| peer.catalog_epoch);
            peer_epoch.is_some_and(|peer_epoch| peer_epoch < epoch) && inner.is_connected_to(node)
        };
        while Instant::now() + POLL_INTERVAL < deadline && inner.peers().into_iter().any(is_behind)
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
