//! Exports the recommended number of nodes as a metric, for autoscalers.

use std::time::Duration;

use crate::gateway::{Gateway, WeakGateway};

/// The interval between updates. Each update queries all nodes.
const JUDGE_INTERVAL: Duration = Duration::from_secs(15);
const METRIC: &str = "quorate_nodes_wanted";

impl Gateway {
    /// Spawns a task that updates the metric until the gateway is dropped. Needs a tokio runtime. Not for
    /// simulated nodes, whose messages must be determined by the seed.
    pub fn tell_nodes_wanted(&self) {
        tokio::spawn(judge(self.downgrade()));
    }
}

async fn judge(gateway: WeakGateway) {
    let Some(mut catalogs) = gateway.upgrade().map(|it| it.node().watch_catalog()) else {
        return;
    };
    // No nodes are known until there is a catalog.
    let known = catalogs.wait_for(|catalog| catalog.epoch() > 0);
    if known.await.is_err() {
        return;
    }
    while let Some(gateway) = gateway.upgrade() {
        let capacity = gateway.capacity(&gateway.status().await);
        metrics::gauge!(METRIC).set(capacity.nodes_wanted as f64);
        drop(gateway);
        tokio::time::sleep(JUDGE_INTERVAL).await;
    }
}
