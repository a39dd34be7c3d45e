//! Cuts off, kills or freezes a node, first the leader, at a random request and again after each rest.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use quorate_workloads::Random;
use tokio::sync::Mutex;

use super::{FAULT_TIME, Injector, Route};
use crate::application::call::Call;
use crate::application::fault::{FaultKind, RunPlan};
use crate::application::testbed::{Disruption, Testbed};

/// The time between outages, in which every request can succeed.
const REST_TIME: Duration = Duration::from_secs(5);
/// The first outage starts within this share of the expected requests, so that some follow it.
const START_MAX_PERCENT: usize = 60;

pub(super) struct Outage {
    testbed: Arc<Testbed>,
    kind: FaultKind,
    state: Mutex<State>,
}

struct State {
    /// Chooses the targets.
    schedule: Random,
    /// Chooses nodes for requests, whose number varies.
    balancer: Random,
    calls_before_start: usize,
    /// The node that the current or the last outage has hit.
    target: Option<usize>,
}

impl Outage {
    pub(super) fn new(kind: FaultKind, plan: &RunPlan, testbed: Arc<Testbed>) -> Self {
        let mut schedule = plan.random.clone();
        let calls_before_start = plan.profile.calls * schedule.below(START_MAX_PERCENT) / 100;
        let balancer = Random::new(schedule.next(), 0);
        Self {
            testbed,
            kind,
            state: Mutex::new(State { schedule, balancer, calls_before_start, target: None }),
        }
    }

    /// The route of any request at this moment.
    async fn current_route(&self, state: &mut State) -> Route {
        let Some(target) = state.target else { return Route::to(self.testbed.leader) };
        let mut nodes = self.testbed.cluster.ids();
        if self.testbed.disruption().await.is_none() {
            // The target may still be starting, or catching up.
            nodes.retain(|node| *node != target);
            return Route::to(nodes[0]);
        }
        let fault = match self.kind {
            FaultKind::Minority => return Route::affected(target, "the node is cut off"),
            FaultKind::Kill => "a node is down",
            FaultKind::Pause => "a node is frozen",
            _ => "a node is cut off",
        };
        nodes.retain(|node| self.kind != FaultKind::Kill || *node != target);
        Route::affected(*state.balancer.pick(&nodes), fault)
    }
}

#[async_trait]
impl Injector for Outage {
    async fn route(&self, _call: &Call) -> Route {
        let (testbed, state) = (&self.testbed, &mut *self.state.lock().await);
        if state.calls_before_start > 0 {
            state.calls_before_start -= 1;
        } else if testbed.healthy_for().await > REST_TIME {
            let target = match state.target {
                None => testbed.leader,
                Some(_) => *state.schedule.pick(&testbed.cluster.ids()),
            };
            let disruption = match self.kind {
                FaultKind::Kill => Disruption::Kill(target),
                FaultKind::Pause => Disruption::Pause(target),
                _ => Disruption::Isolate(vec![target]),
            };
            testbed.disrupt(disruption, FAULT_TIME).await;
            state.target = Some(target);
        }
        self.current_route(state).await
    }

    async fn other_node(&self) -> Option<usize> {
        Some(self.current_route(&mut *self.state.lock().await).await.node)
    }
}
