//! With `autotests = false`, Cargo silently ignores test files that nothing declares.

use std::collections::BTreeSet;

use crate::repository::{files, manifest, manifest_paths, relative, report};
use crate::tokens::{starts_with, tokenize};

/// The entries of `tests/` that contain Rust code but are neither a target nor a module of `main`.
///
/// `paths` are relative to `tests/`. Directories without Rust files hold data and are accepted.
fn undeclared(manifest: &toml::Table, main: &str, paths: &[String]) -> BTreeSet<String> {
    let entry = |path: &str| {
        let first = path.split('/').next().unwrap();
        first.trim_end_matches(".rs").to_owned()
    };
    let targets = manifest.get("test").and_then(toml::Value::as_array);
    let mut declared: BTreeSet<String> = targets
        .into_iter()
        .flatten()
        .filter_map(|target| match target.get("path") {
            Some(path) => path.as_str()?.strip_prefix("tests/"),
            None => target["name"].as_str(),
        })
        .map(entry)
        .collect();
    if declared.contains("main") {
        let tokens = tokenize(main);
        let modules = tokens.windows(3);
        let modules = modules.filter(|item| starts_with(item, &["mod"]) && item[2].text == ";");
        declared.extend(modules.map(|item| item[1].text.to_owned()));
    }
    let sources = paths.iter().filter(|path| path.ends_with(".rs"));
    sources.map(|path| entry(path)).filter(|name| !declared.contains(name)).collect()
}

#[test]
fn every_test_file_is_declared() {
    let mut offenders = Vec::new();
    for path in manifest_paths() {
        let manifest = manifest(&path);
        if manifest["package"].get("autotests") != Some(&toml::Value::Boolean(false)) {
            continue;
        }
        let dir = path.with_file_name("tests");
        let main = std::fs::read_to_string(dir.join("main.rs")).unwrap_or_default();
        let paths: Vec<String> = files()
            .filter_map(|file| Some(file.strip_prefix(&dir).ok()?.to_str()?.to_owned()))
            .collect();
        let names = undeclared(&manifest, &main, &paths);
        offenders.extend(names.iter().map(|name| relative(&dir.join(name))));
    }
    report(
        "these tests never run: add `mod NAME;` to tests/main.rs, or a `[[test]]` to Cargo.toml",
        offenders,
    );
}

#[test]
fn undeclared_files_and_directories_are_rejected() {
    let manifest = "test = [{ name = 'all', path = 'tests/main.rs' }, { name = 'own' }]";
    let paths = ["main.rs", "own.rs", "a.rs", "b.rs", "c/mod.rs", "data/x.bin"].map(String::from);
    let found = undeclared(&manifest.parse().unwrap(), "mod a;\n// mod b;", &paths);
    assert_eq!(Vec::from_iter(found), ["b", "c"]);
    let without_targets = undeclared(&toml::Table::new(), "mod a;", &paths);
    assert!(without_targets.contains("main") && without_targets.contains("a"));
}
