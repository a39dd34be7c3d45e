//! What a report starts with: a row for each level, and what each weaker level gained and cost.

use quorate_jepsen::picture::escape;

use super::overview::{self, OverviewRow};
use super::probe::OperationKind;
use super::results::{Comparison, Row, SideStats};
use super::sample::Side;
use super::table::{list, percent, time, writes_lost};

/// A measured share that is further from its prediction needs an explanation.
const TOLERANCE: f64 = 0.05;
/// A smaller difference between two levels is noise.
const DIFFERENCE_MIN: f64 = 0.025;
/// A longer ladder takes several lines in a terminal, so that the table fits 100 columns.
const LEVEL_COLUMNS_MAX: usize = 35;

/// What the columns of [`Comparison::answer`] mean.
pub const ANSWER_LEGEND: &str = "Served: the share of the keys in the second half of the partition, with the \
    prediction in parentheses. Staleness: the age of the oldest write that a read missed. Committed \
    writes are linearizable ones; uncommitted ones are eventual, and strong reads need not see them. \
    Conflicts: keys that ended with siblings.";

/// One of the two tables for a terminal.
pub struct AnswerTable {
    /// What the table shows.
    pub caption: &'static str,
    /// The column headings.
    pub headings: [&'static str; 6],
    /// One row for each level.
    pub rows: Vec<[String; 6]>,
}

impl SideStats {
    /// The share of the keys that was served. Results of earlier releases have only that of the calls.
    fn served(&self) -> Option<f64> {
        self.settled.map(|it| it.served).or_else(|| self.phases[1].served())
    }
}

impl Row {
    /// Earlier releases did not record the promise.
    fn promises_linearizability(&self) -> bool {
        self.is_linearizable || self.level == "linearizable"
    }

    /// The greatest staleness on either side: against committed writes, then against uncommitted ones.
    fn staleness_ms(&self) -> [Option<f64>; 2] {
        [0, 1].map(|store| {
            let sides = self.sides.iter().filter_map(|side| side.behind[store].as_ref());
            sides.map(|it| it.max_ms).reduce(f64::max)
        })
    }

    fn staleness_cells(&self) -> [String; 2] {
        self.staleness_ms().map(|ms| ms.map(time).unwrap_or_default())
    }

    fn terminal_cells(&self) -> [String; 6] {
        let [majority, minority] = self.sides.each_ref().map(|side| match side.predicted {
            Some(it) => format!("{} ({})", percent(side.served()), percent(Some(it.served))),
            None => percent(side.served()),
        });
        let [first, second] = match &self.written {
            Some(written) => [written.lost, written.conflicts].map(|count| count.to_string()),
            None => self.staleness_cells(),
        };
        let is_long = self.level.len() > LEVEL_COLUMNS_MAX;
        let level = if is_long { self.level.replace(" > ", " >\n") } else { self.level.clone() };
        [self.act.to_string(), level, majority, minority, first, second]
    }

    /// What the level gave up, apart from availability.
    fn costs(&self) -> Vec<String> {
        let mut costs = Vec::new();
        if let [Some(ms), _] = self.staleness_ms()
            && time(ms) != "0"
        {
            costs.push(format!("reads up to {} behind committed writes", time(ms)));
        }
        if let Some(written) = &self.written {
            costs.extend((written.lost > 0).then(|| writes_lost(written.lost)));
            match written.conflicts {
                0 => {}
                1 => costs.push("1 key in conflict".to_owned()),
                count => costs.push(format!("{count} keys in conflict")),
            }
        }
        costs
    }
}

impl Comparison {
    /// The tables of reads and of writes, for a terminal.
    pub fn answer(&self) -> [AnswerTable; 2] {
        let table = |act, caption, first, second| AnswerTable {
            caption,
            headings: ["call", "level", "majority", "minority", first, second],
            rows: self.rows.iter().filter(|row| row.act == act).map(Row::terminal_cells).collect(),
        };
        let reads = "Reads served on each side (predicted), and their staleness by kind of write:";
        let writes = "Writes served on each side (predicted), and what became of them:";
        [
            table(OperationKind::Read, reads, "committed", "uncommitted"),
            table(OperationKind::Write, writes, "lost", "conflicts"),
        ]
    }

    /// Each weaker level, with the rest of a sentence that states what it gained over the linearizable one, and
    /// what that cost.
    pub fn tradeoffs(&self) -> Vec<(&str, String)> {
        let mut tradeoffs: Vec<(&str, String)> = Vec::new();
        for row in self.rows.iter().filter(|row| !row.promises_linearizability()) {
            if tradeoffs.iter().all(|(level, _)| *level != row.level) {
                tradeoffs.extend(self.tradeoff(&row.level).map(|text| (&row.level[..], text)));
            }
        }
        tradeoffs
    }

    fn tradeoff(&self, level: &str) -> Option<String> {
        let baseline =
            |act| self.rows.iter().find(|row| row.act == act && row.promises_linearizability());
        let rows = self.rows.iter().filter(|row| row.level == level);
        let rows = Vec::from_iter(rows.filter_map(|row| Some((row, baseline(row.act)?))));
        let baseline = &rows.first()?.1.level;
        let differences = |sign: f64| {
            let on_side = |side: Side| {
                let parts = Vec::from_iter(rows.iter().filter_map(|(row, baseline)| {
                    let served = |row: &Row| row.sides[side.index()].served();
                    let more = sign * (served(row)? - served(baseline)?);
                    (more >= DIFFERENCE_MIN)
                        .then(|| format!("{} of {}s", percent(Some(more)), row.act))
                }));
                (!parts.is_empty()).then(|| format!("{} in the {}", list(&parts), side.name()))
            };
            Vec::from_iter([Side::Minority, Side::Majority].into_iter().filter_map(on_side))
        };
        let gained = match &differences(1.0)[..] {
            [] => format!("gained nothing over {baseline} in a lasting partition"),
            gains => format!("served another {}", gains.join(", and ")),
        };
        let refusals = differences(-1.0).into_iter().map(|text| format!("refusing another {text}"));
        let mut costs = Vec::from_iter(refusals);
        costs.extend(rows.iter().flat_map(|(row, _)| row.costs()));
        let sides = rows.iter().flat_map(|(row, _)| &row.sides);
        let fallbacks = sides.filter_map(|side| side.settled.map(|it| it.served - it.guaranteed));
        if let Some(share) = fallbacks.reduce(f64::max).filter(|it| *it >= DIFFERENCE_MIN) {
            let is_ladder = rows.iter().any(|(row, _)| row.rungs > 1);
            let cost = if is_ladder { "a lower rung" } else { "a fallback" };
            costs.push(format!("{cost} for up to {} of the keys", percent(Some(share))));
        }
        Some(match &costs[..] {
            [] => format!("{gained}, at no measured cost."),
            costs => format!("{gained}, at the cost of {}.", list(costs)),
        })
    }

    /// Why the figures may be inexact.
    pub fn notes(&self) -> Vec<String> {
        let sides = || self.rows.iter().flat_map(|row| &row.sides);
        let mut notes = Vec::new();
        let ranges = self.setup.ranges;
        let fewest =
            sides().filter(|side| side.predicted.is_some()).map(|it| it.settled_ranges).min();
        if let Some(fewest) = fewest.filter(|fewest| *fewest < ranges) {
            notes.push(format!(
                "Some levels were measured on only {fewest} of {ranges} ranges. Raise --cut-time or --rate."
            ));
        }
        let deviation = |side: &SideStats| Some((side.served()? - side.predicted?.served).abs());
        if sides().filter_map(deviation).any(|deviation| deviation > TOLERANCE) {
            notes.push(
                "Some shares differ from the prediction, which assumes that elections and staleness bounds \
                 have passed, and that no call times out under load. Raise --cut-time or --call-timeout."
                    .to_owned(),
            );
        }
        notes
    }
}

/// The table of some comparisons, and their sentences.
pub(super) fn html(stores: &[&Comparison]) -> String {
    let (mut rows, mut sentences) = (Vec::new(), String::new());
    for store in stores {
        let is_repeated =
            stores.iter().filter(|it| it.setup.target == store.setup.target).count() > 1;
        let name = if is_repeated { store.name() } else { store.setup.target.clone() };
        rows.extend(store.rows.iter().map(|row| {
            let conflicts = row.written.as_ref().map(|it| it.conflicts.to_string());
            OverviewRow {
                store: name.clone(),
                operation: row.act,
                level: &row.level,
                is_linearizable: row.promises_linearizability(),
                shares: row.sides.iter().map(SideStats::served).collect(),
                predicted: row.sides.iter().filter_map(|it| Some(it.predicted?.served)).collect(),
                cells: row
                    .staleness_cells()
                    .into_iter()
                    .chain([conflicts.unwrap_or_default()])
                    .collect(),
                lost: row.written.as_ref().map(|it| it.lost),
            }
        }));
        let prefix = if stores.len() > 1 { format!("{}: ", escape(&name)) } else { String::new() };
        for (level, text) in store.tradeoffs() {
            sentences +=
                &format!("<li>{prefix}<code>{}</code> {}</li>", escape(level), escape(&text));
        }
        for note in store.notes() {
            sentences += &format!("<li class=\"warn\">{prefix}{}</li>", escape(&note));
        }
    }
    rows.sort_by_key(|row| (!row.is_linearizable, row.operation == OperationKind::Read));
    let served = Side::BOTH.map(|side| format!("served in the {}<br>(predicted)", side.name()));
    let others = ["staleness:<br>committed", "staleness:<br>uncommitted", "conflicts"];
    let headings = Vec::from_iter(served.into_iter().chain(others.map(String::from)));
    let table = overview::html(&headings, &rows);
    format!("{table}<p class=\"note\">{ANSWER_LEGEND}</p><ul class=\"said\">{sentences}</ul>")
}
