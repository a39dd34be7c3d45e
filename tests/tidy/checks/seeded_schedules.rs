//! Tests of whole nodes in simulated time run with a seeded task schedule.

use crate::repository::{report, rust_files};
use crate::tokens::{starts_with, tokenize};

/// The lines on which `#[tokio::test]` pauses time. The attribute cannot seed the runtime.
fn violations(source: &str) -> Vec<usize> {
    let tokens = tokenize(source);
    (0..tokens.len())
        .filter(|at| starts_with(&tokens[*at..], &["start_paused", "="]))
        .map(|at| tokens[at].line)
        .collect()
}

#[test]
fn simulated_node_tests_have_a_seeded_schedule() {
    let files = rust_files().filter(|(path, _)| path.starts_with("server/tests/"));
    report(
        "use `run_simulated` or `with_cluster`; with a random schedule, a failure cannot be reproduced",
        files.flat_map(|(path, text)| {
            let lines = violations(&text).into_iter();
            lines.map(move |line| format!("{path}:{line}"))
        }),
    );
}

#[test]
fn the_attribute_is_rejected_and_the_builder_is_not() {
    let source = "builder.start_paused(true);\n#[tokio::test(start_paused = true)]";
    assert_eq!(violations(source), [2]);
}
