//! Tracks the freshness of each node's catalog copy, using node heartbeats. Sends the catalog to
//! peers that are behind.

use std::time::Duration;

use quorate_cluster::failure_detector::HEARTBEAT_INTERVAL;
use quorate_cluster::transport::Class;
use quorate_proto::internal as wire;
use quorate_proto::internal::envelope::Body;
use quorate_types::{NodeId, RangeId};
use tokio::time::Instant;

use crate::node::peers::Peers;

/// Whether the next news may come after `deadline`.
fn is_last_chance(deadline: Instant) -> bool {
    Instant::now() + HEARTBEAT_INTERVAL >= deadline
}

impl Peers {
    /// See [`crate::RaftNode::catalog_age`].
    pub(crate) fn catalog_age(&self) -> Duration {
        let catalog = self.catalog.current();
        let uptime = self.started_at.elapsed();
        let peers = self.states.lock();
        let age_for = |voter: &NodeId| {
            if *voter == self.node {
                return Duration::ZERO;
            }
            let agreed = peers.get(voter).and_then(|peer| peer.catalog_current_at);
            agreed.map_or(uptime, |agreed| agreed.elapsed())
        };
        let mut ages: Vec<Duration> = catalog.replicas(RangeId::META).iter().map(age_for).collect();
        ages.sort_unstable();
        ages.get(ages.len() / 2).copied().unwrap_or(uptime)
    }

    /// Whether a majority of the meta range has reported no newer catalog at some time since this node started.
    pub(crate) fn has_confirmed_catalog(&self) -> bool {
        let voters = self.catalog.current().meta_voters();
        let peers = self.states.lock();
        let agrees = |node: &&NodeId| {
            **node == self.node
                || peers.get(*node).is_some_and(|it| it.catalog_current_at.is_some())
        };
        voters.iter().filter(agrees).count() * 2 > voters.len()
    }

    /// See [`crate::RaftNode::await_catalog_everywhere`].
    pub(crate) async fn await_catalog_everywhere(&self, epoch: u64, deadline: Instant) {
        let is_behind = |node: NodeId| {
            self.state(node).is_some_and(|peer| peer.catalog_epoch < epoch)
                && self.is_connected_to(node)
        };
        self.until(|| is_last_chance(deadline) || !self.ids().into_iter().any(is_behind)).await;
    }

    /// See [`crate::RaftNode::nodes_without_catalog`].
    pub(crate) async fn nodes_without_catalog(&self, epoch: u64, deadline: Instant) -> Vec<NodeId> {
        let mut news = self.news();
        loop {
            let catalog = self.catalog.current();
            let mut nodes = self.ids();
            nodes.retain(|node| {
                let is_scaled_down = catalog.is_drained(*node) && !self.is_connected_to(*node);
                !is_scaled_down
                    && self.state(*node).is_none_or(|peer| peer.saved_catalog_epoch < epoch)
            });
            nodes.extend((self.catalog.saved_epoch() < epoch).then_some(self.node));
            if nodes.is_empty() || is_last_chance(deadline) {
                nodes.sort_unstable();
                return nodes;
            }
            news.changed().await;
        }
    }

    pub(crate) fn send_catalog(&self, to: NodeId, request: &wire::CatalogRequest) {
        let catalog = self.catalog.current();
        if catalog.epoch() > request.epoch {
            // If this is lost, the peer asks again.
            let _ = self.calls.notify(to, Class::Bulk, 0, Body::Catalog(catalog.wire().clone()));
        }
    }
}
