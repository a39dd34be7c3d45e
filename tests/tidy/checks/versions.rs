//! The chart, the manifests and the client packages have the version of the workspace.

use crate::repository::{read, report};

/// Each file, with the text before a version in it.
const VERSIONS: [(&str, &str); 8] = [
    ("clients/python/pyproject.toml", "\nversion = \""),
    ("clients/typescript/package.json", "\"version\": \""),
    ("clients/typescript/package-lock.json", "\"version\": \""),
    ("packaging/chart/Chart.yaml", "\nversion: "),
    ("packaging/chart/Chart.yaml", "\nappVersion: "),
    ("packaging/kubernetes/kustomization.yaml", "newTag: "),
    ("packaging/kubernetes/quorate.yaml", "app.kubernetes.io/version: \""),
    ("packaging/kubernetes/quorate.yaml", "image: quorate:"),
];

#[test]
fn packages_have_the_version_of_the_workspace() {
    let version = env!("CARGO_PKG_VERSION");
    let is_current = |path, prefix| {
        read(path).split_once(prefix).is_some_and(|(_, rest)| rest.starts_with(version))
    };
    let outdated = VERSIONS.into_iter().filter(|(path, prefix)| !is_current(*path, *prefix));
    report(
        &format!("set the version to {version}"),
        outdated.map(|(path, prefix)| format!("{path}: {}", prefix.trim())),
    );
}
