//! Injects faults around an application's requests. Random faults would rarely hit a short test, so each injector
//! starts its fault just before the requests that `coverage` aims at.
//!
//! An injector may delay a request, choose its node and discard its response. It never changes either.

mod lag;
mod outage;
mod split_brain;
mod stalled_holder;
mod writes;

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;

use super::call::{Call, Reply};
use super::coverage::{Aim, RunPlan};
use super::fault::Trial;
use super::history::Key;
use super::locks::Locks;
use super::permits::Separation;
use super::testbed::Testbed;

/// How long a fault lasts. Clients retry for 5 s by default, which leaves time for an election.
const FAULT_TIME: Duration = Duration::from_secs(2);
/// The time in which a healthy replica receives the latest writes.
const CATCH_UP_TIME: Duration = Duration::from_millis(120);
/// The time in which nodes reconnect and exchange their writes after a partition.
const RECONNECT_TIME: Duration = Duration::from_secs(1);
/// Maximum number of keys or leases that an injector remembers.
const REMEMBERED_MAX: usize = 100_000;

/// Where a request goes, and what happens to it.
#[derive(Debug)]
pub(super) struct Route {
    pub(super) node: usize,
    /// How the fault affects it, if it does.
    pub(super) fault: Option<&'static str>,
    pub(super) loses_response: bool,
    /// The sender's lock, if its next holder has written while the request was delayed.
    pub(super) lost_lock: Option<Key>,
}

impl Route {
    pub(super) const fn to(node: usize) -> Self {
        Self { node, fault: None, loses_response: false, lost_lock: None }
    }

    pub(super) const fn affected(node: usize, fault: &'static str) -> Self {
        Self { node, fault: Some(fault), loses_response: false, lost_lock: None }
    }
}

/// Injects one kind of fault.
#[async_trait]
pub(super) trait Injector: Send + Sync {
    /// Chooses a call's route, and returns when the call may be sent.
    async fn route(&self, call: &Call, aim: &Aim) -> Route;

    /// Learns a call's result, before its client does.
    async fn observe(&self, _call: &Call, _reply: &Reply) {}

    /// The node for other requests, such as watches and health checks. `None`: the first leader.
    async fn other_node(&self) -> Option<usize> {
        None
    }

    /// The nodes that should lead no range, because the fault is not meant to cause an election.
    fn followers_only(&self) -> Vec<usize> {
        Vec::new()
    }
}

struct NoFault(usize);

#[async_trait]
impl Injector for NoFault {
    async fn route(&self, _call: &Call, _aim: &Aim) -> Route {
        Route::to(self.0)
    }
}

/// Creates the injector of a run.
pub(super) fn create(
    plan: &RunPlan,
    testbed: Arc<Testbed>,
    locks: Arc<Mutex<Locks>>,
) -> Box<dyn Injector> {
    let Some(trial) = plan.trial else { return Box::new(NoFault(testbed.leader)) };
    match trial {
        Trial::MissedCreation
        | Trial::MissedUpdate
        | Trial::MinorityRead
        | Trial::MinorityWrite
        | Trial::HintedWrite
        | Trial::UnabsorbedWrite => {
            let separation = Separation::of(trial).expect("the table has these trials");
            Box::new(lag::Lag::new(plan, separation, testbed))
        }
        Trial::SplitBrain => Box::new(split_brain::SplitBrain::new(plan, testbed)),
        Trial::SlowWrites => Box::new(writes::SlowWrites::new(plan, testbed)),
        Trial::StalledHolder => Box::new(stalled_holder::StalledHolder::new(testbed, locks)),
        Trial::SingleLoss | Trial::LastingLoss => {
            Box::new(writes::LostResponses::new(plan, &testbed))
        }
        Trial::Minority | Trial::Partition | Trial::Kill | Trial::Pause => {
            Box::new(outage::Outage::new(trial.fault(), plan, testbed))
        }
    }
}

/// Adds an entry to a map of bounded size, which forgets everything when it is full.
fn remember<K: Eq + Hash, V>(map: &mut HashMap<K, V>, key: K, value: V) {
    if map.len() >= REMEMBERED_MAX {
        map.clear();
    }
    map.insert(key, value);
}
