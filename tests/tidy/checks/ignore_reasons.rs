//! Every ignored test has a reason by which `.ci/run` can select it.

use crate::repository::{lines_of, report, rust_files};
use crate::tokens::{group_length, starts_with, tokenize};

/// The accepted beginnings of a reason.
const PREFIXES: [&str; 5] = ["extended", "needs ", "slow", "timing", "manual"];

/// The lines of `ignore` attributes without an accepted reason, including those in `cfg_attr`.
fn violations(source: &str) -> Vec<usize> {
    let tokens = tokenize(source);
    let mut lines = Vec::new();
    for at in 0..tokens.len() {
        let opens = |name| starts_with(&tokens[at..], &["#", "[", name]);
        if !opens("ignore") && !opens("cfg_attr") {
            continue;
        }
        let attribute = &tokens[at + 1..][..group_length(&tokens[at + 1..])];
        let Some(ignore) = attribute.iter().position(|token| token.text == "ignore") else {
            continue;
        };
        let reason = attribute.get(ignore + 2);
        let reason = reason.and_then(|token| token.text.strip_prefix('"'));
        if !reason.is_some_and(|reason| PREFIXES.iter().any(|prefix| reason.starts_with(prefix))) {
            lines.push(tokens[at].line);
        }
    }
    lines
}

#[test]
fn every_ignored_test_has_a_known_reason() {
    report(
        "write `#[ignore = \"…\"]` with a reason that starts with `extended`, `needs `, `slow`, `timing` or \
         `manual`; .ci/run selects tests by it",
        rust_files().flat_map(|(path, text)| {
            let lines = violations(&text).into_iter();
            lines.map(move |line| format!("{path}:{line}"))
        }),
    );
}

#[test]
fn extended_tests_of_real_processes_are_marked_as_such() {
    let directories = ["tests/cluster/", "tests/compat/", "tests/etcd/", "tests/netns/"];
    let files = rust_files().filter(|(path, _)| directories.iter().any(|it| path.starts_with(it)));
    report(
        "use the reason `extended: real time`, by which .ci/run selects the tests of real processes",
        lines_of(files, |line| {
            line.contains("ignore = \"extended") && !line.contains("\"extended: real time\"")
        }),
    );
}

#[test]
fn missing_and_unknown_reasons_are_rejected() {
    let source = r#"#[ignore]
        #[ignore = "flaky"]
        #[cfg_attr(unix, ignore)]
        #[ignore = "needs etcd"]
        #[cfg_attr(debug_assertions, ignore = "slow: large input")]
        // #[ignore]"#;
    assert_eq!(violations(source), [1, 2, 3]);
}
