//! Runs a user's command under faults, and reports what they did to its requests: `quorate dev test`.
//!
//! Each `run` of the command gets a new cluster and one kind of `fault`. The command talks to a `proxy`, which passes
//! every request to a real node, unchanged. The proxy's `injectors` choose the node and the moment, so that even a short
//! test meets behaviour that is rare in production. MonkeyDB (Biswas et al., OOPSLA 2021) has the same aim, but computes
//! weak responses in a mock.
//!
//! The proxy records a `history`, in which `analysis` finds anomalies. `probes` measure what other levels would have
//! served. The command is never replayed at other levels, because it branches on what it reads.

mod analysis;
mod call;
mod fault;
mod finding;
mod history;
mod injectors;
mod page;
mod probes;
mod proxy;
mod report;
mod run;
mod testbed;
mod timeline;

use std::ffi::OsString;
use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

use futures::FutureExt;

use self::fault::Schedule;
use self::proxy::Listeners;
use crate::error::LabError;
use crate::run::{REPORT, RESULTS, prepare_output_dir, write_files};

pub use fault::FaultKind;
pub use finding::FindingKind;
pub use report::{Report, RunSummary};

/// The file with the output of the command's last run.
const COMMAND_LOG: &str = "command.log";
/// Maximum number of runs under faults.
pub const RUNS_MAX: u32 = 10_000;

/// The options of a test.
#[derive(Clone, Debug)]
pub struct TestOptions {
    /// The program to run, and its arguments. Not empty.
    pub command: Vec<OsString>,
    /// The kinds of faults to inject; empty for all.
    pub faults: Vec<FaultKind>,
    /// The number of runs under faults; `None` runs each variant of each fault once.
    pub runs: Option<u32>,
    /// The RNG seed.
    pub seed: u64,
    /// The kinds of findings that fail the test.
    pub denied: Vec<FindingKind>,
    /// A run that takes longer fails.
    pub run_timeout: Duration,
    /// The gRPC port for the command, which HTTP follows; 0 picks free ports.
    pub port: u16,
    /// The directory for the report, the logs, and the clusters' data.
    pub dir: PathBuf,
    /// The binary whose `server` command runs a node.
    pub program: PathBuf,
}

/// Runs the command without faults, and then under each fault until a run fails or `stop` completes. Calls `on_run`
/// after each run. Writes `results.json`, `report.html` and the logs of the last run to the output directory.
///
/// # Errors
///
/// [`LabError`] if the command cannot be started, or the lab itself fails. No process is left running.
pub async fn test(
    options: &TestOptions,
    mut on_run: impl FnMut(&RunSummary),
    stop: impl Future<Output = ()>,
) -> Result<Report, LabError> {
    let _lock = lock_output_dir(options)?;
    let listeners = Listeners::bind(options.port).await?;
    let stop = stop.shared();
    let mut report = Report::new(options);
    let mut schedule = Schedule::new(options);
    while let Some(plan) = schedule.next_run().filter(|_| !report.has_failed()) {
        prepare_output_dir(&options.dir, COMMAND_LOG)?;
        let Some(result) = run::run(options, &plan, &listeners, stop.clone()).await? else {
            report.interrupt();
            break;
        };
        if plan.fault.is_none() {
            report.skip(schedule.select(result.profile));
        }
        on_run(report.add(&plan, result));
    }
    let json = format!("{:#}\n", report.to_json());
    write_files(&options.dir, &[(RESULTS, &json), (REPORT, &page::html(&report))], false)?;
    Ok(report)
}

/// Keeps a second test from deleting the data of this one's cluster.
fn lock_output_dir(options: &TestOptions) -> Result<File, LabError> {
    let dir = &options.dir;
    let opened = std::fs::create_dir_all(dir).and_then(|()| File::open(dir));
    let lock = opened.map_err(|error| LabError::file(dir, error))?;
    lock.try_lock().map_err(|_| {
        let message = format!("{} is in use by another test", dir.display());
        LabError::refused(message, "pass another directory to --dir")
    })?;
    Ok(lock)
}
