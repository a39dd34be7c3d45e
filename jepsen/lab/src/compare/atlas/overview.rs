//! What an atlas opens with: a sentence per store, and a table by store and level.

use super::results::{Atlas, Measurement, Row, Tally};
use super::verdict::{advantage, shorter_gap};
use crate::compare::files::or_empty;
use crate::compare::overview::{self, OverviewRow};
use crate::compare::table::{percent, time, writes_lost};

/// One row, summed over the running nodes of some cells.
#[derive(Default)]
struct Totals {
    calls: Tally,
    nodes: Tally,
    /// At the nodes that serve the level.
    gap_ms: Option<u64>,
    staleness_ms: Option<u64>,
    lost: Option<usize>,
}

impl Totals {
    fn share(&self) -> Option<f64> {
        (self.calls.total > 0).then(|| self.calls.ok as f64 / self.calls.total as f64)
    }
}

fn optional_time(ms: Option<u64>) -> String {
    or_empty(ms.map(|ms| time(ms as f64)))
}

impl Atlas {
    /// The headings of [`Atlas::table`].
    pub const HEADINGS: [&str; 8] = [
        "STORE",
        "OPERATION",
        "LEVEL",
        "SERVED",
        "NODES SERVING",
        "LONGEST GAP THERE",
        "STALENESS",
        "LOST",
    ];

    fn totals(&self, row: Row<'_>, cells: &[String]) -> Totals {
        let mut totals = Totals::default();
        for stream in cells.iter().flat_map(|cell| self.streams(row, cell)) {
            totals.calls.ok += stream.after_grace.ok;
            totals.calls.total += stream.after_grace.total;
            totals.nodes.total += 1;
            if stream.after_grace.is_served() {
                totals.nodes.ok += 1;
                totals.gap_ms = totals.gap_ms.max(Some(stream.gap_ms));
            }
            totals.staleness_ms = totals.staleness_ms.max(stream.staleness_ms);
            if let Some(lost) = stream.lost {
                *totals.lost.get_or_insert(0) += lost;
            }
        }
        totals
    }

    fn cell_names(&self) -> Vec<String> {
        self.cells().into_iter().map(|cell| cell.name).collect()
    }

    /// One row per store and level, summed over the running nodes of all cells.
    pub fn table(&self) -> Vec<[String; 8]> {
        let cells = self.cell_names();
        let line = |row: Row<'_>| {
            let totals = self.totals(row, &cells);
            [
                row.store.to_owned(),
                row.operation.to_string(),
                row.level.to_owned(),
                percent(totals.share()),
                totals.nodes.to_string(),
                optional_time(totals.gap_ms),
                optional_time(totals.staleness_ms),
                or_empty(totals.lost),
            ]
        };
        self.rows().into_iter().map(line).collect()
    }

    /// The table as HTML. If the stores ran different cells, a second share covers those that all of them ran.
    pub(super) fn overview(&self) -> String {
        let (rows, cells) = (self.rows(), self.cell_names());
        let mut common = cells.clone();
        common.retain(|cell| rows.iter().all(|row| !self.streams(*row, cell).is_empty()));
        let has_subset = (1..cells.len()).contains(&common.len());
        let mut headings = vec!["share served".to_owned()];
        headings.extend(
            has_subset.then(|| format!("in the {} faults that all stores ran", common.len())),
        );
        let rows = rows.into_iter().map(|row| {
            let totals = self.totals(row, &cells);
            let in_common = has_subset.then(|| self.totals(row, &common).share());
            OverviewRow {
                store: row.store.to_owned(),
                operation: row.operation,
                level: row.level,
                is_linearizable: row.is_linearizable,
                shares: [totals.share()].into_iter().chain(in_common).collect(),
                predicted: Vec::new(),
                cells: Vec::from(
                    [totals.gap_ms, totals.staleness_ms]
                        .map(|ms| ms.map(|ms| time(ms as f64)).unwrap_or_default()),
                ),
                lost: totals.lost,
            }
        });
        headings.extend(["longest gap", "staleness"].map(String::from));
        overview::html(&headings, &Vec::from_iter(rows))
            + "<p class=\"note\">Served: successful calls at all running nodes, after the store's grace \
                period. Gap: the longest wait at a node that then served the level. Staleness: the age of the oldest \
                write that a read missed. It grows with the length of the fault.</p>"
    }

    /// For each store: its lost writes, its failed checks, and how Quorate compares with it.
    pub(super) fn headlines(&self) -> Vec<String> {
        let mut stores: Vec<&str> = Vec::new();
        for measurement in &self.measurements {
            if !stores.contains(&measurement.store.as_str()) {
                stores.push(&measurement.store);
            }
        }
        stores.into_iter().map(|store| self.headline(store) + &self.standing(store)).collect()
    }

    fn headline(&self, store: &str) -> String {
        let own: Vec<&Measurement> =
            self.measurements.iter().filter(|it| it.store == store).collect();
        let cells = self.cell_names();
        let (mut losses, mut is_checked) = (Vec::new(), false);
        for row in self.rows().into_iter().filter(|row| row.store == store) {
            let lost = self.totals(row, &cells).lost;
            is_checked |= lost.is_some();
            if let Some(count @ 1..) = lost {
                let note = if row.may_lose_writes { ", as that level permits" } else { "" };
                losses.push(format!("{} at {}{note}", writes_lost(count), row.level));
            }
        }
        if losses.is_empty() {
            losses.push(if is_checked {
                writes_lost(0)
            } else {
                "writes were not checked".to_owned()
            });
        }
        format!(
            "{store}: {}. Faults: {}, with a grace period of {}. Failed checks: {}.",
            losses.join("; "),
            own.len(),
            optional_time(own.iter().map(|it| it.grace_ms).max()),
            own.iter().map(|it| it.violations.len()).sum::<usize>()
        )
    }

    /// Empty for Quorate itself, and if Quorate was not measured.
    fn standing(&self, store: &str) -> String {
        let pairs: Vec<_> = self.pairs().filter(|(_, other)| other.store == store).collect();
        let Some((_, first)) = pairs.first() else {
            return String::new();
        };
        let is_linearizable = first.streams.iter().any(|it| it.is_linearizable);
        format!(
            " For {}, Quorate is ahead in {} of the faults and behind in {}. It has a longer gap in {}.",
            if is_linearizable { "linearizable requests" } else { "requests at any level" },
            pairs.iter().filter_map(|(own, other)| advantage(own, other, is_linearizable)).count(),
            pairs.iter().filter_map(|(own, other)| advantage(other, own, is_linearizable)).count(),
            pairs.iter().filter_map(|(own, other)| shorter_gap(other, own)).count(),
        )
    }
}
