//! What runs in the background on every node: beats between nodes, flushes, log purges, expiry,
//! collection of old versions, and the quieting of groups that nobody uses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use quorate_cluster::catalog::CatalogView;
use quorate_cluster::clock_offsets::Verdict;
use quorate_cluster::failure_detector::BEAT_INTERVAL;
use quorate_cluster::replica_ids::node_of;
use quorate_cluster::transport::Class;
use quorate_proto::internal as wire;
use quorate_proto::internal::envelope::Body;
use quorate_proto::internal::{Command, Expire, command, expire};
use quorate_storage::log::GroupLog;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{NodeId, RangeId, Revision, Task, Timestamp};
use tokio::time::Instant;

use crate::group::{Group, pace};
use crate::node::Inner;
use crate::node::alarms::Subject;
use crate::node::write_pauses::WritePauses;

/// After so many beats the gauges of peers are brought up to date.
const BEATS_A_GAUGE: u64 = 10;
/// A clock must be far off for so many beats until that is an alarm.
const BEATS_A_CLOCK_ALARM: u64 = 30;
/// A peer that has been silent for so many beats is named in the log.
const BEATS_A_WARNING: u64 = 20;
/// So often the lease timers are looked at.
const LEASE_INTERVAL: Duration = Duration::from_millis(200);
const UPKEEP_INTERVAL: Duration = Duration::from_millis(500);
/// Keys that one entry expires at the most.
const EXPIRE_KEYS_MAX: usize = 1_000;
/// Old versions are collected when the floor can rise by at least this, microseconds.
const COLLECT_STEP_MICROSECONDS: u64 = 10_000_000;
/// Groups whose nearest majority is farther than this never stop their ticks.
const QUIET_ROUND_TRIP_MAX: Duration = Duration::from_millis(10);
/// On a node with more groups than this, far ones stop too. Their heartbeats would keep it so busy that
/// near nodes look far, and no group would ever rest.
const TICKING_GROUPS_MAX: usize = 128;
/// A look at all groups is taken less often by one more interval for each so many.
const GROUPS_A_LOOK: usize = 1_000;
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// For followers that answer, and are late, so many times as much log is kept as for others.
const LATE_KEPT_TIMES: u64 = 4;

/// What upkeep remembers of a group between two looks.
#[derive(Debug)]
struct Seen {
    uses: u64,
    applied: u64,
    since: Instant,
    snapshot: u64,
    /// What followers were told at the last look, to be said once more.
    quiesce: Option<wire::Quiesce>,
    pauses: WritePauses,
}

impl Inner {
    pub(crate) fn start_tasks(self: &Arc<Self>, known: Arc<CatalogView>) {
        let mut tasks = self.tasks.lock();
        tasks.push(tokio::spawn(self.clone().beat()).abort_handle());
        tasks.push(tokio::spawn(self.clone().watch_disk()).abort_handle());
        tasks.push(tokio::spawn(self.clone().shed_leadership()).abort_handle());
        tasks.push(tokio::spawn(self.clone().upkeep()).abort_handle());
        tasks.push(tokio::spawn(self.clone().tend_leases()).abort_handle());
        tasks.push(tokio::spawn(self.clone().keep_met_disks()).abort_handle());
        tasks.push(tokio::spawn(self.clone().compare_replicas()).abort_handle());
        tasks.push(tokio::spawn(self.clone().supervise(known)).abort_handle());
    }

    /// Tells the peers that this node lives, and wakes quiet groups whose leader does not.
    async fn beat(self: Arc<Self>) {
        let mut silent_beats: BTreeMap<NodeId, u64> = BTreeMap::new();
        let mut beats: u64 = 0;
        let mut far_beats = 0;
        loop {
            let peers = self.peers();
            far_beats = self.judge_clock(&peers, far_beats);
            for peer in peers {
                let beat = self.beat_for(peer);
                // A peer that cannot be reached is noticed by its silence.
                let _ = self.calls.tell(peer, Class::Consensus, 0, Body::Beat(beat));
                self.note_silence(peer, silent_beats.entry(peer).or_default());
            }
            // A quiet group has no times to keep, and gets its pace with the first beat after it wakes.
            let awake = self.groups_where(|_, group| !group.is_quiet());
            self.set_paces(&awake);
            self.check_health(&awake);
            self.follow_distances();
            if beats.is_multiple_of(BEATS_A_GAUGE) {
                self.gauge_peers();
            }
            beats += 1;
            tokio::time::sleep(BEAT_INTERVAL).await;
        }
    }

    /// Counts the beats for which a peer has been silent, and does what follows from them.
    fn note_silence(&self, peer: NodeId, beats: &mut u64) {
        if self.reaches(peer) {
            if std::mem::take(beats) >= BEATS_A_WARNING {
                tracing::info!("node {peer} is in reach again");
            }
            return;
        }
        *beats += 1;
        if *beats == 1 {
            self.wake_groups_led_by(peer);
        } else if *beats == BEATS_A_WARNING {
            tracing::warn!("node {peer} is out of reach: `quorate status` says what that costs");
        }
    }

    /// Takes over the round trips that beats have measured.
    fn follow_distances(&self) {
        let view = self.catalog.borrow().clone();
        let round_trip = |peer| self.inbound.round_trip(peer);
        self.distances.follow(&view, self.node, round_trip);
    }

    /// Has each group follow the round trips to its voters, and how many others are awake.
    fn set_paces(&self, awake: &[Arc<Group>]) {
        let heartbeat = Duration::from_millis(self.options.heartbeat_ms);
        let peers = self.peers().into_iter();
        let farthest = peers.filter_map(|peer| self.inbound.round_trip(peer)).max();
        let micros = u64::try_from(farthest.unwrap_or_default().as_micros()).unwrap_or(u64::MAX);
        self.inbound.farthest.store(micros, Ordering::Relaxed);
        let crowd = awake.len();
        for group in awake {
            let lives = |leader| {
                leader == self.node
                    || self.inbound.runs_on(leader) && self.keeps_quorum(group, leader)
            };
            let is_led = group.leader().is_some_and(lives);
            group.pace.set_crowd(if is_led { crowd } else { 0 });
            let voters = group.raft.voter_ids().map(node_of);
            let others: Vec<_> = voters.filter(|id| *id != self.node).collect();
            let known = others.iter().filter_map(|id| self.inbound.round_trip(*id));
            if known.count() == 0 {
                // A pace begins with patience.
                continue;
            }
            let measured = |id: &NodeId| self.inbound.round_trip(*id).unwrap_or_default();
            let farthest = others.iter().map(measured).max().unwrap_or_default();
            // Who is away answers last.
            let awaited = others.iter().map(|id| {
                if self.inbound.heard_lately(*id) {
                    measured(id)
                } else {
                    farthest
                }
            });
            let majority = pace::nearest_majority(awaited.collect());
            group.pace.follow(majority, farthest, heartbeat);
        }
    }

    /// Says so where this node's clock is far from others', after a while. `far` is how many beats
    /// ago that began; returns the same.
    fn judge_clock(&self, peers: &[NodeId], far: u64) -> u64 {
        let verdict = self.clock.tend(peers);
        metrics::gauge!("quorate_clock_offset_seconds").set(-verdict.correction as f64 / 1e6);
        if !verdict.is_alarming() {
            self.alarms.clear(Subject::Clock);
            return 0;
        }
        if far >= BEATS_A_CLOCK_ALARM && !self.alarms.is_raised(Subject::Clock) {
            let text = clock_alarm(self.node, verdict);
            self.alarms.raise(Subject::Clock, text);
        }
        far + 1
    }

    fn gauge_peers(&self) {
        for peer in self.peers() {
            let seen = self.liveness(peer);
            let set = |name: &'static str, value: f64| {
                metrics::gauge!(name, "peer" => peer.to_string()).set(value);
            };
            set("quorate_peer_phi", seen.phi);
            if let Some(round_trip) = self.inbound.round_trip(peer) {
                set("quorate_peer_round_trip_seconds", round_trip.as_secs_f64());
            }
            set(
                "quorate_peer_reachable",
                f64::from(u8::from(seen.reachable)),
            );
            set("quorate_peer_steady", f64::from(u8::from(seen.steady)));
        }
    }

    pub(crate) fn peers(&self) -> Vec<NodeId> {
        let view = self.catalog.borrow().clone();
        let mut peers: Vec<NodeId> = view
            .nodes()
            .iter()
            .filter(|n| !n.removed)
            .map(|n| n.id)
            .collect();
        if view.epoch() == 0 {
            peers.extend(self.options.bootstrap.iter().map(|n| NodeId(n.id)));
            peers.extend(self.options.join.iter().map(|(id, _)| *id));
        }
        peers.sort_unstable();
        peers.dedup();
        peers.retain(|p| *p != self.node);
        peers
    }

    /// How many times less often all groups are looked at than on a node with few.
    pub(crate) fn stride(&self) -> u32 {
        u32::try_from(1 + self.groups.read().len() / GROUPS_A_LOOK).unwrap_or(u32::MAX)
    }

    /// `is_wanted` must take no lock: that of the groups is held.
    fn groups_where(&self, is_wanted: impl Fn(RangeId, &Group) -> bool) -> Vec<Arc<Group>> {
        let groups = self.groups.read();
        let wanted = groups
            .iter()
            .filter(|(range, group)| is_wanted(**range, group));
        wanted.map(|(_, group)| group.clone()).collect()
    }

    async fn upkeep(self: Arc<Self>) {
        let mut seen: BTreeMap<RangeId, Seen> = BTreeMap::new();
        for round in 0_u64.. {
            tokio::time::sleep(UPKEEP_INTERVAL).await;
            let stride = u64::from(self.stride());
            let due = self.groups_where(|range, group| {
                (range.0 + round).is_multiple_of(stride)
                    || !group.is_quiet()
                    || seen.get(&range).is_some_and(|seen| seen.quiesce.is_some())
            });
            for group in due {
                self.tend(&group, &mut seen).await;
            }
            seen.retain(|range, _| self.groups.read().contains_key(range));
        }
    }

    /// Proposes that leases whose time has come end, and what is left of others, and notices groups
    /// that have ended. Not part of the upkeep, which may wait for a disk.
    async fn tend_leases(self: Arc<Self>) {
        for round in 0_u64.. {
            tokio::time::sleep(LEASE_INTERVAL).await;
            let of_all = round.is_multiple_of(self.stride().into());
            if of_all {
                self.notice_failed_groups();
            }
            let groups = self.groups_where(|_, group| of_all || !group.is_quiet());
            for group in groups.iter().filter(|group| !group.has_ended()) {
                let due = group.leases_due();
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

    async fn tend(self: &Arc<Self>, group: &Arc<Group>, seen: &mut BTreeMap<RangeId, Seen>) {
        self.wake_if_unled(group);
        // What is left of it is a log for those who have not come to its end.
        if group.has_ended() {
            return;
        }
        let uses = group.uses.load(Ordering::Relaxed);
        let applied = group.applied().index;
        let fresh = || Seen {
            uses,
            applied,
            since: Instant::now(),
            snapshot: 0,
            quiesce: None,
            pauses: WritePauses::default(),
        };
        let known = seen.entry(group.range).or_insert_with(fresh);
        if known.uses != uses || known.applied != applied {
            *known = Seen {
                snapshot: known.snapshot,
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
        if !self.keeps_log(group) {
            self.purge(group, known).await;
        }
        group.shared.feed.tend(Instant::now());
        // On followers too: any of them may lead when the floor is to rise.
        let at = group.applied();
        let history = group.shared.machine.lock().options().history;
        known.pauses.note(at.last_change, history);
        if group.is_leader() {
            if let Some(now) = self.clock.surely(!self.peers().is_empty()) {
                self.expire(group, now);
                self.collect(group, now, &known.pauses);
            }
            if known.since.elapsed() >= self.options.quiet_after {
                self.rest(group, known);
            }
        } else {
            group.pace.set_idle(false);
        }
    }

    /// Lets the log forget what the engine has on disk.
    async fn purge(&self, group: &Group, seen: &mut Seen) {
        let durable = if is_planted(Bug::PurgeBeforeFlush) {
            group.applied().index
        } else {
            group.shared.table.durable().map_or(0, |p| p.index)
        };
        let log = self.log.group(group.range.0);
        let is_large = log.bytes_between(0, durable) >= self.options.purge_bytes;
        if durable < seen.snapshot.saturating_add(self.options.purge_entries) && !is_large {
            return;
        }
        let trigger = group.raft.trigger();
        if durable > seen.snapshot && trigger.snapshot().await.is_err() {
            return;
        }
        seen.snapshot = durable;
        // Purges up to the last snapshot, less what is kept for late followers.
        let kept = self.options.kept_entries;
        let first = log.first_within(durable, self.options.kept_bytes);
        let upto = durable.saturating_sub(kept).max(first.saturating_sub(1));
        let upto = upto.min(self.lacking(group, &log, durable));
        if let Err(error) = trigger.purge_log(upto).await {
            tracing::debug!(range = %group.range, %error, "not purged");
        }
    }

    /// The last entry that all followers have that answer. One that is far behind is not waited for.
    fn lacking(&self, group: &Group, log: &GroupLog, durable: u64) -> u64 {
        let far = log.first_within(durable, self.options.kept_bytes * LATE_KEPT_TIMES);
        let metrics = group.raft.metrics();
        let metrics = metrics.borrow_watched();
        let followers = metrics.replication.iter().flatten();
        let answering = followers.filter(|(id, _)| self.inbound.heard_lately(node_of(**id)));
        let matched = answering.map(|(_, upto)| upto.as_ref().map_or(0, |id| id.index));
        matched
            .filter(|upto| *upto >= far)
            .min()
            .unwrap_or(u64::MAX)
    }

    /// Proposes the removal of values whose time has come by the clocks of most nodes. Apply judges
    /// again, by the entry's revision.
    fn expire(&self, group: &Arc<Group>, now: Timestamp) {
        let due = group
            .shared
            .machine
            .lock()
            .expiry()
            .due(now.0, EXPIRE_KEYS_MAX);
        if due.is_empty() {
            return;
        }
        let items = due.into_iter().map(|(at, key)| {
            let current = group.shared.table.get(&key).ok().flatten();
            let matching = current.filter(|v| v.expiry == Some(at));
            expire::Item {
                key,
                revision: matching.map_or(0, |v| v.revision),
                at,
            }
        });
        let view = self.catalog.borrow().clone();
        let Some((keyspace, _)) = view.range(group.range) else {
            // Without the policy, a counter could lose some of its amounts.
            return;
        };
        let operation = command::Operation::Expire(Expire {
            items: items.collect(),
            whole_counters: view.expires_whole_counters(keyspace.options.conflict),
        });
        self.propose_in_background(group, operation);
    }

    /// Raises the floor below which superseded versions go.
    fn collect(&self, group: &Arc<Group>, now: Timestamp, pauses: &WritePauses) {
        let at = group.applied();
        let machine = group.shared.machine.lock();
        // There clients say what may go.
        if machine.etcd().is_some() {
            return;
        }
        let history = machine.options().history;
        drop(machine);
        let oldest = pauses.floor(Revision(now.0.saturating_sub(history)));
        // Nothing is superseded after the last change: an idle range is collected once, and rests.
        let mut floor = oldest.min(at.last_change);
        let view = self.catalog.borrow().clone();
        if floor > at.floor
            && let Some((keyspace, _)) = view.range(group.range)
            && let Some(kept) = view.kept_from(keyspace, now)
        {
            floor = floor.min(kept);
        }
        let far = floor.0 >= at.floor.0.saturating_add(COLLECT_STEP_MICROSECONDS);
        let last = floor == at.last_change && floor > at.floor;
        if history > 0 && (far || last) {
            self.propose_in_background(group, command::Operation::CollectBelow(floor.0));
        }
    }

    fn propose_in_background(&self, group: &Arc<Group>, operation: command::Operation) {
        let (group, node) = (group.clone(), self.weak.clone());
        tokio::spawn(async move {
            let command = Command {
                operation: Some(operation),
                ..Command::default()
            };
            let deadline = Instant::now() + PROPOSAL_TIMEOUT;
            let error = group.propose(command, deadline).await.err();
            if let Some(node) = node.upgrade() {
                let error = error.filter(|_| group.is_leader() && !group.has_ended());
                let error = error.map(|error| error.to_string());
                node.record_task(Task::LogMaintenance, group.range, error);
            }
        });
    }

    /// A group that nobody uses costs less. The first write after a rest costs one more round trip to
    /// a majority, so where that is far the leader goes on, slowly.
    fn rest(&self, group: &Group, seen: &mut Seen) {
        let is_far = group.pace.majority() > QUIET_ROUND_TRIP_MAX;
        if group.is_quiet() {
            // A heartbeat that was on its way has woken followers again.
            if let Some(quiesce) = seen.quiesce.take() {
                self.tell_quiesce(group, quiesce);
            }
        } else if is_far && self.groups.read().len() <= TICKING_GROUPS_MAX {
            group.pace.set_idle(true);
        } else if let Some(quiesce) = self.may_quiesce(group) {
            group.stop_ticks(quiesce.term);
            self.tell_quiesce(group, quiesce);
            seen.quiesce = Some(quiesce);
        }
    }
}

/// What is said of a clock that is far from others'.
fn clock_alarm(node: NodeId, verdict: Verdict) -> String {
    let seconds = |micros: i64| micros.unsigned_abs() as f64 / 1e6;
    let undecided = seconds(verdict.undecided);
    match verdict.correction {
        0 => format!(
            "the clocks of the nodes are {undecided:.1} s apart, and no majority says which are right: \
             the later ones end nothing"
        ),
        ahead if ahead < 0 => format!(
            "the clock of node {node} is {:.1} s ahead of most others', and decides nothing: set it right",
            seconds(ahead)
        ),
        behind => format!(
            "the clock of node {node} is {:.1} s behind most others', and decides nothing: set it right",
            seconds(behind)
        ),
    }
}
