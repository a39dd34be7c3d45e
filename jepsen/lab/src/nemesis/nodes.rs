//! Adds and drains nodes under load.

use std::time::{Duration, Instant};

use super::runner::NemesisRunner;
use crate::cluster::{POLL_INTERVAL, REQUEST_TIMEOUT};
use crate::error::LabError;

/// Maximum time to wait. After it a drain is canceled, and a join continues unobserved.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);

impl NemesisRunner {
    /// Drains a random node, then cancels the drain.
    pub(super) async fn drain(&mut self) -> Result<(), LabError> {
        let cluster = self.context.cluster.clone();
        let node = self.random.shuffled(cluster.ids())[0] as u64;
        let admin = cluster.client(&cluster.endpoints(), "default", REQUEST_TIMEOUT)?.admin();
        let description = format!("node {node} is drained");
        let (begin, started, mut proof) = (self.begin(&description), Instant::now(), None);
        while started.elapsed() < CHANGE_TIMEOUT
            && self.sleep_unless_stopped((POLL_INTERVAL, 2 * POLL_INTERVAL)).await
        {
            if let Ok(response) = admin.drain_node(node, false).await {
                proof = Some(format!(
                    "{} ranges left after {:.1?}",
                    response.ranges_left,
                    started.elapsed()
                ));
                if response.done {
                    break;
                }
            }
        }
        let started = Instant::now();
        while admin.drain_node(node, true).await.is_err() && started.elapsed() < CHANGE_TIMEOUT {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.end(begin, description, proof);
        Ok(())
    }

    /// Adds a spare to the cluster, if one is left.
    pub(super) async fn join(&mut self) -> Result<(), LabError> {
        let cluster = self.context.cluster.clone();
        let Some(node) = cluster.take_spare() else {
            return Ok(());
        };
        let description = format!("node {node} joins");
        let begin = self.begin(&description);
        cluster.start_node(node).await?;
        let served = cluster.wait_until_serving(node, CHANGE_TIMEOUT).await;
        self.end(begin, description, served.ok().map(|after| format!("serves after {after:.1?}")));
        Ok(())
    }
}
