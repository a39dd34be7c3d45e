//! Background tasks on every node: node heartbeats, flushes, log compaction, leases, MVCC garbage collection,
//! and quiescing idle groups.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_cluster::catalog::CatalogView;
use quorate_cluster::failure_detector::HEARTBEAT_INTERVAL;
use quorate_proto::internal as wire;
use quorate_proto::internal::command;
use quorate_types::{ExpiryClock, NodeId, RangeId, Revision, Task};
use tokio::time::Instant;

use crate::group::Group;
use crate::node::Inner;
use crate::node::clock::ClockMonitor;
use crate::node::expiry::ExpiryTasks;
use crate::node::log_compaction::LogSize;
use crate::node::membership::MemberEvent;
use crate::node::write_pauses::WritePauses;

/// Heartbeats between updates of the peer gauges.
const HEARTBEATS_PER_GAUGE_UPDATE: u64 = 10;
/// Missed heartbeats after which a peer is logged as unreachable.
const HEARTBEATS_BEFORE_WARNING: u64 = 20;
/// Interval between checks of the lease timers and TTL indexes.
const LEASE_INTERVAL: Duration = Duration::from_millis(200);
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(500);
/// While revisions have a lead, the meta range logs the revision time this often. A restart resumes from there.
const LEAD_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum advance of the floor that triggers garbage collection, in microseconds.
const COLLECT_STEP_MICROSECONDS: u64 = 10_000_000;
/// On a node with more groups than this, far groups quiesce too. Their heartbeats would keep the node so busy
/// that nearby peers look far, and no group would ever quiesce.
const TICKING_GROUPS_MAX: usize = 128;
/// How often the size of all logs is checked in the time that maintenance takes to visit each idle group.
const LOG_CHECKS_PER_STRIDE: u64 = 3;

/// The state that maintenance keeps per group between rounds.
#[derive(Debug)]
struct GroupActivity {
    use_count: u64,
    applied: u64,
    since: Instant,
    /// The flushed index at the last log compaction.
    compacted_at: u64,
    /// The quiesce message sent in the last round, to be repeated once.
    quiesce: Option<wire::Quiesce>,
    pauses: WritePauses,
}

impl Inner {
    pub(crate) fn start_tasks(self: &Arc<Self>, known: Arc<CatalogView>) {
        let mut tasks = self.tasks.lock();
        tasks.push(tokio::spawn(self.clone().heartbeat_loop()).abort_handle());
        tasks.push(tokio::spawn(self.clone().watch_disk()).abort_handle());
        tasks.push(tokio::spawn(self.clone().watch_space()).abort_handle());
        tasks.push(tokio::spawn(self.clone().reclaim_space()).abort_handle());
        tasks.push(tokio::spawn(self.clone().shed_leadership()).abort_handle());
        tasks.push(tokio::spawn(self.clone().maintenance()).abort_handle());
        tasks.push(tokio::spawn(self.clone().lease_loop()).abort_handle());
        tasks.push(tokio::spawn(self.clone().persist_peer_disks_loop()).abort_handle());
        tasks.push(tokio::spawn(self.clone().compare_replicas()).abort_handle());
        tasks.push(tokio::spawn(self.clone().supervise(known)).abort_handle());
    }

    /// Sends node heartbeats, and wakes quiesced groups whose leader has become unreachable.
    pub(super) async fn heartbeat_loop(self: Arc<Self>) {
        let mut missed_heartbeats: BTreeMap<NodeId, u64> = BTreeMap::new();
        let mut heartbeats: u64 = 0;
        let mut clock_monitor = ClockMonitor::default();
        let mut gauged_peers = Vec::new();
        loop {
            let peers = self.peers.ids();
            clock_monitor.check(&self);
            self.peers.update_routes(&peers);
            let is_foreign = self.peers.are_most_in_other_cluster();
            self.membership.record(MemberEvent::AmongOtherCluster(is_foreign));
            for peer in peers {
                self.send_heartbeat(peer);
                self.track_missed_heartbeats(peer, missed_heartbeats.entry(peer).or_default());
            }
            // A quiesced group runs no timers. Its pace is updated at the first heartbeat after it wakes.
            let mut awake = self.groups.active();
            awake.retain(|group| !group.is_quiesced());
            self.peers.sync_times().record(self.node, self.log.last_sync_time());
            self.peers.update_paces(&awake);
            self.check_health(&awake);
            self.report_non_voters(&awake);
            self.peers.update_distances();
            if heartbeats.is_multiple_of(HEARTBEATS_PER_GAUGE_UPDATE) {
                self.peers.update_gauges(&mut gauged_peers);
            }
            heartbeats += 1;
            self.peers.announce_own_heartbeat();
            quorate_timers::next_round(HEARTBEAT_INTERVAL).await;
        }
    }

    /// Counts a peer's missed heartbeats, wakes its followers at the first, and logs a longer outage.
    fn track_missed_heartbeats(&self, peer: NodeId, heartbeats: &mut u64) {
        if self.peers.is_connected_to(peer) {
            if std::mem::take(heartbeats) >= HEARTBEATS_BEFORE_WARNING {
                tracing::info!("node {peer} is reachable again");
            }
            return;
        }
        *heartbeats += 1;
        if *heartbeats == 1 {
            self.wake_groups_led_by(peer);
        } else if *heartbeats == HEARTBEATS_BEFORE_WARNING {
            tracing::warn!("node {peer} is unreachable; run `quorate status` to see the impact");
        }
    }

    /// The number of rounds in which a background task visits each idle group once.
    pub(crate) fn stride(&self) -> u32 {
        quorate_timers::stride(self.groups.count())
    }

    async fn maintenance(self: Arc<Self>) {
        let mut activity: BTreeMap<RangeId, GroupActivity> = BTreeMap::new();
        let mut log_size = LogSize::Acceptable;
        for round in 0_u64.. {
            quorate_timers::next_round(MAINTENANCE_INTERVAL).await;
            let stride = u64::from(self.stride());
            let has_turn = quorate_timers::turns(self.groups.count(), round);
            let mut due = self.groups.matching(|range, _| has_turn(range.0));
            due.extend(self.groups.active());
            due.sort_by_key(|group| group.range);
            due.dedup_by_key(|group| group.range);
            // This visits the log of every group.
            if round.is_multiple_of(stride.div_ceil(LOG_CHECKS_PER_STRIDE)) {
                log_size = self.log_size();
            }
            for group in due {
                self.maintain_group(&group, &mut activity, log_size).await;
                if activity.get(&group.range).is_none_or(|it| it.quiesce.is_none()) {
                    self.groups.update_active(&group);
                }
            }
            if round.is_multiple_of(stride) {
                activity.retain(|range, _| self.groups.contains(*range));
            }
        }
    }

    /// Expires leases and values, checkpoints leases, and detects failed groups. This is separate from
    /// `maintenance`, which may block on the disk.
    async fn lease_loop(self: Arc<Self>) {
        let mut expiry = ExpiryTasks::default();
        for round in 0_u64.. {
            quorate_timers::next_round(LEASE_INTERVAL).await;
            let groups = self.groups.active();
            if round.is_multiple_of(self.stride().into()) {
                self.detect_failed_groups();
                expiry.retain(|range| self.groups.contains(range));
            }
            let catalog = self.catalog.current();
            for group in groups.iter().filter(|group| group.phase().permits().leads) {
                expiry.start(&self, group);
                let found = catalog.range(group.range);
                let is_copy = found.is_some_and(|(keyspace, _)| keyspace.copied_by().is_some());
                let due = group.leases_due(is_copy);
                for expire in due.expire {
                    self.propose_in_background(group, command::Operation::LeaseExpire(expire));
                }
                for checkpoint in due.checkpoint {
                    let operation = command::Operation::LeaseCheckpoint(checkpoint);
                    self.propose_in_background(group, operation);
                }
            }
        }
    }

    async fn maintain_group(
        self: &Arc<Self>,
        group: &Arc<Group>,
        activity: &mut BTreeMap<RangeId, GroupActivity>,
        log_size: LogSize,
    ) {
        self.wake_if_leaderless(group);
        if !group.phase().permits().leads {
            return;
        }
        let use_count = group.activity.load(Ordering::Relaxed);
        let applied = group.applied().index;
        let fresh = || GroupActivity {
            use_count,
            applied,
            since: Instant::now(),
            compacted_at: 0,
            quiesce: None,
            pauses: WritePauses::default(),
        };
        let known = activity.entry(group.range).or_insert_with(fresh);
        if known.use_count != use_count || known.applied != applied {
            *known = GroupActivity {
                compacted_at: known.compacted_at,
                pauses: std::mem::take(&mut known.pauses),
                ..fresh()
            };
        }
        let durable = group.shared.table.durable().map_or(0, |p| p.index);
        let log = self.log.group(group.range.0);
        if group.shared.table.wants_flush()
            || applied >= durable.saturating_add(self.options.flush_entries)
            || log.bytes_between(durable, applied) >= self.options.purge_bytes
        {
            group.flush().await;
        }
        if !self.rebalancer.is_log_held(group) {
            self.compact_log(group, &mut known.compacted_at, log_size).await;
        }
        group.shared.feed.free_if_unused(Instant::now());
        // Track pauses on followers too: any of them may be the leader when the floor advances.
        let at = group.applied();
        let history = group.shared.machine.lock().options().history;
        known.pauses.record(at.last_change, history);
        if group.is_leader() {
            if let Some(now) = self.clock.conservative_now() {
                self.advance_gc_floor(group, now, &known.pauses);
                if group.range == RangeId::META
                    && now.has_lead()
                    && at.closed.0 < now.now.saturating_sub(LEAD_CHECKPOINT_INTERVAL).0
                {
                    self.propose_in_background(group, command::Operation::Ceiling(now.now.0));
                }
            }
            if known.since.elapsed() >= self.options.quiesce_after {
                self.quiesce_or_slow_down(group, known);
            }
        } else {
            group.pace.set_idle(false);
        }
    }

    /// Advances the MVCC garbage collection floor.
    fn advance_gc_floor(&self, group: &Arc<Group>, clock: ExpiryClock, pauses: &WritePauses) {
        let at = group.applied();
        let machine = group.shared.machine.lock();
        if machine.etcd().is_some() {
            drop(machine);
            return self.compact_etcd_history(group, clock);
        }
        let history = machine.options().history;
        drop(machine);
        let oldest = pauses.floor(Revision(clock.now.0.saturating_sub(history)));
        // No version is superseded after the last change, so an idle range is collected only once.
        let mut floor = oldest.min(at.last_change);
        let wall = clock.wall();
        if floor.0 <= wall.0 {
            // A leap of the revision time does not age the history before it.
            floor = floor.min(Revision(wall.0.saturating_sub(history)));
        }
        let view = self.catalog.current();
        if floor > at.floor
            && let Some((keyspace, _)) = view.range(group.range)
        {
            // The outage of a link must not fill a disk.
            let has_space = |node| self.throttle.space.spare_bytes(node) != Some(0);
            let for_link = view.retained_for_link(keyspace, clock);
            let for_link = for_link.filter(|_| group.voter_nodes().into_iter().all(has_space));
            let kept = view.retained_from(keyspace, clock).into_iter().chain(for_link);
            floor = kept.fold(floor, Revision::min);
        }
        // Each step wakes the range, so one without writes takes only the steps that halve its history.
        let is_idle = at.last_change.0.saturating_add(COLLECT_STEP_MICROSECONDS) < clock.now.0;
        let step = if is_idle { at.last_change.0.saturating_sub(at.floor.0) / 2 } else { 0 };
        let is_large_step =
            floor.0 >= at.floor.0.saturating_add(COLLECT_STEP_MICROSECONDS.max(step));
        let is_final_step = floor == at.last_change && floor > at.floor;
        if history > 0 && (is_large_step || is_final_step) {
            self.propose_in_background(group, command::Operation::CollectBelow(floor.0));
        }
    }

    pub(super) fn propose_in_background(&self, group: &Arc<Group>, operation: command::Operation) {
        let (group, node) = (group.clone(), self.weak.clone());
        tokio::spawn(async move {
            let error = group.propose_operation(operation, group.step_deadline()).await.err();
            if let Some(node) = node.upgrade() {
                let error = error.filter(|_| group.is_active_leader());
                let error = error.map(|error| error.to_string());
                node.record_task(Task::LogMaintenance, group.range, error);
            }
        });
    }

    /// Reduces the cost of an idle group. The first write after quiescing needs an extra round trip to a
    /// majority, so if the majority is far, the leader sends heartbeats less often instead.
    fn quiesce_or_slow_down(&self, group: &Group, activity: &mut GroupActivity) {
        if group.is_quiesced() {
            // A heartbeat that was in flight may have woken the followers again.
            if let Some(quiesce) = activity.quiesce.take() {
                self.send_quiesce(group, quiesce);
            }
        } else if group.pace.is_far() && self.groups.count() <= TICKING_GROUPS_MAX {
            group.pace.set_idle(true);
        } else if let Some(quiesce) = self.quiesce_message(group) {
            group.stop_timers(quiesce.term);
            self.send_quiesce(group, quiesce);
            activity.quiesce = Some(quiesce);
        }
    }
}
