//! Writes the report's files: the HTML page, its charts as SVG, and its data as CSV.

use std::path::Path;

use super::page::{html, pictures};
use super::results::{Comparison, Part};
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
    beside: &[Comparison],
) -> Result<(), LabError> {
    let stores: Vec<&Comparison> = std::iter::once(comparison).chain(beside).collect();
    let texts = [
        ("report.html", html(comparison, beside)),
        ("availability.csv", table(&stores, PHASE_HEADS, phases)),
        ("calls.csv", table(&stores, SLICE_HEADS, slices)),
    ];
    texts
        .into_iter()
        .chain(pictures(&stores))
        .try_for_each(|(name, text)| {
            let path = dir.join(name);
            std::fs::write(&path, text).map_err(|error| LabError::file(&path, error))
        })
}

/// Builds a CSV table with rows for each store, level and side.
fn table(stores: &[&Comparison], heads: &str, lines: fn(&Part) -> Vec<String>) -> String {
    let mut text = format!("store,cut,operation,level,side,{heads}\n");
    for store in stores {
        for row in &store.rows {
            let names = [
                &store.setup.target,
                &store.cut_name(),
                &row.act.to_string(),
                &row.level,
            ];
            let names = names
                .map(|name| format!("\"{}\"", name.replace('"', "\"\"")))
                .join(",");
            for side in Side::BOTH {
                let lines = lines(&row.sides[side.place()]).into_iter();
                text.extend(lines.map(|line| format!("{names},{},{line}\n", side.name())));
            }
        }
    }
    text
}

fn or_empty(number: Option<impl ToString>) -> String {
    number.map(|number| number.to_string()).unwrap_or_default()
}

const PHASE_HEADS: &str = "phase,calls,served,served_lower,refused,unanswered,p50_ms,p99_ms";

fn phases(part: &Part) -> Vec<String> {
    let named = ["before", "cut", "healed"].into_iter().zip(&part.phases);
    named
        .map(|(name, phase)| {
            let (first, lower) = phase.done.split_first().unwrap_or((&0, &[]));
            let counts = [
                phase.calls,
                *first,
                lower.iter().sum(),
                phase.refused,
                phase.silent,
            ];
            let counts = counts.map(|count| count.to_string()).join(",");
            format!(
                "{name},{counts},{},{}",
                or_empty(phase.p50_ms),
                or_empty(phase.p99_ms)
            )
        })
        .collect()
}

const SLICE_HEADS: &str = "asked_at_ms,served,served_lower,refused,unanswered,p50_ms,max_ms";

fn slices(part: &Part) -> Vec<String> {
    let course = &part.course;
    let line = |at: usize| {
        let counts = [&course.done, &course.lower, &course.refused, &course.silent]
            .map(|all| or_empty(all.get(at)));
        let times =
            [&course.p50_ms, &course.max_ms].map(|all| or_empty(all.get(at).copied().flatten()));
        format!(
            "{},{},{}",
            at as u64 * course.slice_ms,
            counts.join(","),
            times.join(",")
        )
    };
    (0..course.done.len()).map(line).collect()
}
