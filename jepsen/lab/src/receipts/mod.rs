//! Checks the receipt of every response that a workload's clients receive.
//!
//! `quorate_workloads::claims` compares a receipt with its request. `staleness` compares its staleness bound
//! with the writes that the lab saw acknowledged, on the lab's own clock.

mod staleness;
#[cfg(test)]
mod tests;

use std::sync::Mutex;
use std::time::Duration;

use quorate_client::observer::{Exchange, Observer};
use quorate_types::{KeyspaceOptions, Level, Mode};
use quorate_workloads::claims;
use serde::Serialize;
use tokio::time::Instant;

use staleness::AcknowledgedWrites;

/// Maximum violations that are described. Further ones are only counted.
const VIOLATIONS_MAX: usize = 5;

/// The result of checking a run's receipts.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct ReceiptReport {
    pub(crate) checked: u64,
    /// How many staleness bounds were compared with at least one earlier write.
    pub(crate) staleness_checked: u64,
    pub(crate) invalid: u64,
    #[serde(skip)]
    pub(crate) violations: Vec<String>,
}

/// The observer of all clients of a run.
#[derive(Debug)]
pub(crate) struct ReceiptChecker {
    keyspace: KeyspaceOptions,
    begin: Instant,
    state: Mutex<(AcknowledgedWrites, ReceiptReport)>,
}

impl ReceiptChecker {
    /// `clock_skew` is the largest difference between two nodes' clocks that the nemeses can cause.
    pub(crate) fn new(keyspace: KeyspaceOptions, clock_skew: Duration) -> Self {
        Self {
            keyspace,
            begin: Instant::now(),
            state: Mutex::new((AcknowledgedWrites::new(clock_skew), ReceiptReport::default())),
        }
    }

    /// The result so far.
    pub(crate) fn report(&self) -> ReceiptReport {
        self.state.lock().expect("lock is not poisoned").1.clone()
    }
}

impl Observer for ReceiptChecker {
    fn observe(&self, exchange: &Exchange<'_>) {
        let (writes, report) = &mut *self.state.lock().expect("lock is not poisoned");
        let result = match exchange.receipt {
            None => Err("the response has no receipt".to_owned()),
            Some(receipt) => {
                writes.record(exchange, receipt, Instant::now());
                let default = (self.keyspace.mode != Mode::Eventual).then_some(Level::Linearizable);
                let replication = self.keyspace.replication.into();
                claims::check(exchange.request, exchange.rungs, receipt, default, replication)
                    .and_then(|()| writes.check(exchange, receipt))
                    .map_err(|problem| format!("node {}: {problem}", receipt.node))
            }
        };
        report.checked += 1;
        report.staleness_checked += u64::from(result == Ok(true));
        report.invalid += u64::from(result.is_err());
        if let Err(problem) = result
            && report.violations.len() < VIOLATIONS_MAX
        {
            let seconds = self.begin.elapsed().as_secs_f64();
            let kind = if exchange.request.is_write() { "write" } else { "read" };
            report
                .violations
                .push(format!("invalid receipt of a {kind} at {seconds:.3} s: {problem}"));
        }
    }
}
