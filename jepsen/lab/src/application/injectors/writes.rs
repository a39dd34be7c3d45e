//! Faults between the application and a healthy cluster: delayed writes, and lost responses.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use quorate_workloads::Random;
use tokio::time::Instant;

use super::{FAULT_TIME, Injector, Route, is_sampled, remember};
use crate::application::call::{Call, WriteId};
use crate::application::fault::RunPlan;
use crate::application::testbed::Testbed;

/// About this many writes of a run are delayed.
const DELAYED_WRITES: usize = 10;
const DELAY_MIN: Duration = Duration::from_millis(200);
const DELAY_MAX: Duration = Duration::from_millis(500);
/// About this many writes of a run lose their first response.
const SINGLE_LOSSES: usize = 20;
/// In the other variant, about this many also lose the responses to their retries.
const LASTING_LOSSES: usize = 2;

/// Delays writes of keys that were read, which widens the race in a read-modify-write.
pub(super) struct SlowWrites {
    testbed: Arc<Testbed>,
    expected_writes: usize,
    /// The RNG, and whether each key that was read has had a delayed write.
    state: Mutex<(Random, HashMap<u64, bool>)>,
}

impl SlowWrites {
    pub(super) fn new(plan: &RunPlan, testbed: Arc<Testbed>) -> Self {
        let state = Mutex::new((plan.random.clone(), HashMap::new()));
        Self { testbed, expected_writes: plan.profile.writes, state }
    }

    fn delay_of(&self, call: &Call) -> Option<Duration> {
        let (random, read_keys) = &mut *self.state.lock().expect("lock is not poisoned");
        let key = call.key_hash();
        if !call.request.is_write() && !read_keys.contains_key(&key) {
            remember(read_keys, key, false);
        }
        // A test with few keys must have a delay on each, however many writes it makes.
        let has_few_keys = read_keys.len() <= DELAYED_WRITES;
        let was_delayed = read_keys.get_mut(&key).filter(|_| call.writes_keys())?;
        let is_delayed = is_sampled(random, DELAYED_WRITES, self.expected_writes)
            || has_few_keys && !*was_delayed;
        *was_delayed |= is_delayed;
        is_delayed.then(|| random.between(DELAY_MIN, DELAY_MAX))
    }
}

#[async_trait]
impl Injector for SlowWrites {
    async fn route(&self, call: &Call) -> Route {
        let Some(delay) = self.delay_of(call) else { return Route::to(self.testbed.leader) };
        self.testbed.hold_until(Instant::now() + delay).await;
        Route::affected(self.testbed.leader, "delayed")
    }
}

/// Discards the responses to writes. The next write of the same key gets its response, so retries make progress.
pub(super) struct LostResponses {
    node: usize,
    /// Whether a write's retries lose their responses too, for the duration of a fault.
    is_lasting: bool,
    expected_writes: usize,
    /// The RNG, and the latest write of each key if it has lost its response.
    state: Mutex<(Random, HashMap<u64, Loss>)>,
}

struct Loss {
    write_id: Option<WriteId>,
    since: Instant,
}

impl LostResponses {
    pub(super) fn new(plan: &RunPlan, testbed: &Testbed) -> Self {
        Self {
            node: testbed.leader,
            is_lasting: !plan.repetition.is_multiple_of(2),
            expected_writes: plan.profile.writes,
            state: Mutex::new((plan.random.clone(), HashMap::new())),
        }
    }

    fn loses_response(&self, call: &Call) -> bool {
        let (random, losses) = &mut *self.state.lock().expect("lock is not poisoned");
        let wanted = if self.is_lasting { LASTING_LOSSES } else { SINGLE_LOSSES };
        let loss = match losses.remove(&call.key_hash()) {
            Some(loss) => {
                let is_retry = loss.write_id.is_some() && loss.write_id == call.write_id;
                (self.is_lasting && is_retry && loss.since.elapsed() < FAULT_TIME).then_some(loss)
            }
            None => is_sampled(random, wanted, self.expected_writes)
                .then(|| Loss { write_id: call.write_id, since: Instant::now() }),
        };
        loss.map(|loss| remember(losses, call.key_hash(), loss)).is_some()
    }
}

#[async_trait]
impl Injector for LostResponses {
    async fn route(&self, call: &Call) -> Route {
        if call.writes_keys() && self.loses_response(call) {
            return Route { loses_response: true, ..Route::affected(self.node, "response lost") };
        }
        Route::to(self.node)
    }
}
