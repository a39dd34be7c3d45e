//! Disk faults: power loss, slow syncs, full disks and sync errors, injected through the servers' fault
//! files.

use std::time::{Duration, Instant};

use super::disturb::{Actor, CUT, DOWN};
use crate::error::LabError;

/// The range of the delay added to syncs, in milliseconds.
const SLOWER_MIN_MS: usize = 50;
const SLOWER_MAX_MS: usize = 400;
/// The sync delay before a power cut, so that there is unsynced data to lose.
const CUT_SLOWER_MIN_MS: usize = 10;
const CUT_SLOWER_MAX_MS: usize = 80;
/// Possible percentages of unsynced data that reach the disk anyway.
const WRITE_BACK_PERCENT: [u64; 4] = [0, 0, 30, 90];
/// The range of the minimum wait before a power cut.
const BEFORE_CUT: (Duration, Duration) = (Duration::from_millis(100), Duration::from_millis(900));
/// Maximum additional wait for every affected node to have unsynced data.
const HELD_MAX: Duration = Duration::from_millis(1500);
/// Maximum time for a node to exit after its disk first fails.
const ENDS_MAX: Duration = Duration::from_secs(6);
const LOOK_PAUSE: Duration = Duration::from_millis(5);

/// How a disk fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failing {
    /// It is full.
    Full,
    /// Its syncs fail.
    Sync,
}

impl Actor {
    /// Kills nodes while they have unsynced writes, which are then lost entirely or in part.
    pub(super) async fn power_cut(&mut self, struck: Vec<usize>) -> Result<(), LabError> {
        let what = format!("nodes {struck:?}");
        let begin = self.begin(&what);
        let cluster = self.scene.cluster.clone();
        for id in &struck {
            let slower = CUT_SLOWER_MIN_MS + self.random.below(CUT_SLOWER_MAX_MS);
            let early = *self.random.pick(&WRITE_BACK_PERCENT);
            let orders = format!("sync-ms {slower}\nwrite-back {early}\n");
            cluster.disk(*id).order(&orders)?;
        }
        self.waited(BEFORE_CUT).await;
        let deadline = Instant::now() + HELD_MAX;
        let held = |id: &usize| cluster.disk(*id).tally().held_bytes;
        while Instant::now() < deadline && struck.iter().any(|id| held(id) == 0) {
            tokio::time::sleep(LOOK_PAUSE).await;
        }
        let mut killed = 0;
        for id in &struck {
            killed += usize::from(cluster.node(*id).await.kill().await?.is_some());
        }
        let lost: Vec<u64> = struck.iter().map(held).collect();
        for id in &struck {
            cluster.disk(*id).order("")?;
        }
        self.waited(DOWN).await;
        for id in &struck {
            cluster.start_node(*id).await?;
        }
        let proven = killed == struck.len() && lost.iter().any(|bytes| *bytes > 0);
        let proof = proven.then(|| format!("killed and lost {lost:?} unsynced bytes"));
        self.end(begin, what, proof);
        Ok(())
    }

    pub(super) async fn slow_disks(&mut self, struck: Vec<usize>) -> Result<(), LabError> {
        let slower = SLOWER_MIN_MS + self.random.below(SLOWER_MAX_MS - SLOWER_MIN_MS);
        let what = format!("nodes {struck:?}: syncs {slower} ms slower");
        let begin = self.begin(&what);
        let cluster = self.scene.cluster.clone();
        let slowed = |id: &usize| cluster.disk(*id).tally().slowed;
        let before: u64 = struck.iter().map(slowed).sum();
        for id in &struck {
            cluster.disk(*id).order(&format!("sync-ms {slower}\n"))?;
        }
        self.waited(CUT).await;
        let count = struck
            .iter()
            .map(slowed)
            .sum::<u64>()
            .saturating_sub(before);
        for id in &struck {
            cluster.disk(*id).order("")?;
        }
        let proof = (count > 0).then(|| format!("{count} syncs were delayed"));
        self.end(begin, what, proof);
        Ok(())
    }

    /// Makes a node's disk fail. The node must exit, because the disk's contents are now uncertain. It
    /// is then restarted with a healthy disk.
    pub(super) async fn failing_disk(&mut self, how: Failing) -> Result<(), LabError> {
        let id = self.any()[0];
        let (orders, what) = match how {
            Failing::Full => ("full\n", format!("node {id}: its disk is full")),
            Failing::Sync => ("sync-error\n", format!("node {id}: its syncs fail")),
        };
        let begin = self.begin(&what);
        let cluster = self.scene.cluster.clone();
        let starts = cluster.node(id).await.starts;
        cluster.disk(id).order(orders)?;
        let strikes = || {
            let tally = cluster.disk(id).tally();
            match how {
                Failing::Full => tally.refused,
                Failing::Sync => tally.failed,
            }
        };
        let mut first_strike = None;
        let ended = loop {
            let mut node = cluster.node(id).await;
            // Another nemesis may have killed and restarted it meanwhile.
            if !node.is_running() || node.starts != starts {
                break node.exit;
            }
            drop(node);
            if strikes() > 0 {
                first_strike.get_or_insert_with(Instant::now);
            }
            let is_late = first_strike.is_some_and(|at| at.elapsed() > ENDS_MAX);
            let is_over = *self.scene.over.borrow() && first_strike.is_none();
            if is_late || is_over {
                break None;
            }
            tokio::time::sleep(LOOK_PAUSE).await;
        };
        let strikes = strikes();
        let runs_on = cluster.node(id).await.is_running() && ended.is_none();
        cluster.disk(id).order("")?;
        self.waited(DOWN).await;
        cluster.start_node(id).await?;
        let proof = (strikes > 0).then(|| match ended {
            Some(code) => {
                format!("{strikes} disk operations failed, and the node exited with code {code}")
            }
            None => format!("{strikes} disk operations failed"),
        });
        // A full disk may have rejected only optional writes, such as preallocation. A failed sync is
        // always fatal.
        let is_late = first_strike.is_some_and(|at| at.elapsed() > ENDS_MAX);
        let breach = (how == Failing::Sync && runs_on && is_late)
            .then(|| format!("node {id} kept running although its syncs failed"));
        self.end_with(begin, what, proof, breach);
        Ok(())
    }
}
