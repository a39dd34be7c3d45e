//! The results of a comparison as plain data. They are serialized as `results.json`, and are the
//! report's only input.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::probe::OperationKind;
use crate::results::Outcome;

/// The format version of `results.json`. Other versions are rejected.
pub(crate) const FORMAT: u32 = 1;

/// The complete results of a comparison.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Comparison {
    pub(crate) format: u32,
    pub(crate) outcome: String,
    /// The guarantees that the store violated.
    pub(crate) breaches: Vec<String>,
    /// The reasons why the run is inconclusive.
    pub(crate) doubts: Vec<String>,
    pub(crate) setup: Setup,
    pub(crate) cut: PartitionReport,
    /// One row per level, reads first. Each has the majority side, then the minority side.
    pub(crate) rows: Vec<Row>,
    pub(crate) ledger: WriteTotals,
    pub(crate) repair: Repair,
    /// How long the nodes took to serve and converge after the load ended; `None` if they did not, or
    /// the run did not wait.
    pub(crate) recovered_ms: Option<f64>,
}

/// The configuration of the run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Setup {
    /// The store's name, with its version if known.
    pub(crate) target: String,
    pub(crate) nodes: usize,
    pub(crate) replication: usize,
    #[serde(default = "one_range")]
    pub(crate) ranges: usize,
    /// The zone of each node; empty if they have none.
    #[serde(default)]
    pub(crate) zones: Vec<String>,
    pub(crate) hosts: String,
    pub(crate) seed: u64,
    pub(crate) rate_per_second: f64,
    /// A call without a response within this time counts as failed.
    pub(crate) timeout_ms: u64,
    /// Caveats for interpreting the numbers.
    pub(crate) remarks: Vec<String>,
    /// The command line that repeats the run.
    pub(crate) command: String,
    pub(crate) took_ms: u64,
}

/// Earlier releases measured one range.
const fn one_range() -> usize {
    1
}

impl Setup {
    pub(crate) fn describe_ranges(&self) -> String {
        format!("{} range{}", self.ranges, if self.ranges == 1 { "" } else { "s" })
    }
}

/// The partition. Times are in milliseconds since the start of measurement.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct PartitionReport {
    pub(crate) begin_ms: f64,
    pub(crate) end_ms: f64,
    pub(crate) whole_ms: f64,
    /// The nodes of the majority side, then those of the minority side.
    pub(crate) sides: [Vec<usize>; 2],
    /// The nodes that hold a replica of any range.
    pub(crate) primaries: Vec<usize>,
    /// The leader of the first range when the partition started.
    pub(crate) leader: Option<usize>,
    /// Evidence that the partition took effect.
    pub(crate) proof: Option<String>,
}

/// The results of one level.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Row {
    pub(crate) act: OperationKind,
    pub(crate) level: String,
    /// Whether the level promises linearizability.
    #[serde(default)]
    pub(crate) is_linearizable: bool,
    /// The number of rungs in its ladder.
    pub(crate) rungs: usize,
    pub(crate) sides: [SideStats; 2],
    /// Set for write levels only.
    pub(crate) written: Option<WriteStats>,
}

/// The outcome of one level's writes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct WriteStats {
    pub(crate) acknowledged: usize,
    pub(crate) lost: usize,
    /// Keys that both sides wrote.
    pub(crate) contended_keys: usize,
    /// The contended keys that had several values at the end.
    pub(crate) conflicts: usize,
}

/// The results of one level on one side.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct SideStats {
    /// Before, during and after the partition.
    pub(crate) phases: [Phase; 3],
    /// The time from the start of the partition (and, below, from the heal) until the first call
    /// started after it was served; `None` if none was.
    pub(crate) first_after_cut_ms: Option<f64>,
    pub(crate) first_after_heal_ms: Option<f64>,
    /// The longest interval during the partition in which no call was served.
    pub(crate) silence_ms: f64,
    /// For reads, over all phases: staleness against strong writes, then against eventual writes.
    pub(crate) behind: [Option<StalenessStats>; 2],
    /// The number of unserved calls by error.
    pub(crate) problems: BTreeMap<String, u64>,
    pub(crate) course: TimeSeries,
    /// What was served in the second half of the partition; `None` without calls.
    #[serde(default)]
    pub(crate) settled: Option<Shares>,
    /// The number of ranges that had calls in that time.
    #[serde(default)]
    pub(crate) settled_ranges: usize,
    /// The prediction of `settled`, for Quorate.
    #[serde(default)]
    pub(crate) predicted: Option<Shares>,
}

/// Shares of the keys, from 0 to 1.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Shares {
    pub(crate) served: f64,
    /// Served at the first rung, without a fallback.
    pub(crate) guaranteed: f64,
}

/// The call statistics of one phase. Latencies cover served calls only.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Phase {
    pub(crate) calls: u64,
    /// The number of served calls per ladder rung.
    pub(crate) done: Vec<u64>,
    pub(crate) refused: u64,
    pub(crate) silent: u64,
    pub(crate) p50_ms: Option<f64>,
    pub(crate) p99_ms: Option<f64>,
}

impl Phase {
    /// The share of calls that were served; `None` if there were no calls.
    pub(crate) fn served(&self) -> Option<f64> {
        let done: u64 = self.done.iter().sum();
        (self.calls > 0).then(|| done as f64 / self.calls as f64)
    }
}

/// Staleness statistics for reads.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct StalenessStats {
    pub(crate) reads: u64,
    /// The number of reads that missed at least one write.
    pub(crate) stale: u64,
    pub(crate) p50_ms: f64,
    pub(crate) max_ms: f64,
    pub(crate) max_versions: usize,
}

/// A time series of calls, bucketed by start time.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct TimeSeries {
    pub(crate) slice_ms: u64,
    /// Calls served on the first rung. `lower` counts those served on lower rungs.
    pub(crate) done: Vec<u32>,
    pub(crate) lower: Vec<u32>,
    pub(crate) refused: Vec<u32>,
    pub(crate) silent: Vec<u32>,
    /// Latencies of the served calls.
    pub(crate) p50_ms: Vec<Option<f64>>,
    pub(crate) max_ms: Vec<Option<f64>>,
    /// The maximum staleness against strong writes, then against eventual writes.
    pub(crate) behind_ms: [Vec<Option<f64>>; 2],
}

/// Totals of the writes and of the final reads that verify them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct WriteTotals {
    pub(crate) acknowledged: usize,
    pub(crate) lost: usize,
    /// Values that were read but never written.
    pub(crate) from_nowhere: usize,
    /// The number of keys that got final reads. `last_reads` counts the reads.
    pub(crate) keys: usize,
    pub(crate) last_reads: usize,
    pub(crate) conflicts: usize,
}

/// The traffic needed to reconcile the two sides.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Repair {
    /// Bytes per repair mechanism since the partition started; empty if the store does not report them.
    pub(crate) bytes: BTreeMap<String, u64>,
}

impl Repair {
    pub(crate) fn total_bytes(&self) -> u64 {
        self.bytes.values().sum()
    }
}

impl Comparison {
    /// The overall outcome of the comparison.
    pub fn outcome(&self) -> Outcome {
        match (self.breaches.is_empty(), self.doubts.is_empty()) {
            (false, _) => Outcome::Broken,
            (true, false) => Outcome::Open,
            (true, true) => Outcome::Held,
        }
    }

    /// A short description of the partition: its sides, and the side of the only leader.
    pub(crate) fn partition_name(&self) -> String {
        let [majority, minority] = &self.cut.sides;
        if self.setup.ranges > 1 {
            let sides = self
                .cut
                .sides
                .each_ref()
                .map(|nodes| Vec::from_iter(nodes.iter().map(usize::to_string)).join(" "));
            return format!("{} ranges, nodes {}", self.setup.ranges, sides.join(" | "));
        }
        let leader = match self.cut.leader {
            Some(leader) if minority.contains(&leader) => "the leader cut off",
            Some(_) => "the leader with the majority",
            None => "no leader",
        };
        format!("{} | {} nodes, {leader}", majority.len(), minority.len())
    }

    /// The store and partition, which identify this comparison on a shared page.
    pub fn name(&self) -> String {
        format!("{}: {}", self.setup.target, self.partition_name())
    }

    /// The guarantees that the store violated.
    pub fn breaches(&self) -> &[String] {
        &self.breaches
    }

    /// The reasons why the run is inconclusive.
    pub fn doubts(&self) -> &[String] {
        &self.doubts
    }

    /// The contents of `results.json`.
    pub fn to_json(&self) -> serde_json::Value {
        serde_json::to_value(self).expect("results are plain data with string keys")
    }

    /// Parses the contents of `results.json`.
    ///
    /// # Errors
    ///
    /// Returns a message if the text is not valid JSON or has a different format.
    pub fn parse(text: &str) -> Result<Self, String> {
        let comparison: Self = serde_json::from_str(text).map_err(|error| error.to_string())?;
        match comparison.format {
            FORMAT => Ok(comparison),
            other => Err(format!("unsupported format version {other}, expected {FORMAT}")),
        }
    }
}
