//! Renders findings as a self-contained HTML page.
//!
//! A timeline shows calls as bars, with one row per process. A cycle shows transactions and why each
//! must precede the next. Only the operations that a finding mentions are drawn.

use std::collections::BTreeMap;
use std::fmt::Write;

use crate::report::{Finding, Report};

/// The illustration of a finding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Picture {
    /// Calls on a timeline.
    Timeline(Vec<Bar>),
    /// A cycle of transactions, each with the reason why it precedes the next.
    Cycle(Vec<(String, String)>),
}

/// One call in a timeline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bar {
    /// The row's label: the calling process.
    pub row: String,
    /// Position of the invocation.
    pub begin: u64,
    /// Position of the return; `None` if the call never returned.
    pub end: Option<u64>,
    /// A description of the call.
    pub label: String,
    /// Whether this is the call that cannot be linearized.
    pub is_violation: bool,
}

const BAR_HEIGHT: usize = 26;
const ROW_HEIGHT: usize = 40;
/// The x coordinate at which bars start, to the right of the row labels.
const LEFT: usize = 110;
/// The horizontal distance between consecutive events.
const EVENT_WIDTH: usize = 90;

/// The style sheet for pages with findings.
pub const STYLE: &str = "body{font:15px/1.45 system-ui,sans-serif;margin:2em auto;max-width:70em;\
padding:0 1em;color:#222;background:#fff}h1 b{padding:.1em .5em;border-radius:.3em;color:#fff}\
.valid{background:#2a7d46}.invalid{background:#b3261e}.unknown{background:#8a6d00}\
section{border-top:1px solid #ccc;margin-top:1.5em}.scroll{overflow-x:auto}\
svg{max-width:100%;font:13px system-ui,sans-serif}li{margin:.2em 0}\
.node{border:1px solid #888;border-radius:.5em;padding:.4em .8em;background:#f6f6f6}\
.why{margin:.2em 0 .2em 2em;color:#555}.why:before{content:'\u{2193} '}";

/// Renders a report as an HTML page.
pub fn html(report: &Report, model: &str) -> String {
    let mut page = format!(
        "<!doctype html><html lang=\"en\"><meta charset=\"utf-8\"><title>{model}: {verdict}</title>\
         <style>{STYLE}</style><h1>{model}: <b class=\"{verdict}\">{verdict}</b></h1>\
         <p>{operations} operations</p>",
        verdict = report.verdict,
        operations = report.operations,
    );
    if let Some(reason) = &report.unknown {
        page += &format!("<p>Inconclusive: {}</p>", escape(reason));
    }
    if !report.ruled_out.is_empty() {
        let models = report.ruled_out.join(", ");
        page += &format!("<p>Ruled out: {models}, and all stronger models</p>");
    }
    page + &findings(report) + "</html>\n"
}

/// Renders the findings as HTML fragments for a page that includes [`STYLE`].
pub fn findings(report: &Report) -> String {
    let sections: String = report.findings.iter().map(section).collect();
    let remarks = report.remarks.iter();
    let remarks = remarks.map(|remark| format!("<p>{}</p>", escape(remark)));
    sections + &remarks.collect::<String>()
}

fn section(finding: &Finding) -> String {
    let key = finding.key.as_ref();
    let key = key.map(|key| format!(" (key {})", escape(key)));
    let mut section = format!(
        "<section><h2>{}{}</h2><p>{}</p>",
        escape(&finding.anomaly),
        key.unwrap_or_default(),
        escape(&finding.summary)
    );
    match &finding.picture {
        Some(Picture::Timeline(bars)) => section += &timeline(bars),
        Some(Picture::Cycle(nodes)) => section += &cycle(nodes),
        None => {
            let steps = finding.steps.iter();
            let steps = steps.map(|step| format!("<li>{}</li>", escape(step)));
            section += &format!("<ul>{}</ul>", steps.collect::<String>());
        }
    }
    section + "</section>"
}

/// Escapes text for HTML content and attributes.
pub fn escape(text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;");
    text.replace('>', "&gt;").replace('"', "&quot;")
}

/// Draws events evenly spaced, because only their order matters.
fn timeline(bars: &[Bar]) -> String {
    let ends = bars.iter().flat_map(|bar| [Some(bar.begin), bar.end]);
    let mut columns: BTreeMap<u64, usize> = ends.flatten().map(|at| (at, 0)).collect();
    for (column, (_, coordinate)) in columns.iter_mut().enumerate() {
        *coordinate = LEFT + column * EVENT_WIDTH;
    }
    let mut rows: BTreeMap<&str, usize> = bars.iter().map(|bar| (bar.row.as_str(), 0)).collect();
    for (row, (_, coordinate)) in rows.iter_mut().enumerate() {
        *coordinate = row * ROW_HEIGHT;
    }
    let (width, height) = (LEFT + columns.len() * EVENT_WIDTH, rows.len() * ROW_HEIGHT);
    let mut svg = format!("<div><svg width=\"{width}\" viewBox=\"0 0 {width} {height}\">");
    for (row, y) in &rows {
        // Writing to a string does not fail.
        let _ = write!(svg, "<text x=\"0\" y=\"{}\">{}</text>", y + 18, escape(row));
    }
    for bar in bars {
        let (x, y) = (columns[&bar.begin], rows[bar.row.as_str()]);
        let end = bar.end.map_or(width, |end| columns[&end]);
        let fill = match (bar.is_violation, bar.end) {
            (true, _) => "#f4b6b1",
            (false, Some(_)) => "#cfe0f5",
            (false, None) => "#eee3c2",
        };
        let label = escape(&bar.label);
        let _ = write!(
            svg,
            "<rect x=\"{x}\" y=\"{y}\" width=\"{}\" height=\"{BAR_HEIGHT}\" rx=\"4\" \
             fill=\"{fill}\" stroke=\"#777\"/><text x=\"{}\" y=\"{}\">{label}</text>",
            end.saturating_sub(x).max(8),
            x + 6,
            y + 18
        );
    }
    svg + "</svg></div>"
}

fn cycle(nodes: &[(String, String)]) -> String {
    let mut text = String::new();
    for (node, reason) in nodes {
        let (node, reason) = (escape(node), escape(reason));
        let _ = write!(text, "<div class=\"node\">{node}</div><div class=\"why\">{reason}</div>");
    }
    let first = nodes.first().map(|(node, _)| escape(node));
    text + &format!("<div class=\"node\">{}</div>", first.unwrap_or_default())
}
