//! Reduces the calls of one cell to a [`Measurement`], and applies the checks of `verdict` to it.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_jepsen::liveness::{Obligation, Service};

use super::cells::{Cell, role_name};
use super::results::{Measurement, Stream};
use super::verdict::{
    check_claims, check_service, check_staleness, explain_obligation, readiness_obligations,
};
use crate::compare::probe::{OperationKind, Probe};
use crate::compare::sample::{Moment, Sample, Span};
use crate::compare::staleness::Ledger;
use crate::compare::target::{READINESS_PATHS, SelfReport};

/// Everything that was observed in one cell.
pub(super) struct Recording<'a> {
    pub(super) cell: &'a Cell,
    pub(super) probes: &'a [Probe],
    /// The liveness rule of each probe, if the store promises one.
    pub(super) services: Vec<Option<Service>>,
    /// The node ID of each role.
    pub(super) nodes: Vec<usize>,
    /// The node IDs of the replicas of each range that readiness depends on.
    pub(super) replica_sets: Vec<Vec<usize>>,
    pub(super) fault: Span,
    pub(super) grace_end: Moment,
    /// All calls, including those of the warm-up.
    pub(super) samples: Vec<Sample>,
    pub(super) ledger: Ledger,
    /// The self-reports after the grace period.
    pub(super) reports: Vec<SelfReport>,
    /// The values of lost writes; `None` if the final reads did not complete.
    pub(super) lost: Option<BTreeSet<i64>>,
}

/// See [`Stream::gap_ms`]. `calls` are ordered by their start.
fn longest_gap(calls: &[&Sample], fault_end: Moment) -> Duration {
    let (mut next_served, mut longest) = (fault_end, Duration::ZERO);
    for call in calls.iter().rev() {
        if call.is_done() {
            next_served = next_served.min(call.end);
        }
        longest = longest.max(next_served.since(call.begin));
    }
    longest
}

impl Recording<'_> {
    pub(super) fn measurement(&self, store: String) -> Measurement {
        let (mut streams, mut violations) = (Vec::new(), Vec::new());
        for role in self.cell.running_roles() {
            for probe in 0..self.probes.len() {
                let mut stream = self.stream(probe, role);
                let problems = self.check_stream(probe, &stream);
                stream.has_violation = !problems.is_empty();
                violations
                    .extend(problems.iter().map(|problem| format!("{}: {problem}", stream.name())));
                streams.push(stream);
            }
            violations.extend(self.check_readiness(role));
        }
        let unwritten = |call: &Sample| self.ledger.count_unwritten(call.key, &call.read);
        if let count @ 1.. = self.samples.iter().map(unwritten).sum::<usize>() {
            violations.push(format!("{count} values were read that were never written"));
        }
        // This includes the writes that a frozen node acknowledged earlier, which belong to no stream.
        let durable = self.samples.iter().filter(|call| !self.probes[call.probe].may_lose_writes);
        let is_lost = |value: &i64| self.lost.as_ref().is_some_and(|lost| lost.contains(value));
        if let count @ 1.. = durable.filter_map(|call| call.written).filter(is_lost).count() {
            violations.push(format!("{count} acknowledged writes were lost"));
        }
        Measurement {
            store,
            cell: self.cell.name.clone(),
            has_obligations: self.services.iter().any(Option::is_some),
            nodes: self.nodes.clone(),
            grace_ms: self.grace_end.since(self.fault.begin).as_millis() as u64,
            streams,
            violations,
            inconclusive: Vec::new(),
        }
    }

    fn stream(&self, probe: usize, role: usize) -> Stream {
        let operation = self.probes[probe].act;
        let all =
            self.samples.iter().filter(|call| call.probe == probe && call.node == self.nodes[role]);
        let mut calls: Vec<&Sample> =
            all.clone().filter(|call| call.begin >= self.fault.begin).collect();
        calls.sort_by_key(|call| call.begin);
        let checked = calls.iter().filter(|call| call.begin >= self.grace_end);
        let reads = calls.iter().filter(|call| operation == OperationKind::Read && call.is_done());
        let ages = reads.map(|call| self.ledger.staleness(call.key, &call.read, call.begin).age);
        let written = all.filter_map(|call| call.written);
        let lost = self.lost.as_ref().filter(|_| operation == OperationKind::Write);
        Stream {
            operation,
            level: self.probes[probe].level.clone(),
            is_linearizable: self.probes[probe].is_linearizable,
            may_lose_writes: self.probes[probe].may_lose_writes,
            role,
            during_fault: calls.iter().map(|call| call.is_done()).collect(),
            after_grace: checked.clone().map(|call| call.is_done()).collect(),
            gap_ms: longest_gap(&calls, self.fault.end).as_millis() as u64,
            staleness_ms: ages.max().map(|age| age.as_micros().div_ceil(1000) as u64),
            lost: lost.map(|lost| written.filter(|value| lost.contains(value)).count()),
            errors: checked.filter_map(|call| call.problem.clone()).collect(),
            has_violation: false,
        }
    }

    fn reports_of(&self, role: usize) -> impl Iterator<Item = &SelfReport> {
        self.reports.iter().filter(move |report| report.node == self.nodes[role])
    }

    fn check_stream(&self, probe: usize, stream: &Stream) -> Vec<String> {
        let mut problems = Vec::from_iter(check_staleness(self.probes[probe].guarantee, stream));
        let replicas: Vec<usize> = (0..self.nodes.len()).collect();
        if let Some(service) = self.services[probe] {
            let obligation = self.cell.state.obligation(stream.role, &replicas, service);
            problems.extend(check_service(obligation, stream));
            let claims =
                self.reports_of(stream.role).filter_map(|report| report.levels.get(&probe));
            let problem = check_claims(explain_obligation(obligation, stream.after_grace), claims);
            problems
                .extend(problem.map(|problem| {
                    format!("served {}, but explain {problem}", stream.after_grace)
                }));
        } else if stream.is_linearizable && stream.operation == OperationKind::Write {
            // Another store's client may call any node, so it must fail only if no node can reach a majority.
            let must_refuse = |role: &usize| {
                self.cell.state.obligation(*role, &replicas, Service::LinearizableWrite)
                    == Obligation::Refuse
            };
            if replicas.iter().all(must_refuse) {
                problems.extend(check_service(Obligation::Refuse, stream));
            }
        }
        problems
    }

    fn check_readiness(&self, role: usize) -> Vec<String> {
        let state = &self.cell.state;
        let writes = self.replica_sets.iter().map(|ids| {
            let replicas: Vec<usize> =
                (0..state.nodes).filter(|role| ids.contains(&self.nodes[*role])).collect();
            state.obligation(role, &replicas, Service::LinearizableWrite)
        });
        let writes: Vec<Obligation> = writes.collect();
        let obligations = readiness_obligations(&writes, state.stalled.contains(&role));
        let problems = READINESS_PATHS.iter().enumerate().filter_map(|(index, path)| {
            let claims = self.reports_of(role).map(|report| &report.readiness[index]);
            let problem = check_claims(obligations[index], claims)?;
            Some(format!("{path} at {}: {problem}", role_name(role)))
        });
        problems.collect()
    }
}
