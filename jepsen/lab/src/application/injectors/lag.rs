//! Cuts off one replica just before a write, and sends weak reads of the key to it.
//!
//! A replica that missed everything would only return "not found". So it catches up whenever a key is about to be
//! written again, and then has that key's previous value.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::{CATCH_UP_TIME, FAULT_TIME, Injector, RECONNECT_TIME, Route, remember};
use crate::application::call::Call;
use crate::application::coverage::{Aim, RunPlan};
use crate::application::fault::Trial;
use crate::application::history::Key;
use crate::application::testbed::{Disruption, Testbed};

/// Maximum number of writes of one key that wait for the replica to catch up, which bounds the added time.
const CATCH_UPS_MAX: u32 = 12;
/// An older partition is not prolonged, so that the replica never has much to catch up on.
const PARTITION_AGE_MAX: Duration = Duration::from_secs(4);

pub(super) struct Lag {
    testbed: Arc<Testbed>,
    replica: usize,
    /// Whether reads of keys that the replica has never had go there too.
    shows_absence: bool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The number of partitions so far.
    partitions: u32,
    written: HashMap<Key, Writes>,
    /// The keys whose reads go to the replica in this partition, and since when. A client that polls for a write must
    /// see it at some time, even if other writes prolong the partition.
    missed: BTreeMap<Key, Instant>,
}

#[derive(Clone, Copy)]
struct Writes {
    count: u32,
    /// The partition during which, or after which, the latest was sent.
    partition: u32,
}

impl Lag {
    pub(super) fn new(plan: &RunPlan, testbed: Arc<Testbed>) -> Self {
        let replica = *plan.random.clone().pick(&testbed.followers);
        let shows_absence = plan.trial == Some(Trial::MissedCreation);
        Self { testbed, replica, shows_absence, state: Mutex::default() }
    }

    /// Ensures that the replica misses a write, if its keys are targets.
    async fn before_write(&self, call: &Call, aim: &Aim) {
        let arrived = Instant::now();
        let (testbed, state) = (&self.testbed, &mut *self.state.lock().await);
        let earlier = Vec::from_iter(aim.keys.iter().filter_map(|key| state.written.get(key)));
        // Concurrent writes wait for each other's catch-up, which must not add up to a timeout.
        if aim.is_key_target
            && arrived.elapsed() < FAULT_TIME
            && !call.needs_all_replicas()
            && (self.shows_absence || !earlier.is_empty())
        {
            let lacks_value = earlier
                .iter()
                .any(|it| it.partition == state.partitions && it.count <= CATCH_UPS_MAX);
            // Catching up is slow, and the other variant does it for all keys.
            let needs_value = aim.is_key_required || !self.shows_absence;
            if lacks_value && needs_value || !testbed.prolong(FAULT_TIME, PARTITION_AGE_MAX).await {
                testbed.heal().await;
                // Eventual writes have no position in the log to wait for.
                sleep(CATCH_UP_TIME).await;
                testbed.wait_for_catch_up(self.replica, call.keyspace(), RECONNECT_TIME).await;
                testbed.disrupt(Disruption::Isolate(vec![self.replica]), FAULT_TIME).await;
                state.partitions += 1;
                state.missed.clear();
            }
            state.missed.extend(aim.keys.iter().map(|key| (key.clone(), Instant::now())));
        }
        for key in &aim.keys {
            let count = state.written.get(key).map_or(1, |it| it.count + 1);
            remember(
                &mut state.written,
                key.clone(),
                Writes { count, partition: state.partitions },
            );
        }
    }

    async fn misses_write(&self, call: &Call) -> bool {
        let state = self.state.lock().await;
        let is_missed = |named: &Key| {
            let is_covered =
                |key: &Key| key == named || call.is_about_prefix() && named.is_prefix_of(key);
            let mut covered = state.missed.range(named..).take_while(|(key, _)| is_covered(key));
            covered.any(|(_, since)| since.elapsed() < FAULT_TIME)
        };
        call.keys().iter().any(is_missed) && self.testbed.disruption().await.is_some()
    }
}

#[async_trait]
impl Injector for Lag {
    async fn route(&self, call: &Call, aim: &Aim) -> Route {
        if call.needs_all_replicas() {
            self.testbed.heal().await;
        }
        if call.writes_keys() {
            self.before_write(call, aim).await;
        } else if aim.is_target && self.misses_write(call).await {
            return Route::affected(self.replica, "the replica lags");
        }
        Route::to(self.testbed.leader)
    }

    fn followers_only(&self) -> Vec<usize> {
        vec![self.replica]
    }
}
