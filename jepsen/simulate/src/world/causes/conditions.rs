//! Records when each adverse condition last held. Conditions are measured on links, disks and processes, and not taken
//! from the plan, so a fault that has no effect justifies nothing.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_cluster::placement::all_ranges;
use quorate_storage::disk::Disk;
use quorate_types::RangeId;
use tokio::time::Instant;

use crate::node::{Process, node_index};
use crate::world::World;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// A simulated disk's reserve is a quarter of it. Nodes also subtract a margin, and their unflushed data.
const FULL_BELOW_PERCENT: u64 = 40;
/// The delay of a lost message or a stalled sync, in milliseconds.
const FOREVER_MS: u64 = 1 << 32;

/// A true state that can justify errors. Nodes are given by their indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Condition {
    /// The node is stopped, or is no member of the cluster.
    Down(usize),
    /// Not adverse: it shows whether a node that is down has stopped recently.
    Running(usize),
    DiskFailed(usize),
    DiskCorrupt(usize),
    DiskFull(usize),
    /// Unflushed writes take enough of the node's memory to start a flush.
    Backlog(usize),
    WrongClock(usize),
    /// A message between two nodes, or a sync if both are the same, took up to this many milliseconds.
    Delay(usize, usize, u64),
    /// The range is being created, moved, split or merged, or nodes disagree about it.
    Changing(RangeId),
    /// See [`super::Causes::has_impostor`].
    Impostor,
}

/// When each condition last held.
pub(super) type Conditions = BTreeMap<Condition, Instant>;

/// Rounds a delay up to a power of two, so that there are few distinct conditions.
fn delay(from: usize, to: usize, time: Duration) -> Condition {
    let millis = time.as_micros().div_ceil(1_000).min(FOREVER_MS.into()) as u64;
    Condition::Delay(from, to, millis.next_power_of_two())
}

impl World {
    /// Forgets the conditions of the cluster's start. Then samples them and checks the logs, until the world is dropped.
    pub(crate) fn monitor_conditions(self: &Arc<Self>) {
        self.sample_conditions();
        self.causes.conditions.lock().clear();
        let world = Arc::downgrade(self);
        tokio::spawn(async move {
            while let Some(world) = world.upgrade() {
                world.sample_conditions();
                world.check_logs();
                drop(world);
                tokio::time::sleep(SAMPLE_INTERVAL).await;
            }
        });
    }

    /// Whether a range has been created, moved, split or merged within `time`.
    pub(crate) fn has_changed(&self, range: RangeId, time: Duration) -> bool {
        self.sample_conditions();
        let conditions = self.causes.conditions.lock();
        conditions.get(&Condition::Changing(range)).is_some_and(|at| at.elapsed() <= time)
    }

    /// Whether a node's free space is near or below its reserve.
    pub(crate) fn is_disk_full(&self, at: usize) -> bool {
        let space = self.disk(at).space(Path::new("/"));
        space.is_some_and(|it| it.free_bytes * 100 < it.total_bytes * FULL_BELOW_PERCENT)
    }

    /// Records the conditions that hold now. Call it before ending one that may be younger than the last sample.
    pub(crate) fn sample_conditions(&self) {
        let links = self.network.take_delays().into_iter();
        let mut found = Vec::from_iter(
            links.map(|((from, to), time)| delay(node_index(from), node_index(to), time)),
        );
        let newest = self.newest_catalog();
        for at in self.all() {
            let (disk, process) = (self.disk(at), self.process(at));
            let is_member = |it: &Process| {
                it.raft.catalog().epoch() > 0 && newest.node(it.raft.node_id()).is_some()
            };
            // A flush may have freed the memory since the last sample.
            let has_backlog = |it: &Process| {
                let (engine, flushed) = (it.raft.engine(), it.raft.engine().flushed_bytes());
                let before = self.causes.flushed_bytes.lock().insert(at, flushed).unwrap_or(0);
                (engine.backlog_bytes() + flushed.saturating_sub(before) as usize) * 2
                    >= engine.memory_bytes_max()
            };
            let states = [
                (!process.as_ref().is_some_and(is_member), Condition::Down(at)),
                (process.is_some(), Condition::Running(at)),
                (self.has_faulty_disk(at), Condition::DiskFailed(at)),
                (self.is_corrupt(at), Condition::DiskCorrupt(at)),
                (self.is_disk_full(at), Condition::DiskFull(at)),
                (process.as_ref().is_some_and(has_backlog), Condition::Backlog(at)),
                (self.truth.lock().nodes[at].clock_offset_ms != 0, Condition::WrongClock(at)),
                (disk.is_stalled(), delay(at, at, Duration::MAX)),
                (true, delay(at, at, disk.sync_latency())),
            ];
            found.extend(states.into_iter().filter_map(|(holds, it)| holds.then_some(it)));
        }
        found.extend(
            self.causes.has_impostor.load(Ordering::Relaxed).then_some(Condition::Impostor),
        );
        let mut last = self.causes.catalog.lock();
        let mut catalogs = Vec::from_iter(self.processes().map(|it| it.raft.catalog()));
        catalogs.push(std::mem::replace(&mut last, newest.clone()));
        for catalog in catalogs.iter().filter(|it| it.epoch() != newest.epoch()) {
            let ranges = all_ranges(catalog).into_iter().chain(all_ranges(&newest));
            let changed = ranges.filter(|it| catalog.replicas(*it) != newest.replicas(*it));
            found.extend(changed.map(Condition::Changing));
        }
        let ranges = newest.keyspaces().iter().flat_map(|it| it.all_ranges());
        let changing = ranges.filter(|it| it.lineage.is_changing() || !it.has_no_pending_move());
        found.extend(
            changing.map(|it| it.id).chain(newest.moving().to_vec()).map(Condition::Changing),
        );
        self.causes.conditions.lock().extend(found.into_iter().map(|it| (it, Instant::now())));
    }
}
