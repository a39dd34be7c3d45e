//! `quorate version` and `--version`.

use std::sync::LazyLock;

use quorate_cluster::version::CLUSTER_VERSION;
use serde_json::json;

use super::error::CliError;
use super::output::Output;

/// `build.rs` supplies it.
const COMMIT: Option<&str> = option_env!("QUORATE_COMMIT");

/// For example `0.7.0 (commit 1a2b3c4, cluster version 13)`.
pub(super) static VERSION: LazyLock<String> = LazyLock::new(|| {
    let source = COMMIT.map(|commit| format!("commit {commit}, "));
    format!(
        "{} ({}cluster version {})",
        env!("CARGO_PKG_VERSION"),
        source.unwrap_or_default(),
        CLUSTER_VERSION.0
    )
});

/// Prints this program's version, without contacting any node.
pub(super) fn run(mut output: Output) -> Result<(), CliError> {
    let object = json!({
        "version": env!("CARGO_PKG_VERSION"),
        "commit": COMMIT,
        "cluster_version": CLUSTER_VERSION.0,
    });
    output.text_or_json(format_args!("quorate {}", *VERSION), &object)?;
    output.flush()
}
