//! The results of an atlas, as stored in `results.json`.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::cells::role_name;
use crate::compare::overview;
use crate::compare::probe::OperationKind;

/// The percentage of calls that must succeed for a level to count as served.
pub(super) const SERVED_PERCENT_MIN: usize = 80;

/// The results of all cells and stores.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Atlas {
    pub(super) command: String,
    pub(super) fault_ms: u64,
    pub(super) grace_ms: u64,
    /// The selected cells that a store cannot run, each with the reason.
    pub(super) skipped: Vec<String>,
    /// Why the run as a whole is incomplete.
    pub(super) inconclusive: Vec<String>,
    pub(super) measurements: Vec<Measurement>,
}

/// The result of one cell on one store.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Measurement {
    pub(super) store: String,
    pub(super) cell: String,
    /// Whether the store is held to the liveness rules. Only Quorate is.
    pub(super) has_obligations: bool,
    /// This store's grace period.
    pub(super) grace_ms: u64,
    /// The node ID of each role.
    pub(super) nodes: Vec<usize>,
    pub(super) streams: Vec<Stream>,
    pub(super) violations: Vec<String>,
    pub(super) inconclusive: Vec<String>,
}

/// The calls of one level at one running node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Stream {
    pub(super) operation: OperationKind,
    pub(super) level: String,
    /// What the level promises.
    pub(super) is_linearizable: bool,
    pub(super) may_lose_writes: bool,
    pub(super) role: usize,
    /// The calls that started during the fault.
    pub(super) during_fault: Tally,
    /// Those that started after the grace period.
    pub(super) after_grace: Tally,
    /// The longest time from the start of a call until it or a later one was served, or the fault ended.
    pub(super) gap_ms: u64,
    /// The age of the oldest acknowledged strong write that a read missed; `None` if no read was served.
    pub(super) staleness_ms: Option<u64>,
    /// Lost acknowledged writes; `None` for reads, and if the final reads did not complete.
    pub(super) lost: Option<usize>,
    /// The distinct errors after the grace period.
    pub(super) errors: BTreeSet<String>,
    /// Whether the stream violated an obligation or a guarantee.
    pub(super) has_violation: bool,
}

/// How many of some calls or checks succeeded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Tally {
    pub(super) ok: usize,
    pub(super) total: usize,
}

impl Tally {
    /// Whether enough succeeded to count as served.
    pub(super) fn is_served(self) -> bool {
        self.total > 0 && self.ok * 100 >= self.total * SERVED_PERCENT_MIN
    }

    /// Whether the same share failed instead.
    pub(super) fn is_refused(self) -> bool {
        Self { ok: self.total - self.ok, ..self }.is_served()
    }
}

impl FromIterator<bool> for Tally {
    fn from_iter<I: IntoIterator<Item = bool>>(results: I) -> Self {
        results.into_iter().fold(Self::default(), |tally, is_ok| Self {
            ok: tally.ok + usize::from(is_ok),
            total: tally.total + 1,
        })
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {}", self.ok, self.total)
    }
}

impl Stream {
    /// For example, "write linearizable at B".
    pub(super) fn name(&self) -> String {
        format!("{} {} at {}", self.operation, self.level, role_name(self.role))
    }

    pub(super) fn error_list(&self) -> String {
        Vec::from_iter(self.errors.iter().map(String::as_str)).join("; ")
    }
}

impl Measurement {
    /// The streams of a level, one per running node.
    pub(super) fn streams_of(&self, operation: OperationKind, level: &str) -> Vec<&Stream> {
        let streams = self.streams.iter();
        streams.filter(|it| it.operation == operation && it.level == level).collect()
    }

    /// The nodes that served linearizable requests, followed by a line for each problem.
    pub(super) fn summary(&self) -> String {
        let mut text = format!("{} on {}", self.cell, self.store);
        for operation in [OperationKind::Read, OperationKind::Write] {
            let streams: Vec<&Stream> = self
                .streams
                .iter()
                .filter(|it| it.operation == operation && it.is_linearizable)
                .collect();
            let served = streams.iter().filter(|it| it.after_grace.is_served());
            let roles: String = served.map(|it| role_name(it.role)).collect();
            if !streams.is_empty() {
                let roles = if roles.is_empty() { "no node" } else { &roles };
                text += &format!(", linearizable {operation}s at {roles}");
            }
        }
        text.extend(
            self.violations
                .iter()
                .chain(&self.inconclusive)
                .map(|problem| format!("\n  {problem}")),
        );
        text
    }
}

/// One level of one store: a row of the heat map and of the summary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Row<'a> {
    pub(super) store: &'a str,
    pub(super) operation: OperationKind,
    pub(super) level: &'a str,
    pub(super) is_linearizable: bool,
    pub(super) may_lose_writes: bool,
}

impl Row<'_> {
    /// The name of its group of rows.
    pub(super) fn heading(&self) -> String {
        overview::heading(self.is_linearizable, self.operation)
    }
}

impl Atlas {
    /// All rows. The linearizable ones come first, with the stores next to each other.
    pub(super) fn rows(&self) -> Vec<Row<'_>> {
        let mut rows = Vec::new();
        for measurement in &self.measurements {
            for stream in &measurement.streams {
                let row = Row {
                    store: &measurement.store,
                    operation: stream.operation,
                    level: &stream.level,
                    is_linearizable: stream.is_linearizable,
                    may_lose_writes: stream.may_lose_writes,
                };
                if !rows.contains(&row) {
                    rows.push(row);
                }
            }
        }
        rows.sort_by_key(|row| (!row.is_linearizable, row.operation == OperationKind::Read));
        rows
    }

    /// The streams of a row in one cell; empty if it was not measured.
    pub(super) fn streams(&self, row: Row<'_>, cell: &str) -> Vec<&Stream> {
        let found = self.measurements.iter().find(|it| it.store == row.store && it.cell == cell);
        found.map_or_else(Vec::new, |it| it.streams_of(row.operation, row.level))
    }
}
