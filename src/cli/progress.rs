//! How far long work on ranges is: a bar on a terminal, else a line from time to time.

use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};

use super::output::Output;

/// How often the same step is told again where no bar can be drawn.
const TELL_INTERVAL: Duration = Duration::from_secs(5);

/// Progress over a number of ranges.
pub(super) struct Progress {
    bar: ProgressBar,
    all: u64,
    units: &'static str,
    told: Option<(u64, Instant)>,
}

impl Progress {
    /// `all`: how many ranges there are to do.
    pub(super) fn new(output: &Output, all: u64) -> Self {
        Self::of_units(output, all, "ranges")
    }

    /// The same where others than ranges are counted.
    pub(super) fn of_units(output: &Output, all: u64, units: &'static str) -> Self {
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

    /// There are so many to do.
    pub(super) fn of(&mut self, all: u64) {
        self.all = all;
        self.bar.set_length(all);
    }

    /// So many are done, and this is being done now.
    pub(super) fn tell(&mut self, output: &Output, done: u64, step: &str) {
        self.bar.set_position(done);
        self.bar.set_message(step.to_owned());
        // In a log one line a range is enough, and one from time to time while it is filled.
        let is_new = self
            .told
            .is_none_or(|(ranges, at)| ranges != done || at.elapsed() >= TELL_INTERVAL);
        if self.bar.is_hidden() && !output.is_json() && is_new {
            self.told = Some((done, Instant::now()));
            output.remark(&format!("{done}/{} {}: {step}", self.all, self.units));
        }
    }

    /// All are done, and this is left; said only on the bar.
    pub(super) fn step(&self, step: &'static str) {
        self.bar.set_position(self.all);
        self.bar.set_message(step);
    }

    /// Takes the bar away.
    pub(super) fn end(&self) {
        self.bar.finish_and_clear();
    }
}
