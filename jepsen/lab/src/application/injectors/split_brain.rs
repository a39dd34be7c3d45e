//! Partitions the cluster before an eventual write, and sends the writes of each key to alternating sides.
//!
//! A read goes to the side of the key's next write, so it misses the previous one, and the two become siblings.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use quorate_types::{Level, stable_hash};
use tokio::sync::Mutex;
use tokio::time::sleep;

use super::{CATCH_UP_TIME, Injector, RECONNECT_TIME, Route, remember};
use crate::application::call::{Call, Reply};
use crate::application::coverage::{Aim, RunPlan};
use crate::application::history::Key;
use crate::application::testbed::{Disruption, Testbed};

/// Longer than other faults, because requests in the minority are slow, and none waits for the end.
const PARTITION_TIME: Duration = Duration::from_secs(3);

pub(super) struct SplitBrain {
    testbed: Arc<Testbed>,
    /// A replica, and a node that can stand in for another.
    minority: Vec<usize>,
    starts_in_minority: bool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// For the keys that the current partition splits, whether the next write goes to the minority.
    sides: BTreeMap<Key, bool>,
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
    async fn route(&self, call: &Call, aim: &Aim) -> Route {
        let (testbed, state) = (&self.testbed, &mut *self.state.lock().await);
        if call.needs_all_replicas() && testbed.heal().await {
            sleep(RECONNECT_TIME).await;
        }
        let default_level = state.default_levels.get(&stable_hash(call.keyspace().as_bytes()));
        if !aim.is_target && !call.accepts_minority(default_level.copied()) {
            return Route::to(testbed.leader);
        }
        let key = Key::new(call.keyspace(), call.key());
        if testbed.disruption().await.is_none() {
            state.sides.clear();
        }
        if aim.is_target && !state.sides.contains_key(&key) {
            if !testbed.prolong(PARTITION_TIME, PARTITION_TIME).await {
                testbed.heal().await;
                // The sides exchange what they have written.
                sleep(
                    RECONNECT_TIME.saturating_sub(testbed.healthy_for().await).max(CATCH_UP_TIME),
                )
                .await;
                testbed.disrupt(Disruption::Isolate(self.minority.clone()), PARTITION_TIME).await;
                state.sides.clear();
            }
            state.sides.insert(key.clone(), self.starts_in_minority);
        }
        let is_covered = |it: &Key| *it == key || call.is_about_prefix() && key.is_prefix_of(it);
        let Some((_, side)) =
            state.sides.range_mut(key.clone()..).next().filter(|(it, _)| is_covered(it))
        else {
            return Route::to(testbed.leader);
        };
        let is_minority = *side;
        *side ^= call.writes_keys();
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
