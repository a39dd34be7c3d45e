//! Exports the recommended number of nodes as a metric, for autoscalers.

use std::time::Duration;

use quorate_gateway::WeakGateway;

use crate::admin::Administer;

/// The interval between updates. Each update queries all nodes.
const UPDATE_INTERVAL: Duration = Duration::from_secs(15);
const METRIC: &str = "quorate_nodes_wanted";

/// Updates the metric until the gateway is dropped. Not for simulated nodes, whose messages must be determined by
/// the seed.
pub(crate) async fn update_metric(gateway: WeakGateway) {
    let Some(mut catalogs) = gateway.upgrade().map(|it| it.node().watch_catalog()) else {
        return;
    };
    // No nodes are known until there is a catalog.
    let catalog_loaded = catalogs.wait_for(|catalog| catalog.epoch() > 0);
    if catalog_loaded.await.is_err() {
        return;
    }
    while let Some(gateway) = gateway.upgrade() {
        let admin = gateway.admin();
        let capacity = admin.capacity(&admin.status().await);
        metrics::gauge!(METRIC).set(capacity.nodes_wanted as f64);
        drop(gateway);
        tokio::time::sleep(UPDATE_INTERVAL).await;
    }
}
