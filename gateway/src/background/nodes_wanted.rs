//! Exports the recommended number of nodes as a metric, for autoscalers.

use std::time::Duration;

use crate::gateway::{Gateway, WeakGateway};

/// The interval between updates. Each update queries all nodes.
const UPDATE_INTERVAL: Duration = Duration::from_secs(15);
const METRIC: &str = "quorate_nodes_wanted";

impl Gateway {
    /// Spawns a task that updates the metric until the gateway is dropped. Needs a tokio runtime. Not for
    /// simulated nodes, whose messages must be determined by the seed.
    pub fn spawn_nodes_wanted_metric(&self) {
        tokio::spawn(update_metric(self.downgrade()));
    }
}

async fn update_metric(gateway: WeakGateway) {
    let Some(mut catalogs) = gateway.upgrade().map(|it| it.node().watch_catalog()) else {
        return;
    };
    // No nodes are known until there is a catalog.
    let catalog_loaded = catalogs.wait_for(|catalog| catalog.epoch() > 0);
    if catalog_loaded.await.is_err() {
        return;
    }
    while let Some(gateway) = gateway.upgrade() {
        let capacity = gateway.capacity(&gateway.status().await);
        metrics::gauge!(METRIC).set(capacity.nodes_wanted as f64);
        drop(gateway);
        tokio::time::sleep(UPDATE_INTERVAL).await;
    }
}
