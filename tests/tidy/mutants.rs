//! That hunts for mistakes can begin: each mistake that can be planted has cells and a row in the
//! document, and the sample patches still apply. The hunts themselves are `tests/mutants/run`.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

fn root() -> &'static Path {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    package.ancestors().nth(2).unwrap()
}

fn read(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).unwrap()
}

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
fn every_planted_bug_has_a_row_in_the_document() {
    let document = read("docs/internals/planted-bugs.md");
    let without: Vec<String> = planted()
        .into_iter()
        .filter(|name| !document.contains(&format!("| `{name}` |")))
        .collect();
    assert!(without.is_empty(), "no row of {without:?}");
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
        let said = String::from_utf8_lossy(&checked.stderr);
        assert!(checked.status.success(), "{}: {said}", patch.display());
    }
}
