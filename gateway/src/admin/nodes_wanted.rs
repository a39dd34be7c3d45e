//! Exports the recommended number of nodes as a metric, for autoscalers.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::admin::Admin;

/// The interval between updates. Each update queries all nodes.
const UPDATE_INTERVAL: Duration = Duration::from_secs(15);
const METRIC: &str = "quorate_nodes_wanted";

impl Admin {
    /// Spawns a task that updates the metric until the gateway is dropped. Needs a tokio runtime. Not for
    /// simulated nodes, whose messages must be determined by the seed.
    pub fn spawn_nodes_wanted_metric(self: &Arc<Self>) {
        tokio::spawn(update_metric(Arc::downgrade(self)));
    }
}

async fn update_metric(admin: Weak<Admin>) {
    let Some(mut catalogs) = admin.upgrade().map(|it| it.node.watch_catalog()) else {
        return;
    };
    // No nodes are known until there is a catalog.
    let catalog_loaded = catalogs.wait_for(|catalog| catalog.epoch() > 0);
    if catalog_loaded.await.is_err() {
        return;
    }
    while let Some(admin) = admin.upgrade() {
        let capacity = admin.capacity(&admin.status().await);
        metrics::gauge!(METRIC).set(capacity.nodes_wanted as f64);
        drop(admin);
        tokio::time::sleep(UPDATE_INTERVAL).await;
    }
}
