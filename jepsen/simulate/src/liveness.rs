//! Checks liveness while faults last. The faults that are in effect when the workload ends stay in effect.
//! After a grace period, every node is asked for every level, and its responses, `explain` and readiness are
//! compared with what it must do (`quorate_jepsen::liveness`).

use std::time::Duration;

use futures::future::join_all;
use quorate_cluster::catalog::RangeView;
use quorate_cluster::transport::FaultRates;
use quorate_jepsen::liveness::{ClusterState, Obligation, Service};
use quorate_proto::v1::{self, Copies, pipeline_request::Request};
use quorate_server::admin::Administer;
use quorate_types::batches::Batch;
use quorate_types::{Mode, Reason};
use tokio::time::{Instant, sleep};

use crate::exemptions::Exemption;
use crate::node::Process;
use crate::obligations::{is_changing, placements};
use crate::request::{Failure, Level, PROBE_KEY, encode_key, get_request, put_request};
use crate::situations::Situation;
use crate::violation::Violation;
use crate::violation::ViolationKind::{self, Diagnosis, Progress, Safety};
use crate::workload::Workload;
use crate::world::{DEFAULT_KEYSPACE, World};

/// Time without changes that the cluster gets for failure detection and elections.
const GRACE_PERIOD: Duration = Duration::from_secs(4);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Attempts that a required request gets while messages are lost or delayed, or under backpressure. At 5 %
/// loss, about half of the requests that cross four relays fail.
const DEGRADED_ATTEMPTS: usize = 20;
/// Ranges that keep changing for this many grace periods are probed anyway.
const CHANGE_ROUNDS_MAX: usize = 4;
/// A longer delay exceeds the election timeout, so it is removed before the check.
const DELAY_MAX: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Get,
    Put,
    Scan,
}

impl Operation {
    /// The operations that have the requirements of `service`.
    fn all_for(service: Service) -> &'static [Operation] {
        match service {
            Service::LinearizableWrite | Service::EventualWrite { .. } => &[Operation::Put],
            Service::EventualRead { .. } => &[Operation::Get, Operation::Scan],
            Service::LinearizableRead | Service::BoundedRead | Service::StaleRead => {
                &[Operation::Get]
            }
        }
    }
}

/// One request of the check.
#[derive(Clone, Copy)]
struct Probe {
    node: usize,
    keyspace: &'static str,
    operation: Operation,
    level: Level,
    obligation: Obligation,
    is_changing: bool,
}

/// The levels to probe in a keyspace, with their requirements.
fn levels(mode: Mode, replicas: usize) -> Vec<(Level, Service)> {
    let mut levels = Vec::new();
    if mode != Mode::Eventual {
        levels.extend([
            (Level::Linearizable, Service::LinearizableRead),
            (Level::Linearizable, Service::LinearizableWrite),
            (Level::Bounded { staleness_ms: 1_000 }, Service::BoundedRead),
            (Level::Stale, Service::StaleRead),
        ]);
    }
    if mode == Mode::Mixed {
        levels.push((Level::Ladder, Service::EventualWrite { copies: 1, strict: false }));
    }
    if mode != Mode::Strong {
        let majority = replicas / 2 + 1;
        for (name, copies, strict) in [
            (Copies::One, 1, false),
            (Copies::Quorum, majority, false),
            (Copies::Quorum, majority, true),
            (Copies::All, replicas, true),
        ] {
            let level = Level::Eventual { copies: name, strict };
            levels.push((level, Service::EventualWrite { copies, strict }));
            if !strict {
                levels.push((level, Service::EventualRead { copies }));
            }
        }
    }
    levels
}

impl World {
    /// Runs the check and reports violations. No fault may begin or end on its own any more.
    pub(crate) async fn check_liveness(&self) {
        if self.exempt_corrupt_node() {
            return;
        }
        self.end_unmodelled_faults();
        // After a conflict, a new leader needs a round trip per message to repair its follower's log.
        let grace_period = self.scaled(GRACE_PERIOD) * if self.has_tiny_appends() { 2 } else { 1 };
        self.await_changes(grace_period).await;
        loop {
            let stable_for = self.truth.lock().stable_for();
            if stable_for >= grace_period {
                break;
            }
            sleep(grace_period - stable_for).await;
        }
        let (started, mut state, epochs) =
            (Instant::now(), self.cluster_state(), self.catalog_epochs());
        // A node that is still joining neither serves nor relays requests.
        let joining = self
            .running(&state)
            .into_iter()
            .filter(|(_, process)| process.raft.catalog().node(process.raft.node_id()).is_none());
        state.down.extend(joining.map(|(at, _)| at));
        self.trace.line(|| format!("liveness check: {}", describe(&state)));
        // A put under a unique index depends on all ranges of its keyspace.
        let workloads =
            self.plan.workloads.iter().filter(|it| it.keeps_values() && **it != Workload::Unique);
        let chosen = workloads
            .cycle()
            .nth(self.plan.execution_seed as usize % self.plan.workloads.len().max(1));
        let keyspaces = chosen.map(|it| it.keyspace()).into_iter().chain([DEFAULT_KEYSPACE]);
        let probes: Vec<Probe> = keyspaces.flat_map(|it| self.probes(&state, it)).collect();
        let readiness = self.readiness_problems(&state).into_iter();
        let mut problems = Vec::from_iter(readiness.map(|it| (Diagnosis, it)));

        let results = join_all(probes.iter().map(|probe| self.run_probe(*probe))).await;
        problems.extend(results.into_iter().filter_map(Result::err));
        let has_changed = self.truth.lock().stable_for() <= started.elapsed();
        if has_changed || self.exempt(Exemption::ChangingRange, self.catalog_epochs() != epochs) {
            return self.trace.line(|| "liveness check discarded: the cluster changed".to_owned());
        }
        self.record_probed(&state, &probes);
        problems.iter().for_each(|(_, problem)| self.trace.line(|| problem.clone()));
        for kind in ViolationKind::ALL {
            let Some((_, first)) = problems.iter().find(|it| it.0 == kind) else { continue };
            let text = format!("liveness: {first}; {}", describe(&state));
            match kind {
                Progress => self.report_delay(text),
                Safety | Diagnosis => self.report(Violation::new(kind, text)),
            }
        }
    }

    /// Waits until all moves, splits and merges have finished, or have changed no catalog for `grace_period`.
    async fn await_changes(&self, grace_period: Duration) {
        let has_change = |process: Process| {
            let catalog = process.raft.catalog();
            catalog.keyspaces().iter().flat_map(|it| it.all_ranges()).any(is_changing)
        };
        for _ in 0..CHANGE_ROUNDS_MAX {
            let epochs = self.catalog_epochs();
            if self.processes().any(has_change) {
                sleep(grace_period).await;
            }
            if self.catalog_epochs() == epochs {
                break;
            }
        }
    }

    /// Whether a message has at most two log entries.
    fn has_tiny_appends(&self) -> bool {
        (1..=2).contains(&self.plan.settings.batches[Batch::Append as usize])
    }

    /// Ends the faults for which the rules state no obligations.
    fn end_unmodelled_faults(&self) {
        // Each lost append costs a timeout, so a follower that gets one entry per message may never catch up.
        let has_bad_links = self.truth.lock().has_bad_links;
        if self.exempt(Exemption::FaultEndedEarly, self.has_tiny_appends() && has_bad_links) {
            self.set_fault_rates(FaultRates::default());
        }
        for at in self.all() {
            let node = self.truth.lock().nodes[at].clone();
            let has_fault = node.clock_offset_ms != 0
                || node.inbound_delay > DELAY_MAX
                || self.has_faulty_disk(at)
                || self.is_disk_full(at);
            self.exempt(Exemption::FaultEndedEarly, has_fault);
            // A node refuses clients while its clock is wrong.
            self.set_clock_offset(at, 0);
            self.disk(at).clear_faults();
            self.free_disk(at);
            if self.disk(at).is_powered_off() {
                self.cut_power(at);
            }
            if node.inbound_delay > DELAY_MAX {
                self.delay_inbound(at, Duration::ZERO);
            }
        }
    }

    /// The true state of links, disks and processes.
    pub(crate) fn cluster_state(&self) -> ClusterState {
        let is_frozen = |at: usize| self.truth.lock().nodes[at].frozen_until > Instant::now();
        let is_down = |at: &usize| self.process(*at).is_none() || is_frozen(*at);
        ClusterState {
            nodes: self.len(),
            down: self.all().filter(is_down).collect(),
            stalled: self.all().filter(|at| self.disk(*at).is_stalled()).collect(),
            blocked: self.blocked_links(),
        }
    }

    /// Whether another running node has a newer catalog than this one.
    pub(crate) fn has_old_catalog(&self, at: usize) -> bool {
        self.process(at).map(|it| it.raft.catalog().epoch())
            < self.catalog_epochs().into_iter().max()
    }

    fn catalog_epochs(&self) -> Vec<u64> {
        let processes = self.all().filter_map(|at| self.process(at));
        processes.map(|it| it.raft.catalog().epoch()).collect()
    }

    fn running(&self, state: &ClusterState) -> Vec<(usize, Process)> {
        let nodes = self.all().filter(|at| !state.down.contains(at));
        nodes.filter_map(|at| Some((at, self.process(at)?))).collect()
    }

    /// The probes of a keyspace. While its range is moving, splitting or merging, or nodes disagree about it, a node must
    /// serve what it must serve in each of the possible placements.
    fn probes(&self, state: &ClusterState, keyspace: &'static str) -> Vec<Probe> {
        let (running, key, mut probes) = (self.running(state), encode_key(PROBE_KEY), Vec::new());
        let catalogs = Vec::from_iter(running.iter().map(|(_, process)| process.raft.catalog()));
        let views = catalogs.iter().map(|catalog| catalog.keyspace(keyspace));
        let Some(views) = views.collect::<Option<Vec<_>>>() else { return probes };
        let ranges = Vec::from_iter(views.iter().map(|view| view.route(&key).0));
        let placements = Vec::from_iter(ranges.iter().copied().flat_map(placements));
        let is_changing = ranges.iter().any(|it| {
            is_changing(it) || (it.id, &it.replicas) != (ranges[0].id, &ranges[0].replicas)
        });
        for ((node, process), view) in running.into_iter().zip(views) {
            let (range, _) = view.route(&key);
            let is_idle = process.raft.group(range.id).is_some_and(|it| it.is_quiesced());
            self.reach_if(is_idle, Situation::IdleRangeProbed);
            let has_others = self.exempt(Exemption::SeveralRanges, view.ranges.len() > 1);
            let levels_of = |range: &RangeView| levels(view.options.mode, range.replicas.len());
            for (at, (level, service)) in levels_of(range).into_iter().enumerate() {
                let must_serve = |it: &RangeView| {
                    self.obligation(state, node, it, levels_of(it)[at].1) == Obligation::Serve
                };
                let obligation = match is_changing {
                    false => self.obligation(state, node, range, service),
                    true if placements.iter().all(must_serve) => Obligation::Serve,
                    true => Obligation::Optional,
                };
                // A transaction that waits for another range holds back the closed timestamp.
                let may_wait = service == Service::BoundedRead && has_others;
                if obligation != Obligation::Optional && !may_wait {
                    // A scan of several ranges depends on other replicas.
                    let operations = Operation::all_for(service)
                        .iter()
                        .filter(|it| **it != Operation::Scan || !has_others);
                    probes.extend(operations.map(|&operation| Probe {
                        node,
                        keyspace,
                        operation,
                        level,
                        obligation,
                        is_changing,
                    }));
                }
            }
        }
        probes
    }

    async fn run_probe(&self, probe: Probe) -> Result<(), (ViolationKind, String)> {
        let Probe { node, keyspace, level, .. } = probe;
        let must_serve = probe.obligation == Obligation::Serve;
        let is_degraded = self.truth.lock().is_degraded();
        let (operation, request) = match probe.operation {
            Operation::Put => ("put", Request::Put(put_request(keyspace, PROBE_KEY, 0, level))),
            Operation::Get => ("get", Request::Get(get_request(keyspace, PROBE_KEY, level))),
            Operation::Scan => (
                "scan",
                Request::Scan(v1::ScanRequest {
                    keyspace: keyspace.to_owned(),
                    prefix: encode_key(PROBE_KEY),
                    consistency: level.to_proto(),
                    ..v1::ScanRequest::default()
                }),
            ),
        };
        let subject = format!("node {}, {operation} in {keyspace} at {level}", node + 1);
        let predicted = self.predict(probe, operation);
        let has_hidden_stall = self.has_hidden_stall();
        let mut result = self.serve(node, self.scaled(PROBE_TIMEOUT), request.clone()).await;
        for attempts in 1..DEGRADED_ATTEMPTS {
            let may_retry = |failure: &Failure| {
                is_degraded
                    || failure.reason == Some(Reason::Overloaded)
                    || has_hidden_stall && attempts == 1
            };
            if must_serve && result.as_ref().is_err_and(may_retry) {
                sleep(PROBE_TIMEOUT / 4).await;
                result = self.serve(node, self.scaled(PROBE_TIMEOUT), request.clone()).await;
            }
        }
        match (result, must_serve) {
            (Err(error), true) => {
                return Err((Progress, format!("refused {subject}: {}", error.message)));
            }
            (Ok(_), false) => {
                return Err((Safety, format!("served {subject}, which is impossible")));
            }
            (Ok(_), true) | (Err(_), false) => {}
        }
        if self
            .exempt(Exemption::UncertainPrediction, is_degraded || self.has_unreported_stall(node))
            || self.exempt(Exemption::ChangingRange, probe.is_changing)
        {
            return Ok(());
        }
        // A stalled disk shows only once it is written to, so the later prediction may be the right one.
        let is_wrong = |it: &v1::LevelOutlook| it.servable != must_serve;
        match predicted.filter(is_wrong).and(self.predict(probe, operation)).filter(is_wrong) {
            Some(wrong) if must_serve => {
                Err((Diagnosis, format!("explain rules out {subject}: {}", wrong.problem)))
            }
            Some(_) => Err((Diagnosis, format!("explain promises {subject}"))),
            None => Ok(()),
        }
    }

    /// Whether a node has not noticed that its disk is stalled. An idle node notices it only at the first probe.
    fn has_hidden_stall(&self) -> bool {
        let stalled = self.all().filter(|at| self.disk(*at).is_stalled());
        stalled.filter_map(|at| self.process(at)).any(|it| !it.raft.is_disk_slow(it.raft.node_id()))
    }

    /// Whether a stalled disk is one link beyond the longest route from `node`, whose `explain` then counts it.
    fn has_unreported_stall(&self, node: usize) -> bool {
        let state = self.cluster_state();
        let routable = state.routable(node);
        let is_adjacent = |at: usize| routable.iter().any(|it| state.is_connected(*it, at));
        let mut stalled = state.stalled.iter();
        stalled.any(|at| !routable.contains(at) && is_adjacent(*at))
    }

    /// What `explain` reports for a probe, if it has a row for that level.
    fn predict(&self, probe: Probe, operation: &str) -> Option<v1::LevelOutlook> {
        let request = v1::ExplainRequest {
            keyspace: probe.keyspace.to_owned(),
            key: Some(encode_key(PROBE_KEY)),
        };
        let explained = self.process(probe.node)?.gateway.admin().explain(&request).ok()?;
        let rungs = probe.level.to_proto()?.rungs;
        let mut rows = explained.levels.into_iter();
        rows.find(|row| row.operation == operation && row.level.as_slice() == rungs)
    }

    /// A node that must serve every range must be ready. It must not report that linearizable requests are
    /// available if some range has no majority.
    fn readiness_problems(&self, state: &ClusterState) -> Vec<String> {
        let mut problems = Vec::new();
        if self.exempt(Exemption::UncertainPrediction, self.truth.lock().is_degraded()) {
            return problems;
        }
        for (node, process) in self.running(state) {
            let catalog = process.raft.catalog();
            let with_log =
                catalog.keyspaces().iter().filter(|it| it.options.mode != Mode::Eventual);
            let ranges: Vec<_> = with_log.flat_map(|it| &it.ranges).collect();
            let is_current = self.catalog_epochs().iter().all(|it| *it == catalog.epoch());
            let is_settled = !ranges.iter().copied().any(is_changing);
            if ranges.is_empty()
                || state.stalled.contains(&node)
                || self.exempt(Exemption::ChangingRange, !is_current || !is_settled)
            {
                continue;
            }
            let obligations = ranges
                .iter()
                .map(|range| self.obligation(state, node, range, Service::LinearizableRead));
            let obligations: Vec<Obligation> = obligations.collect();
            let (gateway, name) = (&process.gateway, node + 1);
            match gateway.health().ready().and_then(|()| gateway.health().check_linearizable()) {
                Err(reason) if obligations.iter().all(|it| *it == Obligation::Serve) => {
                    problems.push(format!("unready node {name}: {reason}"));
                }
                Ok(()) if obligations.contains(&Obligation::Refuse) => {
                    problems.push(format!("ready node {name} cannot serve linearizable requests"));
                }
                Ok(()) | Err(_) => {}
            }
        }
        problems
    }

    fn is_fault_free(&self, state: &ClusterState) -> bool {
        *state == ClusterState::healthy(self.len()) && !self.truth.lock().is_degraded()
    }

    fn record_probed(&self, state: &ClusterState, probes: &[Probe]) {
        let is_degraded = self.truth.lock().is_degraded();
        if probes.is_empty() || self.is_fault_free(state) {
            return;
        }
        for probe in probes {
            self.reach_if(probe.is_changing, Situation::ChangingRangeProbed);
            self.reach_if(probe.obligation == Obligation::Serve, Situation::ServedDuringFault);
            self.reach_if(probe.obligation == Obligation::Refuse, Situation::RefusedDuringFault);
        }
        let is_one_way = |(from, to): &(usize, usize)| !state.blocked.contains(&(*to, *from));
        let has_bridge = |(from, to): &(usize, usize)| {
            self.all().any(|it| state.is_connected(*from, it) && state.is_connected(it, *to))
        };
        self.reach_if(state.blocked.iter().any(is_one_way), Situation::OneWayPartitionProbed);
        self.reach_if(state.blocked.iter().any(has_bridge), Situation::PartialPartitionProbed);
        self.reach_if(!state.stalled.is_empty(), Situation::StalledDiskProbed);
        self.reach_if(!state.down.is_empty(), Situation::StoppedNodeProbed);
        self.reach_if(is_degraded, Situation::BadLinksProbed);
    }
}

/// Describes a state with node IDs, which start at 1.
fn describe(state: &ClusterState) -> String {
    let [down, stalled] = [&state.down, &state.stalled]
        .map(|nodes| nodes.iter().map(|at| at + 1).collect::<Vec<_>>());
    let links = state.blocked.iter().filter_map(|&(from, to)| {
        let is_mutual = state.blocked.contains(&(to, from));
        let arrow = if is_mutual { "-" } else { ">" };
        (!is_mutual || from < to).then(|| format!("{}{arrow}{}", from + 1, to + 1))
    });
    let links = links.collect::<Vec<_>>().join(" ");
    format!("{} nodes, down {down:?}, stalled {stalled:?}, blocked [{links}]", state.nodes)
}
