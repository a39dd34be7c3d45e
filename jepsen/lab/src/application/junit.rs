//! Renders a test's report as JUnit XML: a test case for each run, and one for coverage.

use quorate_jepsen::picture::escape;

use super::report::Report;
use crate::results::Outcome;

/// How a test case has ended, with a message and details.
enum Verdict {
    Passed,
    Skipped(String),
    Failure(String, String),
    Error(String),
}

/// Escapes text, and drops the characters that XML forbids.
fn text(raw: &str) -> String {
    escape(&raw.replace(
        |it: char| {
            it.is_control() && !matches!(it, '\n' | '\t') || matches!(it, '\u{fffe}' | '\u{ffff}')
        },
        "",
    ))
}

pub(super) fn xml(report: &Report) -> String {
    let mut cases = Vec::new();
    for (index, run) in report.runs.iter().enumerate() {
        let verdict = if report.has_failed() && index + 1 == report.runs.len() {
            Verdict::Failure(report.headline(), report.masked_explanation())
        } else if run.fault.is_some() && run.faulted_requests == 0 {
            Verdict::Skipped("no request met the fault".to_owned())
        } else {
            Verdict::Passed
        };
        cases.push((
            format!("{} (run {})", run.fault_name(), run.repetition + 1),
            run.took.as_secs_f64(),
            verdict,
        ));
    }
    let verdict = match report.outcome() {
        _ if report.has_failed() => Verdict::Skipped("a run has failed".to_owned()),
        Outcome::Open => Verdict::Error(report.headline()),
        Outcome::Broken => Verdict::Failure(report.headline(), report.gaps().join("\n")),
        Outcome::Held if report.gaps().is_empty() => Verdict::Passed,
        Outcome::Held => Verdict::Skipped(report.coverage_summary().unwrap_or_default()),
    };
    cases.push(("coverage".to_owned(), 0.0, verdict));

    let (mut body, [mut skipped, mut failures, mut errors]) = (String::new(), [0; 3]);
    for (name, seconds, verdict) in &cases {
        let element = |count: &mut u32, tag: &str, message: &str, details: &str| {
            *count += 1;
            format!("<{tag} message=\"{}\">{}</{tag}>", text(message), text(details))
        };
        let result = match verdict {
            Verdict::Passed => String::new(),
            Verdict::Skipped(message) => element(&mut skipped, "skipped", message, ""),
            Verdict::Failure(message, details) => {
                element(&mut failures, "failure", message, details)
            }
            Verdict::Error(message) => element(&mut errors, "error", message, ""),
        };
        body += &format!(
            "<testcase classname=\"quorate\" name=\"{name}\" time=\"{seconds:.3}\">{result}</testcase>\n"
        );
    }
    let (tests, seconds) = (cases.len(), cases.iter().map(|case| case.1).sum::<f64>());
    format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<testsuites>\n<testsuite name=\"quorate dev test\" tests=\"{tests}\" \
         failures=\"{failures}\" errors=\"{errors}\" skipped=\"{skipped}\" time=\"{seconds:.3}\">\n{body}</testsuite>\n\
         </testsuites>\n"
    )
}
