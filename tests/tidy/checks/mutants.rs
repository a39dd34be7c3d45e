//! The inputs of `tests/mutants/run` match the source: its cells, patches, paths and messages.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;

use crate::repository::{files, read, relative, report, root};

/// The names in `quorate::planted::TABLE`, read from the source to avoid building Quorate.
fn planted() -> BTreeSet<String> {
    let source = read("src/planted.rs");
    let (_, table) = source.split_once("pub const TABLE").unwrap();
    let (table, _) = table.split_once("\n];").unwrap();
    let entries = table.split(" plant(").skip(1);
    entries
        .map(|entry| entry.split('"').nth(1).unwrap().to_owned())
        .collect()
}

#[test]
fn every_planted_bug_has_cells() {
    let cells = read("tests/mutants/cells.txt");
    let lines = cells.lines().map(|line| line.split('#').next().unwrap());
    let named: BTreeSet<String> = lines
        .filter_map(|line| line.split_whitespace().next())
        .map(str::to_owned)
        .collect();
    assert_eq!(named, planted());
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
    report(
        "update `NEAR` in tests/mutants/run",
        stale.map(str::to_owned),
    );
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
