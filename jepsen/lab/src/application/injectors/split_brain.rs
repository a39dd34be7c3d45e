//! Partitions the cluster before an eventual write, and sends the writes of each key to alternating sides.
//!
//! A read goes to the side of the key's next write, so it misses the previous one, and the two become siblings.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::Mutex;
use tokio::time::sleep;

use super::{CATCH_UP_TIME, Injector, RECONNECT_TIME, Route};
use crate::application::call::Call;
use crate::application::coverage::{Aim, RunPlan};
use crate::application::history::Key;
use crate::application::permits::SPLIT_MAJORITY;
use crate::application::testbed::{Disruption, Testbed};

/// Longer than other faults, because requests in the minority are slow, and none waits for the end.
const PARTITION_TIME: Duration = Duration::from_secs(3);

pub(super) struct SplitBrain {
    testbed: Arc<Testbed>,
    /// A replica, and a node that can stand in for another.
    minority: Vec<usize>,
    starts_in_minority: bool,
    /// For the keys that the current partition splits, whether the next write goes to the minority.
    sides: Mutex<BTreeMap<Key, bool>>,
}

impl SplitBrain {
    pub(super) fn new(plan: &RunPlan, testbed: Arc<Testbed>) -> Self {
        let mut random = plan.random.clone();
        let is_replica = |node: &usize| *node == testbed.leader || testbed.followers.contains(node);
        let stand_in = testbed.cluster.ids().into_iter().find(|node| !is_replica(node));
        let minority = [*random.pick(&testbed.followers)].into_iter().chain(stand_in).collect();
        Self { testbed, minority, starts_in_minority: random.percent(50), sides: Mutex::default() }
    }
}

#[async_trait]
impl Injector for SplitBrain {
    async fn route(&self, call: &Call, aim: &Aim) -> Route {
        let (testbed, sides) = (&self.testbed, &mut *self.sides.lock().await);
        if !SPLIT_MAJORITY.serves(&aim.demand) && testbed.heal().await {
            sleep(RECONNECT_TIME).await;
        }
        if !aim.is_target && !aim.can_split {
            return Route::to(testbed.leader);
        }
        let key = Key::new(call.keyspace(), call.key());
        if testbed.disruption().await.is_none() {
            sides.clear();
        }
        if aim.is_target && !sides.contains_key(&key) {
            if !testbed.prolong(PARTITION_TIME, PARTITION_TIME).await {
                testbed.heal().await;
                // The sides exchange what they have written.
                sleep(
                    RECONNECT_TIME.saturating_sub(testbed.healthy_for().await).max(CATCH_UP_TIME),
                )
                .await;
                testbed.disrupt(Disruption::Isolate(self.minority.clone()), PARTITION_TIME).await;
                sides.clear();
            }
            sides.insert(key.clone(), self.starts_in_minority);
        }
        let is_covered = |it: &Key| *it == key || call.is_about_prefix() && key.is_prefix_of(it);
        let Some((_, side)) =
            sides.range_mut(key.clone()..).next().filter(|(it, _)| is_covered(it))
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

    fn followers_only(&self) -> Vec<usize> {
        self.minority.clone()
    }
}
