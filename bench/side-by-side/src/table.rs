//! Renders results: the medians of two stores with their ratio, and the cost of each load.
//!
//! Each comparison defines its own rows (`against_etcd`, `against_cassandra`).

use std::io::Write;

use comfy_table::{CellAlignment, Table, presets};

use crate::cell::Cell;
use crate::measure::{Run, Sample};

/// The target ratio of Quorate to the other store.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Wanted {
    /// Smaller is better.
    AtMost(f64),
    /// Larger is better.
    AtLeast(f64),
}

impl Wanted {
    /// Whether `ratio` meets the target. An unmeasured ratio does not.
    pub fn is_reached(self, ratio: f64) -> bool {
        match self {
            Self::AtMost(most) => ratio <= most,
            Self::AtLeast(least) => ratio >= least,
        }
    }

    fn text(self) -> String {
        match self {
            Self::AtMost(most) => format!("at most {most}x"),
            Self::AtLeast(least) => format!("at least {least}x"),
        }
    }
}

/// One table row: a value for each store and the target ratio.
pub struct Row {
    /// The name of the measurement.
    pub name: String,
    /// The other store's value.
    pub other: f64,
    /// Quorate's value.
    pub own: f64,
    /// The unit of both values.
    pub unit: &'static str,
    /// The target ratio.
    pub wanted: Wanted,
}

/// Prints a cell's result to standard error as soon as it is available.
pub fn progress(store: &str, cell: Cell, sample: &Sample) {
    let report = &sample.report;
    let error = match report.messages.first() {
        Some((message, _)) => format!(", {} errors: {message}", report.errors),
        None => String::new(),
    };
    let bytes = match sample.bytes_per_request {
        Some(bytes) => format!(", {bytes:.0} B to disk per request"),
        None => String::new(),
    };
    let line = format!(
        "{store:>9}  {cell}: {:.0}/s, p50 {:.2} ms, p99 {:.2} ms, {} us node CPU per request{bytes}{error}",
        report.ops_per_second,
        report.p50_us as f64 / 1000.0,
        report.p99_us as f64 / 1000.0,
        sample.cpu_per_request.as_micros(),
    );
    // A closed terminal does not stop the measurement.
    let _ = writeln!(std::io::stderr().lock(), "{line}");
}

/// Renders rows as a Markdown table, under the other store's name.
pub fn render_rows(other: &str, rows: &[Row]) -> Table {
    let header = ["workload", other, "Quorate", "ratio", "target", ""];
    let mut table = markdown(&header);
    for row in rows {
        let ratio = row.own / row.other;
        table.add_row([
            row.name.clone(),
            format!("{} {}", number(row.other), row.unit),
            format!("{} {}", number(row.own), row.unit),
            format!("{ratio:.2}x"),
            row.wanted.text(),
            verdict(row.wanted.is_reached(ratio)).to_owned(),
        ]);
    }
    table
}

/// Throughput, latency and CPU time of every load of the stores, by name.
pub fn render_cost(stores: &[(&str, &[Run])]) -> Table {
    let mut table = markdown(&[
        "store",
        "load",
        "per second",
        "p50 ms",
        "p99 ms",
        "CPU us",
        "errors",
    ]);
    for &(name, runs) in stores {
        let cells = runs.iter().flat_map(|run| run.samples.keys());
        let mut cells: Vec<Cell> = cells.copied().collect();
        cells.sort();
        cells.dedup();
        for cell in cells {
            let p50 = |run: &Run| p50_ms(run, cell);
            let errors = |run: &Run| Some(run.samples.get(&cell)?.report.errors as f64);
            let p99 = |run: &Run| Some(run.samples.get(&cell)?.report.p99_us as f64 / 1e3);
            let cpu = |run: &Run| Some(run.samples.get(&cell)?.cpu_per_request.as_secs_f64() * 1e6);
            table.add_row([
                name.to_owned(),
                cell.to_string(),
                number(median(runs, |run| per_second(run, cell))),
                number(median(runs, p50)),
                number(median(runs, p99)),
                number(median(runs, cpu)),
                number(median(runs, errors)),
            ]);
        }
    }
    table
}

/// An empty Markdown table; all columns but the first are numbers.
pub fn markdown(header: &[&str]) -> Table {
    let mut table = Table::new();
    table
        .load_style(presets::ASCII_MARKDOWN)
        .set_header(header.to_vec());
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}

/// Returns the text of the last column.
pub fn verdict(reached: bool) -> &'static str {
    match reached {
        true => "reached",
        false => "not reached",
    }
}

/// Requests per second.
pub fn per_second(run: &Run, cell: Cell) -> Option<f64> {
    Some(run.samples.get(&cell)?.report.ops_per_second)
}

/// Median latency in milliseconds.
pub fn p50_ms(run: &Run, cell: Cell) -> Option<f64> {
    Some(run.samples.get(&cell)?.report.p50_us as f64 / 1e3)
}

/// The largest resident memory of any node.
pub fn resident_mb(run: &Run) -> Option<f64> {
    Some(run.resident_bytes? as f64 / 1e6)
}

/// Returns the median over the runs that have a value, or NaN if none does.
pub fn median(runs: &[Run], value: impl Fn(&Run) -> Option<f64>) -> f64 {
    let mut values: Vec<f64> = runs.iter().filter_map(value).collect();
    values.sort_by(f64::total_cmp);
    match (values.len() / 2, values.len() % 2) {
        (0, 0) => f64::NAN,
        (half, 0) => (values[half - 1] + values[half]) / 2.0,
        (half, _) => values[half],
    }
}

/// Formats a number with three significant digits.
pub fn number(value: f64) -> String {
    match value {
        value if value.is_nan() => "-".to_owned(),
        value if value >= 100.0 => format!("{value:.0}"),
        value if value >= 10.0 => format!("{value:.1}"),
        value => format!("{value:.2}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(resident_bytes: u64) -> Run {
        Run {
            resident_bytes: Some(resident_bytes),
            ..Run::default()
        }
    }

    #[test]
    fn medians_of_odd_and_even_and_no_runs() {
        let bytes = |run: &Run| Some(run.resident_bytes? as f64);
        assert_eq!(median(&[run(9), run(1), run(5)], bytes), 5.0);
        assert_eq!(median(&[run(1), run(4)], bytes), 2.5);
        assert!(median(&[], bytes).is_nan());
        assert!(median(&[run(1)], |_| None).is_nan());
    }

    #[test]
    fn what_was_not_measured_is_not_reached() {
        assert!(Wanted::AtMost(0.6).is_reached(0.6));
        assert!(!Wanted::AtMost(0.6).is_reached(f64::NAN));
        assert!(!Wanted::AtLeast(3.0).is_reached(f64::NAN));
        assert!(!Wanted::AtLeast(3.0).is_reached(2.99));
    }
}
