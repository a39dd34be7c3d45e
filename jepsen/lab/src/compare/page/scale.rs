//! Chart layout: a linear time axis, a logarithmic scale for latency and staleness, and row labels.

use std::fmt::Write;

use quorate_jepsen::picture::escape;

use super::super::results::{Comparison, Row};

/// Maps time linearly to an x coordinate.
#[derive(Clone, Copy, Debug)]
pub(super) struct TimeScale {
    pub(super) left: f64,
    pub(super) width: f64,
    pub(super) total_ms: f64,
}

impl TimeScale {
    pub(super) fn position(&self, ms: f64) -> f64 {
        self.left + self.width * (ms / self.total_ms.max(1.0)).clamp(0.0, 1.0)
    }

    /// The seconds to label on the axis, at most about ten of them.
    pub(super) fn ticks(&self) -> Vec<u64> {
        let seconds = (self.total_ms / 1e3).floor() as u64;
        let steps = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 1800, 3600];
        let step = steps.into_iter().find(|step| seconds / step <= 9);
        let step = step.unwrap_or(7200);
        (0..=seconds / step).map(|tick| tick * step).collect()
    }
}

/// A vertical logarithmic scale. Values below the minimum are drawn at the bottom.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogScale {
    pub(super) bottom: f64,
    pub(super) height: f64,
    pub(super) min_ms: f64,
    pub(super) max_ms: f64,
}

impl LogScale {
    pub(super) fn position(&self, ms: f64) -> f64 {
        let share = (ms / self.min_ms).ln() / (self.max_ms / self.min_ms).ln();
        let share = if ms > 0.0 { share.clamp(0.0, 1.0) } else { 0.0 };
        self.bottom - self.height * share
    }

    /// The powers of ten within the scale's range.
    pub(super) fn ticks(&self) -> Vec<f64> {
        let powers = (0..9).map(|power| 10_f64.powi(power - 1));
        powers.filter(|ms| (self.min_ms..=self.max_ms).contains(ms)).collect()
    }
}

/// Draws a row's level label, centered on `middle`, with one line per rung of a ladder.
pub(super) fn level_names(row: &Row, middle: f64) -> String {
    let rungs: Vec<&str> = row.level.split(" > ").collect();
    let first = middle + 4.0 - 7.5 * (rungs.len() - 1) as f64;
    let mut svg = format!("<text x=\"0\" y=\"{first:.1}\" class=\"soft\">{}</text>", row.act);
    for (number, rung) in rungs.iter().enumerate() {
        let (y, sign) = (first + 15.0 * number as f64, if number > 0 { "&gt; " } else { "" });
        let rung = escape(rung);
        // Writing to a string does not fail.
        let _ = write!(svg, "<text x=\"42\" y=\"{y:.1}\" class=\"mono\">{sign}{rung}</text>");
    }
    svg
}

/// One row of a chart that has a row per level.
pub(super) enum Line<'a> {
    /// A store's name, shown if there are several stores.
    Store(String),
    Level(&'a Row),
}

/// The gap between reads and writes, and between stores.
const GROUP_GAP: f64 = 14.0;
const STORE_HEIGHT: f64 = 26.0;

/// Returns each row with its y coordinate, and the bottom of the last row.
pub(super) fn lines<'a>(
    stores: &[&'a Comparison],
    top: f64,
    row_height: f64,
) -> (Vec<(f64, Line<'a>)>, f64) {
    let (mut lines, mut y) = (Vec::new(), top);
    for (index, store) in stores.iter().enumerate() {
        if stores.len() > 1 {
            y += if index > 0 { GROUP_GAP } else { 0.0 };
            lines.push((y, Line::Store(store.name())));
            y += STORE_HEIGHT;
        }
        for (index, row) in store.rows.iter().enumerate() {
            if index > 0 && store.rows[index - 1].act != row.act {
                y += GROUP_GAP;
            }
            lines.push((y, Line::Level(row)));
            y += row_height;
        }
    }
    (lines, y)
}

/// Draws a store's name above its levels.
pub(super) fn store_name(name: &str, y: f64) -> String {
    let (y, name) = (y + 16.0, escape(name));
    format!("<text x=\"0\" y=\"{y:.1}\" class=\"head\" font-size=\"14\">{name}</text>")
}

/// Rounds up to a power of ten.
pub(super) fn next_power_of_ten(ms: f64) -> f64 {
    10_f64.powf(ms.max(1.0).log10().ceil())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_scale_is_linear_with_few_ticks() {
        let scale = TimeScale { left: 10.0, width: 100.0, total_ms: 45_000.0 };
        assert_eq!(scale.position(0.0), 10.0);
        assert_eq!(scale.position(22_500.0), 60.0);
        assert_eq!(scale.position(99_000.0), 110.0);
        assert_eq!(scale.ticks(), [0, 5, 10, 15, 20, 25, 30, 35, 40, 45]);
    }

    #[test]
    fn log_scale_has_one_step_per_decade() {
        let scale = LogScale { bottom: 30.0, height: 30.0, min_ms: 1.0, max_ms: 1_000.0 };
        let rounded = |ms| (scale.position(ms) * 1e6).round() / 1e6;
        assert_eq!([0.0, 1.0, 10.0, 100.0, 5_000.0].map(rounded), [30.0, 30.0, 20.0, 10.0, 0.0]);
        assert_eq!(scale.ticks(), [1.0, 10.0, 100.0, 1_000.0]);
        assert_eq!(next_power_of_ten(1_001.0), 10_000.0);
        assert_eq!(next_power_of_ten(0.0), 1.0);
    }
}
