//! The report: a self-contained HTML page, rendered from the results alone. Charts are SVG and use the
//! page's colours, so they follow the light or dark theme.

mod downtime_chart;
mod grid;
mod nodes;
pub(super) mod regions;
mod scale;
mod style;
mod summary;
mod tables;
mod timeline;

use std::fmt::Write;

use quorate_jepsen::picture::escape;

use super::results::Comparison;
use super::table::time;
use super::{answer, overview};
use crate::results::Outcome;
use style::STYLE;

/// Renders a comparison's page, which also shows the comparisons in `others`.
pub fn html(comparison: &Comparison, others: &[Comparison]) -> String {
    let stores: Vec<&Comparison> = std::iter::once(comparison).chain(others).collect();
    let (setup, cut) = (&comparison.setup, &comparison.cut);
    let has_outcome = |outcome: &Outcome| stores.iter().any(|store| store.outcome() == *outcome);
    let worst = [Outcome::Broken, Outcome::Open].into_iter().find(has_outcome);
    let worst = worst.unwrap_or(Outcome::Held);
    let (class, outcome) = (worst.name(), worst.label());
    let target = summary::store_names(&stores);
    let seconds = time(cut.end_ms - cut.begin_ms);
    let mut page = head(&format!("{target} under a partition: {outcome}"), overview::STYLE);
    page += &format!(
        "<body><header><h1>{target} under a partition <b class=\"badge \
         {class}\">{outcome}</b></h1><p class=\"lead\">The same load runs on both sides of a network \
             partition, at each consistency level: {nodes} nodes, {ranges}, {replication} replicas, partitioned for \
             {seconds}. {rate:.0} calls per second in total, each with one attempt and a timeout of \
             {timeout}.</p></header>",
        nodes = setup.nodes,
        ranges = setup.describe_ranges(),
        replication = setup.replication,
        rate = setup.rate_per_second,
        timeout = time(setup.timeout_ms as f64),
    );
    for store in &stores {
        page += &summary::headline(store);
        let store_suffix =
            if others.is_empty() { String::new() } else { format!(" ({})", escape(&store.name())) };
        for (label, texts) in [("Failed", &store.breaches), ("Inconclusive", &store.doubts)] {
            for text in texts {
                // Writing to a string does not fail.
                let _ =
                    write!(page, "<p class=\"alarm\">{label}{store_suffix}: {}</p>", escape(text));
            }
        }
    }
    let render_each = |draw: fn(&Comparison) -> String| -> String {
        if others.is_empty() {
            return draw(comparison);
        }
        let named =
            |store: &&Comparison| format!("<h3>{}</h3>{}", escape(&store.name()), draw(store));
        stores.iter().map(named).collect()
    };
    page += "<main>";
    page += &format!("<section id=\"overview\">{}</section>", answer::html(&stores));
    page += &section("nodes", "Topology", &render_each(nodes::render));
    page += &section("said", "Summary", &render_each(summary::render));
    page += &section("grid", "Availability by level and side", &grid::render(&stores));
    page += &section("darkness", "Downtime", &downtime_chart::render(&stores));
    page += &section("lanes", "Timeline", &render_each(timeline::render));
    page += &section("numbers", "Statistics", &render_each(tables::render));
    page += &section("reading", "Methodology", &summary::methodology(&stores));
    page + "</main></body></html>\n"
}

/// The charts as standalone SVG files, with their file names. Single-store charts show the first store.
pub(super) fn svg_files(stores: &[&Comparison]) -> [(&'static str, String); 4] {
    [
        ("availability.svg", grid::render(stores)),
        ("downtime.svg", downtime_chart::render(stores)),
        ("calls.svg", timeline::render(stores[0])),
        ("nodes.svg", nodes::render(stores[0])),
    ]
    .map(|(name, section)| (name, standalone_svg(&section)))
}

/// Extracts a section's chart as a standalone SVG, with embedded styles and no legend.
pub(super) fn standalone_svg(section: &str) -> String {
    let from = section.split_once("<div class=\"scroll\"><svg").unwrap_or_default().1;
    let chart = from.split_once("</svg>").unwrap_or_default().0;
    let (attributes, shapes) = chart.split_once('>').unwrap_or_default();
    let style = style::chart_styles();
    style::inline_light_colours(format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\"{attributes}><style>{style}</style>\
         <rect width=\"100%\" height=\"100%\" fill=\"var(--card)\"/>{shapes}</svg>\n"
    ))
}

/// The start of a page, up to its body. `title` must already be escaped.
pub(crate) fn head(title: &str, extra_style: &str) -> String {
    format!(
        "<!doctype html><html lang=\"en\"><head><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width\">\
         <meta name=\"color-scheme\" content=\"light dark\">\
         <link rel=\"icon\" href=\"data:,\"><title>{title}</title>\
         <style>{STYLE}{extra_style}</style></head>"
    )
}

pub(crate) fn section(id: &str, title: &str, content: &str) -> String {
    format!("<section id=\"{id}\"><h2>{title}</h2>{content}</section>")
}

#[cfg(test)]
mod tests;
