//! The top level has the twelve directories of the README's map, and no others.

use std::collections::BTreeSet;

use crate::repository::{files, read, relative, report};

const DIRECTORIES: [&str; 12] = [
    "raft",
    "eventual",
    "gateway",
    "storage",
    "proto",
    "jepsen",
    "tests",
    "client",
    "clients",
    "crates",
    "docs",
    "packaging",
];

/// The top-level directories of `paths` that are not in [`DIRECTORIES`], hidden, or ignored by Git.
fn unexpected(paths: impl Iterator<Item = String>, gitignore: &str) -> BTreeSet<String> {
    let is_ignored = |name: &str| gitignore.lines().any(|line| line.trim_matches('/') == name);
    let mut found =
        BTreeSet::from_iter(paths.filter_map(|path| Some(path.split_once('/')?.0.to_owned())));
    found.retain(|name| {
        !DIRECTORIES.contains(&&**name) && !name.starts_with('.') && !is_ignored(name)
    });
    found
}

#[test]
fn the_top_level_has_twelve_directories() {
    report(
        "move this directory into one of the twelve; a new crate belongs in crates/",
        unexpected(files().map(|path| relative(&path)), &read(".gitignore")),
    );
}

#[test]
fn a_thirteenth_directory_is_rejected() {
    let paths = ["README.md", "raft/a.rs", ".ci/run", "quorate-dev/log", "tools/a.rs"];
    let found = unexpected(paths.map(String::from).into_iter(), "/quorate-dev\n");
    assert_eq!(Vec::from_iter(found), ["tools"]);
}

#[test]
fn the_readme_links_to_each_directory() {
    let readme = read("README.md");
    let missing = DIRECTORIES.iter().filter(|name| !readme.contains(&format!("]({name})")));
    report("add this directory to the README's map", missing.map(ToString::to_string));
}
