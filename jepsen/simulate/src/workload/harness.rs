//! Connects the callers of `quorate-workloads` to the simulated cluster and to their workload's history.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_client::{Client, ClientOptions};
use quorate_workloads::{CallOutcome, Event, Harness, Random};

use crate::client_faults::ClockError;
use crate::history::Recorder;
use crate::load_balancer::LoadBalancer;
use crate::world::SharedWorld;

/// The cluster as one caller sees it.
pub(super) struct SimulatedHarness {
    pub(super) world: SharedWorld,
    pub(super) recorder: Recorder,
    /// The indexes of the caller's nodes.
    pub(super) nodes: Vec<usize>,
    pub(super) retries: bool,
    /// The error of the caller's clock. `None` for a caller that gets no client faults at all.
    pub(super) clock: Option<ClockError>,
    /// The range of the attempts' timeouts. The longest is also the timeout of a call.
    pub(super) timeouts: (Duration, Duration),
    pub(super) random: Arc<Mutex<Random>>,
}

impl Harness for SimulatedHarness {
    fn nodes(&self) -> Vec<usize> {
        self.nodes.iter().map(|at| at + 1).collect()
    }

    fn connect(&self, nodes: &[usize]) -> Client {
        let options = ClientOptions {
            keyspace: self.recorder.workload().keyspace().to_owned(),
            timeout: self.timeouts.1,
            attempt_timeout: self.timeouts.1,
            retries: self.retries,
            ..ClientOptions::default()
        };
        let (settings, clock) = (&self.world.plan.settings, self.clock.filter(|_| self.retries));
        let balancer = LoadBalancer {
            holds_attempts: settings.holds_attempts && clock.is_some(),
            loses_responses: settings.loses_responses && clock.is_some(),
            world: self.world.clone(),
            nodes: nodes.iter().map(|id| id - 1).collect(),
            timeouts: self.timeouts,
            random: self.random.clone(),
        };
        Client::in_process(options, Arc::new(balancer)).expect("the options are valid")
    }

    fn retries(&self) -> bool {
        self.retries
    }

    fn scaled(&self, timeout: Duration) -> Duration {
        self.world.scaled(timeout)
    }

    fn has_faults(&self) -> bool {
        self.world.faults() > 0
    }

    fn begin(&self, event: &Event<'_>) {
        self.recorder.begin(event);
    }

    fn end(&self, event: &Event<'_>, outcome: CallOutcome, _: Option<&str>) {
        self.recorder.end(event, outcome);
    }

    fn report_stall(&self, violation: String) {
        self.world.report_stall(format!("{}: {violation}", self.recorder.workload().name()));
    }

    fn report_violation(&self, violation: String) {
        let name = self.recorder.workload().name();
        self.world.report_violation(format!("{name}: {violation}"));
    }
}
