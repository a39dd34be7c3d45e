//! Records when each adverse condition last held. Conditions are measured on links, disks and processes, and not taken
//! from the plan, so a fault that has no effect justifies nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_cluster::catalog::CatalogView;
use quorate_cluster::placement::all_ranges;
use quorate_storage::disk::Disk;
use quorate_types::RangeId;
use tokio::time::Instant;

use super::reasons::FAILURE_DELAY;
use crate::node::{Process, node_id, node_index};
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
    /// Unflushed writes take enough of the node's memory to start a flush, or several WAL segments wait for the disk.
    Backlog(usize),
    /// The syncs of one flush or compaction step take seconds in total.
    SlowFlush(usize),
    WrongClock(usize),
    /// The node has heard nothing from some peer since that peer's clock was wrong, or since an old heartbeat of it arrived.
    OldClockReading(usize),
    /// The node has hints for the range, which may be the only copies of their writes.
    Hints(usize, RangeId),
    /// The node's replica of the range is not open, or has not received its data yet.
    Filling(usize, RangeId),
    /// A message between two nodes, or a sync if both are the same, took up to this many milliseconds.
    Delay(usize, usize, u64),
    /// The range is being created, moved, split or merged, or nodes disagree about it.
    Changing(RangeId),
    /// Transactions across ranges have reserved keys of the range.
    Reserved(RangeId),
    /// An index has just been created or dropped, or nodes disagree about the indexes.
    IndexChanged,
    /// See [`super::Causes::has_impostor`].
    Impostor,
}

/// When each condition last held.
pub(super) type Conditions = BTreeMap<Condition, Instant>;

/// The effects of conditions that have ended, and what a node keeps while it is down.
#[derive(Default)]
pub(super) struct Retained {
    /// By node, the ranges that it has hints for.
    hinted_ranges: BTreeMap<usize, Vec<RangeId>>,
    /// The links, as sender and receiver, whose last message may have come from a wrong clock.
    wrong_readings: BTreeSet<(usize, usize)>,
}

/// Rounds a delay up to a power of two, so that there are few distinct conditions.
fn delay(from: usize, to: usize, time: Duration) -> Condition {
    let millis = time.as_micros().div_ceil(1_000).min(FOREVER_MS.into()) as u64;
    Condition::Delay(from, to, millis.next_power_of_two())
}

impl World {
    /// Forgets the conditions of the cluster's start, if that is over. Then samples them and checks the logs, until the world is dropped.
    pub(crate) fn monitor_conditions(self: &Arc<Self>) {
        self.sample_conditions();
        if !self.plan.settings.starts_early {
            self.causes.conditions.lock().clear();
        }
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

    /// Whether a message between two of `nodes` was lost or long delayed within `time`, as behind large values.
    pub(crate) fn had_slow_link(&self, nodes: &[usize], time: Duration) -> bool {
        self.sample_conditions();
        self.causes.conditions.lock().iter().any(|(condition, at)| {
            let Condition::Delay(from, to, millis) = condition else { return false };
            at.elapsed() <= time
                && from != to
                && nodes.contains(from)
                && nodes.contains(to)
                && Duration::from_millis(*millis) >= FAILURE_DELAY
        })
    }

    /// Whether a node's free space is near or below its reserve.
    pub(crate) fn is_disk_full(&self, at: usize) -> bool {
        let space = self.disk(at).space(Path::new("/"));
        space.is_some_and(|it| it.free_bytes * 100 < it.total_bytes * FULL_BELOW_PERCENT)
    }

    /// The conditions of the ranges at one node.
    fn range_conditions(&self, at: usize, catalog: &CatalogView) -> Vec<Condition> {
        let mut retained = self.causes.retained.lock();
        let (hinted, process) = (retained.hinted_ranges.entry(at).or_default(), self.process(at));
        if let Some(process) = &process {
            *hinted = process.eventual.hinted_ranges();
        }
        let mut found = Vec::new();
        for range in catalog.keyspaces().iter().flat_map(|it| &it.ranges) {
            if hinted.iter().any(|it| *it == range.id || range.lineage.ancestors.contains(it)) {
                found.push(Condition::Hints(at, range.id));
            }
            let is_filling =
                |it: &Process| it.raft.group(range.id).is_none_or(|it| it.is_filling());
            if range.replicas.contains(&node_id(at)) && process.as_ref().is_some_and(is_filling) {
                found.push(Condition::Filling(at, range.id));
            }
            let group = process.as_ref().and_then(|it| it.raft.group(range.id));
            if group.is_some_and(|it| it.has_transactions()) {
                found.push(Condition::Reserved(range.id));
            }
        }
        found
    }

    /// Each [`Condition::OldClockReading`], given the other conditions of a sample.
    fn old_clock_readings(&self, sample: &[Condition]) -> Vec<Condition> {
        let readings = &mut self.causes.retained.lock().wrong_readings;
        for condition in sample {
            match *condition {
                Condition::Delay(from, to, millis)
                    if Duration::from_millis(millis) < FAILURE_DELAY =>
                {
                    readings.remove(&(from, to));
                }
                Condition::WrongClock(from) => readings.extend(self.all().map(|to| (from, to))),
                _ => {}
            }
        }
        readings.append(&mut self.truth.lock().replayed_heartbeats);
        readings.retain(|(from, to)| from != to && self.process(*to).is_some());
        readings.iter().map(|(_, to)| Condition::OldClockReading(*to)).collect()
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
                [&it.raft.catalog(), &newest]
                    .iter()
                    .all(|view| view.node(it.raft.node_id()).is_some())
            };
            // A flush may have freed the memory since the last sample.
            let has_backlog = |it: &Process| {
                let (engine, flushed) = (it.raft.engine(), it.raft.engine().flushed_bytes());
                let before = self.causes.flushed_bytes.lock().insert(at, flushed).unwrap_or(0);
                let [_, queue] = it.raft.log().memory_usage();
                (engine.backlog_bytes() + flushed.saturating_sub(before) as usize) * 2
                    >= engine.memory_bytes_max()
                    || queue.used_bytes as u64 >= 4 * self.plan.settings.segment_bytes
            };
            let states = [
                (!process.as_ref().is_some_and(is_member), Condition::Down(at)),
                (process.is_some(), Condition::Running(at)),
                (self.has_faulty_disk(at), Condition::DiskFailed(at)),
                (self.is_corrupt(at), Condition::DiskCorrupt(at)),
                (self.is_disk_full(at), Condition::DiskFull(at)),
                (process.as_ref().is_some_and(has_backlog), Condition::Backlog(at)),
                (disk.busy_for() >= Duration::from_secs(2), Condition::SlowFlush(at)),
                (self.truth.lock().nodes[at].clock_offset_ms != 0, Condition::WrongClock(at)),
                (disk.is_stalled(), delay(at, at, Duration::MAX)),
                (true, delay(at, at, disk.sync_latency())),
            ];
            found.extend(states.into_iter().filter_map(|(holds, it)| holds.then_some(it)));
            found.extend(self.range_conditions(at, &newest));
        }
        found.extend(self.old_clock_readings(&found));
        found.extend(
            self.causes.has_impostor.load(Ordering::Relaxed).then_some(Condition::Impostor),
        );
        let mut last = self.causes.catalog.lock();
        let mut catalogs = Vec::from_iter(self.processes().map(|it| it.raft.catalog()));
        catalogs.push(std::mem::replace(&mut last, newest.clone()));
        for catalog in catalogs.iter().filter(|it| it.epoch() != newest.epoch()) {
            let ranges = all_ranges(catalog).into_iter().chain(all_ranges(&newest));
            let changed = ranges.filter(|it| {
                catalog.replicas(*it) != newest.replicas(*it)
                    || catalog.serves(*it) != newest.serves(*it)
            });
            found.extend(changed.map(Condition::Changing));
            let indexes = |catalog: &CatalogView| {
                Vec::from_iter(catalog.indexes().map(|(_, it)| it.engine_index.id))
            };
            found.extend((indexes(catalog) != indexes(&newest)).then_some(Condition::IndexChanged));
            // A node that has missed the end of a split still refuses another one.
            let outdated = catalog.keyspaces().iter().flat_map(|it| it.all_ranges());
            let outdated = outdated.filter(|it| it.lineage.is_changing());
            found.extend(outdated.map(|it| Condition::Changing(it.id)));
        }
        let ranges = newest.keyspaces().iter().flat_map(|it| it.all_ranges());
        let changing = ranges.filter(|it| it.lineage.is_changing() || !it.has_no_pending_move());
        found.extend(
            changing.map(|it| it.id).chain(newest.moving().to_vec()).map(Condition::Changing),
        );
        self.causes.conditions.lock().extend(found.into_iter().map(|it| (it, Instant::now())));
    }
}
