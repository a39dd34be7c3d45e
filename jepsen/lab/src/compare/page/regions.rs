//! The multi-region report: for each call and region, a bar from the median to p99 in each phase.

use quorate_jepsen::picture::escape;

use super::style::STYLE;
use super::{section, standalone_svg};
use crate::compare::regions::statistics::{
    PhaseStats, REGION_HEADINGS, REGION_LEGEND, RegionResults, Row,
};
use crate::compare::regions::{LEADER_REGION, Phase};
use crate::regions::REGIONS;

/// Layout dimensions, in pixels.
const NAMES_WIDTH: f64 = 250.0;
const AXIS_WIDTH: f64 = 200.0;
const COLUMN_WIDTH: f64 = 270.0;
const HEAD_HEIGHT: f64 = 66.0;
const ROW_HEIGHT: f64 = 38.0;
/// Axis ticks, spanning four decades.
const TICKS: [(f64, &str); 5] =
    [(0.1, ""), (1.0, "1 ms"), (10.0, "10 ms"), (100.0, "100 ms"), (1000.0, "1 s")];
/// The phases that are drawn, from top to bottom, with their CSS classes.
const BARS: [(Phase, &str); 3] =
    [(Phase::Local, "lower"), (Phase::Wan, "done"), (Phase::Partitioned, "refused")];

/// Renders the whole page.
pub(in crate::compare) fn html(stats: &RegionResults) -> String {
    let (outcome, class) = (stats.outcome().label(), stats.outcome().name());
    let line = |tag: &str, cells: &[String]| {
        let cells = cells.iter().enumerate().map(|(at, cell)| {
            let class = if at < 2 { " class=\"left\"" } else { "" };
            format!("<{tag}{class}>{}</{tag}>", escape(cell))
        });
        format!("<tr>{}</tr>", cells.collect::<String>())
    };
    let head = line("th", &REGION_HEADINGS.map(str::to_owned));
    let rows: String = stats.table().iter().map(|cells| line("td", cells)).collect();
    let table = format!(
        "<div class=\"scroll\"><table>{head}{rows}</table></div><p class=\"note\">{REGION_LEGEND}</p>"
    );
    format!(
        "<!doctype html><html lang=\"en\"><head><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width\"><link rel=\"icon\" href=\"data:,\">\
         <title>Quorate in three regions: {outcome}</title><style>{STYLE}</style></head><body><header>\
         <h1>Quorate in three regions <b class=\"badge {class}\">{outcome}</b></h1>\
         <p class=\"lead\">{}</p></header><main>{}{}</main></body></html>\n",
        escape(&stats.summary()),
        section("latency", "Latency by level and region", &render_chart(stats)),
        section("numbers", "Statistics", &table),
    )
}

/// Renders the chart as a standalone SVG file.
pub(in crate::compare) fn svg(stats: &RegionResults) -> String {
    standalone_svg(&render_chart(stats))
}

fn column_x(region: usize) -> f64 {
    NAMES_WIDTH + COLUMN_WIDTH * region as f64
}

fn latency_x(region: usize, ms: f64) -> f64 {
    column_x(region) + AXIS_WIDTH * (ms.log10() + 1.0).clamp(0.0, 4.0) / 4.0
}

fn text(x: f64, y: f64, class: &str, label: &str) -> String {
    format!("<text x=\"{x:.0}\" y=\"{y:.0}\" class=\"{class}\">{}</text>", escape(label))
}

fn render_chart(stats: &RegionResults) -> String {
    let calls: Vec<&[Row]> = stats.rows.chunks(REGIONS.len()).collect();
    let (width, height) = (column_x(REGIONS.len()), HEAD_HEIGHT + ROW_HEIGHT * calls.len() as f64);
    let mut shapes = draw_header(height);
    for (index, rows) in calls.into_iter().enumerate() {
        let top = HEAD_HEIGHT + ROW_HEIGHT * index as f64;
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
            let share = row.phases[Phase::Partitioned as usize].share();
            shapes += &text(column_x(region) + AXIS_WIDTH + 14.0, top + 23.0, "soft", &share);
        }
    }
    format!(
        "<div class=\"scroll\"><svg width=\"{width}\" height=\"{height}\" viewBox=\"0 0 {width} {height}\" \
         role=\"img\" aria-label=\"Latency by level and region\">{shapes}</svg></div>"
    )
}

/// Draws the legend, the region names and their axes.
fn draw_header(height: f64) -> String {
    let mut shapes = text(4.0, 14.0, "soft", "Dot: median. Bar: up to p99.");
    for (at, (phase, class)) in BARS.into_iter().enumerate() {
        let x = NAMES_WIDTH + 110.0 * at as f64;
        shapes += &format!("<circle cx=\"{x}\" cy=\"10\" r=\"4\" class=\"{class}\"/>");
        shapes += &text(x + 9.0, 14.0, "soft", phase.label());
    }
    shapes += &text(NAMES_WIDTH + 300.0, 14.0, "soft", "%: calls served during the partition");
    for (region, name) in REGIONS.iter().enumerate() {
        let role = if region == LEADER_REGION { ": has leaders, gets isolated" } else { "" };
        shapes += &text(column_x(region), 40.0, "head", &format!("from {name}{role}"));
        for (ms, label) in TICKS {
            let x = latency_x(region, ms);
            shapes += &format!("<path class=\"axis\" d=\"M{x:.0} {HEAD_HEIGHT}V{height}\"/>");
            shapes += &text(x - 3.0 * label.len() as f64, HEAD_HEIGHT - 6.0, "soft small", label);
        }
    }
    shapes
}

fn bar(stats: &PhaseStats, region: usize, y: f64, class: &str) -> String {
    let Some((p50, p99)) = stats.p50_ms.zip(stats.p99_ms) else {
        return String::new();
    };
    let (from, to) = (latency_x(region, p50), latency_x(region, p99));
    format!(
        "<g class=\"{class}\"><title>{}: {p50:.1} ms, p99 {p99:.1} ms</title><rect x=\"{from:.0}\" y=\"{}\" \
         width=\"{:.0}\" height=\"3\"/><circle cx=\"{from:.0}\" cy=\"{y}\" r=\"4\"/></g>",
        stats.phase,
        y - 1.5,
        to - from,
    )
}
