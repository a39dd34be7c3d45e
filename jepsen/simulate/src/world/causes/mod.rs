//! Checks that every error has a cause. `conditions` records the true state. `reasons` names the state that justifies
//! each error of a request, and `logs` does so for alarms and error logs. `resends` compares the attempts of a write.
//!
//! Add no rule about the product's timers here. A wrong diagnosis while faults begin or end fails no run.

mod conditions;
mod grpc;
mod logs;
mod reasons;
mod resends;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_cluster::catalog::CatalogView;
use quorate_cluster::environment::Clock;
use quorate_gateway::GatewayError;
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_types::{Mode, RangeId, Reason, Timestamp};
use tokio::time::Instant;

use self::conditions::{Condition, Conditions, Retained};
pub(crate) use self::logs::ErrorLog;
use self::reasons::Evidence;
use crate::exemptions::Exemption;
use crate::node::{Process, node_index};
use crate::topology::REQUEST_TIMEOUT;
use crate::violation::{Violation, ViolationKind};
use crate::world::World;

/// A condition justifies errors for this long after it has ended: the time for failure detection and elections.
const RECOVERY_TIME: Duration = Duration::from_secs(4);

/// Fewer refusals for overload are no violation, whatever their share.
const CALM_REFUSALS_MIN: u64 = 100;

/// The state of these checks.
#[derive(Default)]
pub(crate) struct Causes {
    pub(crate) log: ErrorLog,
    /// Whether a copy of a node, a removed node or another cluster may be running.
    pub(crate) has_impostor: AtomicBool,
    /// The number of requests so far, and of those that a cluster without faults has refused for overload.
    pub(crate) attempts: AtomicU64,
    calm_refusals: AtomicU64,
    conditions: Mutex<Conditions>,
    retained: Mutex<Retained>,
    /// By node, at the last sample.
    flushed_bytes: Mutex<BTreeMap<usize, u64>>,
    /// The newest catalog so far.
    catalog: Mutex<Arc<CatalogView>>,
    results: Mutex<resends::FirstResults>,
    /// The client IDs and sequence numbers of the writes that clients have retried.
    retried: Mutex<BTreeSet<(u64, u64)>>,
    /// The kinds and classes of the violations so far, and whether they were tolerated. Each is reported once.
    reported: Mutex<BTreeSet<(ViolationKind, String, bool)>>,
}

impl World {
    pub(crate) fn newest_catalog(&self) -> Arc<CatalogView> {
        let catalogs = self.processes().map(|it| it.raft.catalog());
        catalogs
            .chain([self.causes.catalog.lock().clone()])
            .max_by_key(|it| it.epoch())
            .unwrap_or_default()
    }

    /// Reports the first violation of a class. A wrong diagnosis is tolerated if a fault began or ended in the last
    /// `elapsed`, or in the recovery time before it.
    fn report_once(
        &self,
        kind: ViolationKind,
        class: &str,
        elapsed: Duration,
        details: std::fmt::Arguments<'_>,
    ) {
        let is_steady =
            self.faults() == 0 || self.truth.lock().stable_for() > elapsed + RECOVERY_TIME;
        let is_tolerated = kind == ViolationKind::Diagnosis && !is_steady;
        if self.causes.reported.lock().insert((kind, class.to_owned(), is_tolerated)) {
            self.report(
                Violation::new(kind, format!("{class}: {details}")).tolerated_if(is_tolerated),
            );
        }
    }

    /// The conditions that held during the last `elapsed` or the recovery time before it, and that concern `ranges`, their
    /// replicas or `node`.
    fn evidence(&self, node: Option<usize>, ranges: &[RangeId], elapsed: Duration) -> Evidence {
        self.sample_conditions();
        let (catalog, conditions) = (self.newest_catalog(), self.causes.conditions.lock());
        let held_within = |time| conditions.iter().filter(move |(_, at)| at.elapsed() <= time);
        let mut recent = Vec::from_iter(held_within(elapsed + RECOVERY_TIME).map(|(it, _)| *it));
        let is_changing = ranges.iter().any(|it| recent.contains(&Condition::Changing(*it)));
        let replicas = Vec::from_iter(
            ranges
                .iter()
                .map(|it| Vec::from_iter(catalog.replicas(*it).iter().copied().map(node_index))),
        );
        // Any node may have been a replica of a range that has changed.
        let concerns = |at| {
            is_changing
                || node.is_none_or(|it| it == at)
                || replicas.iter().any(|it| it.contains(&at))
        };
        let unfiltered = Evidence { conditions: recent.clone(), ..Evidence::default() };
        let is_cut_off =
            |at| replicas.iter().flatten().any(|it| !unfiltered.are_connected([at, *it]));
        recent.retain(|condition| match *condition {
            Condition::Down(at)
            | Condition::Running(at)
            | Condition::DiskFailed(at)
            | Condition::DiskCorrupt(at)
            | Condition::DiskFull(at)
            | Condition::Backlog(at)
            | Condition::SlowFlush(at)
            | Condition::OldClockReading(at) => concerns(at),
            // Hints matter only while they cannot be delivered.
            Condition::Hints(at, range) => ranges.contains(&range) && is_cut_off(at),
            Condition::Filling(at, range) => ranges.contains(&range) && node == Some(at),
            Condition::Delay(from, to, _) => concerns(from) && concerns(to),
            // Every clock moves the cluster's time.
            Condition::WrongClock(_) | Condition::Impostor | Condition::IndexChanged => true,
            Condition::Changing(range) | Condition::Reserved(range) => ranges.contains(&range),
        });
        let truth = self.truth.lock();
        let now = Timestamp(
            self.clock(0).now().0.saturating_add_signed(-truth.nodes[0].clock_offset_ms * 1_000),
        );
        Evidence {
            conditions: recent,
            node,
            replicas,
            elapsed,
            clock_spread: truth.clock_spread(),
            now,
        }
    }

    /// Records that a request has arrived, if it is a retry.
    pub(crate) fn record_arrival(&self, request: &Request) {
        let id = request.clone().request_id_mut().and_then(|it| *it);
        let id = id.filter(|it| it.retry_age_us.unwrap_or(0) > 0);
        self.causes.retried.lock().extend(id.map(|it| (it.client, it.sequence)));
    }

    /// Reports a violation unless the true state justifies an error that `node` has just returned. `request` is `None`
    /// for an operator's request, and for one of etcd's API.
    pub(crate) fn check_error(
        &self,
        node: usize,
        started: Instant,
        request: Option<&Request>,
        error: &v1::Error,
    ) {
        // A first attempt that its retry has overtaken can fail like a retry.
        let mut request = request.cloned();
        if let Some(Some(id)) = request.as_mut().and_then(Request::request_id_mut)
            && self.causes.retried.lock().contains(&(id.client, id.sequence))
        {
            id.retry_age_us = id.retry_age_us.max(Some(1));
        }
        let (request, catalog) = (request.as_ref(), self.newest_catalog());
        let keyspace = request.and_then(|it| catalog.keyspace(it.keyspace()?));
        let mut ranges = match keyspace {
            Some(keyspace) => keyspace.all_ranges().map(|it| it.id).collect(),
            // An operator may name a range that has ended, but whose split is not complete.
            None => {
                let ranges = catalog.keyspaces().iter().flat_map(|it| it.all_ranges());
                ranges.map(|it| it.id).chain([RangeId::META]).collect::<Vec<_>>()
            }
        };
        if let Some(named) = error.metadata.get("range").and_then(|it| it.parse().ok())
            && request.is_some_and(|it| it.single_key().is_some())
            && ranges.contains(&RangeId(named))
        {
            ranges = vec![RangeId(named)];
        }
        // An operator's request can also depend on nodes without a replica, and so can the search for an earlier attempt.
        let id = request.cloned().and_then(|mut it| *it.request_id_mut()?);
        let has_searched = error.reason == Reason::TimedOut.as_str()
            && id.is_some_and(|it| it.retry_age_us.unwrap_or(0) > 0)
            && keyspace.is_some_and(|it| it.options.mode != Mode::Strong);
        let only_node = request.and(Some(node)).filter(|_| !has_searched);
        let evidence = self.evidence(only_node, &ranges, started.elapsed());
        let evidence = Evidence { node: Some(node), ..evidence };
        let is_operator_error = request.is_none()
            && matches!(error.reason.parse(), Ok(Reason::FieldInvalid | Reason::IndexNotFound))
            && evidence.justifies_refusal(&error.message).is_none();
        if error.reason == Reason::Overloaded.as_str() && evidence.is_calm() {
            self.count_calm_refusal(&error.message);
        }
        if !self.exempt(Exemption::OperatorArguments, is_operator_error)
            && !evidence.justifies(error, request, keyspace)
        {
            let kind = reasons::kind_of(error, request);
            let request = request.map(|it| crate::request::describe(node, it)).unwrap_or_default();
            self.report_once(
                kind,
                &format!("unjustified {}", error.reason),
                started.elapsed(),
                format_args!("{} ({request}; {evidence})", error.message),
            );
        }
    }

    /// A burst can fill a small memory budget, but a healthy cluster with fast disks must serve most requests.
    fn count_calm_refusal(&self, message: &str) {
        let refused = self.causes.calm_refusals.fetch_add(1, Ordering::Relaxed) + 1;
        let all = self.causes.attempts.load(Ordering::Relaxed);
        if refused >= CALM_REFUSALS_MIN && refused * 4 > all {
            self.report_once(
                ViolationKind::Progress,
                "overloaded without a fault",
                Duration::ZERO,
                format_args!("{refused} of {all} requests: {message}"),
            );
        }
    }

    /// Sends an operator's request to a node, and checks its error. Returns the error's message.
    pub(crate) async fn administer<T, F: Future<Output = Result<T, GatewayError>>>(
        &self,
        process: &Process,
        send: impl FnOnce(Instant) -> F,
    ) -> Result<T, String> {
        let started = Instant::now();
        let result = process.clone().run_while_alive(send(started + REQUEST_TIMEOUT)).await;
        result.ok_or("the node stopped")?.map_err(|error| {
            let error = v1::Error::from(error);
            self.check_error(node_index(process.raft.node_id()), started, None, &error);
            error.message
        })
    }
}
