//! Draws one metric as an SVG heat map: a column per group of cells with equal grades, a row per store and level, and
//! in each box a part per node. The columns share the width of the page, and wrap into bands. All dimensions are in pixels.

use quorate_jepsen::picture::escape;

use super::cells::{Cell, role_name};
use super::results::{Atlas, Row, Stream};
use super::sketch;
use crate::compare::probe::OperationKind;
use crate::compare::table::time;

const WIDTH: usize = 1440;
const LABELS_WIDTH: usize = 330;
/// The most columns that leave space for a legible sketch.
const BAND_COLUMNS_MAX: usize = 21;
/// A node's part of a box shows its value if it is at least this wide.
const VALUE_WIDTH_MIN: usize = 80;
const COLUMN_GAP: usize = 6;
const BOX_HEIGHT: usize = 15;
const ROW_PITCH: usize = 17;
const LINE_PITCH: usize = 12;
const LEGEND_HEIGHT: usize = 40;
const SKETCH_SIZE_MAX: usize = 72;
/// A sketch, a name of up to four lines, and the number of equal cells.
const HEADER_HEIGHT: usize = SKETCH_SIZE_MAX + 4 * LINE_PITCH;
/// An estimate, to leave space for labels.
const CHARACTER_WIDTH: usize = 7;
/// The style classes of the four grades, from best to worst.
const GRADE_CLASSES: [&str; 4] = ["done", "lower", "refused", "silent"];

/// A quantity that the atlas shows.
pub(super) struct Metric {
    /// The name of its file and of its section of the page.
    pub(super) name: &'static str,
    pub(super) title: &'static str,
    /// The operation that it is limited to, if any.
    operation: Option<OperationKind>,
    /// The meaning of each grade.
    legend: [&'static str; 4],
    /// A stream's grade and its exact value.
    grade: fn(&Stream) -> Option<(usize, String)>,
}

const TIME_LEGEND: [&str; 4] = ["up to 0.5 s", "up to 2 s", "up to 4 s", "longer"];

fn grade_time(ms: u64) -> (usize, String) {
    ([500, 2_000, 4_000].partition_point(|limit| *limit < ms), time(ms as f64))
}

pub(super) const METRICS: [Metric; 4] = [
    Metric {
        name: "served",
        title: "Share served after the grace period",
        operation: None,
        legend: ["all", "80 % or more", "less", "none"],
        grade: |stream| {
            let calls = stream.after_grace;
            let grades = [calls.ok == calls.total, calls.is_served(), calls.ok > 0, true];
            let grade = grades.iter().position(|applies| *applies && calls.total > 0)?;
            Some((grade, calls.to_string()))
        },
    },
    Metric {
        name: "gap",
        title: "Longest gap in service",
        operation: None,
        legend: TIME_LEGEND,
        grade: |stream| Some(grade_time(stream.gap_ms)),
    },
    Metric {
        name: "staleness",
        title: "Maximum staleness",
        operation: Some(OperationKind::Read),
        legend: TIME_LEGEND,
        grade: |stream| stream.staleness_ms.map(grade_time),
    },
    Metric {
        name: "lost",
        title: "Lost acknowledged writes",
        operation: Some(OperationKind::Write),
        legend: ["none", "", "", "one or more"],
        grade: |stream| stream.lost.map(|lost| (if lost == 0 { 0 } else { 3 }, lost.to_string())),
    },
];

/// Cells that look the same in every row. The first represents them.
type Column = Vec<Cell>;

/// Groups the cells by their grades and failed checks.
fn columns(atlas: &Atlas, metric: &Metric, rows: &[Row<'_>]) -> Vec<Column> {
    let mut columns: Vec<(_, Column)> = Vec::new();
    for cell in atlas.cells() {
        let look =
            |it: &Stream| (it.role, (metric.grade)(it).map(|(grade, _)| grade), it.has_violation);
        let boxes = rows
            .iter()
            .map(|row| Vec::from_iter(atlas.streams(*row, &cell.name).into_iter().map(look)));
        let appearance = (cell.state.nodes, Vec::from_iter(boxes));
        match columns.iter_mut().find(|(known, _)| *known == appearance) {
            Some((_, column)) => column.push(cell),
            None => columns.push((appearance, vec![cell])),
        }
    }
    columns.into_iter().map(|(_, column)| column).collect()
}

/// A heat map that is being drawn.
#[derive(Default)]
struct Canvas {
    /// The path data of each grade. One path per colour keeps the file small.
    grades: [String; 4],
    /// Everything that is drawn on top of those paths.
    shapes: String,
    has_tooltips: bool,
    box_width: usize,
}

impl Canvas {
    fn text(&mut self, x: usize, y: usize, class: &str, text: &str) {
        self.shapes +=
            &format!("<text x=\"{x}\" y=\"{y}\" class=\"{class}\">{}</text>", escape(text));
    }

    fn fill(&mut self, grade: usize, x: usize, y: usize, width: usize) {
        self.grades[grade] += &format!("M{x} {y}h{width}v{BOX_HEIGHT}H{x}z");
    }

    fn outline(&mut self, x: usize, y: usize, width: usize) {
        self.shapes += &format!(
            "<path d=\"M{x} {y}h{width}v{BOX_HEIGHT}H{x}z\" fill=\"none\" stroke=\"var(--ink)\" stroke-width=\"2.5\"/>"
        );
    }

    fn legend(&mut self, metric: &Metric) {
        self.text(8, 22, "head", metric.title);
        let mut x = LABELS_WIDTH;
        for (grade, label) in
            metric.legend.iter().enumerate().filter(|(_, label)| !label.is_empty())
        {
            self.fill(grade, x, 10, 11);
            self.text(x + 16, 22, "soft", label);
            x += 36 + label.len() * CHARACTER_WIDTH;
        }
        self.outline(x, 10, 11);
        self.text(x + 16, 22, "soft", "a check failed");
        self.text(x + 130, 22, "soft", "blank: no data");
        for (line, note) in sketch::LEGEND.iter().enumerate() {
            self.text(8, LEGEND_HEIGHT + 12 + line * ROW_PITCH, "small soft", note);
        }
    }

    fn column_header(&mut self, column: &Column, x: usize, y: usize) {
        let cell = &column[0];
        let (centre, size) = (x + self.box_width / 2, self.box_width.min(SKETCH_SIZE_MAX));
        self.shapes += &sketch::render(cell, centre, y + size / 2, size);
        let mut lines: Vec<String> = Vec::new();
        for word in cell.name.split_inclusive(['/', '-']) {
            match lines.last_mut() {
                Some(line) if (line.len() + word.len()) * CHARACTER_WIDTH <= self.box_width => {
                    *line += word
                }
                _ => lines.push(word.to_owned()),
            }
        }
        lines.extend((column.len() > 1).then(|| format!("+ {} equal", column.len() - 1)));
        self.shapes += "<g text-anchor=\"middle\">";
        for (number, line) in (1..).zip(&lines) {
            self.text(centre, y + size + number * LINE_PITCH, "small soft", line);
        }
        self.shapes += "</g>";
    }

    fn draw_box(
        &mut self,
        atlas: &Atlas,
        metric: &Metric,
        row: Row<'_>,
        column: &Column,
        x: usize,
        y: usize,
    ) {
        let (width, cell) = (self.box_width, &column[0]);
        let edge = |role: usize| x + role * width / cell.state.nodes;
        let streams = atlas.streams(row, &cell.name);
        for stream in &streams {
            let Some((grade, value)) = (metric.grade)(stream) else {
                continue;
            };
            let (left, role) = (edge(stream.role), role_name(stream.role));
            let part = edge(stream.role + 1) - left - 1;
            self.fill(grade, left, y, part);
            if part >= VALUE_WIDTH_MIN && column.len() == 1 {
                let class = if matches!(grade, 1 | 2) { "small on-bad" } else { "small on-holder" };
                self.text(left + 4, y + 11, class, &format!("{role}: {value}"));
            }
        }
        if streams.iter().any(|stream| stream.has_violation) {
            self.outline(x, y, width);
        }
        if self.has_tooltips {
            let describe = |cell: &Cell| {
                let values = atlas.streams(row, &cell.name).into_iter().filter_map(|stream| {
                    let (_, value) = (metric.grade)(stream)?;
                    Some(format!("; {}: {value} {}", role_name(stream.role), stream.error_list()))
                });
                cell.name.clone() + &String::from_iter(values)
            };
            let tooltip = Vec::from_iter(column.iter().map(describe)).join("\n");
            self.shapes += &format!(
                "<path d=\"M{x} {y}h{width}v{BOX_HEIGHT}H{x}\" opacity=\"0\"><title>{}</title></path>",
                escape(&tooltip)
            );
        }
    }

    /// Draws some columns below `y`, and returns the bottom edge.
    fn band(
        &mut self,
        atlas: &Atlas,
        metric: &Metric,
        rows: &[Row<'_>],
        columns: &[Column],
        mut y: usize,
    ) -> usize {
        let columns = columns.iter().zip((LABELS_WIDTH..).step_by(self.box_width + COLUMN_GAP));
        for (column, x) in columns.clone() {
            self.column_header(column, x, y);
        }
        y += HEADER_HEIGHT;
        for group in rows.chunk_by(|one, next| one.heading() == next.heading()) {
            self.text(8, y + 12, "small head", &group[0].heading());
            y += ROW_PITCH;
            for row in group {
                self.text(8, y + 12, "small soft", row.store);
                self.text(112, y + 12, "small", row.level);
                for (column, x) in columns.clone() {
                    self.draw_box(atlas, metric, *row, column, x, y);
                }
                y += ROW_PITCH;
            }
        }
        y + ROW_PITCH
    }
}

/// Renders a heat map in a scrolling container.
pub(super) fn render(atlas: &Atlas, metric: &Metric, has_tooltips: bool) -> String {
    let mut rows = atlas.rows();
    rows.retain(|row| metric.operation.is_none_or(|operation| operation == row.operation));
    let columns = columns(atlas, metric, &rows);
    let bands = columns.len().div_ceil(BAND_COLUMNS_MAX).max(1);
    let per_band = columns.len().div_ceil(bands).max(1);
    let mut canvas = Canvas {
        box_width: (WIDTH - LABELS_WIDTH) / per_band - COLUMN_GAP,
        has_tooltips,
        ..Canvas::default()
    };
    canvas.legend(metric);
    let y = columns.chunks(per_band).fold(LEGEND_HEIGHT, |y, band| {
        let mut rows = rows.clone();
        rows.retain(|row| {
            band.iter().any(|column| !atlas.streams(*row, &column[0].name).is_empty())
        });
        canvas.band(atlas, metric, &rows, band, y)
    });
    let paths = GRADE_CLASSES.iter().zip(&canvas.grades);
    let paths: Vec<String> =
        paths.map(|(class, data)| format!("<path class=\"{class}\" d=\"{data}\"/>")).collect();

    format!(
        "<div class=\"scroll\"><svg width=\"{WIDTH}\" height=\"{y}\" viewBox=\"0 0 {WIDTH} {y}\" role=\"img\" \
         aria-label=\"{}\">{}{}</svg></div>",
        metric.title,
        paths.concat(),
        canvas.shapes
    )
}
