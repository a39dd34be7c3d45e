//! Renders a test's report as a self-contained HTML page.

use std::collections::BTreeSet;

use quorate_jepsen::picture::escape;
use quorate_types::limits::TIMEOUT_DEFAULT;

use super::finding::FindingKind;
use super::probes::Probe;
use super::report::{Finding, Group, Report};
use super::timeline::Step;
use crate::compare::page::{head, section};
use crate::compare::table::{percent, time};

const STYLE: &str = "table{width:100%;font-size:.9em}td.wrap{white-space:normal;overflow-wrap:anywhere}\
    section p{max-width:none}h3{margin:0 0 .2em}h3 .badge{font-size:.7em;vertical-align:.1em}\
    article+article{border-top:1px solid var(--line);margin-top:1.2em;padding-top:1.2em}\
    tr.marked td{font-weight:600;color:var(--broken)}.scroll+p{margin-top:.8em}\
    .lane{display:block;width:8em;height:.7em;margin-top:.4em;background:var(--line)}\
    .lane i{display:block;height:100%;min-width:3px;background:var(--done)}.marked .lane i{background:var(--broken)}";

/// Escapes text, and shows its parts in backticks as code.
fn with_code(text: &str) -> String {
    let part = |(index, part): (usize, &str)| {
        if index.is_multiple_of(2) {
            escape(part)
        } else {
            format!("<code>{}</code>", escape(part))
        }
    };
    text.split('`').enumerate().map(part).collect()
}

/// `headings` and `rows` must be valid HTML.
fn table(headings: &str, rows: impl Iterator<Item = String>) -> String {
    format!(
        "<div class=\"scroll\"><table><thead><tr>{headings}<tbody>{}</table></div>",
        String::from_iter(rows)
    )
}

pub(super) fn html(report: &Report) -> String {
    let (outcome, class) = (report.outcome().label(), report.outcome().name());
    let mut page = head(&format!("Application test: {outcome}"), STYLE);
    page += &format!(
        "<body><header><h1>Application test <b class=\"badge {class}\">{outcome}</b></h1>\
         <p class=\"lead\"><code>{}</code>: {}.</p></header><main>",
        escape(&report.masked_command),
        with_code(&report.headline())
    );
    let mut remedies = BTreeSet::new();
    let findings = String::from_iter(report.findings().into_iter().map(|(kind, group, it)| {
        finding(report, kind, group, it) + &remedy(report, kind, it, &mut remedies) + "</article>"
    }));
    let mut sections = Vec::new();
    if !findings.is_empty() || !report.has_failed() {
        sections.push(section(
            "findings",
            "Findings",
            if findings.is_empty() { "<p>None.</p>" } else { &findings },
        ));
    }
    if !report.failure.requests.is_empty() {
        let index = if report.is_explained() { sections.len() } else { 0 };
        sections.insert(
            index,
            section("requests", report.requests_heading(), &timeline(&report.failure.requests)),
        );
    }
    page += &sections.concat();
    if !report.failure.output.is_empty() {
        page += &section(
            "output",
            "End of the output",
            &format!("<pre>{}</pre>", escape(&report.failure.output)),
        );
    }
    if let Some(summary) = report.coverage_summary() {
        let gaps = String::from_iter(
            report.gaps().iter().map(|gap| format!("<li><code>{}</code>", escape(gap))),
        );
        page += &section("coverage", "Coverage", &format!("<p>{summary}.</p><ul>{gaps}</ul>"));
    }
    page += &section("groups", "By key prefix and level", &groups(report));
    if !report.probes.is_empty() {
        page += &section("probes", "What each level serves in an outage", &probes(report));
    }
    page + &section("runs", "Runs", &runs(report)) + "</main></body></html>\n"
}

fn finding(report: &Report, kind: FindingKind, group: &Group, finding: &Finding) -> String {
    let badge = if report.is_in_failed_run(finding) {
        " <b class=\"badge broken\">in the failed run</b>"
    } else {
        ""
    };
    format!(
        "<article><h3>{} on <code>{}</code> at <code>{}</code>{badge}</h3>\
         <p>{} <span class=\"soft\">Cases: {}. This one is from the run <code>{}</code>.</span></p>{}",
        kind.name(),
        escape(&group.keys()),
        escape(&group.level),
        kind.description(),
        finding.tally(),
        report.runs[finding.run].fault_name(),
        timeline(&finding.timeline)
    )
}

/// A finding's remedy and its cost, unless it is among those that were `given` already.
fn remedy(
    report: &Report,
    kind: FindingKind,
    finding: &Finding,
    given: &mut BTreeSet<&str>,
) -> String {
    let remedy = kind.remedy(finding.api);
    if !given.insert(remedy) {
        return String::new();
    }
    let cost = report
        .cost_of(kind, finding)
        .map(|cost| format!("<p><b>Availability.</b> {}</p>", with_code(&cost)));
    format!("<p><b>Remedy.</b> {}</p>{}", with_code(remedy), cost.unwrap_or_default())
}

fn timeline(steps: &[Step]) -> String {
    let total_ms = steps.iter().map(|step| step.end_ms).max().unwrap_or_default().max(1) as f64;
    let row = |step: &Step| {
        let [left, width] =
            [step.begin_ms, step.end_ms - step.begin_ms].map(|ms| ms as f64 / total_ms * 97.0);
        format!(
            "<tr class=\"{}\"><td>{}–{} ms<td><span class=\"lane\"><i style=\"margin-left:{left:.0}%;width:{width:.0}%\">\
             </i></span><td class=\"left\">{}<td>{}<td class=\"left wrap mono\">{}<td class=\"left wrap mono\">{}\
             <td class=\"left\">{}",
            if step.is_marked { "marked" } else { "" },
            step.begin_ms,
            step.end_ms,
            step.client,
            step.node,
            escape(&step.request),
            escape(&step.result),
            step.fault.unwrap_or_default()
        )
    };
    let headings = "<th>time<th><th class=\"left\">client<th>node<th class=\"left\">request<th class=\"left\">result\
                    <th class=\"left\">fault";
    table(headings, steps.iter().map(row))
}

fn groups(report: &Report) -> String {
    let kinds = String::from_iter(
        FindingKind::ALL.map(|kind| format!("<th>{}", kind.name().replace('-', "<br>"))),
    );
    let rows = report.groups.iter().map(|(group, counts)| {
        let cells = FindingKind::ALL.map(|kind| {
            counts.findings.get(&kind).map_or("<td>0".to_owned(), |it| format!("<td class=\"worst wrap\">{}", it.tally()))
        });
        let (keys, level) = (escape(&group.keys()), escape(&group.level));
        let (requests, fallbacks) = (counts.requests, counts.fallbacks);
        format!("<tr><td class=\"left mono\">{keys}<td class=\"left wrap mono\">{level}<td>{requests}<td>{fallbacks}{}", cells.concat())
    });
    let note = report.incompleteness().map(|text| format!("<p class=\"note\">{text}.</p>"));
    table(
        &format!(
            "<th class=\"left\">keys<th class=\"left\">level<th>requests<th>fell<br>back{kinds}"
        ),
        rows,
    ) + &note.unwrap_or_default()
}

fn probes(report: &Report) -> String {
    let levels = Probe::ALL.map(|probe| format!("<th>{}<br>{}", probe.operation(), probe.level()));
    let rows = report.probes.iter().map(|(fault, tallies)| {
        let row = |what: &str, cells: [String; Probe::ALL.len()]| {
            let fault = fault.name();
            format!(
                "<tr><td class=\"left\">{fault}<td class=\"left\">{what}<td>{}",
                cells.join("<td>")
            )
        };
        let lasting = report.lasting.get(fault).into_iter().flatten().map(|side| {
            let shares = Probe::ALL.map(|it| percent(side.shares.get(&it).map(|it| it.served)));
            row(&format!("lasting: served by {}", side.name), shares)
        });
        let delays = Probe::ALL.map(|it| tallies.get(&it).copied().unwrap_or_default().delay());
        String::from_iter(lasting) + &row("short: delay", delays)
    });
    let timeout = time(TIMEOUT_DEFAULT.as_secs_f64() * 1e3);
    table(&format!("<th class=\"left\">fault<th class=\"left\">outage{}", levels.concat()), rows)
        + &format!(
            "<p class=\"note\">The shares of keys in a lasting outage are predicted for the test's cluster; \
             <code>quorate explain --if-partitioned</code> predicts them for yours. The delays were measured: when a \
             fault affected a request, another client sent one request at each level to the same node, with a timeout \
             of {timeout}, retries and, except under <code>minority</code>, failover.</p>"
        )
}

fn runs(report: &Report) -> String {
    let rows = report.runs.iter().map(|run| {
        format!(
            "<tr><td class=\"left\">{}<td class=\"left wrap soft\">{}<td class=\"left{}\">{}<td>{}<td>{}<td>{}\
             <td class=\"left wrap\">{}",
            run.fault_name(),
            run.fault.map_or("", |fault| fault.description()),
            if run.failure.is_some() { " worst" } else { "" },
            run.result(),
            time(run.took.as_secs_f64() * 1e3),
            run.requests,
            run.faulted_requests,
            run.finding_counts()
        )
    });
    let headings = "<th class=\"left\">fault<th><th class=\"left\">command<th>time<th>requests<th>affected\
                    <th class=\"left\">findings";
    let mut html = table(headings, rows);
    html.extend(report.skipped_faults().map(|text| format!("<p class=\"note\">{text}.</p>")));
    html.extend(
        report
            .repeat_command(&report.masked_command)
            .map(|it| format!("<p>To repeat the failed run:</p><pre>{}</pre>", escape(&it))),
    );
    html
}
