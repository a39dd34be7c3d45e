//! The table that a comparison and an atlas open with: a row per store and level.

use quorate_jepsen::picture::escape;

use super::files::or_empty;
use super::probe::OperationKind;
use super::results::{Comparison, Row};
use super::sample::Side;
use super::table::{percent, time};

/// The styles that the table adds to those of the page.
pub(super) const STYLE: &str = "#overview table{width:100%;font-size:.9em}#overview td{padding:.1em .5em}\
    .bar{display:inline-block;width:9em;height:.7em;background:var(--line)}\
    .bar i{display:block;height:100%;background:var(--done)}";

/// One level of one store.
pub(super) struct OverviewRow<'a> {
    pub(super) store: String,
    pub(super) operation: OperationKind,
    pub(super) level: &'a str,
    pub(super) is_linearizable: bool,
    /// The shares of calls that were served, one for each of the table's share columns.
    pub(super) shares: Vec<Option<f64>>,
    pub(super) gap_ms: Option<f64>,
    pub(super) staleness_ms: Option<f64>,
    pub(super) lost: Option<usize>,
}

/// The name of a group of rows.
pub(super) fn heading(is_linearizable: bool, operation: OperationKind) -> String {
    format!("{} {operation}s", if is_linearizable { "Linearizable" } else { "Weaker" })
}

/// Renders rows that are sorted by group. `share_headings` must be valid HTML.
pub(super) fn html(share_headings: &[String], rows: &[OverviewRow<'_>]) -> String {
    let mut html = format!(
        "<div class=\"scroll\"><table><thead><tr><th><th class=\"left\">store<th class=\"left\">level<th>{}\
         <th>longest gap<th>staleness<th>lost writes<tbody>",
        share_headings.join("<th>")
    );
    let heading_of = |row: &OverviewRow<'_>| heading(row.is_linearizable, row.operation);
    for group in rows.chunk_by(|one, next| heading_of(one) == heading_of(next)) {
        let mut start =
            format!("<tr class=\"first\"><td class=\"left\"><b>{}</b>", heading_of(&group[0]));
        for row in group {
            html += &std::mem::replace(&mut start, "<tr><td>".to_owned());
            let (store, level) = (escape(&row.store), escape(row.level));
            html += &format!("<td class=\"left\">{store}<td class=\"left mono\">{level}");
            for share in &row.shares {
                let (text, width) = (percent(*share), share.unwrap_or_default() * 100.0);
                html += &format!(
                    "<td>{text} <span class=\"bar\"><i style=\"width:{width:.0}%\"></i></span>"
                );
            }
            let [gap, staleness] = [row.gap_ms, row.staleness_ms].map(|ms| or_empty(ms.map(time)));
            let class = if row.lost > Some(0) { "worst" } else { "" };
            html +=
                &format!("<td>{gap}<td>{staleness}<td class=\"{class}\">{}", or_empty(row.lost));
        }
    }
    html + "</table></div>"
}

fn row_of(store: String, row: &Row) -> OverviewRow<'_> {
    let sides = Side::BOTH.map(|side| &row.sides[side.index()]);
    let shares = Vec::from_iter(sides.iter().map(|side| side.phases[1].served()));
    let serving = sides.iter().zip(&shares).filter(|(_, share)| **share > Some(0.5));
    let staleness = sides.iter().flat_map(|side| side.behind.iter().flatten());
    OverviewRow {
        store,
        operation: row.act,
        level: &row.level,
        // Earlier releases did not record the promise.
        is_linearizable: row.is_linearizable || row.level == "linearizable",
        gap_ms: serving.map(|(side, _)| side.silence_ms).reduce(f64::max),
        staleness_ms: staleness.map(|it| it.max_ms).reduce(f64::max),
        lost: row.written.as_ref().map(|it| it.lost),
        shares,
    }
}

fn rows_of<'a>(stores: &[&'a Comparison]) -> Vec<OverviewRow<'a>> {
    let mut rows = Vec::new();
    for store in stores {
        let is_repeated =
            stores.iter().filter(|it| it.setup.target == store.setup.target).count() > 1;
        let name = if is_repeated { store.name() } else { store.setup.target.clone() };
        rows.extend(store.rows.iter().map(|row| row_of(name.clone(), row)));
    }
    rows.sort_by_key(|row| (!row.is_linearizable, row.operation == OperationKind::Read));
    rows
}

/// The table of some comparisons, with a note that explains it.
pub(super) fn of_comparisons(stores: &[&Comparison]) -> String {
    let headings = Side::BOTH.map(|side| format!("served on the {} side", side.name()));
    html(&headings, &rows_of(stores))
        + "<p class=\"note\">Served: successful calls during the partition. Gap: the longest wait on a side that \
           served most calls. Staleness: the age of the oldest write that a read missed.</p>"
}

impl Comparison {
    /// The headings of [`Comparison::overview`].
    pub const OVERVIEW_HEADINGS: [&str; 7] = [
        "operation",
        "level",
        "served in majority",
        "in minority",
        "longest gap",
        "staleness",
        "lost",
    ];

    /// A line for each level, for a terminal.
    pub fn overview(&self) -> Vec<[String; 7]> {
        let line = |row: OverviewRow<'_>| {
            [
                row.operation.to_string(),
                row.level.to_owned(),
                percent(row.shares[0]),
                percent(row.shares[1]),
                or_empty(row.gap_ms.map(time)),
                or_empty(row.staleness_ms.map(time)),
                or_empty(row.lost),
            ]
        };
        rows_of(&[self]).into_iter().map(line).collect()
    }
}
