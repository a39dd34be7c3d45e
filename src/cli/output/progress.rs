//! Progress of long-running range operations: a bar on a terminal, periodic lines otherwise.

use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};

use crate::cli::output::Output;

/// Interval at which an unchanged step is printed again when there is no bar.
const TELL_INTERVAL: Duration = Duration::from_secs(5);

/// Progress over a number of ranges.
pub(in crate::cli) struct Progress {
    bar: ProgressBar,
    all: u64,
    units: &'static str,
    told: Option<(u64, Instant)>,
}

impl Progress {
    /// Creates a progress indicator for the given total number of ranges.
    pub(in crate::cli) fn new(output: &Output, all: u64) -> Self {
        Self::of_units(output, all, "ranges")
    }

    /// Like [`Progress::new`], for units other than ranges.
    pub(in crate::cli) fn of_units(output: &Output, all: u64, units: &'static str) -> Self {
        let bar = if output.is_terminal() && !output.is_json() {
            ProgressBar::new(all)
        } else {
            ProgressBar::hidden()
        };
        if let Ok(style) =
            ProgressStyle::with_template(&format!("{{bar:40}} {{pos}}/{{len}} {units}, {{msg}}"))
        {
            bar.set_style(style);
        }
        Self {
            bar,
            all,
            units,
            told: None,
        }
    }

    /// Sets the total.
    pub(in crate::cli) fn of(&mut self, all: u64) {
        self.all = all;
        self.bar.set_length(all);
    }

    /// Reports the completed count and the current step.
    pub(in crate::cli) fn tell(&mut self, output: &Output, done: u64, step: &str) {
        self.bar.set_position(done);
        self.bar.set_message(step.to_owned());
        // In a log, print one line per range, plus a periodic line while a range is in progress.
        let is_new = self
            .told
            .is_none_or(|(ranges, at)| ranges != done || at.elapsed() >= TELL_INTERVAL);
        if self.bar.is_hidden() && !output.is_json() && is_new {
            self.told = Some((done, Instant::now()));
            output.remark(&format!("{done}/{} {}: {step}", self.all, self.units));
        }
    }

    /// Marks all units as done and shows a final step, on the bar only.
    pub(in crate::cli) fn step(&self, step: &'static str) {
        self.bar.set_position(self.all);
        self.bar.set_message(step);
    }

    /// Clears the bar.
    pub(in crate::cli) fn end(&self) {
        self.bar.finish_and_clear();
    }
}
