//! The report's tables.

use std::fmt::Write;

use quorate_jepsen::picture::escape;

use super::super::results::{Comparison, Phase, Row, SideStats, StalenessStats};
use super::super::sample::Side;
use super::super::table::{percent, time};

/// The heading of a text column, which is left-aligned.
const ERRORS_HEADING: &str = "errors";

fn time_or_dash(ms: Option<f64>) -> String {
    ms.map_or("\u{2013}".to_owned(), time)
}

pub(super) fn render(comparison: &Comparison) -> String {
    calls(comparison) + &ages(comparison) + &writes(comparison) + &problems(comparison)
}

fn table(note: &str, headings: &[&str], rows: &str) -> String {
    let headings: String = headings
        .iter()
        .enumerate()
        .map(|(index, heading)| match index {
            0 | 1 => format!("<th class=\"left\">{heading}</th>"),
            _ if *heading == ERRORS_HEADING => format!("<th class=\"left\">{heading}</th>"),
            _ => format!("<th>{heading}</th>"),
        })
        .collect();
    format!(
        "<p class=\"soft\">{note}</p><div class=\"scroll\"><table><thead><tr>{headings}</tr></thead>\
         <tbody>{rows}</tbody></table></div>"
    )
}

/// Formats a level, with each rung of a ladder on its own line.
fn level(row: &Row) -> String {
    let level = escape(&row.level).replace(" &gt; ", "<br>&gt; ");
    format!("<code>{level}</code>")
}

/// Starts a table row. Only the first side's row shows the level.
fn start_row(row: &Row, side: Side) -> String {
    let (class, name) = match side {
        Side::Majority => (" class=\"first\"", format!("{} {}", row.act, level(row))),
        Side::Minority => ("", String::new()),
    };
    format!("<tr{class}><td class=\"left\">{name}</td><td class=\"left\">{}</td>", side.name())
}

fn cells(cells: &[String]) -> String {
    cells.iter().map(|cell| format!("<td>{cell}</td>")).collect()
}

fn calls(comparison: &Comparison) -> String {
    let mut rows = String::new();
    for row in &comparison.rows {
        for side in Side::BOTH {
            let part = &row.sides[side.index()];
            rows += &start_row(row, side);
            rows += &call_cells(part);
            rows += "</tr>";
        }
    }
    table(
        "The share of calls served, with median and p99 latency; the longest outage (silence) during the \
         partition (cut); and the time to the first served call after the partition started and after it \
         healed.",
        &[
            "level",
            "side",
            "before",
            "p50",
            "p99",
            "cut",
            "p50",
            "p99",
            "healed",
            "p50",
            "p99",
            "silence",
            "after cut",
            "after heal",
        ],
        &rows,
    )
}

fn call_cells(part: &SideStats) -> String {
    let phase_cells = |phase: &Phase| {
        [percent(phase.served()), time_or_dash(phase.p50_ms), time_or_dash(phase.p99_ms)]
    };
    let mut all: Vec<String> = part.phases.iter().flat_map(phase_cells).collect();
    all.push(time(part.silence_ms));
    all.push(time_or_dash(part.first_after_cut_ms));
    all.push(time_or_dash(part.first_after_heal_ms));
    cells(&all)
}

fn ages(comparison: &Comparison) -> String {
    let has_eventual = comparison.rows.iter().flat_map(|row| &row.sides);
    let has_eventual = has_eventual.clone().any(|part| part.behind[1].is_some());
    let mut rows = String::new();
    for row in &comparison.rows {
        for side in Side::BOTH {
            let staleness = &row.sides[side.index()].behind;
            if staleness.iter().all(Option::is_none) {
                continue;
            }
            rows += &start_row(row, side);
            rows += &age_cells(staleness[0].as_ref());
            if has_eventual {
                rows += &age_cells(staleness[1].as_ref());
            }
            rows += "</tr>";
        }
    }
    let mut headings = vec!["level", "side"];
    let columns = ["reads", "behind", "median age", "oldest", "versions"];
    headings.extend(columns);
    let note = if has_eventual {
        headings.extend(columns);
        "Read staleness over the whole run: first relative to acknowledged strong writes, then to \
         acknowledged eventual writes."
    } else {
        "Read staleness relative to acknowledged writes, over the whole run."
    };
    table(note, &headings, &rows)
}

fn age_cells(staleness: Option<&StalenessStats>) -> String {
    match staleness {
        Some(stats) => cells(&[
            stats.reads.to_string(),
            percent(Some(stats.stale as f64 / stats.reads.max(1) as f64)),
            time(stats.p50_ms),
            time(stats.max_ms),
            stats.max_versions.to_string(),
        ]),
        None => cells(&[
            "\u{2013}".to_owned(),
            String::new(),
            String::new(),
            String::new(),
            String::new(),
        ]),
    }
}

fn writes(comparison: &Comparison) -> String {
    let mut rows = String::new();
    for row in &comparison.rows {
        let Some(written) = &row.written else {
            continue;
        };
        let class = if written.lost > 0 { " class=\"worst\"" } else { "" };
        // Writing to a string does not fail.
        let _ = write!(
            rows,
            "<tr class=\"first\"><td class=\"left\">{}</td><td class=\"left\">both</td><td>{}</td>\
             <td{class}>{}</td><td>{}</td><td>{}</td></tr>",
            level(row),
            written.acknowledged,
            written.lost,
            written.contended_keys,
            written.conflicts
        );
    }
    table(
        "Acknowledged writes, verified by the final reads.",
        &["level", "sides", "acknowledged", "lost", "contended keys", "in conflict"],
        &rows,
    )
}

fn problems(comparison: &Comparison) -> String {
    let mut rows = String::new();
    for row in &comparison.rows {
        for side in Side::BOTH {
            let problems = &row.sides[side.index()].problems;
            if problems.is_empty() {
                continue;
            }
            let errors = problems.iter();
            let errors = errors.map(|(error, count)| format!("{} \u{00d7}{count}", escape(error)));
            let errors: Vec<String> = errors.collect();
            // Repeat the level in each row, because only one side may have errors.
            let _ = write!(
                rows,
                "<tr class=\"first\"><td class=\"left\">{} {}</td><td class=\"left\">{}</td>\
                 <td class=\"left\">{}</td></tr>",
                row.act,
                level(row),
                side.name(),
                errors.join(", ")
            );
        }
    }
    if rows.is_empty() {
        return String::new();
    }
    table("Errors of calls that were not served.", &["level", "side", ERRORS_HEADING], &rows)
}
