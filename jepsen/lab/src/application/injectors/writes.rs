//! Faults between the application and a healthy cluster: delayed writes, and lost responses.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use quorate_workloads::Random;
use tokio::time::Instant;

use super::{FAULT_TIME, Injector, Route, remember};
use crate::application::call::{Call, WriteId};
use crate::application::coverage::{Aim, RunPlan};
use crate::application::fault::Trial;
use crate::application::history::Key;
use crate::application::testbed::Testbed;

const DELAY_MIN: Duration = Duration::from_millis(300);
const DELAY_MAX: Duration = Duration::from_millis(500);

/// Delays writes, and watches that follow a read, which widens the races with other clients.
pub(super) struct SlowWrites {
    testbed: Arc<Testbed>,
    state: Mutex<Delays>,
}

struct Delays {
    random: Random,
    /// The keys and prefixes of the delayed requests, and when those proceed.
    held: Vec<(Key, Instant)>,
}

impl SlowWrites {
    pub(super) fn new(plan: &RunPlan, testbed: Arc<Testbed>) -> Self {
        Self {
            testbed,
            state: Mutex::new(Delays { random: plan.random.clone(), held: Vec::new() }),
        }
    }

    /// When a call may proceed. `None` if it should overtake another, because two delays would cancel each other.
    fn delay_of(&self, call: &Call) -> Option<Instant> {
        let Delays { random, held } = &mut *self.state.lock().expect("lock is not poisoned");
        let (key, now) = (Key::new(call.keyspace(), call.key()), Instant::now());
        held.retain(|(_, until)| *until > now);
        if call.writes_keys() && held.iter().any(|(other, _)| other.is_prefix_of(&key)) {
            return None;
        }
        let until = now + random.between(DELAY_MIN, DELAY_MAX);
        held.push((key, until));
        Some(until)
    }
}

#[async_trait]
impl Injector for SlowWrites {
    async fn route(&self, call: &Call, aim: &Aim) -> Route {
        if !aim.is_target {
            return Route::to(self.testbed.leader);
        }
        let Some(until) = self.delay_of(call) else {
            return Route::affected(self.testbed.leader, "overtakes a delayed request");
        };
        self.testbed.hold_until(until).await;
        Route::affected(self.testbed.leader, "delayed")
    }
}

/// Discards the responses to writes. The next write of the same key gets its response, so retries make progress.
pub(super) struct LostResponses {
    node: usize,
    /// Whether a write's retries lose their responses too, for the duration of a fault.
    is_lasting: bool,
    /// The latest write of each key, if it has lost its response.
    losses: Mutex<HashMap<u64, Loss>>,
}

struct Loss {
    write_id: Option<WriteId>,
    since: Instant,
}

impl LostResponses {
    pub(super) fn new(plan: &RunPlan, testbed: &Testbed) -> Self {
        Self {
            node: testbed.leader,
            is_lasting: plan.trial == Some(Trial::LastingLoss),
            losses: Mutex::default(),
        }
    }

    fn loses_response(&self, call: &Call, aim: &Aim) -> bool {
        let losses = &mut *self.losses.lock().expect("lock is not poisoned");
        let loss = match losses.remove(&call.key_hash()) {
            Some(loss) => {
                let is_retry = loss.write_id.is_some() && loss.write_id == call.write_id;
                (self.is_lasting && is_retry && loss.since.elapsed() < FAULT_TIME).then_some(loss)
            }
            None => aim.is_target.then(|| Loss { write_id: call.write_id, since: Instant::now() }),
        };
        loss.map(|loss| remember(losses, call.key_hash(), loss)).is_some()
    }
}

#[async_trait]
impl Injector for LostResponses {
    async fn route(&self, call: &Call, aim: &Aim) -> Route {
        if call.writes_keys() && self.loses_response(call, aim) {
            return Route { loses_response: true, ..Route::affected(self.node, "response lost") };
        }
        Route::to(self.node)
    }
}
