//! Partitions the cluster before an eventual write, and sends the writes of each key to alternating sides.
//!
//! A read goes to the side of the key's next write, so it misses the previous one, and the two become siblings.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use quorate_types::{Level, stable_hash};
use tokio::sync::Mutex;
use tokio::time::sleep;

use super::{CATCH_UP_TIME, Injector, RECONNECT_TIME, Route, remember};
use crate::application::call::{Call, Reply};
use crate::application::fault::RunPlan;
use crate::application::testbed::{Disruption, Testbed};

/// Longer than other faults, because requests in the minority are slow, and none waits for the end.
const PARTITION_TIME: Duration = Duration::from_secs(3);
/// The time between partitions, in which clients can read the siblings.
const REST_TIME: Duration = Duration::from_secs(5);

pub(super) struct SplitBrain {
    testbed: Arc<Testbed>,
    /// A replica, and a node that can stand in for another.
    minority: Vec<usize>,
    starts_in_minority: bool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Whether the next write of a key goes to the minority.
    sides: HashMap<u64, bool>,
    /// The levels at which keyspaces have served requests that named none, by the hash of their names.
    default_levels: HashMap<u64, Level>,
}

impl SplitBrain {
    pub(super) fn new(plan: &RunPlan, testbed: Arc<Testbed>) -> Self {
        let mut random = plan.random.clone();
        let is_replica = |node: &usize| *node == testbed.leader || testbed.followers.contains(node);
        let stand_in = testbed.cluster.ids().into_iter().find(|node| !is_replica(node));
        let minority = [*random.pick(&testbed.followers)].into_iter().chain(stand_in).collect();
        Self { testbed, minority, starts_in_minority: random.percent(50), state: Mutex::default() }
    }
}

#[async_trait]
impl Injector for SplitBrain {
    async fn route(&self, call: &Call) -> Route {
        let (testbed, state) = (&self.testbed, &mut *self.state.lock().await);
        if call.needs_all_replicas() && testbed.heal().await {
            sleep(RECONNECT_TIME).await;
        }
        let default_level = state.default_levels.get(&stable_hash(call.keyspace().as_bytes()));
        if !call.accepts_minority(default_level.copied()) {
            return Route::to(testbed.leader);
        }
        if call.writes_keys() && testbed.healthy_for().await > REST_TIME {
            sleep(CATCH_UP_TIME).await;
            testbed.disrupt(Disruption::Isolate(self.minority.clone()), PARTITION_TIME).await;
        }
        if testbed.disruption().await.is_none() {
            return Route::to(testbed.leader);
        }
        let is_minority =
            state.sides.get(&call.key_hash()).copied().unwrap_or(self.starts_in_minority);
        if call.writes_keys() {
            remember(&mut state.sides, call.key_hash(), !is_minority);
        }
        if is_minority {
            Route::affected(self.minority[0], "minority side")
        } else {
            Route::affected(testbed.leader, "majority side")
        }
    }

    async fn observe(&self, call: &Call, reply: &Reply) {
        if let (None, Some(level)) = (&call.ladder, reply.level()) {
            let keyspace = stable_hash(call.keyspace().as_bytes());
            remember(&mut self.state.lock().await.default_levels, keyspace, level);
        }
    }

    fn followers_only(&self) -> Vec<usize> {
        self.minority.clone()
    }
}
