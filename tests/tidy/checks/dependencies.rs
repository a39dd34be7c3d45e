//! Rules for dependencies between crates.

use std::collections::{BTreeMap, BTreeSet};

use crate::repository::{lines_of, manifest, manifest_paths, relative, report, rust_files};

/// The workspace crates that each crate may depend on, except in tests.
const MAY_DEPEND_ON: [(&str, &[&str]); 28] = [
    ("quorate-types", &[]),
    ("quorate-allocator", &[]),
    ("quorate-platform", &[]),
    ("quorate-timers", &[]),
    ("quorate-documents", &[]),
    ("quorate-schema", &["quorate-types", "quorate-documents"]),
    ("quorate-availability", &["quorate-types"]),
    ("quorate-proto", &["quorate-types"]),
    ("quorate-storage", &["quorate-platform", "quorate-types"]),
    ("quorate-tls", &["quorate-types"]),
    ("quorate-cluster", &["quorate-timers", "quorate-types", "quorate-proto", "quorate-tls"]),
    (
        "quorate-raft",
        &["quorate-timers", "quorate-types", "quorate-proto", "quorate-storage", "quorate-cluster"],
    ),
    ("quorate-eventual", &["quorate-timers", "quorate-types", "quorate-proto", "quorate-storage"]),
    (
        "quorate-gateway",
        &[
            "quorate-timers",
            "quorate-availability",
            "quorate-types",
            "quorate-documents",
            "quorate-schema",
            "quorate-proto",
            "quorate-storage",
            "quorate-cluster",
            "quorate-raft",
            "quorate-eventual",
            "quorate-tls",
        ],
    ),
    (
        "quorate-etcd",
        &[
            "quorate-types",
            "quorate-proto",
            "quorate-storage",
            "quorate-cluster",
            "quorate-raft",
            "quorate-gateway",
            "quorate-tls",
        ],
    ),
    (
        "quorate-server",
        &[
            "quorate-timers",
            "quorate-availability",
            "quorate-platform",
            "quorate-types",
            "quorate-documents",
            "quorate-proto",
            "quorate-storage",
            "quorate-cluster",
            "quorate-raft",
            "quorate-eventual",
            "quorate-gateway",
            "quorate-etcd",
            "quorate-client",
            "quorate-tls",
        ],
    ),
    (
        "quorate-client",
        &[
            "quorate-availability",
            "quorate-platform",
            "quorate-types",
            "quorate-documents",
            "quorate-proto",
            "quorate-tls",
        ],
    ),
    (
        "quorate-backup",
        &[
            "quorate-types",
            "quorate-documents",
            "quorate-proto",
            "quorate-storage",
            "quorate-cluster",
            "quorate-raft",
            "quorate-eventual",
            "quorate-client",
            "quorate-tls",
        ],
    ),
    ("quorate-sql", &["quorate-types", "quorate-proto", "quorate-client"]),
    (
        "quorate-transfer",
        &["quorate-types", "quorate-documents", "quorate-cluster", "quorate-client"],
    ),
    (
        "quorate-config",
        &["quorate-types", "quorate-documents", "quorate-client", "quorate-transfer"],
    ),
    ("quorate-bench", &["quorate-types", "quorate-client"]),
    ("quorate-jepsen", &[]),
    ("quorate-levels", &["quorate-types", "quorate-client", "quorate-jepsen"]),
    ("quorate-workloads", &["quorate-types", "quorate-proto", "quorate-client", "quorate-jepsen"]),
    (
        "quorate-lab",
        &[
            "quorate-availability",
            "quorate-types",
            "quorate-proto",
            "quorate-client",
            "quorate-jepsen",
            "quorate-levels",
            "quorate-workloads",
        ],
    ),
    (
        "quorate-simulate",
        &[
            "quorate-availability",
            "quorate-types",
            "quorate-etcd",
            "quorate-proto",
            "quorate-storage",
            "quorate-cluster",
            "quorate-raft",
            "quorate-eventual",
            "quorate-gateway",
            "quorate-server",
            "quorate-client",
            "quorate-jepsen",
            "quorate-levels",
            "quorate-workloads",
        ],
    ),
    (
        "quorate",
        &[
            "quorate-timers",
            "quorate-availability",
            "quorate-platform",
            "quorate-allocator",
            "quorate-types",
            "quorate-documents",
            "quorate-schema",
            "quorate-proto",
            "quorate-storage",
            "quorate-cluster",
            "quorate-raft",
            "quorate-gateway",
            "quorate-etcd",
            "quorate-server",
            "quorate-client",
            "quorate-tls",
            "quorate-jepsen",
            "quorate-backup",
            "quorate-config",
            "quorate-sql",
            "quorate-transfer",
            "quorate-bench",
            "quorate-lab",
            "quorate-simulate",
        ],
    ),
];

/// Libraries that only some workspace crates may depend on, and why.
const CONFINED: [(&str, &[&str], &str); 6] = [
    ("jsonschema", &["quorate-schema"], "its generic code is compiled where it is used"),
    ("openraft", &["quorate-raft"], "consensus is behind `raft`"),
    ("openraft-rt-tokio", &["quorate-raft"], "consensus is behind `raft`"),
    ("redb", &["quorate-storage"], "files are behind `storage`"),
    ("rustls", &["quorate-tls"], "TLS is behind `tls`"),
    ("rand", &["quorate-cluster", "quorate-raft"], "randomness is behind `cluster::environment`"),
];

#[test]
fn consensus_is_named_in_one_crate() {
    let paths = [concat!("openraft", "::"), concat!("openraft_", "rt")];
    let elsewhere = rust_files().filter(|(path, _)| !path.starts_with("raft/"));
    report(
        "use the types of `quorate-raft`: nothing else names the library under it",
        lines_of(elsewhere, |line| {
            // Between quotes it may be the name of a log's source.
            let code: String = line.split('"').step_by(2).collect();
            paths.iter().any(|path| code.contains(path))
        }),
    );
}

#[test]
fn linux_is_named_in_one_crate() {
    let names = [
        "target_os",
        "os::linux",
        "\"/proc",
        "\"/sys/",
        "subreaper(",
        "prctl",
        "fadvise",
        "preadv2",
        "PUNCH_HOLE",
        "pidfd",
        "memfd",
        "inotify",
    ];
    // The lab's network namespaces exist only on Linux.
    let exempt = ["base/platform/", "jepsen/lab/", "tests/"];
    let mut found = Vec::new();
    for (path, text) in rust_files() {
        if path.contains("src/") && !exempt.iter().any(|dir| path.starts_with(dir)) {
            let code = text.split("\nmod tests {").next().unwrap_or_default();
            let used = names.iter().filter(|name| code.contains(**name));
            found.extend(used.map(|name| format!("{path}: {name}")));
        }
    }
    report("move this to `quorate-platform`, and give it a fallback", found);
}

#[test]
fn dependencies_point_one_way() {
    let manifests = manifests();
    let ours: BTreeSet<&str> = MAY_DEPEND_ON.iter().map(|(name, _)| *name).collect();
    let mut offenders = Vec::new();
    for (name, may) in MAY_DEPEND_ON {
        let depends =
            manifests.get(name).unwrap_or_else(|| panic!("the workspace has no package {name}"));
        let forbidden =
            depends.iter().filter(|to| ours.contains(to.as_str()) && !may.contains(&to.as_str()));
        offenders.extend(forbidden.map(|to| format!("{name} -> {to}")));
    }
    report(
        "move the item to a lower crate, or pass it in as a parameter: see docs/internals/architecture.md",
        offenders,
    );
}

#[test]
fn libraries_stay_behind_their_crate() {
    let mut offenders = Vec::new();
    for (name, depends) in manifests() {
        for (library, homes, reason) in CONFINED {
            if depends.contains(library) && !homes.contains(&name.as_str()) {
                offenders.push(format!("{name} -> {library}: {reason}"));
            }
        }
    }
    report("use our own types for it", offenders);
}

#[test]
fn every_member_takes_the_workspace_lints() {
    let without = manifest_paths().filter_map(|path| {
        let manifest = manifest(&path);
        let takes = manifest.get("lints").and_then(|lints| lints.get("workspace"));
        (takes.and_then(toml::Value::as_bool) != Some(true)).then(|| relative(&path))
    });
    report("add `[lints]` with `workspace = true`", without);
}

/// The normal and build dependencies of each workspace package.
pub fn manifests() -> BTreeMap<String, BTreeSet<String>> {
    manifest_paths()
        .map(|path| {
            let manifest = manifest(&path);
            let name = manifest["package"]["name"].as_str().unwrap().to_string();
            let tables = ["dependencies", "build-dependencies"];
            let depends = tables
                .iter()
                .filter_map(|table| manifest.get(*table)?.as_table())
                .flat_map(|table| table.keys().cloned());
            (name, depends.collect())
        })
        .collect()
}
