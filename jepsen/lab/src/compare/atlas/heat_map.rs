//! Draws one metric as an SVG heat map: a column per cell, a row per store and level, and in each box a
//! stripe per node. All dimensions are in pixels.

use quorate_jepsen::picture::escape;

use super::cells::{Cell, LINK_GROUP, LINKS, role_name};
use super::load::LINEARIZABLE;
use super::results::{Atlas, Row, Stream};
use crate::compare::probe::OperationKind;
use crate::compare::table::time;

const LABELS_WIDTH: usize = 310;
const WIDTH_MIN: usize = 1100;
const COLUMN_PITCH: usize = 12;
const BOX_WIDTH: usize = 11;
/// Divisible by three and five, the numbers of stripes.
const BOX_HEIGHT: usize = 15;
const ROW_PITCH: usize = 20;
const SECTION_GAP: usize = 9;
/// The baseline of the section headings.
const HEADINGS_Y: usize = 54;
/// The top of the first row.
const ROWS_Y: usize = 172;
const LINK_PITCH: usize = 15;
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
    (
        [500, 2_000, 4_000].partition_point(|limit| *limit < ms),
        time(ms as f64),
    )
}

pub(super) const METRICS: [Metric; 4] = [
    Metric {
        name: "served",
        title: "Share served after the grace period",
        operation: None,
        legend: ["all", "80 % or more", "less", "none"],
        grade: |stream| {
            let calls = stream.after_grace;
            let grades = [
                calls.ok == calls.total,
                calls.is_served(),
                calls.ok > 0,
                true,
            ];
            let grade = grades
                .iter()
                .position(|applies| *applies && calls.total > 0)?;
            Some((grade, format!("{calls} {}", stream.error_list())))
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
        grade: |stream| {
            stream
                .lost
                .map(|lost| (if lost == 0 { 0 } else { 3 }, lost.to_string()))
        },
    },
];

/// A heat map that is being drawn.
#[derive(Default)]
struct Canvas {
    /// The path data of each grade. One path per colour keeps the file small.
    grades: [String; 4],
    /// Everything that is drawn on top of those paths.
    shapes: String,
    has_tooltips: bool,
}

impl Canvas {
    fn text(&mut self, x: usize, y: usize, class: &str, text: &str) {
        self.shapes += &format!(
            "<text x=\"{x}\" y=\"{y}\" class=\"{class}\">{}</text>",
            escape(text)
        );
    }

    fn fill(&mut self, grade: usize, x: usize, y: usize, height: usize) {
        self.grades[grade] += &format!("M{x} {y}h{BOX_WIDTH}v{height}h-{BOX_WIDTH}z");
    }

    fn outline(&mut self, x: usize, y: usize) {
        self.shapes += &format!(
            "<rect x=\"{x}\" y=\"{y}\" width=\"{BOX_WIDTH}\" height=\"{BOX_HEIGHT}\" fill=\"none\" \
             stroke=\"var(--ink)\" stroke-width=\"2.5\"/>"
        );
    }

    fn legend(&mut self, metric: &Metric) {
        self.text(8, 22, "head", metric.title);
        let mut x = LABELS_WIDTH;
        for (grade, label) in metric
            .legend
            .iter()
            .enumerate()
            .filter(|(_, label)| !label.is_empty())
        {
            self.fill(grade, x, 10, BOX_HEIGHT);
            self.text(x + 16, 22, "soft", label);
            x += 36 + label.len() * CHARACTER_WIDTH;
        }
        self.outline(x, 10);
        self.text(x + 16, 22, "soft", "a check failed");
        self.text(x + 130, 22, "soft", "blank: no data");
        let notes = [
            "Each column is one fault.",
            "A dot marks a blocked link.",
            "A is the leader when it starts.",
            "Each box has one stripe per",
            "node, with A at the top.",
        ];
        for (line, note) in notes.iter().enumerate() {
            self.text(8, link_y(line) + 4, "soft", note);
        }
    }

    /// Draws the headers. Returns the left edge of each column, and the right edge of the map.
    fn columns(&mut self, cells: &[Cell]) -> (Vec<usize>, usize) {
        if cells.iter().any(|cell| cell.group() == LINK_GROUP) {
            for (index, (from, to)) in LINKS.into_iter().enumerate() {
                let label = format!("{}→{}", role_name(from), role_name(to));
                self.text(LABELS_WIDTH - 34, link_y(index) + 4, "small", &label);
            }
        }
        let (mut edges, mut x) = (Vec::new(), LABELS_WIDTH);
        for section in cells.chunk_by(|one, next| one.heading == next.heading) {
            let heading = section[0].heading;
            let width = (section.len() * COLUMN_PITCH).max(heading.len() * CHARACTER_WIDTH);
            self.text(x, HEADINGS_Y, "small head", heading);
            self.shapes += &format!(
                "<path class=\"wire\" d=\"M{x} {}h{width}\"/>",
                HEADINGS_Y + 5
            );
            for (index, cell) in section.iter().enumerate() {
                edges.push(x + index * COLUMN_PITCH);
                self.column_header(cell, x + index * COLUMN_PITCH);
            }
            x += width + SECTION_GAP;
        }
        (edges, x)
    }

    fn column_header(&mut self, cell: &Cell, x: usize) {
        if cell.group() == LINK_GROUP {
            for (index, link) in LINKS.iter().enumerate() {
                let radius = if cell.state.blocked.contains(link) {
                    4.0
                } else {
                    0.7
                };
                self.shapes += &format!(
                    "<circle cx=\"{}\" cy=\"{}\" r=\"{radius}\" class=\"soft\"/>",
                    x + BOX_WIDTH / 2,
                    link_y(index)
                );
            }
        } else {
            self.shapes += &format!(
                "<text transform=\"translate({} {}) rotate(-90)\" class=\"small\">{}</text>",
                x + BOX_WIDTH - 2,
                ROWS_Y - 5,
                cell.name.rsplit('/').next().unwrap_or_default()
            );
        }
    }

    fn draw_box(&mut self, metric: &Metric, cell: &Cell, streams: &[&Stream], x: usize, y: usize) {
        let mut tooltip = cell.name.clone();
        let mut grades = vec![None; cell.state.nodes];
        for stream in streams {
            if let (Some((grade, value)), Some(slot)) =
                ((metric.grade)(stream), grades.get_mut(stream.role))
            {
                *slot = Some(grade);
                tooltip += &format!("\n{}: {value}", role_name(stream.role));
            }
        }
        let mut top = y;
        for stripes in grades.chunk_by(PartialEq::eq) {
            let height = stripes.len() * BOX_HEIGHT / grades.len();
            if let Some(grade) = stripes[0] {
                self.fill(grade, x, top, height);
            }
            top += height;
        }
        if streams.iter().any(|stream| stream.has_violation) {
            self.outline(x, y);
        }
        if self.has_tooltips {
            self.shapes += &format!(
                "<path d=\"M{x} {y}h{COLUMN_PITCH}v{BOX_HEIGHT}H{x}\" opacity=\"0\"><title>{}</title></path>",
                escape(&tooltip)
            );
        }
    }
}

/// The centre of a link's row of dots.
fn link_y(index: usize) -> usize {
    ROWS_Y - (LINKS.len() - index) * LINK_PITCH
}

/// Renders a heat map in a scrolling container.
pub(super) fn render(atlas: &Atlas, metric: &Metric, has_tooltips: bool) -> String {
    let cells = atlas.cells();
    let mut rows = atlas.rows();
    rows.retain(|row| {
        metric
            .operation
            .is_none_or(|operation| operation == row.operation)
    });
    let mut canvas = Canvas {
        has_tooltips,
        ..Canvas::default()
    };
    canvas.legend(metric);
    let (edges, right) = canvas.columns(&cells);
    let mut y = ROWS_Y;
    let section_of = |row: &Row<'_>| (row.operation, row.level == LINEARIZABLE);
    for section in rows.chunk_by(|one, next| section_of(one) == section_of(next)) {
        canvas.text(8, y + 12, "small head", &section[0].operation.to_string());
        for row in section {
            canvas.text(46, y + 12, "small soft", row.store);
            canvas.text(108, y + 12, "small", row.level);
            for (cell, &x) in cells.iter().zip(&edges) {
                canvas.draw_box(metric, cell, &atlas.streams(*row, &cell.name), x, y);
            }
            y += ROW_PITCH;
        }
        y += SECTION_GAP;
    }
    let paths = GRADE_CLASSES.iter().zip(&canvas.grades);
    let paths: Vec<String> = paths
        .map(|(class, data)| format!("<path class=\"{class}\" d=\"{data}\"/>"))
        .collect();
    let width = right.max(WIDTH_MIN);
    format!(
        "<div class=\"scroll\"><svg width=\"{width}\" height=\"{y}\" viewBox=\"0 0 {width} {y}\" role=\"img\" \
         aria-label=\"{}\">{}{}</svg></div>",
        metric.title,
        paths.concat(),
        canvas.shapes
    )
}
