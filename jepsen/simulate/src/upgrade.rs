//! Starts a cluster at the version of one of the last two releases, and finishes the upgrade during the run. All nodes run the
//! current code throughout.

use std::time::Duration;

use quorate_cluster::catalog::next_epoch;
use quorate_cluster::version::{CLUSTER_VERSION, ClusterVersion, SETTING_VERSION};
use quorate_storage::disk::sim::SeededRng;
use quorate_types::chain;
use tokio::time::{Instant, sleep};

use crate::cluster::READY_TIMEOUT;
use crate::node::Process;
use crate::world::{SharedWorld, World};

/// The catalog's setting with the version to which a new cluster rises by itself.
pub(crate) const SETTING_BOOTSTRAP_VERSION: &str = "founded-at-version";
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl World {
    fn all_have_version(&self, version: ClusterVersion) -> bool {
        let has_version = |it: Process| it.raft.catalog().cluster_version() == version;
        self.all()
            .take(self.plan.initial_members())
            .all(|at| self.process(at).is_some_and(has_version))
    }

    /// Makes a cluster that has just started look as if an earlier release had bootstrapped it. It has
    /// already risen to the current version, so this lowers the version, before any workload's keyspace exists.
    pub(crate) async fn start_at_previous_version(&self) -> Result<(), String> {
        let raft = self.process(0).ok_or("node 1 is not running")?.raft;
        let previous = ClusterVersion(CLUSTER_VERSION.0 - 1 - (self.plan.seed % 2) as u32);
        let deadline = Instant::now() + READY_TIMEOUT;
        self.eventually("a catalog exists", READY_TIMEOUT, || raft.catalog().epoch() > 0).await?;
        let updated = raft.update_catalog(deadline, |base| {
            let mut next = next_epoch(base);
            for setting in [SETTING_VERSION, SETTING_BOOTSTRAP_VERSION] {
                next.settings.insert(setting.to_owned(), previous.to_string());
            }
            Ok(next)
        });
        updated.await.map_err(|error| format!("failed to set the version: {}", chain(&error)))?;
        let is_known = || self.all_have_version(previous);
        self.eventually("all nodes use the previous version", READY_TIMEOUT, is_known).await
    }

    /// Whether the guarantees of the current version applied to a request that began at `time`.
    pub(crate) fn was_upgraded(&self, time: Instant) -> bool {
        !self.plan.settings.upgrades || self.upgraded_at.get().is_some_and(|at| *at <= time)
    }
}

/// After a random part of `delay_max`, asks random nodes to finish the upgrade until all have the new version.
pub(crate) async fn finish_upgrade(world: SharedWorld, delay_max: Duration) {
    let mut rng = SeededRng::new(world.plan.execution_seed ^ 0x09fa);
    sleep(Duration::from_millis(rng.below(delay_max.as_millis() as u64))).await;
    world.trace.line(|| "the operator finishes the upgrade".to_owned());
    while !world.all_have_version(CLUSTER_VERSION) {
        if let Some(process) = world.process(rng.below(world.len() as u64) as usize) {
            // It fails while a node is unreachable.
            _ = world.administer(&process, |it| process.gateway.boxed().finish_upgrade(it)).await;
        }
        sleep(POLL_INTERVAL).await;
    }
    world.trace.line(|| "all nodes have finished the upgrade".to_owned());
    world.upgraded_at.get_or_init(Instant::now);
}
