//! Renders an atlas as a terminal summary, an HTML page, SVG, CSV and JSON.

use std::path::Path;

use quorate_jepsen::picture::escape;
use serde_json::{Value as Json, json};

use super::cells::{self, Cell, role_name};
use super::heat_map::{METRICS, render};
use super::results::{Atlas, SERVED_PERCENT_MIN};
use crate::compare::files::{or_empty, quoted};
use crate::compare::overview;
use crate::compare::page::{head, section, standalone_svg};
use crate::compare::table::time;
use crate::error::LabError;
use crate::run::{RESULTS, write_files};

/// The file with one line per store, cell, level and node.
pub(super) const CSV: &str = "atlas.csv";
/// Widens the page, for the heat maps.
const WIDE_STYLE: &str = "body{max-width:1500px;padding-top:1em}.lead{max-width:none;margin-bottom:.7em}\
    .map{padding:.5em}.map svg{max-width:100%;min-width:1000px;height:auto}a{color:var(--done)}\
section p.note{max-width:none;margin:.6em 0 0}header p{margin:.3em 0}";

impl Atlas {
    /// The cells that were measured, in the order of the heat map.
    pub(super) fn cells(&self) -> Vec<Cell> {
        let mut cells = cells::all();
        cells.retain(|cell| self.measurements.iter().any(|it| it.cell == cell.name));
        cells
    }

    /// The lists of findings that are not empty, each with its title.
    fn findings(&self) -> impl Iterator<Item = (&'static str, Vec<String>)> {
        let lists = [
            ("Quorate is behind", self.losses()),
            ("Failed checks", self.violations()),
            ("Inconclusive", self.inconclusive_reasons()),
            ("Quorate has a longer gap, or is behind at a weaker level", self.shortfalls()),
            ("Quorate is ahead", self.wins()),
            ("Skipped", self.skipped.clone()),
        ];
        lists.into_iter().filter(|(_, lines)| !lines.is_empty())
    }

    /// The findings and the verdict, for a terminal.
    pub fn summary(&self) -> String {
        let lists =
            self.findings().map(|(title, lines)| format!("{title}:\n  {}\n", lines.join("\n  ")));
        format!(
            "{}\n{}.\n{}",
            String::from_iter(lists),
            self.outcome().label(),
            self.headlines().join("\n")
        )
    }

    /// The content of `results.json`.
    pub fn to_json(&self) -> Json {
        let mut results = json!(self);
        results["outcome"] = json!(self.outcome().name());
        results["behind"] = json!(self.losses());
        results["shortfalls"] = json!(self.shortfalls());
        results["ahead"] = json!(self.wins());
        results
    }

    /// A self-contained page that opens with the table by store and level.
    pub fn html(&self) -> String {
        let (outcome, class) = (self.outcome().label(), self.outcome().name());
        let mut page = head(
            &format!("Availability atlas: {outcome}"),
            &[WIDE_STYLE, overview::STYLE].concat(),
        );
        let anchors = METRICS.iter().map(|metric| metric.name).chain(["findings", "method"]);
        let links: Vec<String> =
            anchors.map(|name| format!("<a href=\"#{name}\">{name}</a>")).collect();
        page += &format!(
            "<body><header><h1>Availability atlas <b class=\"badge {class}\">{outcome}</b></h1>\
             {}<p class=\"lead\">{}</p></header><main><section id=\"overview\">{}</section>",
            String::from_iter(
                self.headlines().iter().map(|line| format!("<p>{}</p>", escape(line)))
            ),
            links.join(" · "),
            self.overview()
        );
        for metric in &METRICS {
            page += &format!(
                "<section id=\"{}\" class=\"map\">{}</section>",
                metric.name,
                render(self, metric, true)
            );
        }
        let mut findings = String::new();
        for (title, lines) in self.findings() {
            let items = lines.iter().map(|line| format!("<li>{}</li>", escape(line)));
            findings += &format!("<h3>{title}</h3><ul>{}</ul>", String::from_iter(items));
        }
        page += &section(
            "findings",
            "Findings",
            if findings.is_empty() { "<p>None.</p>" } else { &findings },
        );
        let method = format!(
            "<p>Every node has a replica, and gets its own stream of calls at each level, without retries. A node \
             serves a level if {SERVED_PERCENT_MIN} % of the calls succeed in the {} after the grace period. A store is \
             ahead if it serves linearizable requests at a node where the other does not. Gaps and staleness \
             cover the whole fault; staleness is relative to acknowledged linearizable writes. Faults with equal \
             grades share a column. Point at a box for their names, values and errors, or see <a href=\"{CSV}\">{CSV}</a>.</p><pre>{}</pre>",
            time(self.fault_ms.saturating_sub(self.grace_ms) as f64),
            escape(&self.command)
        );
        page + &section("method", "Method", &method) + "</main></body></html>\n"
    }

    pub(super) fn csv(&self) -> String {
        let mut text =
            "store,cell,operation,level,node,calls,served,calls_after_grace,served_after_grace,\
            gap_ms,staleness_ms,lost,violation,errors\n"
                .to_owned();
        for measurement in &self.measurements {
            for stream in &measurement.streams {
                let fields = [
                    quoted(&measurement.store),
                    measurement.cell.clone(),
                    stream.operation.to_string(),
                    quoted(&stream.level),
                    role_name(stream.role).to_string(),
                    stream.during_fault.total.to_string(),
                    stream.during_fault.ok.to_string(),
                    stream.after_grace.total.to_string(),
                    stream.after_grace.ok.to_string(),
                    stream.gap_ms.to_string(),
                    or_empty(stream.staleness_ms),
                    or_empty(stream.lost),
                    stream.has_violation.to_string(),
                    quoted(&stream.error_list()),
                ];
                text += &(fields.join(",") + "\n");
            }
        }
        text
    }

    /// Writes the page, the heat maps and the data into `dir`.
    pub(super) fn write(&self, dir: &Path) -> Result<(), LabError> {
        let write = |name: &str, text: String| write_files(dir, &[(name, &text)], true);
        write(RESULTS, format!("{}\n", self.to_json()))?;
        write(CSV, self.csv())?;
        for metric in &METRICS {
            write(&format!("{}.svg", metric.name), standalone_svg(&render(self, metric, false)))?;
        }
        write("report.html", self.html())
    }
}
