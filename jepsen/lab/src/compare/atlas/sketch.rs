//! Draws the topology of a fault: the nodes on a circle, and the links that still work.

use std::f64::consts::TAU;

use super::cells::{Cell, role_name};
use crate::hosts::LinkFault;

/// The width and height of a sketch before scaling, in pixels.
const SIZE: f64 = 60.0;
const RADIUS: f64 = 22.0;

pub(super) const LEGEND: [&str; 6] = [
    "Each column is one fault. A leads when it starts.",
    "Line: a working link. No line: blocked both ways.",
    "Arrow: only this direction works.",
    "Dashed: a slow or lossy link.",
    "Orange node: frozen, or with a stalled disk.",
    "Each box has one part per node, with A on the left.",
];

/// Returns SVG elements for a square of `size` pixels around (`x`, `y`).
pub(super) fn render(cell: &Cell, x: usize, y: usize, size: usize) -> String {
    let state = &cell.state;
    let position = |role: usize| {
        let (sin, cos) = (TAU * role as f64 / state.nodes as f64).sin_cos();
        (-RADIUS * sin, -RADIUS * cos)
    };
    let class = if cell.degradation == LinkFault::default() { "wire" } else { "gone" };
    let mut svg = format!(
        "<g class=\"sketch\" transform=\"translate({x} {y}) scale({:.2})\" text-anchor=\"middle\">",
        size as f64 / SIZE
    );
    for (from, to) in (0..state.nodes).flat_map(|from| (0..state.nodes).map(move |to| (from, to))) {
        let is_one_way = state.blocked.contains(&(to, from));
        if state.blocked.contains(&(from, to)) || (from >= to && !is_one_way) {
            continue;
        }
        let ((x1, y1), (x2, y2)) = (position(from), position(to));
        svg += &format!("<path class=\"{class}\" d=\"M{x1:.0} {y1:.0}L{x2:.0} {y2:.0}\"/>");
        if is_one_way {
            svg += &format!(
                "<path class=\"silent\" d=\"M6 0l-10 4v-8z\" transform=\"translate({:.0} {:.0}) rotate({:.0})\"/>",
                x1.midpoint(x2),
                y1.midpoint(y2),
                (y2 - y1).atan2(x2 - x1).to_degrees()
            );
        }
    }
    for role in 0..state.nodes {
        let (x, y) = position(role);
        let class = if state.down.contains(&role) || state.stalled.contains(&role) {
            "refused"
        } else {
            "outsider"
        };
        svg += &format!(
            "<circle cx=\"{x:.0}\" cy=\"{y:.0}\" r=\"7\" class=\"{class}\"/><text x=\"{x:.0}\" y=\"{:.0}\" class=\"small\">{}</text>",
            y + 4.0,
            role_name(role)
        );
    }
    svg + "</g>"
}
