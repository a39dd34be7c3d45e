//! The timeline chart, with one lane per level: call outcomes, latency and read staleness. The majority
//! side is on the left, the minority side on the right, and the partition is shaded.

use std::fmt::Write;

use quorate_jepsen::picture::escape;

use super::super::probe::OperationKind;
use super::super::results::{Comparison, Row, SideStats, TimeSeries};
use super::super::sample::Side;
use super::super::table::{describe_phase, time};
use super::scale::{LogScale, TimeScale, next_power_of_ten};
use super::style::HATCH;

const LEFT: f64 = 196.0;
const PANEL: f64 = 372.0;
/// The gap between the two panels, which holds the scale labels.
const PANEL_GAP: f64 = 44.0;
const TOP: f64 = 40.0;
/// The heights of the outcome, latency and staleness strips.
const STRIPS: [f64; 3] = [30.0, 34.0, 34.0];
const STRIP_GAP: f64 = 4.0;
const LANE_GAP: f64 = 20.0;
const AXIS: f64 = 22.0;
const LATENCY_MIN_MS: f64 = 0.1;
const AGE_MIN_MS: f64 = 1.0;

/// The data and scales shared by all lanes.
struct Lanes<'a> {
    comparison: &'a Comparison,
    latency_max_ms: f64,
    age_max_ms: f64,
    has_eventual: bool,
}

pub(super) fn render(comparison: &Comparison) -> String {
    let all_series = || comparison.rows.iter().flat_map(|row| &row.sides).map(|part| &part.course);
    let scale_max =
        |values: &mut dyn Iterator<Item = f64>| next_power_of_ten(values.fold(10.0, f64::max));
    let lanes = Lanes {
        comparison,
        latency_max_ms: scale_max(
            &mut all_series().flat_map(|series| series.max_ms.iter().flatten().copied()),
        ),
        age_max_ms: scale_max(&mut all_series().flat_map(|series| {
            let ages = series.behind_ms.iter().flatten();
            ages.flatten().copied()
        })),
        has_eventual: all_series()
            .any(|series| series.behind_ms[1].iter().flatten().next().is_some()),
    };
    lanes.legend() + &lanes.svg()
}

fn strips(row: &Row) -> usize {
    match row.act {
        OperationKind::Read => 3,
        OperationKind::Write => 2,
    }
}

fn lane_height(row: &Row) -> f64 {
    let strips = &STRIPS[..strips(row)];
    strips.iter().sum::<f64>() + STRIP_GAP * (strips.len() - 1) as f64
}

fn saturating_u32(value: usize) -> u32 {
    u32::try_from(value).unwrap_or(u32::MAX)
}

impl Lanes<'_> {
    fn legend(&self) -> String {
        let swatch = |class: &str| {
            format!(
                "<svg width=\"18\" height=\"12\"><rect width=\"18\" height=\"12\" rx=\"2\" class=\"{class}\"/></svg>"
            )
        };
        let line = |class: &str| {
            format!("<svg width=\"26\" height=\"12\"><path d=\"M0 6H26\" class=\"{class}\"/></svg>")
        };
        let hatched = "<svg width=\"18\" height=\"12\"><rect width=\"18\" height=\"12\" rx=\"2\" \
                       fill=\"url(#hatch)\"/></svg>";
        let ladders = self.comparison.rows.iter().any(|row| row.rungs > 1);
        let mut keys = vec![(swatch("done"), "served")];
        if ladders {
            keys.push((swatch("lower"), "served on a lower rung"));
        }
        keys.push((swatch("refused"), "rejected by the store"));
        keys.push((hatched.to_owned(), "timed out"));
        keys.push((swatch("band"), "latency, median to maximum"));
        let strong = if self.has_eventual {
            "staleness relative to strong writes"
        } else {
            "read staleness"
        };
        keys.push((line("strong"), strong));
        if self.has_eventual {
            keys.push((line("late"), "staleness relative to eventual writes"));
        }
        keys.push((swatch("shade"), "partitioned"));
        let keys = keys.into_iter();
        let keys = keys.map(|(icon, label)| format!("<span>{icon}{label}</span>"));
        format!(
            "<p class=\"soft\">Each column is half a second. Top: call outcomes. Middle: latency of served \
             calls. Bottom, for reads: maximum staleness, the time since a missed write was acknowledged on \
             either side. Latency and staleness use logarithmic scales.</p><div class=\"key\">{}</div>",
            keys.collect::<String>()
        )
    }

    fn svg(&self) -> String {
        let rows = &self.comparison.rows;
        let lanes: f64 = rows.iter().map(|row| lane_height(row) + LANE_GAP).sum();
        let height = TOP + lanes + AXIS;
        let width = LEFT + 2.0 * (PANEL + PANEL_GAP);
        let mut svg = format!(
            "<div class=\"scroll\"><svg width=\"{width}\" height=\"{height}\" viewBox=\"0 0 {width} {height}\" \
             role=\"img\" aria-label=\"calls over time by level and side\">{HATCH}"
        );
        for side in Side::BOTH {
            let panel = self.panel(side);
            let middle = panel.left + panel.width / 2.0;
            let name = side.name();
            // Writing to a string does not fail.
            let _ = write!(
                svg,
                "<text x=\"{middle}\" y=\"14\" text-anchor=\"middle\" class=\"head\">{name} side</text>"
            );
            self.axis(&mut svg, panel, 32.0);
        }
        let mut y = TOP;
        for row in rows {
            self.names(&mut svg, row, y);
            for side in Side::BOTH {
                self.lane(&mut svg, row, side, y);
            }
            y += lane_height(row) + LANE_GAP;
        }
        for side in Side::BOTH {
            self.axis(&mut svg, self.panel(side), y + 4.0);
        }
        svg + "</svg></div>"
    }

    fn panel(&self, side: Side) -> TimeScale {
        TimeScale {
            left: LEFT + side.index() as f64 * (PANEL + PANEL_GAP),
            width: PANEL,
            total_ms: self.comparison.cut.whole_ms,
        }
    }

    fn axis(&self, svg: &mut String, panel: TimeScale, y: f64) {
        for second in panel.ticks() {
            let x = panel.position(second as f64 * 1e3);
            // Writing to a string does not fail.
            let _ = write!(
                svg,
                "<text x=\"{x:.1}\" y=\"{y}\" text-anchor=\"middle\" class=\"small soft\">{second} s</text>"
            );
        }
    }

    fn names(&self, svg: &mut String, row: &Row, y: f64) {
        // Writing to a string does not fail.
        let _ = write!(
            svg,
            "<text x=\"0\" y=\"{:.1}\" class=\"soft small\">{}</text>",
            y + 11.0,
            row.act
        );
        for (number, rung) in row.level.split(" > ").enumerate() {
            let rung = if number > 0 { format!("> {rung}") } else { rung.to_owned() };
            let _ = write!(
                svg,
                "<text x=\"0\" y=\"{:.1}\" class=\"mono\">{}</text>",
                y + 27.0 + 16.0 * number as f64,
                escape(&rung)
            );
        }
    }

    fn lane(&self, svg: &mut String, row: &Row, side: Side, top: f64) {
        let (panel, part) = (self.panel(side), &row.sides[side.index()]);
        let tooltip = title(row, side, part);
        *svg += &format!("<g><title>{}</title>", escape(&tooltip));
        let mut y = top;
        for (number, height) in STRIPS.iter().enumerate().take(strips(row)) {
            // A transparent rectangle, so that the tooltip also works over empty areas.
            let _ = write!(
                svg,
                "<rect x=\"{}\" y=\"{y}\" width=\"{}\" height=\"{height}\" fill-opacity=\"0\"/>",
                panel.left, panel.width
            );
            match number {
                0 => draw_outcomes(svg, &part.course, panel, y, *height),
                1 => self.latencies(svg, &part.course, panel, y, *height),
                _ => self.ages(svg, &part.course, panel, y, *height),
            }
            y += height + STRIP_GAP;
        }
        self.shade(svg, panel, top, y - STRIP_GAP);
        *svg += "</g>";
    }

    fn shade(&self, svg: &mut String, panel: TimeScale, top: f64, bottom: f64) {
        let cut = &self.comparison.cut;
        let (begin, end) = (panel.position(cut.begin_ms), panel.position(cut.end_ms));
        // Writing to a string does not fail.
        let _ = write!(
            svg,
            "<rect x=\"{begin:.1}\" y=\"{:.1}\" width=\"{:.1}\" height=\"{:.1}\" class=\"shade\"/>\
             <path d=\"M{begin:.1} {top:.1}V{bottom:.1}M{end:.1} {top:.1}V{bottom:.1}\" class=\"edge\"/>",
            top - 2.0,
            end - begin,
            bottom - top + 4.0
        );
    }

    fn latencies(
        &self,
        svg: &mut String,
        series: &TimeSeries,
        panel: TimeScale,
        y: f64,
        height: f64,
    ) {
        let y_scale = LogScale {
            bottom: y + height,
            height,
            min_ms: LATENCY_MIN_MS,
            max_ms: self.latency_max_ms,
        };
        draw_grid(svg, panel, y_scale);
        let columns = columns(series, panel);
        let mut band = String::new();
        let slices = series.p50_ms.iter().zip(&series.max_ms).zip(&columns);
        for ((median, slowest), (x, next)) in slices {
            if let (Some(median), Some(slowest)) = (median, slowest) {
                // Keep the band visible even if all latencies are equal.
                let (low, high) = (
                    y_scale.position(*median),
                    y_scale.position(*slowest).min(y_scale.position(*median) - 0.6),
                );
                let _ = write!(band, "M{x:.1} {low:.1}H{next:.1}V{high:.1}H{x:.1}Z");
            }
        }
        let median = line(&series.p50_ms, &columns, y_scale);
        let _ = write!(
            svg,
            "<path d=\"{band}\" class=\"band\"/><path d=\"{median}\" class=\"median\"/>"
        );
    }

    fn ages(&self, svg: &mut String, series: &TimeSeries, panel: TimeScale, y: f64, height: f64) {
        let y_scale =
            LogScale { bottom: y + height, height, min_ms: AGE_MIN_MS, max_ms: self.age_max_ms };
        draw_grid(svg, panel, y_scale);
        let columns = columns(series, panel);
        for (ages, class) in series.behind_ms.iter().zip(["strong", "late"]) {
            let path = line(ages, &columns, y_scale);
            let _ = write!(svg, "<path d=\"{path}\" class=\"{class}\"/>");
        }
    }
}

fn title(row: &Row, side: Side, part: &SideStats) -> String {
    let [before, cut, after] = part.phases.each_ref().map(describe_phase);
    format!(
        "{} {} on the {} side\nbefore: {before}\npartitioned: {cut}\nhealed: {after}",
        row.act,
        row.level,
        side.name()
    )
}

/// The left and right x coordinate of each time slice.
fn columns(series: &TimeSeries, panel: TimeScale) -> Vec<(f64, f64)> {
    let slice = series.slice_ms as f64;
    let slices = 0..series.done.len();
    let at = |slice_number: usize| panel.position(f64::from(saturating_u32(slice_number)) * slice);
    slices.map(|number| (at(number), at(number + 1))).collect()
}

/// Draws grid lines at powers of ten, and labels the lowest and highest on the right.
fn draw_grid(svg: &mut String, panel: TimeScale, y_scale: LogScale) {
    let right = panel.left + panel.width;
    let ticks = y_scale.ticks();
    let mut lines = String::new();
    for ms in &ticks {
        let y = y_scale.position(*ms);
        let _ = write!(lines, "M{:.1} {y:.1}H{right:.1}", panel.left);
    }
    let _ = write!(svg, "<path d=\"{lines}\" class=\"axis\"/>");
    let ends = [(ticks.first(), 0.0), (ticks.last(), 8.0)];
    for (ms, down) in ends {
        let Some(ms) = ms else { continue };
        let _ = write!(
            svg,
            "<text x=\"{:.1}\" y=\"{:.1}\" class=\"small soft\" font-size=\"9\">{}</text>",
            right + 4.0,
            y_scale.position(*ms) + down,
            time(*ms).replace(".0 ", " ")
        );
    }
}

/// Builds a path through the centers of the slices that have a value.
fn line(values: &[Option<f64>], columns: &[(f64, f64)], y_scale: LogScale) -> String {
    let mut path = String::new();
    let mut pen_is_down = false;
    for (value, (x, next)) in values.iter().zip(columns) {
        if let Some(ms) = value {
            let step = if pen_is_down { 'L' } else { 'M' };
            let _ =
                write!(path, "{step}{:.1} {:.1}", f64::midpoint(*x, *next), y_scale.position(*ms));
        }
        pen_is_down = value.is_some();
    }
    path
}

/// Stacks call outcomes from the bottom up: served, served on a lower rung, rejected, no response.
fn draw_outcomes(svg: &mut String, series: &TimeSeries, panel: TimeScale, y: f64, height: f64) {
    let kinds = [&series.done, &series.lower, &series.refused, &series.silent];
    let mut paths = [const { String::new() }; 4];
    for (slice, (x, next)) in columns(series, panel).into_iter().enumerate() {
        let total: u32 = kinds.iter().map(|counts| counts[slice]).sum();
        let mut bottom = y + height;
        for (counts, path) in kinds.iter().zip(&mut paths) {
            if counts[slice] == 0 {
                continue;
            }
            let top = bottom - height * f64::from(counts[slice]) / f64::from(total);
            // Columns touch, because thin gaps between them would flicker.
            let _ = write!(path, "M{x:.1} {bottom:.1}H{next:.1}V{top:.1}H{x:.1}Z");
            bottom = top;
        }
    }
    let fills = ["class=\"done\"", "class=\"lower\"", "class=\"refused\"", "fill=\"url(#hatch)\""];
    for (path, fill) in paths.iter().zip(fills) {
        if !path.is_empty() {
            let _ = write!(svg, "<path d=\"{path}\" {fill}/>");
        }
    }
    let (left, width) = (panel.left, panel.width);
    let _ = write!(
        svg,
        "<rect x=\"{left}\" y=\"{y}\" width=\"{width}\" height=\"{height}\" class=\"frame\"/>"
    );
}
