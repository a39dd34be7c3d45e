//! The multi-region report: for each call and region, a bar from the median to p99 in each phase.

use quorate_jepsen::picture::escaped;

use super::style::STYLE;
use super::{alone, section};
use crate::compare::regions::figures::{ByRegion, Figures, REGION_HEADS, REGION_LEGEND, Row};
use crate::compare::regions::{HOME, Phase};
use crate::regions::REGIONS;

/// Layout dimensions, in pixels.
const NAMES_WIDTH: f64 = 250.0;
const AXIS_WIDTH: f64 = 200.0;
const COLUMN_WIDTH: f64 = 270.0;
const HEAD_HEIGHT: f64 = 66.0;
const ROW_HEIGHT: f64 = 38.0;
/// Axis ticks, spanning four decades.
const TICKS: [(f64, &str); 5] = [
    (0.1, ""),
    (1.0, "1 ms"),
    (10.0, "10 ms"),
    (100.0, "100 ms"),
    (1000.0, "1 s"),
];
/// The phases that are drawn, from top to bottom, with their CSS classes.
const BARS: [(Phase, &str); 3] = [
    (Phase::Near, "lower"),
    (Phase::Far, "done"),
    (Phase::Cut, "refused"),
];

/// Renders the whole page.
pub(in crate::compare) fn html(figures: &ByRegion) -> String {
    let outcome = figures.outcome().name();
    let line = |tag: &str, cells: &[String]| {
        let cells = cells.iter().enumerate().map(|(at, cell)| {
            let class = if at < 2 { " class=\"left\"" } else { "" };
            format!("<{tag}{class}>{}</{tag}>", escaped(cell))
        });
        format!("<tr>{}</tr>", cells.collect::<String>())
    };
    let head = line("th", &REGION_HEADS.map(str::to_owned));
    let rows: String = figures
        .table()
        .iter()
        .map(|cells| line("td", cells))
        .collect();
    let table = format!(
        "<div class=\"scroll\"><table>{head}{rows}</table></div><p class=\"note\">{REGION_LEGEND}</p>"
    );
    format!(
        "<!doctype html><html lang=\"en\"><head><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width\"><link rel=\"icon\" href=\"data:,\">\
         <title>Quorate in three regions: {outcome}</title><style>{STYLE}</style></head><body><header>\
         <h1>Quorate in three regions <b class=\"badge {outcome}\">{outcome}</b></h1>\
         <p class=\"lead\">{}</p></header><main>{}{}</main></body></html>\n",
        escaped(&figures.summary()),
        section("latency", "Latency by level and region", &picture(figures)),
        section("numbers", "Statistics", &table),
    )
}

/// Renders the chart as a standalone SVG file.
pub(in crate::compare) fn svg(figures: &ByRegion) -> String {
    alone(&picture(figures))
}

fn left_of(region: usize) -> f64 {
    NAMES_WIDTH + COLUMN_WIDTH * region as f64
}

fn x_of(region: usize, ms: f64) -> f64 {
    left_of(region) + AXIS_WIDTH * (ms.log10() + 1.0).clamp(0.0, 4.0) / 4.0
}

fn text(x: f64, y: f64, class: &str, words: &str) -> String {
    format!(
        "<text x=\"{x:.0}\" y=\"{y:.0}\" class=\"{class}\">{}</text>",
        escaped(words)
    )
}

fn picture(figures: &ByRegion) -> String {
    let calls: Vec<&[Row]> = figures.rows.chunks(REGIONS.len()).collect();
    let (width, height) = (
        left_of(REGIONS.len()),
        HEAD_HEIGHT + ROW_HEIGHT * calls.len() as f64,
    );
    let mut shapes = heads(height);
    for (place, rows) in calls.into_iter().enumerate() {
        let top = HEAD_HEIGHT + ROW_HEIGHT * place as f64;
        shapes += &format!("<path class=\"axis\" d=\"M0 {top}H{width}\"/>");
        shapes += &match rows[0].call.split_once(" > ") {
            Some((first, rest)) => {
                text(4.0, top + 16.0, "mono", first)
                    + &text(4.0, top + 30.0, "small", &format!("> {rest}"))
            }
            None => text(4.0, top + 23.0, "mono", &rows[0].call),
        };
        for (region, row) in rows.iter().enumerate() {
            for (at, (phase, class)) in BARS.into_iter().enumerate() {
                let y = top + 10.0 + 9.0 * at as f64;
                shapes += &bar(&row.phases[phase as usize], region, y, class);
            }
            let share = row.phases[Phase::Cut as usize].share();
            shapes += &text(
                left_of(region) + AXIS_WIDTH + 14.0,
                top + 23.0,
                "soft",
                &share,
            );
        }
    }
    format!(
        "<div class=\"scroll\"><svg width=\"{width}\" height=\"{height}\" viewBox=\"0 0 {width} {height}\" \
         role=\"img\" aria-label=\"Latency by level and region\">{shapes}</svg></div>"
    )
}

/// Draws the legend, the region names and their axes.
fn heads(height: f64) -> String {
    let mut shapes = text(4.0, 14.0, "soft", "Dot: median. Bar: up to p99.");
    for (at, (phase, class)) in BARS.into_iter().enumerate() {
        let x = NAMES_WIDTH + 110.0 * at as f64;
        shapes += &format!("<circle cx=\"{x}\" cy=\"10\" r=\"4\" class=\"{class}\"/>");
        shapes += &text(x + 9.0, 14.0, "soft", phase.name());
    }
    shapes += &text(
        NAMES_WIDTH + 300.0,
        14.0,
        "soft",
        "%: calls served during the partition",
    );
    for (region, name) in REGIONS.iter().enumerate() {
        let role = if region == HOME {
            ": has leaders, gets isolated"
        } else {
            ""
        };
        shapes += &text(left_of(region), 40.0, "head", &format!("from {name}{role}"));
        for (ms, label) in TICKS {
            let x = x_of(region, ms);
            shapes += &format!("<path class=\"axis\" d=\"M{x:.0} {HEAD_HEIGHT}V{height}\"/>");
            shapes += &text(
                x - 3.0 * label.len() as f64,
                HEAD_HEIGHT - 6.0,
                "soft small",
                label,
            );
        }
    }
    shapes
}

fn bar(figures: &Figures, region: usize, y: f64, class: &str) -> String {
    let Some((p50, p99)) = figures.p50_ms.zip(figures.p99_ms) else {
        return String::new();
    };
    let (from, to) = (x_of(region, p50), x_of(region, p99));
    format!(
        "<g class=\"{class}\"><title>{}: {p50:.1} ms, p99 {p99:.1} ms</title><rect x=\"{from:.0}\" y=\"{}\" \
         width=\"{:.0}\" height=\"3\"/><circle cx=\"{from:.0}\" cy=\"{y}\" r=\"4\"/></g>",
        figures.phase,
        y - 1.5,
        to - from,
    )
}
