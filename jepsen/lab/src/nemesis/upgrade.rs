//! A rolling upgrade under load. Nodes switch to the new binary one at a time, some roll back, and
//! finally the upgrade is finished.

use std::time::{Duration, Instant};

use super::runner::NemesisRunner;
use crate::cluster::{Cluster, POLL_INTERVAL};
use crate::error::LabError;

/// Maximum time to wait for a node to serve before moving on, as an operator would.
const SERVING_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum time for all nodes to respond and for the cluster version to be raised.
const FINISH_TIMEOUT: Duration = Duration::from_secs(20);
/// On average, one in this many steps is a rollback.
const ROLLBACK_ONE_IN: usize = 4;

impl NemesisRunner {
    /// Switches one node to the other binary, or finishes the upgrade.
    pub(super) async fn upgrade(&mut self) -> Result<(), LabError> {
        let cluster = self.context.cluster.clone();
        if cluster.is_upgraded() {
            return Ok(());
        }
        let old = cluster.versions().old_nodes();
        let is_new = |id: &usize| !old.contains(id);
        let new: Vec<usize> = self.ids().into_iter().filter(is_new).collect();
        // Roll back at least one node before finishing.
        let needs_rollback = old.is_empty() && !cluster.versions().has_rolled_back();
        let rolls_back =
            needs_rollback || (!new.is_empty() && self.random.below(ROLLBACK_ONE_IN) == 0);
        if old.is_empty() && !rolls_back {
            let begin = self.begin("finish the upgrade");
            let finished = finish(&cluster).await;
            let proof = finished.as_ref().ok().cloned();
            let description = "finish the upgrade".to_owned();
            self.end_with_violation(begin, description, proof, finished.err());
            return Ok(());
        }
        let old: Vec<usize> = old.into_iter().collect();
        let id = *self.random.pick(if rolls_back { &new } else { &old });
        let to = if rolls_back { "the old binary" } else { "the new binary" };
        let description = format!("node {id} runs {to}");
        let begin = self.begin(&description);
        let proof = switch_binary(&cluster, id).await?;
        self.end(begin, description, proof);
        Ok(())
    }
}

/// Stops a node gracefully and starts the other binary on its data directory.
async fn switch_binary(cluster: &Cluster, id: usize) -> Result<Option<String>, LabError> {
    let before = cluster.node(id).await.stop().await?;
    cluster.versions().switch(id);
    cluster.start_node(id).await?;
    let after = cluster.node(id).await.process_id();
    // Other faults may keep it from serving; the recovery check reports that if it persists.
    let _ = cluster.wait_until_serving(id, SERVING_TIMEOUT).await;
    let process = before.zip(after).filter(|(before, after)| before != after);
    Ok(process.map(|(before, after)| format!("process {before} → {after}")))
}

/// Switches all nodes to the new binary and finishes the upgrade, which enables its features.
///
/// # Errors
///
/// Returns the error if a node cannot be restarted or the cluster refuses to finish.
pub(crate) async fn finish(cluster: &Cluster) -> Result<String, String> {
    for id in cluster.versions().old_nodes() {
        let run = switch_binary(cluster, id).await;
        run.map_err(|error| error.to_string())?;
    }
    let begin = Instant::now();
    loop {
        let client = cluster.client(&cluster.endpoints(), "default", FINISH_TIMEOUT);
        let client = client.map_err(|error| error.to_string())?;
        match client.admin().finish_upgrade().await {
            Ok(version) => {
                cluster.set_upgraded();
                return Ok(format!("the cluster is at version {version}"));
            }
            Err(error) if begin.elapsed() > FINISH_TIMEOUT => {
                return Err(format!("failed to finish the upgrade: {error}"));
            }
            // The other nodes may not have heard from a restarted node yet.
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}
