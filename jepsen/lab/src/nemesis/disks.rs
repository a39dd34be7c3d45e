//! Disk faults: power loss, slow syncs, full disks and sync errors, injected through the servers' fault
//! files.

use std::time::{Duration, Instant};

use super::runner::{DOWNTIME, FAULT_DURATION, NemesisRunner};
use crate::error::LabError;

/// The range of the delay added to syncs, in milliseconds.
const SYNC_DELAY_MIN_MS: usize = 50;
const SYNC_DELAY_MAX_MS: usize = 400;
/// The sync delay before a power cut, so that there is unsynced data to lose.
const POWER_CUT_SYNC_DELAY_MIN_MS: usize = 10;
const POWER_CUT_SYNC_DELAY_MAX_MS: usize = 80;
/// Possible percentages of unsynced data that reach the disk anyway.
const WRITE_BACK_PERCENT: [u64; 4] = [0, 0, 30, 90];
/// The range of the minimum wait before a power cut.
const POWER_CUT_WAIT: (Duration, Duration) =
    (Duration::from_millis(100), Duration::from_millis(900));
/// Maximum additional wait for every affected node to have unsynced data.
const UNSYNCED_DATA_TIMEOUT: Duration = Duration::from_millis(1500);
/// Maximum time for a node to exit after its disk first fails.
const EXIT_TIMEOUT: Duration = Duration::from_secs(6);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// How a disk fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DiskFailure {
    /// It is full.
    Full,
    /// Its syncs fail.
    Sync,
}

impl NemesisRunner {
    /// Kills nodes while they have unsynced writes, which are then lost entirely or in part.
    pub(super) async fn power_cut(&mut self, targets: Vec<usize>) -> Result<(), LabError> {
        let description = format!("nodes {targets:?}");
        let begin = self.begin(&description);
        let cluster = self.context.cluster.clone();
        for id in &targets {
            let delay_ms =
                POWER_CUT_SYNC_DELAY_MIN_MS + self.random.below(POWER_CUT_SYNC_DELAY_MAX_MS);
            let write_back_percent = *self.random.pick(&WRITE_BACK_PERCENT);
            let commands = format!("sync-ms {delay_ms}\nwrite-back {write_back_percent}\n");
            cluster.disk(*id).set_faults(&commands)?;
        }
        self.sleep_unless_stopped(POWER_CUT_WAIT).await;
        let deadline = Instant::now() + UNSYNCED_DATA_TIMEOUT;
        let unsynced = |id: &usize| cluster.disk(*id).counters().unsynced_bytes;
        while Instant::now() < deadline && targets.iter().any(|id| unsynced(id) == 0) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let mut killed = 0;
        for id in &targets {
            killed += usize::from(cluster.node(*id).await.kill().await?.is_some());
        }
        let lost: Vec<u64> = targets.iter().map(unsynced).collect();
        for id in &targets {
            cluster.disk(*id).set_faults("")?;
        }
        self.hold(DOWNTIME).await;
        for id in &targets {
            cluster.start_node(*id).await?;
        }
        let proven = killed == targets.len() && lost.iter().any(|bytes| *bytes > 0);
        let proof = proven.then(|| format!("killed and lost {lost:?} unsynced bytes"));
        self.end(begin, description, proof);
        Ok(())
    }

    pub(super) async fn slow_disks(&mut self, targets: Vec<usize>) -> Result<(), LabError> {
        let delay_ms = SYNC_DELAY_MIN_MS + self.random.below(SYNC_DELAY_MAX_MS - SYNC_DELAY_MIN_MS);
        let description = format!("nodes {targets:?}: syncs {delay_ms} ms slower");
        let begin = self.begin(&description);
        let cluster = self.context.cluster.clone();
        let slowed = |id: &usize| cluster.disk(*id).counters().slowed;
        let before: u64 = targets.iter().map(slowed).sum();
        for id in &targets {
            cluster.disk(*id).set_faults(&format!("sync-ms {delay_ms}\n"))?;
        }
        self.hold(FAULT_DURATION).await;
        let count = targets.iter().map(slowed).sum::<u64>().saturating_sub(before);
        for id in &targets {
            cluster.disk(*id).set_faults("")?;
        }
        let proof = (count > 0).then(|| format!("{count} syncs were delayed"));
        self.end(begin, description, proof);
        Ok(())
    }

    /// Makes a node's disk fail. The node must exit, because the disk's contents are now uncertain. It
    /// is then restarted with a healthy disk.
    pub(super) async fn failing_disk(&mut self, failure: DiskFailure) -> Result<(), LabError> {
        let id = self.random_node()[0];
        let (commands, description) = match failure {
            DiskFailure::Full => ("full\n", format!("node {id}: its disk is full")),
            DiskFailure::Sync => ("sync-error\n", format!("node {id}: its syncs fail")),
        };
        let begin = self.begin(&description);
        let cluster = self.context.cluster.clone();
        let starts = cluster.node(id).await.starts;
        cluster.node(id).await.set_faulty_disk(true);
        cluster.disk(id).set_faults(commands)?;
        let failures = || {
            let tally = cluster.disk(id).counters();
            match failure {
                DiskFailure::Full => tally.refused,
                DiskFailure::Sync => tally.failed,
            }
        };
        let mut first_failure = None;
        let exit_code = loop {
            let mut node = cluster.node(id).await;
            // Another nemesis may have killed and restarted it meanwhile.
            if !node.is_running() || node.starts != starts {
                break node.exit;
            }
            drop(node);
            if failures() > 0 {
                first_failure.get_or_insert_with(Instant::now);
            }
            let is_late = first_failure.is_some_and(|at| at.elapsed() > EXIT_TIMEOUT);
            let is_over = *self.context.stopped.borrow() && first_failure.is_none();
            if is_late || is_over {
                break None;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        let failures = failures();
        let is_still_running = cluster.node(id).await.is_running() && exit_code.is_none();
        cluster.disk(id).set_faults("")?;
        let is_corrupt = cluster.corrupt_node().await == Some(id);
        cluster.node(id).await.set_faulty_disk(is_corrupt);
        self.hold(DOWNTIME).await;
        cluster.start_node(id).await?;
        let proof = (failures > 0).then(|| match exit_code {
            Some(code) => {
                format!("{failures} disk operations failed, and the node exited with code {code}")
            }
            None => format!("{failures} disk operations failed"),
        });
        // A full disk may have rejected only optional writes, such as preallocation. A failed sync is
        // always fatal.
        let is_late = first_failure.is_some_and(|at| at.elapsed() > EXIT_TIMEOUT);
        let violation = (failure == DiskFailure::Sync && is_still_running && is_late)
            .then(|| format!("node {id} kept running although its syncs failed"));
        self.end_with_violation(begin, description, proof, violation);
        Ok(())
    }
}
