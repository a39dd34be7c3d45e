//! Passes the current commit to `quorate --version` as `QUORATE_COMMIT`.
//!
//! Only optimized builds record it, so that a commit does not force a rebuild of the tests. A build outside
//! a Git checkout can set the variable itself.

use std::env;
use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo:rerun-if-env-changed=QUORATE_COMMIT");
    let is_release = env::var("PROFILE").is_ok_and(|profile| profile == "release");
    if !is_release || env::var_os("QUORATE_COMMIT").is_some() || !Path::new(".git").exists() {
        return;
    }
    if let Some(commit) = git(&["rev-parse", "--short", "HEAD"]) {
        println!("cargo:rustc-env=QUORATE_COMMIT={commit}");
    }
    // The reflog changes on every commit and checkout.
    let reflog = git(&["rev-parse", "--git-path", "logs/HEAD"]);
    if let Some(reflog) = reflog.filter(|path| Path::new(path).exists()) {
        println!("cargo:rerun-if-changed={reflog}");
    }
}

/// The output of a Git command, or `None` if it fails.
fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_string())
}
