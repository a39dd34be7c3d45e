//! The interface to a store under comparison: its operations, and control of its nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use quorate_availability::Layout;
use quorate_jepsen::liveness::Service;
use tokio::sync::MutexGuard;

use super::adapter::Adapter;
use super::etcd::Etcd;
use super::options::{ComparePlan, TargetKind};
use super::probe::Probe;
use super::quorate::Quorate;
use super::sample::{CallOutcome, Key, Sample, Side, Span};
use super::sides::{Sides, Topology};
use crate::error::LabError;
use crate::hosts::Hosts;
use crate::node::Node;

/// The readiness probes of a [`SelfReport`].
pub(crate) const READINESS_PATHS: [&str; 2] = ["/readyz", "/readyz?linearizable"];

/// Starts the plan's store, and waits until it serves.
pub(crate) async fn start(plan: &ComparePlan) -> Result<Arc<dyn Target>, LabError> {
    Ok(match plan.options.target {
        TargetKind::Quorate => Arc::new(Quorate::start(plan).await?),
        TargetKind::Etcd => Arc::new(Etcd::start(plan).await?),
        TargetKind::Adapter => Arc::new(Adapter::start(plan).await?),
    })
}

/// A node's statement that it is available, or its reason why it is not.
pub(crate) type Claim = Result<(), String>;

/// What a node reports about its own availability.
pub(crate) struct SelfReport {
    pub(crate) node: usize,
    /// The claims of `explain`, by index in [`Target::probes`]. It does not cover every probe.
    pub(crate) levels: BTreeMap<usize, Claim>,
    /// The responses to [`READINESS_PATHS`].
    pub(crate) readiness: [Claim; 2],
}

/// One call.
pub(crate) struct Call {
    /// The level's index in [`Target::probes`].
    pub(crate) probe: usize,
    /// The side whose sessions the call continues; `None` starts a new session.
    pub(crate) side: Option<Side>,
    /// The node to call.
    pub(crate) node: usize,
    pub(crate) key: String,
    /// The value to write, or `None` for a read.
    pub(crate) value: Option<i64>,
}

/// The result of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CallResult {
    pub(crate) outcome: CallOutcome,
    /// For an unserved write: whether it may still take effect.
    pub(crate) may_apply: bool,
    /// Whether the receipt reported a fallback.
    pub(crate) has_fallback: bool,
    /// The values that a read returned.
    pub(crate) values: Vec<i64>,
    /// The error, without details that vary between calls.
    pub(crate) problem: Option<String>,
}

impl CallResult {
    /// The record of `call`, which ran during `time` and had this result.
    pub(crate) fn into_sample(self, call: &Call, side: Side, key: Key, time: Span) -> Sample {
        Sample {
            probe: call.probe,
            side,
            node: call.node,
            key,
            begin: time.begin,
            end: time.end,
            outcome: self.outcome,
            may_apply: self.may_apply,
            has_fallback: self.has_fallback,
            written: call.value,
            read: self.values,
            problem: self.problem,
        }
    }

    pub(crate) fn done(rung: u32, values: Vec<i64>) -> Self {
        Self {
            outcome: CallOutcome::Done { rung },
            may_apply: true,
            has_fallback: false,
            values,
            problem: None,
        }
    }

    pub(crate) fn failed(outcome: CallOutcome, may_apply: bool, problem: String) -> Self {
        Self { outcome, may_apply, has_fallback: false, values: Vec::new(), problem: Some(problem) }
    }
}

/// The consistency level of a final read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FinalReadLevel {
    /// The node's local state.
    Local,
    /// The committed state, read linearizably.
    Committed,
}

/// A running store.
#[async_trait]
pub(crate) trait Target: Send + Sync {
    /// The store's name, with its version if known.
    fn name(&self) -> String;

    /// Its levels, reads first.
    fn probes(&self) -> &[Probe];

    /// How many rungs a level's ladder has.
    fn rungs(&self, probe: usize) -> usize;

    /// Caveats for interpreting the numbers.
    fn remarks(&self) -> Vec<String>;

    fn hosts(&self) -> &dyn Hosts;

    /// The current voters and leader of the first range.
    async fn standing(&self) -> Result<Topology, LabError>;

    /// The current layout, if the store's availability can be predicted from it.
    async fn layout(&self) -> Result<Option<Layout>, LabError> {
        Ok(None)
    }

    /// Executes a call with a single attempt.
    async fn perform(&self, call: &Call) -> CallResult;

    /// Reads all values of a key after the cluster has recovered.
    async fn last(&self, node: usize, key: &str, level: FinalReadLevel)
    -> Result<Vec<i64>, String>;

    /// Total bytes transferred so far per repair mechanism; empty if the store does not report them.
    async fn repaired(&self) -> BTreeMap<String, u64>;

    /// Removes all faults.
    async fn heal(&self) -> Result<(), LabError>;

    /// Waits until all nodes serve requests and have converged, and returns the time that took.
    async fn recover(&self) -> Result<Duration, Vec<String>>;

    /// Kills all processes and tears down the hosts.
    async fn close(&self);

    /// A node's process, if the lab can freeze and trace it.
    async fn process(&self, _node: usize) -> Option<MutexGuard<'_, Node>> {
        None
    }

    /// The liveness rule that the store promises for a level, if any.
    fn service(&self, _probe: usize) -> Option<Service> {
        None
    }

    /// What a node reports about its availability, if the store has such reports.
    async fn self_report(&self, _node: usize) -> Option<SelfReport> {
        None
    }

    /// The nodes of each range that the readiness in a [`SelfReport`] depends on.
    async fn replica_sets(&self) -> Result<Vec<Vec<usize>>, LabError> {
        Ok(Vec::new())
    }

    /// Partitions the two sides from each other.
    async fn cut(&self, sides: &Sides) -> Result<(), LabError> {
        self.hosts().cut(&sides.links_between()).await
    }
}
