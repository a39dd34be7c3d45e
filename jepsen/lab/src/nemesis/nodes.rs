//! Adds and drains nodes under load.

use std::time::{Duration, Instant};

use super::disturb::Actor;
use crate::cluster::{ASK_MAX, LOOK_PAUSE};
use crate::error::LabError;

/// Maximum time to wait. After it a drain is canceled, and a join continues unobserved.
const CHANGE_MAX: Duration = Duration::from_secs(15);

impl Actor {
    /// Drains a random node, then cancels the drain.
    pub(super) async fn drain(&mut self) -> Result<(), LabError> {
        let cluster = self.scene.cluster.clone();
        let node = self.random.shuffled(cluster.ids())[0] as u64;
        let admin = cluster
            .client(&cluster.endpoints(), "default", ASK_MAX)?
            .admin();
        let what = format!("node {node} is drained");
        let (begin, began, mut proof) = (self.begin(&what), Instant::now(), None);
        while began.elapsed() < CHANGE_MAX && self.waited((LOOK_PAUSE, 2 * LOOK_PAUSE)).await {
            if let Ok(answer) = admin.drain_node(node, false).await {
                proof = Some(format!(
                    "{} ranges left after {:.1?}",
                    answer.ranges_left,
                    began.elapsed()
                ));
                if answer.done {
                    break;
                }
            }
        }
        let began = Instant::now();
        while admin.drain_node(node, true).await.is_err() && began.elapsed() < CHANGE_MAX {
            tokio::time::sleep(LOOK_PAUSE).await;
        }
        self.end(begin, what, proof);
        Ok(())
    }

    /// Adds a spare to the cluster, if one is left.
    pub(super) async fn join(&mut self) -> Result<(), LabError> {
        let cluster = self.scene.cluster.clone();
        let Some(node) = cluster.take_spare() else {
            return Ok(());
        };
        let what = format!("node {node} joins");
        let begin = self.begin(&what);
        cluster.start_node(node).await?;
        let served = cluster.serves(node, CHANGE_MAX).await;
        self.end(
            begin,
            what,
            served.ok().map(|after| format!("serves after {after:.1?}")),
        );
        Ok(())
    }
}
