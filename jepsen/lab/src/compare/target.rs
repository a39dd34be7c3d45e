//! The interface to a store under comparison: its operations, and control of its nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use async_trait::async_trait;

use super::probe::Probe;
use super::sample::{CallOutcome, Side};
use super::sides::{Sides, Topology};
use crate::error::LabError;
use crate::hosts::Hosts;

/// One call.
pub(crate) struct Call {
    /// The level's index in [`Target::probes`].
    pub(crate) probe: usize,
    pub(crate) side: Side,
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
    /// The values that a read returned.
    pub(crate) values: Vec<i64>,
    /// The error, without details that vary between calls.
    pub(crate) problem: Option<String>,
}

impl CallResult {
    pub(crate) fn done(rung: u32, values: Vec<i64>) -> Self {
        Self {
            outcome: CallOutcome::Done { rung },
            may_apply: true,
            values,
            problem: None,
        }
    }

    pub(crate) fn failed(outcome: CallOutcome, may_apply: bool, problem: String) -> Self {
        Self {
            outcome,
            may_apply,
            values: Vec::new(),
            problem: Some(problem),
        }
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

    /// The current voters and leader.
    async fn standing(&self) -> Result<Topology, LabError>;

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

    /// Partitions the two sides from each other.
    async fn cut(&self, sides: &Sides) -> Result<(), LabError> {
        self.hosts().cut(&sides.links_between()).await
    }
}
