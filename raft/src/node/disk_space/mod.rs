//! Measures a node's free space, reports it to its peers, and raises the `disk-full` alarm.
//!
//! `group::space_gate` admits client writes based on the reports. `intake` limits the data that peers send, and
//! `reclaim` returns unused space.

mod intake;
mod reclaim;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_cluster::failure_detector::HEARTBEAT_INTERVAL;
use quorate_proto::internal::SpaceReport;
use quorate_storage::disk::Space;
use quorate_storage::engine::SPACE_FACTOR;
use quorate_types::{NodeId, RangeId, probe};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::group::space_gate::DiskFull;
use crate::node::alarms::AlarmSubject;
use crate::node::{Inner, RaftNode};
pub(super) use intake::INTAKE_FACTOR;
use intake::Intake;

/// A full node takes data again once it has its reserve divided by this in addition.
const RESUME_DIVISOR: u64 = 8;
/// New replicas must leave the reserve divided by this free in addition.
const MARGIN_DIVISOR: u64 = 2;
/// An idle node measures its space once in this many heartbeats.
const IDLE_HEARTBEATS: u64 = 10;

/// What a node knows about its own disk.
#[derive(Debug, Default)]
pub(crate) struct DiskSpace {
    /// `None` if the disk does not report its space.
    sample: Mutex<Option<Sample>>,
    /// Whether [`Inner::watch_space`] keeps `sample` up to date.
    is_watched: AtomicBool,
    pub(super) intake: Intake,
    /// Held during a defragmentation.
    defragmenting: Arc<tokio::sync::Mutex<()>>,
    /// Makes the node count as quiet until it writes much again.
    has_defragmented: AtomicBool,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    space: Space,
    report: SpaceReport,
}

impl DiskSpace {
    /// The file system with the least headroom among those of the node.
    pub(super) fn space(&self) -> Space {
        self.sample.lock().map(|it| it.space).unwrap_or_default()
    }

    pub(super) fn report(&self) -> Option<SpaceReport> {
        self.sample.lock().map(|it| it.report)
    }

    /// The report for heartbeats. A node that is still starting has none: its start may hang on a stalled disk, and
    /// its peers would refuse writes for that long.
    pub(super) fn report_for_peers(&self) -> Option<SpaceReport> {
        self.report().filter(|_| self.is_watched.load(Ordering::Relaxed))
    }
}

/// The report that follows `previous`. `spare_bytes` is the free space once all accepted data is stored.
fn next_report(
    previous: Option<SpaceReport>,
    space: Space,
    spare_bytes: u64,
    has_declined: bool,
) -> SpaceReport {
    let headroom_bytes = spare_bytes.saturating_sub(space.reserve_bytes);
    let was_full = previous.is_some_and(|it| it.headroom_bytes == 0);
    let margin_bytes = space.reserve_bytes / MARGIN_DIVISOR;
    if headroom_bytes > u64::from(was_full) * space.reserve_bytes / RESUME_DIVISOR {
        return SpaceReport { headroom_bytes, margin_bytes, is_exhausted: false };
    }
    // It stays exhausted until it has recovered. Otherwise, freeing a little space would stop its ranges' writes.
    let was_exhausted = previous.is_some_and(|it| it.is_exhausted);
    SpaceReport {
        headroom_bytes: 0,
        margin_bytes,
        is_exhausted: was_exhausted
            || has_declined
            || space.free_bytes < space.exhausted_below_bytes(),
    }
}

impl Inner {
    /// Keeps the reports up to date until the node stops.
    pub(crate) async fn watch_space(self: Arc<Self>) {
        self.disk_space.is_watched.store(true, Ordering::Relaxed);
        let mut log_bytes = 0;
        for heartbeats in 0_u64.. {
            let is_periodic = heartbeats.is_multiple_of(IDLE_HEARTBEATS);
            let before = std::mem::replace(&mut log_bytes, self.log.stats().bytes_written);
            if is_periodic || before != log_bytes || self.throttle.space.is_active() {
                self.measure_space();
            }
            if is_periodic {
                self.update_space_gauges();
            }
            self.update_space_gate();
            quorate_timers::next_round(HEARTBEAT_INTERVAL).await;
        }
    }

    /// Samples the disk, and updates this node's report and alarm.
    pub(super) fn measure_space(&self) {
        let spaces =
            [self.env.disk.space(&self.options.dir), self.log.space(), self.engine.space()];
        let spaces = spaces.into_iter().flatten();
        let Some(space) =
            spaces.min_by_key(|it| i128::from(it.free_bytes) - i128::from(it.reserve_bytes))
        else {
            return;
        };
        let unflushed = self.engine.backlog_bytes() as u64 * SPACE_FACTOR;
        let pending =
            unflushed + self.log.stats().queued_bytes + self.spooled_bytes() * SPACE_FACTOR;
        // Flushes count only on space that is really free, so half of the reserve must be.
        let reusable = self.engine.unreturnable_bytes().min(space.reserve_bytes / 2);
        let spare = (space.free_bytes + reusable).saturating_sub(pending);
        let state = &self.disk_space;
        let has_declined = state.intake.reset(spare.saturating_sub(space.exhausted_below_bytes()));
        let report = next_report(state.report(), space, spare, has_declined);
        *state.sample.lock() = Some(Sample { space, report });
        if unflushed > report.headroom_bytes.max(space.reserve_bytes / RESUME_DIVISOR) {
            // A flush replaces the estimate with the true size, and lets the log be purged.
            self.engine.request_flushes();
        }
        let alarm = (report.headroom_bytes == 0).then(|| {
probe!("disk: full");
            format!(
                "the disk of node {} is full except for its reserve of {} MiB, so it takes no new data; delete keys, \
                 drop a keyspace or enlarge the disk",
                self.node,
                space.reserve_bytes >> 20
            )
        });
        self.alarms.set(AlarmSubject::DiskFull, alarm);
    }

    pub(super) fn update_space_gate(&self) {
        let mut nodes = self.peers.ids();
        nodes.retain(|peer| self.peers.is_connected_to(*peer));
        let reports = nodes.iter().map(|peer| (*peer, self.peers.reported_space(*peer)));
        let gate = &self.throttle.space;
        gate.update(reports.chain([(self.node, self.disk_space.report())]).collect());
        gate.is_short_of_space.store(gate.spare_bytes(self.node) == Some(0), Ordering::Relaxed);
        nodes.push(self.node);
        self.disk_health.set_bypassed(gate.bypasses(self.node, &nodes));
    }

    fn update_space_gauges(&self) {
        let set = |name: &'static str, bytes: u64| metrics::gauge!(name).set(bytes as f64);
        let space = self.disk_space.space();
        if space.total_bytes > 0 {
            set("quorate_disk_free_bytes", space.free_bytes);
            set("quorate_disk_total_bytes", space.total_bytes);
            set("quorate_disk_reserve_bytes", space.reserve_bytes);
        }
        set("quorate_engine_size_bytes", self.engine.size_bytes());
        set("quorate_engine_used_bytes", self.engine.used_bytes());
        set("quorate_log_size_bytes", self.log.size_bytes());
    }
}

impl RaftNode {
    /// The space that `node` has for new data, in bytes. Unlimited if it is unknown, or the node is unreachable.
    pub fn headroom_bytes(&self, node: NodeId) -> u64 {
        self.inner.throttle.space.headroom_bytes(node)
    }

    /// Whether `node` has space for a new replica of a range of this size, or its space is unknown.
    pub fn has_space_for_replica(&self, node: NodeId, range_bytes: u64) -> bool {
        let spare_bytes = self.inner.throttle.space.spare_bytes(node);
        spare_bytes.is_none_or(|spare| range_bytes.saturating_mul(INTAKE_FACTOR) < spare)
    }

    /// Whether `node`, which may be this node, is reachable and has the `disk-full` alarm.
    pub fn is_disk_full(&self, node: NodeId) -> bool {
        self.inner.throttle.space.is_disk_full(node)
    }

    /// Whether the other nodes write without this one, because its disk is exhausted. Its replicas may fall behind.
    pub fn is_disk_bypassed(&self) -> bool {
        self.inner.disk_health.is_bypassed()
    }

    /// Whether this node declines the data that peers send, for lack of space.
    pub fn declines_data(&self) -> bool {
        self.inner.disk_space.intake.bytes_left() == 0
    }

    /// Waits until a write that bypasses the Raft log may add `bytes` bytes to a range.
    ///
    /// # Errors
    /// A replica has no space for it.
    pub async fn admit_data(
        &self,
        range: RangeId,
        bytes: usize,
        deadline: Instant,
    ) -> Result<(), DiskFull> {
        let (gate, node) = (&self.inner.throttle.space, self.inner.node);
        if !gate.is_active() {
            return Ok(());
        }
        // A coordinator without a replica stores a hint.
        if self.declines_data() {
            return Err(DiskFull { node });
        }
        let mut replicas = self.catalog().replicas(range).to_vec();
        // A stalled disk cannot free space. Like a node that is down, it must not stop writes that do not need it.
        replicas.retain(|peer| *peer == node || !self.is_disk_slow(*peer));
        // Boxed: this is rare, and every write's future would be as large.
        Box::pin(gate.admit(node, &replicas, bytes, deadline)).await
    }

    /// Checks that a range's replicas have the space to split it. Only an `eventual` range is copied for that.
    ///
    /// # Errors
    /// A message that names a node without the space.
    pub async fn check_space_for_split(&self, range: RangeId) -> Result<(), String> {
        self.inner.rebalancer.check_space_for_split(range).await
    }
}
