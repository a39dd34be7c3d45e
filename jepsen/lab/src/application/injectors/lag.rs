//! Cuts off one replica just before a write, and sends weak reads to it.
//!
//! A replica that missed everything would only return "not found". So it catches up whenever a key is about to be
//! written again, and then has that key's previous value.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::{CATCH_UP_TIME, FAULT_TIME, Injector, RECONNECT_TIME, Route, remember};
use crate::application::call::Call;
use crate::application::fault::RunPlan;
use crate::application::testbed::{Disruption, Testbed};

/// Maximum number of writes that wait for the replica to catch up, which bounds the added time.
const CATCH_UPS_MAX: u32 = 40;

pub(super) struct Lag {
    testbed: Arc<Testbed>,
    replica: usize,
    /// Whether reads of keys that the replica has never had go there too. Otherwise a test gets past its setup.
    shows_absence: bool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The number of partitions so far.
    partitions: u32,
    /// For each key that was written, the partitions during which that first and last happened.
    written: HashMap<u64, [u32; 2]>,
    last_stale_read: Option<Instant>,
}

impl Lag {
    pub(super) fn new(plan: &RunPlan, testbed: Arc<Testbed>) -> Self {
        let replica = *plan.random.clone().pick(&testbed.followers);
        Self {
            testbed,
            replica,
            shows_absence: plan.repetition.is_multiple_of(2),
            state: Mutex::default(),
        }
    }

    /// Ensures that the replica misses the next write of `key`.
    async fn before_write(&self, key: u64) {
        let state = &mut *self.state.lock().await;
        let mut healthy_for = self.testbed.healthy_for().await;
        let known = state.written.get(&key).copied();
        let is_rewrite = known.is_some_and(|[_, last]| last == state.partitions);
        if is_rewrite && state.partitions < CATCH_UPS_MAX && self.testbed.heal().await {
            (healthy_for, state.last_stale_read) = (Duration::from_nanos(1), None);
        }
        // A client that polls for a write must see it at some time, even if other writes continue.
        let is_polling = state.last_stale_read.is_some_and(|at| at.elapsed() < RECONNECT_TIME);
        if !healthy_for.is_zero() && !is_polling {
            sleep(CATCH_UP_TIME.saturating_sub(healthy_for)).await;
            self.testbed.disrupt(Disruption::Isolate(vec![self.replica]), FAULT_TIME).await;
            state.partitions += 1;
        }
        let first = known.map_or(state.partitions, |[first, _]| first);
        remember(&mut state.written, key, [first, state.partitions]);
    }
}

#[async_trait]
impl Injector for Lag {
    async fn route(&self, call: &Call) -> Route {
        if call.needs_all_replicas() {
            self.testbed.heal().await;
        } else if call.writes_keys() {
            self.before_write(call.key_hash()).await;
        } else if call.accepts_stale_data() {
            let state = &mut *self.state.lock().await;
            let is_new =
                state.written.get(&call.key_hash()).is_some_and(|it| it[0] == state.partitions);
            if (self.shows_absence || !is_new) && self.testbed.disruption().await.is_some() {
                state.last_stale_read = Some(Instant::now());
                return Route::affected(self.replica, "the replica lags");
            }
        }
        Route::to(self.testbed.leader)
    }

    fn followers_only(&self) -> Vec<usize> {
        vec![self.replica]
    }
}
