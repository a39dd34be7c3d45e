//! Delays the first write under a lock, and the lock's renewals, until another client has taken the lock and written.
//!
//! A lock is a key that was created with a condition, and that has a lease or a TTL. The next write of another key is
//! taken to be its holder's: that may be another process, as under `quorate lock`.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use quorate_proto::v1::pipeline_request::Request;
use quorate_proto::v1::pipeline_response::Response;
use tokio::sync::watch;
use tokio::time::Instant;

use super::{Injector, Route, remember};
use crate::application::call::{Call, Reply, WriteId};
use crate::application::fault::RunPlan;
use crate::application::testbed::Testbed;

/// A lock with a longer TTL is left alone.
const TTL_MAX: Duration = Duration::from_secs(30);
/// The time after the TTL in which another client can take the lock and write.
const TAKEOVER_TIME: Duration = Duration::from_secs(3);

pub(super) struct StalledHolder {
    testbed: Arc<Testbed>,
    state: Mutex<State>,
    /// Set once the delayed requests may proceed.
    is_released: watch::Sender<bool>,
}

#[derive(Default)]
struct State {
    lease_ttls: HashMap<u64, Duration>,
    /// The number of holders that still go undisturbed.
    spared_holders: u32,
    lock: Option<Lock>,
    stall: Option<Stall>,
}

/// The lock whose holder is to be stalled.
struct Lock {
    key: Vec<u8>,
    lease: u64,
    ttl: Duration,
    /// The write that acquired it, whose retries succeed too.
    write_id: Option<WriteId>,
}

/// The write that is delayed. There is one in a run.
struct Stall {
    key_hash: u64,
    write_id: Option<WriteId>,
    until: Instant,
    has_successor: bool,
}

impl Lock {
    fn is_renewed_by(&self, call: &Call) -> bool {
        match &call.request {
            Request::LeaseKeepAlive(renewal) => renewal.ids.contains(&self.lease),
            Request::Touch(touch) => touch.key == self.key,
            _ => false,
        }
    }

    fn is_released_by(&self, call: &Call) -> bool {
        match &call.request {
            Request::LeaseRevoke(revoke) => revoke.id == self.lease,
            Request::Delete(delete) => delete.key == self.key,
            _ => false,
        }
    }
}

impl StalledHolder {
    pub(super) fn new(plan: &RunPlan, testbed: Arc<Testbed>) -> Self {
        let state = Mutex::new(State { spared_holders: plan.repetition % 3, ..State::default() });
        Self { testbed, state, is_released: watch::Sender::new(false) }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("lock is not poisoned")
    }

    /// Until when a call is delayed at most, if it is.
    fn delay_of(&self, call: &Call) -> Option<Instant> {
        let State { lock, stall, .. } = &mut *self.state();
        let held = lock.as_ref().filter(|_| !*self.is_released.borrow())?;
        if let Some(stall) = stall {
            let is_retry = call.write_id.is_some() && call.write_id == stall.write_id;
            return (is_retry || !stall.has_successor && held.is_renewed_by(call))
                .then_some(stall.until);
        }
        if held.is_released_by(call) {
            *lock = None;
        } else if call.writes_keys() && call.key() != held.key && call.lock_attempt().is_none() {
            let until = Instant::now() + held.ttl + TAKEOVER_TIME;
            *stall = Some(Stall {
                key_hash: call.key_hash(),
                write_id: call.write_id,
                until,
                has_successor: false,
            });
        }
        stall.as_ref().map(|stall| stall.until)
    }
}

#[async_trait]
impl Injector for StalledHolder {
    async fn route(&self, call: &Call) -> Route {
        let Some(until) = self.delay_of(call) else { return Route::to(self.testbed.leader) };
        let mut is_released = self.is_released.subscribe();
        tokio::select! {
            () = self.testbed.hold_until(until) => {}
            _ = is_released.wait_for(|is_released| *is_released) => {}
        }
        self.is_released.send_replace(true);
        let outlived_lock =
            call.writes_keys() && self.state().stall.as_ref().is_some_and(|it| it.has_successor);
        Route {
            outlived_lock,
            ..Route::affected(self.testbed.leader, "delayed beyond the lock's TTL")
        }
    }

    async fn observe(&self, call: &Call, reply: &Reply) {
        let state = &mut *self.state();
        if let Reply::Served(response, _) = reply
            && let Response::LeaseGrant(lease) = &**response
        {
            remember(&mut state.lease_ttls, lease.id, Duration::from_millis(lease.ttl_ms));
        }
        if !reply.has_succeeded() {
            return;
        }
        match (&mut state.stall, &state.lock, call.lock_attempt()) {
            (Some(stall), Some(lock), Some(attempt)) => {
                let is_retry = call.write_id.is_some() && call.write_id == lock.write_id;
                stall.has_successor |= attempt.key == lock.key && !is_retry;
            }
            (Some(stall), _, None) => {
                if stall.has_successor && call.writes_keys() && call.key_hash() == stall.key_hash {
                    self.is_released.send_replace(true);
                }
            }
            (None, _, Some(_)) if state.spared_holders > 0 => state.spared_holders -= 1,
            (None, _, Some(attempt)) => {
                let ttl = state.lease_ttls.get(&attempt.lease).copied().unwrap_or(attempt.ttl);
                let lock = Lock {
                    key: attempt.key.to_vec(),
                    lease: attempt.lease,
                    ttl,
                    write_id: call.write_id,
                };
                state.lock = (!ttl.is_zero() && ttl <= TTL_MAX).then_some(lock);
            }
            (Some(_), None, Some(_)) | (None, _, None) => {}
        }
    }
}
