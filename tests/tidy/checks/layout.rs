//! The top level has the directories of the README's map and no others, and their code depends only on lower rows.

use std::collections::{BTreeMap, BTreeSet};

use crate::dependencies::manifests;
use crate::repository::{files, manifest, read, relative, report, root};

/// The directories of the product, from the highest layer to the lowest.
const ROWS: [&[&str]; 8] = [
    &["cli"],
    &["jepsen"],
    &["server"],
    &["gateway", "clients"],
    &["raft", "eventual"],
    &["storage", "cluster"],
    &["proto"],
    &["base"],
];

/// The directories on which no product code depends.
const OTHER_DIRECTORIES: [&str; 3] = ["tests", "docs", "packaging"];

fn directories() -> impl Iterator<Item = &'static str> {
    ROWS.into_iter().flatten().copied().chain(OTHER_DIRECTORIES)
}

/// The top-level directories of `paths` that are not on the map, hidden, or ignored by Git.
fn unexpected(paths: impl Iterator<Item = String>, gitignore: &str) -> BTreeSet<String> {
    let is_ignored = |name: &str| gitignore.lines().any(|line| line.trim_matches('/') == name);
    let mut found =
        BTreeSet::from_iter(paths.filter_map(|path| Some(path.split_once('/')?.0.to_owned())));
    found.retain(|name| {
        !directories().any(|known| known == name) && !name.starts_with('.') && !is_ignored(name)
    });
    found
}

/// Whether a crate in the top-level directory `from` may depend on one in `to`.
fn may_depend(from: &str, to: &str) -> bool {
    let row = |directory| ROWS.iter().position(|row| row.contains(&directory));
    from == to || row(from) < row(to)
}

/// The top-level directory of each workspace package.
fn package_directories() -> BTreeMap<String, String> {
    let workspace = manifest(&root().join("Cargo.toml"));
    let libraries = workspace["workspace"]["dependencies"].as_table().unwrap().iter();
    let libraries = libraries.filter_map(|(name, it)| Some((&name[..], it.get("path")?)));
    let packages = libraries.chain([("quorate", &workspace["lib"]["path"])]);
    let top = |path: &toml::Value| path.as_str().unwrap().split('/').next().unwrap().to_owned();
    packages.map(|(name, path)| (name.to_owned(), top(path))).collect()
}

#[test]
fn the_top_level_has_only_the_directories_of_the_map() {
    report(
        "move this directory into the one of its layer; the README has the map",
        unexpected(files().map(|path| relative(&path)), &read(".gitignore")),
    );
}

#[test]
fn another_directory_is_rejected() {
    let paths = ["README.md", "raft/a.rs", ".ci/run", "quorate-dev/log", "tools/a.rs"];
    let found = unexpected(paths.map(String::from).into_iter(), "/quorate-dev\n");
    assert_eq!(Vec::from_iter(found), ["tools"]);
}

#[test]
fn each_row_depends_only_on_lower_rows() {
    let directories = package_directories();
    let mut offenders = Vec::new();
    for (name, dependencies) in manifests() {
        let Some(from) = directories.get(&name) else { continue };
        let forbidden = dependencies
            .iter()
            .filter(|it| directories.get(*it).is_some_and(|to| !may_depend(from, to)));
        offenders.extend(forbidden.map(|to| format!("{name} -> {to}")));
    }
    report("move the item to a lower row, or pass it in as a parameter", offenders);
}

#[test]
fn dependencies_upwards_or_within_a_row_are_rejected() {
    assert!(may_depend("server", "clients") && may_depend("base", "base"));
    assert!(!may_depend("gateway", "server"));
    assert!(!may_depend("raft", "eventual") && !may_depend("eventual", "raft"));
    assert!(!may_depend("base", "tests"));
}

#[test]
fn the_readme_links_to_each_directory() {
    let readme = read("README.md");
    let missing = directories().filter(|name| !readme.contains(&format!("]({name})")));
    report("add this directory to the README's map", missing.map(ToString::to_string));
}
