//! The inputs of `tests/mutants/run` match the source: its cells, patches, paths and messages. Every planted
//! bug has a test.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::Command;

use crate::repository::{files, read, relative, report, root, rust_files, words};
use crate::tokens::{starts_with, tokenize};

/// The variants of `Bug` in `quorate::planted::TABLE`, by name. Read from the source to avoid building Quorate.
fn planted() -> BTreeMap<String, String> {
    let source = read("crates/cli/src/planted.rs");
    let (_, table) = source.split_once("pub const TABLE").unwrap();
    let (table, _) = table.split_once("\n];").unwrap();
    let parse = |entry: &str| {
        let (_, variant) = entry.rsplit_once("Bug::").unwrap();
        let name = entry.split('"').nth(1).unwrap();
        (name.to_owned(), words(variant).next().unwrap().to_owned())
    };
    table.split(" plant(").skip(1).map(parse).collect()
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
    // The next test checks that these have cells.
    let in_lab =
        planted().into_iter().filter(|(name, _)| !not_in_lab.contains(&format!("{name:?}")));
    let mut tested: BTreeSet<String> = in_lab.map(|(_, variant)| variant).collect();
    // The models in `crates/types/tests` have bugs of their own, some with the same names.
    for (path, text) in rust_files().filter(|(path, _)| !path.starts_with("crates/types/tests/")) {
        tested.extend(test_identifiers(&path, &text).into_iter().map(str::to_owned));
    }

    let source = read("crates/types/src/planted.rs");
    let (_, body) = source.split_once("pub enum Bug {").unwrap();
    let tokens = tokenize(body.split_once("\n}").unwrap().0);
    let variants = tokens.iter().map(|token| token.text).filter(|text| *text != ",");
    let untested = BTreeSet::from_iter(variants.filter(|variant| !tested.contains(*variant)));
    assert_eq!(
        untested,
        BTreeSet::new(),
        "plant each bug in a test, give it cells in tests/mutants/cells.txt, or delete it"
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
fn every_planted_bug_has_cells() {
    let cells = read("tests/mutants/cells.txt");
    let lines = cells.lines().map(|line| line.split('#').next().unwrap());
    let named: BTreeSet<String> =
        lines.filter_map(|line| line.split_whitespace().next()).map(str::to_owned).collect();
    assert_eq!(named, planted().into_keys().collect());
}

#[test]
fn the_sample_patches_still_apply() {
    let dir = std::fs::read_dir(root().join("tests/mutants/patches")).unwrap();
    let patches: Vec<PathBuf> = dir.map(|entry| entry.unwrap().path()).collect();
    assert!(patches.len() >= 3, "{patches:?}");
    for patch in patches {
        let mut check = Command::new("git");
        check.args(["apply", "--check", "-p1"]).arg(&patch);
        let checked = check.current_dir(root()).output().unwrap();
        let stderr = String::from_utf8_lossy(&checked.stderr);
        assert!(
            checked.status.success(),
            "regenerate {} with `git diff`: {stderr}",
            patch.display()
        );
    }
}

#[test]
fn the_runner_names_existing_paths() {
    let runner = read("tests/mutants/run");
    let (_, table) = runner.split_once("\nNEAR = [\n").unwrap();
    let (table, _) = table.split_once("\n]").unwrap();
    let paths: Vec<String> = files().map(|path| relative(&path)).collect();
    let stale = table
        .lines()
        .filter_map(|line| line.split('"').nth(1))
        .filter(|prefix| !paths.iter().any(|path| path.starts_with(prefix)));
    report("update `NEAR` in tests/mutants/run", stale.map(str::to_owned));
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
