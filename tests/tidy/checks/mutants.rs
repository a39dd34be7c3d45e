//! Every planted bug has a test, and the inputs of `tests/mutants/run` match the source.

use std::collections::{BTreeMap, BTreeSet};

use crate::repository::{read, report, rust_files};
use crate::tokens::{starts_with, tokenize};

/// The variants of `Bug`, each with its name if it has one. Read from the source to avoid building Quorate.
fn planted() -> BTreeMap<String, Option<String>> {
    let source = read("base/types/src/planted.rs");
    let (_, list) = source.split_once("\nbugs! {").unwrap();
    let (list, _) = list.split_once("\n}").unwrap();
    let entries = list.lines().map(str::trim).filter(|line| !line.starts_with("//"));
    let parse = |entry: &str| {
        let variant = entry.split([' ', ',']).next().unwrap();
        (variant.to_owned(), entry.split('"').nth(1).map(str::to_owned))
    };
    entries.filter(|entry| !entry.is_empty()).map(parse).collect()
}

/// The names of the bugs that have cells.
fn names_with_cells() -> BTreeSet<String> {
    let cells = read("tests/mutants/cells.txt");
    let lines = cells.lines().map(|line| line.split('#').next().unwrap());
    lines.filter_map(|line| line.split_whitespace().next()).map(str::to_owned).collect()
}

/// The identifiers in the test code of a file: all of a test file, or else its test module.
fn test_identifiers<'a>(path: &str, text: &'a str) -> Vec<&'a str> {
    let tokens = tokenize(text);
    let is_module = |at: &usize| starts_with(&tokens[*at..], &["mod", "tests", "{"]);
    let start = if path.split(['/', '.']).any(|part| part == "tests") {
        0
    } else {
        (0..tokens.len()).find(is_module).unwrap_or(tokens.len())
    };
    tokens[start..].iter().map(|token| token.text).collect()
}

#[test]
fn every_planted_bug_has_a_test() {
    let runner = read("tests/mutants/run");
    let not_in_lab = runner.lines().find(|line| line.starts_with("NOT_IN_LAB = ")).unwrap();
    let mut in_lab = names_with_cells();
    in_lab.retain(|name| !not_in_lab.contains(&format!("{name:?}")));
    let mut tested = BTreeSet::new();
    // The models in `base/types/tests` have bugs of their own, some with the same names.
    for (path, text) in rust_files().filter(|(path, _)| !path.starts_with("base/types/tests/")) {
        tested.extend(test_identifiers(&path, &text).into_iter().map(str::to_owned));
    }
    let untested = planted().into_iter().filter(|(variant, name)| {
        !tested.contains(variant) && !name.as_ref().is_some_and(|name| in_lab.contains(name))
    });
    report(
        "plant each bug in a test, give it cells in tests/mutants/cells.txt, or delete it",
        untested.map(|(variant, _)| variant),
    );
}

#[test]
fn only_test_code_counts_as_a_test() {
    let text = "A\n// B\nmod tests { C \"D\" }";
    let found = |path| ["A", "B", "C", "D"].map(|it| test_identifiers(path, text).contains(&it));
    assert_eq!(found("raft/src/log.rs"), [false, false, true, false]);
    assert_eq!(found("raft/tests/log.rs"), [true, false, true, false]);
}

#[test]
fn cells_name_existing_bugs() {
    let names: BTreeSet<String> = planted().into_values().flatten().collect();
    report("no such planted bug", names_with_cells().difference(&names).cloned());
}

#[test]
fn the_runner_matches_the_startup_error_of_the_lab() {
    let runner = read("tests/mutants/run");
    let (_, rest) = runner.split_once("\nNOT_READY = \"").unwrap();
    let (message, _) = rest.split_once('"').unwrap();
    assert!(
        read("jepsen/lab/src/error.rs").contains(message),
        "set `NOT_READY` in tests/mutants/run to the message of the lab's `NotReady` error"
    );
}
