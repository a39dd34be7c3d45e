//! Compatibility with past releases: their data must open, and programs written for the previous one must work.
//!
//! | directory | commit | formats |
//! | --- | --- | --- |
//! | `release-1` | 52b5b03 | log 1, engine 1, cluster version 0 |
//! | `release-2` | cec6700 | log 1, engine 1, backup 1, cluster version 8 |
//! | `release-3` | 125a294e | cluster version 9: delta runs, block checksum tables, encrypted secrets, backup digests |
//! | `release-4` | 8ddabde7 | cluster version 10: request IDs in the WAL, sparse engine files, hints, uncommitted writes |
//! | `release-5` | 7fe97410 | cluster version 11: eventual writes in the log, siblings from linearizable writes, changed TTLs |
//! | `release-6` | 982eacf1 | cluster version 12: expiry deadlines, absolute expiries, touches that keep a value's identity |
//!
//! Never regenerate these directories or adapt their expected output. Add one for each release.

mod archives;
mod clients;
mod command_line;
mod data;
mod examples;
mod migration;

use std::path::{Path, PathBuf};

use crate::cli::{BINARY, Cli, CommandOutput, run_to_completion};

/// Returns the path of a file in `tests/compat`.
fn fixture(path: &str) -> PathBuf {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/compat");
    directory.join(path)
}

/// Runs a script of `tests/compat` in an empty directory.
async fn run_script(script: &str, cli: &Cli) -> CommandOutput {
    let directory = tempfile::tempdir().unwrap();
    let script = fixture(script);
    let mut command = cli.program("bash");
    command.arg(script).current_dir(directory.path());
    command.envs([("QUORATE", BINARY), ("LC_ALL", "C"), ("NO_COLOR", "1")]);
    run_to_completion(command, b"").await
}

/// Returns the text of a file in `tests/compat`, without the last newline.
fn recorded(path: &str) -> String {
    std::fs::read_to_string(fixture(path)).unwrap().trim_end_matches('\n').to_owned()
}

/// Declares one test per row, which awaits the row's expression. A row starts with the test's attributes.
macro_rules! cases {
    ($($(#[$attribute:meta])* $name:ident => $check:expr;)*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        $(#[$attribute])*
        async fn $name() {
            $check.await;
        }
    )*};
}
use cases;
