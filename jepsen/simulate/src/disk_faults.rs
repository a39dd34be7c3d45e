//! Finite disks that another program fills, and disks that lose a synced write.

use std::path::PathBuf;
use std::time::Duration;

use quorate_storage::disk::{BALLAST_FILE, Disk, OpenMode};
use quorate_types::chain;

use crate::draws::stream;
use crate::faults::{Fault, Part};
use crate::node::{Process, node_id};
use crate::plan::{Family, Plan, one_of};
use crate::schedule::Schedule;
use crate::situations::Situation;
use crate::workload::Workload;
use crate::world::{SharedWorld, World};

/// A finite disk has space for this many WAL segments, which leaves one for a quarter of the ballast.
const CAPACITY_SEGMENTS: u64 = 32;
const CAPACITY_BYTES_MIN: u64 = 8 << 20;
/// Disks are unlimited in runs with larger values, because the ballast would take too much memory.
const VALUE_BYTES_MAX: u64 = 4 << 10;
/// The free space that a fault leaves, in percent: none, part of the reserve, and barely more than the reserve.
const FREE_PERCENTS: [u64; 4] = [0, 0, 15, 26];

/// Adds these faults in some seeds.
pub(crate) fn add(schedule: &mut Schedule) {
    let rng = &mut stream(schedule.seed, "disk faults");
    if schedule.enables(rng, &[(Family::Disks, 70), (Family::All, 25)]) {
        for _ in 0..=rng.below(3) {
            let choices = [u64::MAX, 1 << rng.below(3), rng.next_u64()];
            let fault = Fault::FillDisks(one_of(rng, &choices), one_of(rng, &FREE_PERCENTS));
            schedule.push_anywhere(rng, 500, fault);
        }
    }
    if schedule.enables(rng, &[(Family::Disks, 30), (Family::All, 8)]) {
        let part = one_of(rng, &[Part::Log, Part::Engine]);
        let fault = Fault::LoseSync(rng.next_u64(), part, rng.below(9));
        schedule.push_anywhere(rng, 500, fault);
    }
}

impl Plan {
    /// The capacity of each disk, or `None` if disks are unlimited.
    pub(crate) fn disk_capacity(&self) -> Option<u64> {
        let fills = self.faults.iter().any(|it| matches!(it.fault, Fault::FillDisks(..)));
        let is_large = self.workloads.contains(&Workload::LargeValues)
            && self.settings.value_max_bytes > VALUE_BYTES_MAX;
        let segment_bytes = self.settings.segment_bytes.max(self.segment_bytes_min());
        (fills && !is_large).then(|| (CAPACITY_SEGMENTS * segment_bytes).max(CAPACITY_BYTES_MIN))
    }
}

/// See [`Fault::LoseSync`].
pub(crate) async fn lose_sync(
    world: &SharedWorld,
    at: usize,
    part: Part,
    syncs: u64,
    duration: Duration,
) {
    world.disk(at).lose_sync_after(&format!("/{}/", part.dir()), syncs);
    tokio::time::sleep(duration).await;
    world.reach_if(world.disk(at).counts().lost_syncs > 0, Situation::SyncedWriteLost);
    world.cut_power(at);
    world.restart_after(at, Duration::ZERO);
}

impl World {
    /// See [`Fault::FillDisks`].
    pub(crate) async fn fill_disks(&self, nodes: &[usize], free_percent: u64, duration: Duration) {
        let free_bytes = self.plan.disk_capacity().unwrap_or(0) * free_percent / 100;
        nodes.iter().for_each(|at| self.disk(*at).leave_free(free_bytes));
        // A node releases its ballast at once.
        self.sample_conditions();
        tokio::time::sleep(duration).await;
        nodes.iter().for_each(|at| self.free_disk(*at));
    }

    /// Returns the space that a fault has taken.
    pub(crate) fn free_disk(&self, at: usize) {
        if self.plan.disk_capacity().is_some() {
            self.sample_conditions();
            self.disk(at).leave_free(u64::MAX);
            self.change_truth(|_| ());
        }
    }

    /// Whether a node's start has failed on a full disk without any ballast to release, as that of a new node.
    pub(crate) fn lacks_space_to_start(&self, at: usize, problem: &str) -> bool {
        let path = PathBuf::from(format!("/node{}/{BALLAST_FILE}", node_id(at)));
        let ballast = || self.disk(at).open(&path, OpenMode::ReadOnly).and_then(|it| it.len());
        problem.contains("os error 28") && self.is_disk_full(at) && ballast().unwrap_or(0) == 0
    }

    /// Reports a node that has stopped for lack of space, unless the plan makes all its writes fail.
    pub(crate) fn check_survives_full_disk(&self, at: usize) {
        let injects_errors =
            self.plan.faults.iter().any(|it| matches!(it.fault, Fault::DiskFull(_)));
        let Some(Process { raft, .. }) = self.process(at).filter(|_| !injects_errors) else {
            return;
        };
        let errors = [
            raft.log().failed().map(|it| chain(&*it)),
            raft.engine().failed().map(|it| chain(&*it)),
        ];
        for error in errors.into_iter().flatten().filter(|it| it.contains("os error 28")) {
            self.report_stall(format!("full disk: node {} stopped: {error}", node_id(at)));
        }
    }
}
