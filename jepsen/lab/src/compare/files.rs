//! Writes the report's files: the HTML page, its charts as SVG, and its data as CSV.

use std::path::Path;

use super::page::{html, svg_files};
use super::results::{Comparison, SideStats};
use super::sample::Side;
use crate::error::LabError;

/// Writes `report.html` for one or more comparisons into `dir`, together with the SVG and CSV files.
///
/// # Errors
///
/// A file cannot be written.
pub fn write_report(
    dir: &Path,
    comparison: &Comparison,
    others: &[Comparison],
) -> Result<(), LabError> {
    let stores: Vec<&Comparison> = std::iter::once(comparison).chain(others).collect();
    let texts = [
        ("report.html", html(comparison, others)),
        ("availability.csv", table(&stores, PHASE_HEADER, phases)),
        ("calls.csv", table(&stores, SLICE_HEADER, slices)),
    ];
    texts.into_iter().chain(svg_files(&stores)).try_for_each(|(name, text)| {
        let path = dir.join(name);
        std::fs::write(&path, text).map_err(|error| LabError::file(&path, error))
    })
}

/// Builds a CSV table with rows for each store, level and side.
fn table(stores: &[&Comparison], header: &str, lines: fn(&SideStats) -> Vec<String>) -> String {
    let mut text = format!("store,cut,operation,level,side,{header}\n");
    for store in stores {
        for row in &store.rows {
            let names =
                [&store.setup.target, &store.partition_name(), &row.act.to_string(), &row.level];
            let names = names.map(|name| quoted(name)).join(",");
            for side in Side::BOTH {
                let lines = lines(&row.sides[side.index()]).into_iter();
                text.extend(lines.map(|line| format!("{names},{},{line}\n", side.name())));
            }
        }
    }
    text
}

/// Quotes a CSV field.
pub(super) fn quoted(text: &str) -> String {
    format!("\"{}\"", text.replace('"', "\"\""))
}

pub(super) fn or_empty(number: Option<impl ToString>) -> String {
    number.map(|number| number.to_string()).unwrap_or_default()
}

const PHASE_HEADER: &str = "phase,calls,served,served_lower,refused,unanswered,p50_ms,p99_ms";

fn phases(part: &SideStats) -> Vec<String> {
    let named = ["before", "cut", "healed"].into_iter().zip(&part.phases);
    named
        .map(|(name, phase)| {
            let (first, lower) = phase.done.split_first().unwrap_or((&0, &[]));
            let counts = [phase.calls, *first, lower.iter().sum(), phase.refused, phase.silent];
            let counts = counts.map(|count| count.to_string()).join(",");
            format!("{name},{counts},{},{}", or_empty(phase.p50_ms), or_empty(phase.p99_ms))
        })
        .collect()
}

const SLICE_HEADER: &str = "asked_at_ms,served,served_lower,refused,unanswered,p50_ms,max_ms";

fn slices(part: &SideStats) -> Vec<String> {
    let series = &part.course;
    let line = |at: usize| {
        let counts = [&series.done, &series.lower, &series.refused, &series.silent]
            .map(|all| or_empty(all.get(at)));
        let times =
            [&series.p50_ms, &series.max_ms].map(|all| or_empty(all.get(at).copied().flatten()));
        format!("{},{},{}", at as u64 * series.slice_ms, counts.join(","), times.join(","))
    };
    (0..series.done.len()).map(line).collect()
}
