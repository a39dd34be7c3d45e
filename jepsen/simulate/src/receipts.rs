//! Checks the receipt of every response, in every workload, against its request and the ground truth.
//!
//! This file has the checks that need only one response. `ledger` records all writes, for the checks of
//! staleness (`freshness`), of replaced values (`replaced`) and of siblings (`writes`).

mod freshness;
mod ledger;
mod replaced;
mod writes;

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_raft::Group;
use quorate_types::causal::{Delta, Dot};
use quorate_types::{Level, NodeId, RangeId, encode_key};
use quorate_workloads::claims;
use tokio::time::Instant;

pub(crate) use self::ledger::Ledger;
use crate::exemptions::Exemption;
use crate::node::{Process, node_index};
use crate::request::{Failure, describe_request};
use crate::situations::Situation;
use crate::world::World;

/// A node gives no visibility estimate for this long after a primary has missed one of its writes.
const ESTIMATE_PAUSE: Duration = Duration::from_secs(10);
/// Time for a leader to measure a connected replica's clock, and the error of that measurement.
const CLOCK_DETECTION_TIME: Duration = Duration::from_millis(1_500);
const CLOCK_MEASUREMENT_ERROR_MS: u64 = 50;

/// A request that has just ended.
pub(crate) struct Exchange<'a> {
    /// The index of the node that received it.
    pub(crate) node: usize,
    pub(crate) started: Instant,
    pub(crate) request: &'a Request,
    pub(crate) result: &'a Result<Response, Failure>,
}

/// The keyspace and the consistency field of a request that has a level.
pub(crate) fn target_of(request: &Request) -> Option<(&str, &v1::Consistency)> {
    let keyspace = match request {
        Request::Get(it) => &it.keyspace,
        Request::Put(it) => &it.keyspace,
        Request::Delete(it) => &it.keyspace,
        Request::Scan(it) => &it.keyspace,
        Request::Query(it) => &it.keyspace,
        Request::Batch(it) => &it.keyspace,
        Request::CompareAndSet(it) => &it.keyspace,
        Request::Txn(it) => &it.keyspace,
        Request::Update(it) => &it.keyspace,
        _ => return None,
    };
    Some((keyspace, request.consistency()?))
}

impl Exchange<'_> {
    /// Describes the result for the trace.
    pub(crate) fn describe_result(&self) -> String {
        match (self.result, self.receipt()) {
            (Err(failure), _) => failure.message.clone(),
            (Ok(_), None) => "served".to_owned(),
            (Ok(_), Some(it)) => format!(
                "served by n{} in range {}, revision {}, primaries {:?}, stand-ins {:?}{}",
                it.node,
                it.range,
                it.revision,
                it.replicas,
                it.stand_ins,
                self.dot().map_or_else(String::new, |dot| format!(", dot {dot}"))
            ),
        }
    }

    fn receipt(&self) -> Option<&v1::Receipt> {
        match self.result.as_ref().ok()? {
            Response::Get(it) => it.receipt.as_ref(),
            Response::Put(it) => it.receipt.as_ref(),
            Response::Delete(it) => it.receipt.as_ref(),
            Response::Scan(it) => it.receipt.as_ref(),
            Response::Query(it) => it.receipt.as_ref(),
            Response::Batch(it) => it.receipt.as_ref(),
            Response::CompareAndSet(it) => it.receipt.as_ref(),
            Response::Txn(it) => it.receipt.as_ref(),
            Response::Update(it) => it.receipt.as_ref(),
            _ => None,
        }
    }

    fn request_id(&self) -> Option<v1::RequestId> {
        match self.request {
            Request::Put(it) => it.request_id,
            Request::Delete(it) => it.request_id,
            Request::Batch(it) => it.request_id,
            Request::CompareAndSet(it) => it.request_id,
            Request::Txn(it) => it.request_id,
            _ => None,
        }
    }

    /// When the first attempt that may have applied this write started.
    fn first_started(&self) -> Instant {
        let age_us = self.request_id().and_then(|it| it.retry_age_us);
        self.started - Duration::from_micros(age_us.unwrap_or(0))
    }

    /// The key of a put or delete.
    fn written_key(&self) -> Option<&[u8]> {
        match self.request {
            Request::Put(it) => Some(&it.key),
            Request::Delete(it) => Some(&it.key),
            _ => None,
        }
    }

    /// The dot of an acknowledged write of the eventual store.
    fn dot(&self) -> Option<Dot> {
        match self.result.as_ref().ok()? {
            Response::Put(it) => it.dot.parse().ok(),
            Response::Delete(it) => it.dot.parse().ok(),
            Response::Update(it) => it.dot.parse().ok(),
            _ => None,
        }
    }
}

impl World {
    /// Records a request in the ledger, and reports a violation if its receipt is not true.
    pub(crate) fn check_exchange(&self, exchange: &Exchange<'_>) {
        let Some((keyspace, consistency)) = target_of(exchange.request) else {
            return;
        };
        self.record_exchange(exchange, keyspace, consistency);
        if exchange.result.is_ok()
            && let Err(problem) = self.check_receipt(exchange, keyspace, consistency)
        {
            let request = describe_request(exchange.node, exchange.request);
            self.report_violation(format!("receipt: {problem} (request in {keyspace} {request})"));
        }
    }

    fn check_receipt(
        &self,
        exchange: &Exchange<'_>,
        keyspace: &str,
        requested: &v1::Consistency,
    ) -> Result<(), String> {
        let receipt = exchange.receipt().ok_or("missing from the response")?;
        // Workloads omit the level only in strong keyspaces.
        let (default, replication) = (Level::Linearizable, self.plan.lowest_replication(keyspace));
        claims::check(exchange.request, &requested.rungs, receipt, Some(default), replication)?;
        self.check_copies(exchange, receipt)?;
        self.check_primaries_fallback(exchange, receipt)?;
        self.check_reported_siblings(exchange, receipt)?;
        if let (Request::Get(get), Ok(Response::Get(got))) = (exchange.request, exchange.result) {
            self.reach_if(!got.siblings.is_empty(), Situation::SiblingsRead);
            if !got.siblings.is_empty() && got.siblings.len() != receipt.siblings as usize {
                return Err(format!(
                    "siblings: {} counted, {} returned",
                    receipt.siblings,
                    got.siblings.len()
                ));
            }
            self.check_staleness(exchange.started, get, got, receipt)?;
            self.check_estimate(exchange.started, receipt)?;
            self.check_lease_read(exchange.started, receipt)?;
        }
        Ok(())
    }

    /// Each node that an eventual request counts must have taken part.
    fn check_copies(&self, exchange: &Exchange<'_>, receipt: &v1::Receipt) -> Result<(), String> {
        let level = receipt.level.unwrap_or_default();
        if level.level() != v1::Level::Eventual {
            return Ok(());
        }
        let stand_ins = receipt.stand_ins.iter().filter(|_| !level.strict);
        let counted: BTreeSet<u64> = receipt.replicas.iter().chain(stand_ins).copied().collect();
        for id in counted {
            let at = node_index(NodeId(id));
            if self.truth.lock().horizon(at)[exchange.node] < exchange.first_started() {
                return Err(format!(
                    "copies include node {id}, which the request cannot have reached"
                ));
            }
            let Some(dot) = exchange.dot() else { continue };
            let stalled_since = self.truth.lock().nodes[at].stalled_since;
            if stalled_since.is_some_and(|since| since < exchange.first_started()) {
                return Err(format!("copies include node {id}, whose disk is stalled"));
            }
            let is_intact = receipt.replicas.contains(&id) && !self.is_corrupt(at);
            let (range, wanted) = (RangeId(receipt.range), [dot].into_iter().collect());
            let is_missing = self.process(at).filter(|_| is_intact).is_some_and(|process| {
                process.eventual.missing_dots(range, &wanted).is_ok_and(|it| !it.is_empty())
                    && !process.raft.group(range).is_some_and(|it| has_unapplied(&it, dot))
                    && !exchange.written_key().is_some_and(|key| key_has(&process, range, key, dot))
            });
            // A replica that has moved or split since may rightly lack the dot.
            let time = exchange.first_started().elapsed();
            // A replayed receipt may name the dot of an attempt that was discarded as a duplicate.
            if is_missing
                && !self.exempt(Exemption::ChangingRange, self.has_changed(range, time))
                && !self.exempt(Exemption::UnknownOutcome, receipt.replayed)
            {
                return Err(format!("copies include node {id}, which lacks write {dot}"));
            }
        }
        Ok(())
    }

    /// The replicas of a receipt's range, as its serving node knows them.
    fn replicas_of(&self, receipt: &v1::Receipt) -> Vec<usize> {
        let process = self.process(node_index(NodeId(receipt.node)));
        let catalog = process.map(|it| it.raft.catalog()).unwrap_or_default();
        let replicas = catalog.replicas(RangeId(receipt.range)).iter();
        replicas.copied().map(node_index).collect()
    }

    /// A node must not estimate that writes are visible sooner than one of its own that was lost.
    fn check_estimate(&self, started: Instant, receipt: &v1::Receipt) -> Result<(), String> {
        let Some(estimate) = receipt.visible_after_us.map(Duration::from_micros) else {
            return Ok(());
        };
        self.reach(Situation::VisibilityEstimated);
        let replicas = self.replicas_of(receipt);
        let lost = self.truth.lock().nodes[node_index(NodeId(receipt.node))].lost_copies.clone();
        let has_changed = || self.has_changed(RangeId(receipt.range), ESTIMATE_PAUSE);
        match lost.iter().find(|it| {
            replicas.contains(&it.to)
                && it.at + estimate < started
                && it.at.elapsed() < ESTIMATE_PAUSE
        }) {
            // A read of all primaries sees every write.
            Some(lost)
                if receipt.replicas.len() < replicas.len()
                    && !self.exempt(Exemption::ChangingRange, has_changed()) =>
            {
                Err(format!(
                    "estimate of {estimate:?}, although node {} missed a write {:?} earlier",
                    lost.to + 1,
                    started - lost.at
                ))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// A leader must not rely on its lease once it can have measured that a replica's clock is wrong.
    fn check_lease_read(&self, started: Instant, receipt: &v1::Receipt) -> Result<(), String> {
        if !receipt.by_lease {
            return Ok(());
        }
        let (replicas, state) = (self.replicas_of(receipt), self.cluster_state());
        let (truth, leader) = (self.truth.lock(), node_index(NodeId(receipt.node)));
        let is_measurable = !truth.is_degraded()
            && !self.plan.settings.has_regions
            && truth.stable_for() > CLOCK_DETECTION_TIME + started.elapsed();
        for at in replicas.into_iter().filter(|at| is_measurable && state.is_connected(leader, *at))
        {
            let offset_ms =
                truth.nodes[at].clock_offset_ms.abs_diff(truth.nodes[leader].clock_offset_ms);
            if offset_ms > self.plan.lease_bound_ms() + CLOCK_MEASUREMENT_ERROR_MS {
                return Err(format!(
                    "lease read although the clock of node {} is {offset_ms} ms off",
                    at + 1
                ));
            }
        }
        Ok(())
    }
}

/// Whether a replica has a quorum write in a log entry that it has not applied yet.
fn has_unapplied(group: &Group, dot: Dot) -> bool {
    let mut after = None;
    while let Ok(page) = group.unapplied_majority_writes(after)
        && page.last.is_some()
    {
        let mut deltas = page.writes.iter().flat_map(|(_, deltas)| deltas);
        if deltas.any(|it| Delta::decode(it).is_ok_and(|it| it.dot == dot)) {
            return true;
        }
        after = page.last;
    }
    false
}

/// Whether a node's state of a key reflects a write. A retry that has found its first attempt replicates only that state.
fn key_has(process: &Process, range: RangeId, key: &[u8], dot: Dot) -> bool {
    process.raft.catalog().range(range).is_some_and(|(keyspace, _)| {
        let key = encode_key(keyspace.id, &keyspace.options.partitioning, key);
        let missing =
            process.eventual.missing_dots_of_key(range, &key, &[dot].into_iter().collect());
        missing.is_ok_and(|it| it.is_empty())
    })
}
