//! Every dependency has a permissive licence.

use std::process::Command;

use serde_json::Value;

use crate::repository::{manifest_paths, report, root};

/// Licences under which a dependency may be used. Of an `OR` one is enough, of an `AND` all count.
const LICENCES: [&str; 15] = [
    "0BSD",
    "Apache-2.0",
    "Apache-2.0 WITH LLVM-exception",
    "BSD-2-Clause",
    "BSD-3-Clause",
    "BSL-1.0",
    "CC0-1.0",
    "CDLA-Permissive-2.0",
    "ISC",
    "MIT",
    "MIT-0",
    "Unicode-3.0",
    "Unicode-DFS-2016",
    "Unlicense",
    "Zlib",
];

#[test]
fn every_dependency_has_a_permissive_licence() {
    // Packages for other platforms are never downloaded by a build.
    let version = Command::new(env!("CARGO")).arg("-vV").output().unwrap();
    let version = String::from_utf8(version.stdout).unwrap();
    let host = version.lines().find_map(|line| line.strip_prefix("host: "));
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--locked", "--format-version", "1"])
        .args(["--filter-platform", host.unwrap()])
        .current_dir(root())
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "cargo metadata failed: {stderr}");
    let metadata: Value = serde_json::from_slice(&output.stdout).unwrap();
    let packages = metadata["packages"].as_array().unwrap();
    assert!(packages.len() > manifest_paths().count(), "no dependencies seen");
    let refused = packages.iter().filter_map(|package| {
        let licence = package["license"].as_str().unwrap_or("none");
        (!is_permitted(licence)).then(|| format!("{}: {licence}", package["name"]))
    });
    report("replace or remove the dependency", refused);
}

#[test]
fn licences_are_read_as_written() {
    for (expression, permitted) in [
        ("MIT", true),
        ("MIT OR GPL-3.0-only", true),
        ("MIT/Apache-2.0", true),
        ("Apache-2.0 / MIT", true),
        ("MIT AND BSD-3-Clause", true),
        ("(MIT OR Apache-2.0) AND Unicode-3.0", true),
        ("MIT AND GPL-3.0-only", false),
        ("(MIT OR Apache-2.0) AND GPL-2.0-only", false),
        ("MPL-2.0", false),
        ("none", false),
    ] {
        assert_eq!(is_permitted(expression), permitted, "{expression}");
    }
}

/// Whether an SPDX expression is acceptable. Supports one level of parentheses.
fn is_permitted(expression: &str) -> bool {
    let all_of = expression.replace('/', " OR ");
    all_of.split(" AND ").all(|part| {
        let any_of = part.trim().trim_start_matches('(').trim_end_matches(')');
        any_of.split(" OR ").any(|licence| LICENCES.contains(&licence.trim()))
    })
}
