//! Renders a run's report as a self-contained HTML page: call outcomes over time with the faults
//! shaded and the counterexample marked, the faults and their evidence, and all anomalies.

use std::fmt::Write;
use std::time::Duration;

use quorate_jepsen::picture::{STYLE, escape, findings};

use crate::counterexample::{CitedOperation, Counterexample};
use crate::nemesis::Fault;
use crate::record::{Counts, SLICE};
use crate::results::Results;

const WIDTH: f64 = 1000.0;
const HEIGHT: f64 = 130.0;
const LEFT: f64 = 100.0;
/// The heights of the time axis and of each nemesis's lane.
const AXIS: f64 = 24.0;
const LANE: f64 = 16.0;
/// The width and height reserved for a numbered marker above the chart.
const MARKER: f64 = 24.0;

const PAGE_STYLE: &str = "body{max-width:1100px;margin-top:1em}h1,p{margin:.5em 0}\
.exposes{background:#fbe3e1;font-weight:600}td:nth-child(-n+3){white-space:nowrap}\
table{border-collapse:collapse}\
td,th{text-align:left;padding:.15em 1em .15em 0;vertical-align:top}\
.held{background:#2a7d46}.broken{background:#b3261e}.open{background:#8a6d00}\
.key{display:inline-block;width:.8em;height:.8em;margin:0 .3em 0 1em}code{font-size:13px}";

/// Selects the count of one outcome.
type Count = fn(&Counts) -> u64;

/// The call outcomes and their colours, stacked from the bottom up.
const KINDS: [(&str, &str, Count); 4] = [
    ("succeeded", "#4a90d9", |counts| counts.ok),
    ("condition failed", "#b9c6d3", |counts| counts.refused),
    ("not served", "#d9822b", |counts| counts.failed),
    ("unknown", "#b3261e", |counts| counts.unknown),
];

/// Renders the page for a run.
pub(crate) fn html(results: &Results) -> String {
    let options = &results.plan.options;
    let (outcome, class) = (results.outcome().label(), results.outcome().name());
    let (total, served) = results.calls();
    let declared = options.foreign.as_ref().filter(|store| store.file.is_some());
    let store = declared.map_or_else(String::new, |store| {
        let [read, write] = store.level_names();
        format!("{}, with reads at {read} and writes at {write}: ", store.manifest.name)
    });
    let consistency =
        options.consistency.as_ref().map_or_else(String::new, |name| format!(" ({name})"));
    let mut page = format!(
        "<!doctype html><html lang=\"en\"><meta charset=\"utf-8\"><title>{name}: {outcome}</title>\
         <style>{STYLE}{PAGE_STYLE}</style><h1>{name}: {headline} <b class=\"{class}\">{outcome}</b></h1>\
         <p>{store}{total} calls, {served:.1} % answered; {nodes} nodes, hosts {hosts}; checked as \
         {model}{consistency}: {verdict}</p>",
        store = escape(&store),
        name = options.workload.name(),
        headline = escape(&results.headline()),
        nodes = options.nodes,
        hosts = results.plan.hosts.name(),
        model = results.check.model.name(),
        verdict = results.verdict(),
    );
    for reason in results.inconclusive_reasons() {
        let _ = write!(page, "<p>Inconclusive: {}</p>", escape(&reason));
    }
    for problem in results
        .recovery
        .iter()
        .flat_map(|recovery| recovery.problems())
        .chain(results.violations.iter().cloned())
    {
        let _ = write!(page, "<p><b>{}</b></p>", escape(&problem));
    }
    if let Some(example) = &results.counterexample {
        let (anomaly, summary) = (escape(&example.anomaly), escape(&example.summary));
        let _ = write!(page, "<p><b>One example ({anomaly})</b>: {summary}</p>");
    }
    page += &timeline(results);
    page.extend(results.counterexample.as_ref().map(operations));
    let replay = escape(&results.plan.replay_command());
    let _ = write!(page, "<p>Replay the faults: <code>{replay}</code></p>");
    page += &faults(&results.faults);
    page += &findings(&results.check.report);
    page + "</html>\n"
}

/// Maps a time to an x coordinate.
fn time_to_x(moment: Duration, total: Duration) -> f64 {
    LEFT + (WIDTH - LEFT) * moment.as_secs_f64() / total.as_secs_f64()
}

fn timeline(results: &Results) -> String {
    let slices = &results.slices;
    let total = SLICE * u32::try_from(slices.len().max(1)).unwrap_or(u32::MAX);
    let max_count = slices.iter().map(Counts::total).max().unwrap_or(0).max(1) as f64;
    let nemeses = &results.plan.options.nemeses;
    let top = -1.5 * MARKER;
    let width = WIDTH + MARKER * 2.0;
    let height = HEIGHT - top + AXIS + LANE * nemeses.len() as f64;
    let mut svg = format!(
        "<div><svg width=\"{width}\" \
         viewBox=\"0 {top} {width} {height}\" role=\"img\" aria-label=\"calls over time\">"
    );
    for fault in &results.faults {
        let (begin, end) = (time_to_x(fault.begin, total), time_to_x(fault.end, total));
        let lane = nemeses.iter().position(|nemesis| *nemesis == fault.nemesis);
        let lane = HEIGHT + AXIS + LANE * lane.unwrap_or(0) as f64;
        let (width, title) = ((end - begin).max(1.0), escape(&fault.description));
        // Writing to a string does not fail.
        let _ = write!(
            svg,
            "<rect x=\"{begin:.1}\" y=\"0\" width=\"{width:.1}\" height=\"{HEIGHT}\" \
             fill=\"#f3ddd0\"/><rect x=\"{begin:.1}\" y=\"{lane:.1}\" width=\"{width:.1}\" \
             height=\"10\" fill=\"#c2571a\"><title>{title}</title></rect>"
        );
    }
    bars(&mut svg, slices, max_count, total);
    axes(&mut svg, max_count, total);
    if let Some(example) = &results.counterexample {
        markers(&mut svg, &example.operations, total);
    }
    for (index, nemesis) in nemeses.iter().enumerate() {
        let y = HEIGHT + AXIS + LANE * index as f64 + 10.0;
        let _ = write!(svg, "<text x=\"0\" y=\"{y}\" font-size=\"11\">{}</text>", nemesis.name());
    }
    svg += "</svg></div><p>";
    for (name, colour, _) in KINDS {
        let _ = write!(svg, "<span class=\"key\" style=\"background:{colour}\"></span>{name}");
    }
    svg + "<span class=\"key\" style=\"background:#f3ddd0\"></span>fault</p>"
}

/// Marks each operation's start with its number. Markers move sideways so that they do not overlap.
fn markers(svg: &mut String, operations: &[CitedOperation], total: Duration) {
    let mut label = 0.0;
    for (number, operation) in (1usize..).zip(operations) {
        let x = time_to_x(Duration::from_millis(operation.begin_ms), total);
        let rightmost = WIDTH - MARKER * (operations.len() - number) as f64;
        label = x.max(label + MARKER).min(rightmost);
        let colour = if operation.exposes_anomaly { "#b3261e" } else { "#222" };
        let _ = write!(
            svg,
            "<g class=\"marker\"><title>{}</title><path d=\"M{label:.1} -14L{x:.1} 0V{HEIGHT}\" \
             fill=\"none\" stroke=\"{colour}\" stroke-width=\"1.5\"/>\
             <circle cx=\"{label:.1}\" cy=\"-24\" r=\"10\" fill=\"{colour}\"/>\
             <text x=\"{label:.1}\" y=\"-19\" text-anchor=\"middle\" fill=\"#fff\">{number}</text></g>",
            escape(&operation.call)
        );
    }
}

fn operations(example: &Counterexample) -> String {
    let mut table = "<table><tr><th><th>time<th>node<th>operation<th>fault<th>line".to_owned();
    for (number, operation) in (1..).zip(&example.operations) {
        let _ = write!(
            table,
            "<tr class=\"{}\"><td>{number}<td>{}<td>{}<td>{}<td>{}<td>{}",
            if operation.exposes_anomaly { "exposes" } else { "" },
            operation.time(),
            operation.node(),
            escape(&operation.call),
            escape(&operation.faults()),
            operation.line
        );
    }
    table + "</table>"
}

fn bars(svg: &mut String, slices: &[Counts], max_count: f64, total: Duration) {
    for (index, counts) in slices.iter().enumerate() {
        let begin = SLICE * u32::try_from(index).unwrap_or(u32::MAX);
        let (x, next) = (time_to_x(begin, total), time_to_x(begin + SLICE, total));
        let mut top = HEIGHT;
        for (_, colour, count) in KINDS {
            let height = count(counts) as f64 / max_count * (HEIGHT - 10.0);
            if height == 0.0 {
                continue;
            }
            top -= height;
            let width = (next - x - 1.0).max(1.0);
            let _ = write!(
                svg,
                "<rect x=\"{x:.1}\" y=\"{top:.1}\" width=\"{width:.1}\" height=\"{height:.1}\" \
                 fill=\"{colour}\"/>"
            );
        }
    }
}

fn axes(svg: &mut String, max_count: f64, total: Duration) {
    let per_second = max_count / SLICE.as_secs_f64();
    let _ = write!(
        svg,
        "<text x=\"0\" y=\"12\" font-size=\"11\">{per_second:.0}/s</text>\
         <text x=\"0\" y=\"{HEIGHT}\" font-size=\"11\">0</text>\
         <line x1=\"{LEFT}\" y1=\"{HEIGHT}\" x2=\"{WIDTH}\" y2=\"{HEIGHT}\" stroke=\"#777\"/>"
    );
    let step = (total.as_secs() / 10).max(1);
    for second in (0..=total.as_secs()).step_by(usize::try_from(step).unwrap_or(usize::MAX)) {
        let x = time_to_x(Duration::from_secs(second), total);
        let y = HEIGHT + 14.0;
        let _ = write!(svg, "<text x=\"{x:.1}\" y=\"{y}\" font-size=\"11\">{second} s</text>");
    }
}

fn faults(faults: &[Fault]) -> String {
    let mut table =
        "<h2>Faults</h2><table><tr><th>from<th>to<th>nemesis<th>fault<th>evidence".to_owned();
    for fault in faults {
        let mut proof = fault.proof.as_deref().unwrap_or("not confirmed").to_owned();
        proof.extend(
            fault
                .failover
                .map(|it| format!("; node {} took over within {:.1?}", it.successor, it.after)),
        );
        let _ = write!(
            table,
            "<tr><td>{:.1} s<td>{:.1} s<td>{}<td>{}<td>{}",
            fault.begin.as_secs_f64(),
            fault.end.as_secs_f64(),
            fault.nemesis.name(),
            escape(&fault.description),
            escape(&proof)
        );
    }
    table + "</table>"
}
