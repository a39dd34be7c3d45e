//! Cuts off, kills or freezes the leader just before a request.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use quorate_workloads::Random;
use tokio::sync::Mutex;

use super::{FAULT_TIME, Injector, RECONNECT_TIME, Route};
use crate::application::call::Call;
use crate::application::coverage::{Aim, RunPlan};
use crate::application::fault::FaultKind;
use crate::application::testbed::{Disruption, Testbed};

/// How long outages last after the first. It exceeds an election, and the clients' first attempt.
const LATER_FAULT_TIME: Duration = Duration::from_millis(1200);

pub(super) struct Outage {
    testbed: Arc<Testbed>,
    kind: FaultKind,
    state: Mutex<State>,
}

struct State {
    /// Chooses nodes for requests.
    balancer: Random,
    duration: Duration,
    /// The node that the current or the last outage has hit.
    target: Option<usize>,
}

impl Outage {
    pub(super) fn new(kind: FaultKind, plan: &RunPlan, testbed: Arc<Testbed>) -> Self {
        let duration = if plan.repetition == 0 { FAULT_TIME } else { LATER_FAULT_TIME };
        let state = State { balancer: plan.random.clone(), duration, target: None };
        Self { testbed, kind, state: Mutex::new(state) }
    }

    /// Starts an outage of a keyspace's leader, unless the cluster has yet to recover from the last one.
    async fn start(&self, state: &mut State, keyspace: &str) -> Option<usize> {
        let testbed = &self.testbed;
        if testbed.disruption().await.is_some() {
            return None;
        }
        if let Some(last) = state.target {
            testbed.wait_for_catch_up(last, keyspace, RECONNECT_TIME).await.then_some(())?;
        }
        let leaders = testbed.cluster.leaders(keyspace, &testbed.cluster.ids()).await;
        let target = leaders.into_values().next().unwrap_or(testbed.leader);
        let disruption = match self.kind {
            FaultKind::Kill => Disruption::Kill(target),
            FaultKind::Pause => Disruption::Pause(target),
            _ => Disruption::Isolate(vec![target]),
        };
        testbed.disrupt(disruption, std::mem::replace(&mut state.duration, LATER_FAULT_TIME)).await;
        state.target = Some(target);
        state.target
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
    async fn route(&self, call: &Call, aim: &Aim) -> Route {
        let state = &mut *self.state.lock().await;
        let target = if aim.is_target { self.start(state, call.keyspace()).await } else { None };
        let route = self.current_route(state).await;
        // A load balancer would notice at once that a node refuses connections.
        Route {
            node: target.filter(|_| self.kind != FaultKind::Kill).unwrap_or(route.node),
            ..route
        }
    }

    async fn other_node(&self) -> Option<usize> {
        Some(self.current_route(&mut *self.state.lock().await).await.node)
    }
}
