//! Partitions the cluster just before a write, and sends the reads of its key to the other side.
//!
//! A side that missed everything would only return "not found". So it catches up whenever a key is about to be
//! written again, and then has that key's previous value.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep};

use super::{CATCH_UP_TIME, FAULT_TIME, Injector, RECONNECT_TIME, Route, remember};
use crate::application::call::{Call, Reply, WriteId};
use crate::application::coverage::{Aim, RunPlan};
use crate::application::fault::{FaultKind, Trial};
use crate::application::history::Key;
use crate::application::permits::Separation;
use crate::application::testbed::{Disruption, Testbed};

/// Maximum number of writes of one key that wait for the replica to catch up, which bounds the added time.
const CATCH_UPS_MAX: u32 = 12;
/// An older partition is not prolonged, so that the replica never has much to catch up on.
const PARTITION_AGE_MAX: Duration = Duration::from_secs(4);
/// How long a partition waits for the response to its write. Clients give up after 5 s by default.
const WRITE_TIME_MAX: Duration = Duration::from_secs(4);

pub(super) struct Lag {
    testbed: Arc<Testbed>,
    separation: Separation,
    /// The node that is cut off if every node is a primary of every key. Otherwise the sides depend on the key.
    lone_replica: Option<usize>,
    /// Whether reads of keys that their side has never had are separated too.
    shows_absence: bool,
    /// The nodes that the latest partition has cut off, starting with a primary if there is one. It is not part of
    /// `state`, so that other requests do not wait for a catch-up.
    minority: watch::Sender<Vec<usize>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The number of partitions so far.
    partitions: u32,
    written: HashMap<Key, Writes>,
    /// The keys whose reads are separated in this partition, each with the time of its first read. A client that polls
    /// for a write must see it at some time, even if other writes prolong the partition.
    missed: BTreeMap<Key, Option<Instant>>,
}

#[derive(Clone, Copy)]
struct Writes {
    count: u32,
    /// The partition during which, or after which, the latest was sent.
    partition: u32,
    /// The request ID of the latest, if it has one.
    write_id: Option<WriteId>,
}

impl Lag {
    pub(super) fn new(plan: &RunPlan, separation: Separation, testbed: Arc<Testbed>) -> Self {
        let lone_replica = (separation.trial.fault() == FaultKind::Lag)
            .then(|| *plan.random.clone().pick(&testbed.followers));
        let shows_absence = plan.trial != Some(Trial::MissedUpdate);
        Self {
            testbed,
            separation,
            lone_replica,
            shows_absence,
            minority: watch::Sender::new(Vec::new()),
            state: Mutex::default(),
        }
    }

    /// The nodes to cut off for a call's key. Empty if the key has too many primaries for that.
    async fn minority_for(&self, call: &Call) -> Vec<usize> {
        if let Some(replica) = self.lone_replica {
            return vec![replica];
        }
        let (primaries, side) = (self.testbed.primaries(call).await, self.separation.minority());
        if self.separation.cuts_off_leader() {
            return vec![primaries[0]];
        }
        let stand_ins = self.testbed.cluster.ids().into_iter().filter(|it| !primaries.contains(it));
        let followers = primaries.iter().skip(1).take(side.primaries).copied();
        followers.chain(stand_ins).take(side.nodes()).collect()
    }

    /// A node on the side that has a majority of the primaries of a call's key.
    async fn majority_node(&self, call: &Call) -> usize {
        let minority = self.minority.borrow().clone();
        if self.lone_replica.is_some() || minority.is_empty() {
            return self.testbed.leader;
        }
        let (cut_off, others): (Vec<usize>, Vec<usize>) =
            self.testbed.primaries(call).await.iter().partition(|it| minority.contains(it));
        if cut_off.len() > others.len() { cut_off[0] } else { others[0] }
    }

    /// Ensures that the other side misses a write, if its keys are targets. Returns whether it will.
    async fn before_write(&self, call: &Call, aim: &Aim) -> bool {
        let arrived = Instant::now();
        let (testbed, state) = (&self.testbed, &mut *self.state.lock().await);
        let earlier = Vec::from_iter(aim.keys.iter().filter_map(|key| state.written.get(key)));
        // A client repeats a slow write. Catching up for that attempt would let the first one cross.
        if call.write_id.is_some() && earlier.iter().any(|it| it.write_id == call.write_id) {
            let is_missed = aim.keys.iter().any(|key| state.missed.contains_key(key));
            if is_missed && testbed.disruption().await.is_some() {
                return true;
            }
        }
        // Concurrent writes wait for each other's catch-up, which must not add up to a timeout.
        let is_wanted = aim.is_key_target
            && arrived.elapsed() < FAULT_TIME
            && self.separation.writer.serves(&aim.demand)
            && (self.shows_absence || !earlier.is_empty());
        let minority = if is_wanted { self.minority_for(call).await } else { Vec::new() };
        let is_missed = !minority.is_empty();
        if is_missed {
            let lacks_value = earlier
                .iter()
                .any(|it| it.partition == state.partitions && it.count <= CATCH_UPS_MAX);
            // Catching up is slow, so it is spared where the key's absence shows as much.
            let needs_value = aim.is_key_required || !self.shows_absence;
            let has_other_sides = minority != *self.minority.borrow();
            if lacks_value && needs_value
                || has_other_sides
                || !testbed.prolong(WRITE_TIME_MAX, PARTITION_AGE_MAX).await
            {
                testbed.heal().await;
                // Eventual writes have no position in the log to wait for.
                sleep(CATCH_UP_TIME).await;
                testbed.wait_for_catch_up(minority[0], call.keyspace(), RECONNECT_TIME).await;
                // The previous partition may have changed the leader.
                let current = self.minority_for(call).await;
                let minority = if current.is_empty() { minority } else { current };
                testbed.disrupt(Disruption::Isolate(minority.clone()), WRITE_TIME_MAX).await;
                self.minority.send_replace(minority);
                state.partitions += 1;
                state.missed.clear();
            }
            state.missed.extend(aim.keys.iter().map(|key| (key.clone(), None)));
        }
        for key in &aim.keys {
            let count = state.written.get(key).map_or(1, |it| it.count + 1);
            remember(
                &mut state.written,
                key.clone(),
                Writes { count, partition: state.partitions, write_id: call.write_id },
            );
        }
        is_missed
    }

    /// Whether a read is separated from a write. The first such read starts the time of the fault.
    async fn misses_write(&self, call: &Call) -> bool {
        let mut state = self.state.lock().await;
        let (mut is_missed, mut is_first) = (false, false);
        for named in call.keys() {
            let is_covered =
                |key: &Key| *key == named || call.is_about_prefix() && named.is_prefix_of(key);
            let covered = state.missed.range_mut(&named..).take_while(|(key, _)| is_covered(key));
            for (_, read_at) in covered {
                is_first |= read_at.is_none();
                is_missed |= read_at.get_or_insert_with(Instant::now).elapsed() < FAULT_TIME;
            }
        }
        if is_first {
            return self.testbed.prolong(FAULT_TIME, Duration::MAX).await;
        }
        is_missed && self.testbed.disruption().await.is_some()
    }
}

#[async_trait]
impl Injector for Lag {
    async fn route(&self, call: &Call, aim: &Aim) -> Route {
        if self.separation.blocks(&aim.demand) {
            self.testbed.heal().await;
        }
        let (is_write, cuts_off_writer) = (call.writes_keys(), self.separation.cuts_off_writer());
        let is_affected = if is_write {
            self.before_write(call, aim).await && cuts_off_writer
        } else {
            aim.is_target && self.misses_write(call).await
        };
        if is_affected && is_write == cuts_off_writer && !self.separation.cuts_off_leader() {
            let fault = self.lone_replica.map_or("minority side", |_| "the replica lags");
            return Route::affected(self.minority.borrow()[0], fault);
        }
        let node = self.majority_node(call).await;
        if is_affected { Route::affected(node, "majority side") } else { Route::to(node) }
    }

    async fn observe(&self, call: &Call, _reply: &Reply) {
        // While a catch-up holds the lock, the write belongs to a partition that has ended.
        let is_unread = |state: &State| {
            call.keys().iter().any(|key| state.missed.get(key).is_some_and(Option::is_none))
        };
        if call.writes_keys() && self.state.try_lock().is_ok_and(|state| is_unread(&state)) {
            self.testbed.prolong(FAULT_TIME, Duration::MAX).await;
        }
    }

    async fn other_node(&self) -> Option<usize> {
        let (testbed, minority) = (&self.testbed, self.minority.borrow());
        let mut primaries = [testbed.leader].into_iter().chain(testbed.followers.iter().copied());
        primaries.find(|node| !minority.contains(node))
    }

    fn followers_only(&self) -> Vec<usize> {
        Vec::from_iter(self.lone_replica)
    }
}
