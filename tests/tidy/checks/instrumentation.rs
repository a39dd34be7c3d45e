//! Simulations must see the product's assertions and probes, in every build.

use crate::repository::{lines_of, read, report, rust_files};

/// The directories of the product's crates.
const PRODUCT: [&str; 10] = [
    "cli/",
    "server/",
    "gateway/",
    "clients/rust/",
    "raft/",
    "eventual/",
    "storage/",
    "cluster/",
    "proto/",
    "base/",
];
/// Defines the macros, and tests them.
const DEFINITIONS: &str = "base/types/src/instrumentation.rs";

fn product_files() -> impl Iterator<Item = (String, String)> {
    rust_files()
        .filter(|(path, _)| PRODUCT.iter().any(|it| path.starts_with(it)) && path != DEFINITIONS)
}

fn has_debug_assertion(line: &str) -> bool {
    ["debug_assert!", "debug_assert_eq!", "debug_assert_ne!"].iter().any(|it| line.contains(it))
}

#[test]
fn the_product_has_no_debug_assertions() {
    report(
        "use `invariant!` or `invariant_eq!`, which the simulations of an optimized build check too",
        lines_of(product_files(), has_debug_assertion),
    );
}

#[test]
fn the_simulator_lists_every_probe() {
    let script = read("jepsen/simulate/build.rs");
    let is_listed = |path: &str| {
        path.split_once("/src/").is_some_and(|(name, _)| script.contains(&format!("\"{name}\"")))
    };
    report(
        "add the crate to `CRATES` in jepsen/simulate/build.rs",
        lines_of(product_files().filter(|(path, _)| !is_listed(path)), |it| it.contains("probe!(")),
    );
}
