//! Progress of long-running range operations: a bar on a terminal, periodic lines otherwise.

use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};

use crate::cli::output::Output;

/// Interval at which an unchanged step is printed again when there is no bar.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Progress over a number of ranges.
pub(in crate::cli) struct Progress {
    bar: ProgressBar,
    total: u64,
    units: &'static str,
    last_report: Option<(u64, Instant)>,
}

impl Progress {
    /// Creates a progress indicator for the given total number of ranges.
    pub(in crate::cli) fn new(output: &Output, total: u64) -> Self {
        Self::with_units(output, total, "ranges")
    }

    /// Like [`Progress::new`], for units other than ranges.
    pub(in crate::cli) fn with_units(output: &Output, total: u64, units: &'static str) -> Self {
        let bar = if output.is_terminal() && !output.is_json() {
            ProgressBar::new(total)
        } else {
            ProgressBar::hidden()
        };
        if let Ok(style) =
            ProgressStyle::with_template(&format!("{{bar:40}} {{pos}}/{{len}} {units}, {{msg}}"))
        {
            bar.set_style(style);
        }
        Self { bar, total, units, last_report: None }
    }

    /// Sets the total.
    pub(in crate::cli) fn set_total(&mut self, total: u64) {
        self.total = total;
        self.bar.set_length(total);
    }

    /// Reports the completed count and the current step.
    pub(in crate::cli) fn report(&mut self, output: &Output, done: u64, step: &str) {
        self.bar.set_position(done);
        self.bar.set_message(step.to_owned());
        // In a log, print one line per range, plus a periodic line while a range is in progress.
        let is_new = self
            .last_report
            .is_none_or(|(ranges, at)| ranges != done || at.elapsed() >= REPORT_INTERVAL);
        if self.bar.is_hidden() && !output.is_json() && is_new {
            self.last_report = Some((done, Instant::now()));
            output.notice(&format!("{done}/{} {}: {step}", self.total, self.units));
        }
    }

    /// Marks all units as done and shows a final step, on the bar only.
    pub(in crate::cli) fn step(&self, step: &'static str) {
        self.bar.set_position(self.total);
        self.bar.set_message(step);
    }

    /// Clears the bar.
    pub(in crate::cli) fn finish(&self) {
        self.bar.finish_and_clear();
    }
}
