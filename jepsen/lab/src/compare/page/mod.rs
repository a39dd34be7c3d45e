//! The report: a self-contained HTML page, rendered from the results alone. Charts are SVG and use the
//! page's colours, so they follow the light or dark theme.

mod downtime_chart;
mod grid;
mod lanes;
mod nodes;
mod numbers;
pub(super) mod regions;
mod scale;
mod style;
mod summary;

use std::fmt::Write;

use quorate_jepsen::picture::escaped;

use super::results::Comparison;
use super::table::time;
use style::STYLE;

/// Renders a comparison's page, which also shows the comparisons in `beside`.
pub fn html(comparison: &Comparison, beside: &[Comparison]) -> String {
    let stores: Vec<&Comparison> = std::iter::once(comparison).chain(beside).collect();
    let (setup, cut) = (&comparison.setup, &comparison.cut);
    let outcome = &comparison.outcome;
    let target = escaped(&setup.target);
    let seconds = time(cut.end_ms - cut.begin_ms);
    let mut page = format!(
        "<!doctype html><html lang=\"en\"><head><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width\">\
         <meta name=\"color-scheme\" content=\"light dark\">\
         <link rel=\"icon\" href=\"data:,\"><title>{target} under a partition: {outcome}</title>\
         <style>{STYLE}</style></head><body><header><h1>{target} under a partition <b class=\"badge \
         {outcome}\">{outcome}</b></h1><p class=\"lead\">The same load runs on both sides of a network \
             partition, at every consistency level: {nodes} nodes, {replication} replicas, partitioned for \
             {seconds}. {rate:.0} calls per second in total, each with one attempt and a timeout of \
             {timeout}.</p></header>",
        nodes = setup.nodes,
        replication = setup.replication,
        rate = setup.rate_per_second,
        timeout = time(setup.timeout_ms as f64),
    );
    for store in &stores {
        let whose = if beside.is_empty() {
            String::new()
        } else {
            format!(" ({})", escaped(&store.name()))
        };
        for (what, texts) in [("Broken", &store.breaches), ("Inconclusive", &store.doubts)] {
            for text in texts {
                // Writing to a string does not fail.
                let _ = write!(
                    page,
                    "<p class=\"alarm\">{what}{whose}: {}</p>",
                    escaped(text)
                );
            }
        }
    }
    let of_each = |draw: fn(&Comparison) -> String| -> String {
        if beside.is_empty() {
            return draw(comparison);
        }
        let named =
            |store: &&Comparison| format!("<h3>{}</h3>{}", escaped(&store.name()), draw(store));
        stores.iter().map(named).collect()
    };
    page += "<main>";
    page += &section("nodes", "Topology", &of_each(nodes::picture));
    page += &section("said", "Summary", &of_each(summary::told));
    page += &section(
        "grid",
        "Availability by level and side",
        &grid::picture(&stores),
    );
    page += &section("darkness", "Downtime", &downtime_chart::picture(&stores));
    page += &section("lanes", "Timeline", &of_each(lanes::picture));
    page += &section("numbers", "Statistics", &of_each(numbers::tables));
    page += &section("reading", "Methodology", &summary::measured(&stores));
    page + "</main></body></html>\n"
}

/// The charts as standalone SVG files, with their file names. Single-store charts show the first store.
pub(super) fn pictures(stores: &[&Comparison]) -> [(&'static str, String); 4] {
    [
        ("availability.svg", grid::picture(stores)),
        ("downtime.svg", downtime_chart::picture(stores)),
        ("calls.svg", lanes::picture(stores[0])),
        ("nodes.svg", nodes::picture(stores[0])),
    ]
    .map(|(name, section)| (name, alone(&section)))
}

/// Extracts a section's chart as a standalone SVG, with embedded styles and no legend.
fn alone(section: &str) -> String {
    let from = section
        .split_once("<div class=\"scroll\"><svg")
        .unwrap_or_default()
        .1;
    let picture = from.split_once("</svg>").unwrap_or_default().0;
    let (attributes, shapes) = picture.split_once('>').unwrap_or_default();
    let style = style::of_pictures();
    style::in_light_colours(format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\"{attributes}><style>{style}</style>\
         <rect width=\"100%\" height=\"100%\" fill=\"var(--card)\"/>{shapes}</svg>\n"
    ))
}

fn section(id: &str, title: &str, content: &str) -> String {
    format!("<section id=\"{id}\"><h2>{title}</h2>{content}</section>")
}

#[cfg(test)]
mod tests;
