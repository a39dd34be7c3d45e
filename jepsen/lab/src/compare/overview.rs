//! The table that a comparison and an atlas open with: a row per store and level.

use quorate_jepsen::picture::escape;

use super::files::or_empty;
use super::probe::OperationKind;
use super::table::percent;

/// The styles that the table adds to those of the page.
pub(super) const STYLE: &str = "#overview table{width:100%;font-size:.9em}#overview td{padding:.1em .5em}\
    #overview td.left{white-space:normal}\
    .bar{display:inline-block;width:3.5em;height:.7em;background:var(--line)}\
    .bar i{display:block;height:100%;background:var(--done)}";

/// One level of one store.
pub(super) struct OverviewRow<'a> {
    pub(super) store: String,
    pub(super) operation: OperationKind,
    pub(super) level: &'a str,
    pub(super) is_linearizable: bool,
    /// The shares of calls that were served, one for each of the table's share columns.
    pub(super) shares: Vec<Option<f64>>,
    /// The prediction of each share; empty if there is none.
    pub(super) predicted: Vec<f64>,
    /// The text of the further columns.
    pub(super) cells: Vec<String>,
    pub(super) lost: Option<usize>,
}

/// The name of a group of rows.
pub(super) fn heading(is_linearizable: bool, operation: OperationKind) -> String {
    format!("{} {operation}s", if is_linearizable { "Linearizable" } else { "Weaker" })
}

/// Renders rows that are sorted by group. `headings` name the shares and cells, and must be valid HTML.
pub(super) fn html(headings: &[String], rows: &[OverviewRow<'_>]) -> String {
    let mut html = format!(
        "<div class=\"scroll\"><table><thead><tr><th class=\"left\">store<th class=\"left\">level<th>{}\
         <th>lost<br>writes<tbody>",
        headings.join("<th>")
    );
    let heading_of = |row: &OverviewRow<'_>| heading(row.is_linearizable, row.operation);
    for group in rows.chunk_by(|one, next| heading_of(one) == heading_of(next)) {
        let (columns, title) = (headings.len() + 3, heading_of(&group[0]));
        html +=
            &format!("<tr class=\"first\"><td class=\"left\" colspan=\"{columns}\"><b>{title}</b>");
        for row in group {
            let (store, level) = (escape(&row.store), escape(row.level));
            html += &format!("<tr><td class=\"left\">{store}<td class=\"left mono\">{level}");
            for (column, share) in row.shares.iter().enumerate() {
                let (text, width) = (percent(*share), share.unwrap_or_default() * 100.0);
                let predicted = row.predicted.get(column).map(|it| percent(Some(*it)));
                let predicted = predicted.map(|it| format!("<span class=\"soft\">({it})</span> "));
                html += &format!(
                    "<td>{text} {}<span class=\"bar\"><i style=\"width:{width:.0}%\"></i></span>",
                    or_empty(predicted)
                );
            }
            html.extend(row.cells.iter().map(|cell| format!("<td>{}", escape(cell))));
            let class = if row.lost > Some(0) { "worst" } else { "" };
            html += &format!("<td class=\"{class}\">{}", or_empty(row.lost));
        }
    }
    html + "</table></div>"
}
