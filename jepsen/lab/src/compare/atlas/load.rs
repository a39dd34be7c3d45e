//! The open-loop load of one cell: a slow stream of calls for each level and node.
//!
//! All reads use one register, which every other strong write overwrites; that measures staleness. Each
//! remaining write has its own key, so that no later write can hide its loss.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;

use crate::compare::probe::{OperationKind, StoreKind};
use crate::compare::sample::{Key, Moment, Sample, Side, Span};
use crate::compare::target::{Call, SelfReport, Target};

/// The interval between the calls of a stream, and between a node's self-reports.
const INTERVAL: Duration = Duration::from_secs(1);
/// The interval of linearizable streams, which is short enough to time an election.
const LINEARIZABLE_INTERVAL: Duration = Duration::from_millis(250);
const REGISTER: Key = Key::Shared { probe: 0, round: 0 };

/// The calls of one cell.
pub(super) struct Load<'a> {
    target: &'a dyn Target,
    /// Separates the keys of cells that share a cluster.
    prefix: &'a str,
    epoch: Instant,
    calls: AtomicUsize,
}

/// The offsets of a stream's calls in a phase. `stagger`, from 0 to 1, spreads the streams over the interval.
fn schedule(interval: Duration, stagger: f64, length: Duration) -> impl Iterator<Item = Duration> {
    let offsets = (0..).map(move |turn| interval * turn + interval.mul_f64(stagger));
    offsets.take_while(move |offset| *offset < length)
}

impl<'a> Load<'a> {
    pub(super) fn new(target: &'a dyn Target, prefix: &'a str) -> Self {
        Self { target, prefix, epoch: Instant::now(), calls: AtomicUsize::new(0) }
    }

    pub(super) fn now(&self) -> Moment {
        Moment::after(self.epoch.elapsed())
    }

    /// The name of a key in the store.
    pub(super) fn key_name(&self, key: Key) -> String {
        format!("{}/{key}", self.prefix)
    }

    /// Calls every level at `nodes` for `length`, and waits for all responses.
    pub(super) async fn run(&self, nodes: &[usize], length: Duration) -> Vec<Sample> {
        let probes = self.target.probes();
        let calls = FuturesUnordered::new();
        for (index, probe) in probes.iter().enumerate() {
            let interval = if probe.is_linearizable { LINEARIZABLE_INTERVAL } else { INTERVAL };
            for (position, &node) in nodes.iter().enumerate() {
                let stagger =
                    (position * probes.len() + index) as f64 / (nodes.len() * probes.len()) as f64;
                for (turn, offset) in schedule(interval, stagger, length).enumerate() {
                    calls.push(async move {
                        tokio::time::sleep(offset).await;
                        self.call(index, node, turn).await
                    });
                }
            }
        }
        calls.collect().await
    }

    /// Collects the self-reports of `nodes` for `length`.
    pub(super) async fn self_reports(&self, nodes: &[usize], length: Duration) -> Vec<SelfReport> {
        let reports = FuturesUnordered::new();
        for offset in schedule(INTERVAL, 0.5, length) {
            for &node in nodes {
                reports.push(async move {
                    tokio::time::sleep(offset).await;
                    self.target.self_report(node).await
                });
            }
        }
        reports.filter_map(std::future::ready).collect().await
    }

    async fn call(&self, probe: usize, node: usize, turn: usize) -> Sample {
        let level = &self.target.probes()[probe];
        let number = self.calls.fetch_add(1, Ordering::Relaxed);
        // A cell has no sides, and no analysis of its samples depends on this one.
        let side = Side::Majority;
        let is_write = level.act == OperationKind::Write;
        let overwrites = level.reference_store == Some(StoreKind::Strong) && turn.is_multiple_of(2);
        let key = if is_write && !overwrites { Key::Own { probe, side, number } } else { REGISTER };
        let call = Call {
            probe,
            side: None,
            node,
            key: self.key_name(key),
            value: is_write.then_some(number as i64),
        };
        let begin = self.now();
        let result = self.target.perform(&call).await;
        result.into_sample(&call, side, key, Span { begin, end: self.now() })
    }
}
