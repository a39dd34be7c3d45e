//! Runs a user's command under faults, and reports what they did to its requests: `quorate dev test`.
//!
//! Each `run` of the command gets a new cluster and one kind of `fault`. The command talks to a `proxy`, which passes
//! every request to a real node, unchanged. The proxy's `injectors` choose the node and the moment, so that even a short
//! test meets behaviour that is rare in production. MonkeyDB (Biswas et al., OOPSLA 2021) has the same aim, but computes
//! weak responses in a mock.
//!
//! `permits` derives from the levels of requests which faults can affect them. `coverage` decides which requests the faults
//! hit, and how many runs that takes.
//!
//! The proxy records a `history`, in which `analysis` finds anomalies. `probes` measure what other levels would have
//! served. The command is never replayed at other levels, because it branches on what it reads.

mod analysis;
mod call;
mod closeness;
mod command;
mod coverage;
mod fault;
mod finding;
mod history;
mod http2;
mod injectors;
mod junit;
mod locks;
mod masking;
mod page;
mod permits;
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

use rustix::process::Signal;
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::coverage::Schedule;
use self::proxy::Listeners;
use self::run::Run;
use crate::error::LabError;
use crate::run::{REPORT, RESULTS, prepare_output_dir, write_files};

pub use fault::FaultKind;
pub use finding::{Exemption, FindingKind};
pub use report::Report;

/// The file with the output of the command's last run.
const COMMAND_LOG: &str = "command.log";
const JUNIT: &str = "junit.xml";
/// Maximum number of runs under faults.
pub const RUNS_MAX: u32 = 10_000;

/// The signals that end a test. The command receives the first, and is killed at the second.
pub type Signals = mpsc::Receiver<Signal>;

/// The options of a test.
#[derive(Clone, Debug)]
pub struct TestOptions {
    /// The program to run, and its arguments. Not empty.
    pub command: Vec<OsString>,
    /// The kinds of faults to inject; empty for all.
    pub faults: Vec<FaultKind>,
    /// The number of runs under faults; `None` for as many as coverage needs.
    pub runs: Option<u32>,
    /// No fault starts after this time. `None`: a default that only limits the repetitions of a fault.
    pub time_limit: Option<Duration>,
    /// Whether the test fails unless every access pattern has met its faults. It lifts the default time limit.
    pub requires_coverage: bool,
    /// The RNG seed.
    pub seed: u64,
    /// The kinds of findings that fail the test.
    pub denied: Vec<FindingKind>,
    /// The keys on which they do not.
    pub exemptions: Vec<Exemption>,
    /// A run fails if it takes longer, apart from the time that faults add.
    pub run_timeout: Duration,
    /// The gRPC port for the command, which HTTP follows; 0 picks free ports.
    pub port: u16,
    /// The port for etcd's clients; 0 picks a free one.
    pub etcd_port: u16,
    /// The directory for the report, the logs, and the clusters' data.
    pub dir: PathBuf,
    /// The binary whose `server` command runs a node.
    pub program: PathBuf,
}

/// Runs the command without faults, and then under each fault until a run fails or a signal arrives. Passes lines of
/// progress to `on_progress`. Writes `results.json`, `report.html`, `junit.xml` and the logs of the last run to the output
/// directory.
///
/// # Errors
///
/// [`LabError`] if the command cannot be started, or the lab itself fails. No process is left running.
pub async fn test(
    options: &TestOptions,
    mut on_progress: impl FnMut(&str),
    mut signals: Signals,
) -> Result<Report, LabError> {
    let (_lock, begin) = (lock_output_dir(options)?, Instant::now());
    let listeners = Listeners::bind(options).await?;
    let mut report = Report::new(options);
    let mut schedule = Schedule::new(options);
    while !report.has_failed()
        && let Some((plan, targets)) = schedule.next_run(begin.elapsed())
    {
        prepare_output_dir(&options.dir, COMMAND_LOG)?;
        // CI must not publish the file of an earlier test if this one ends with an error. It may not exist.
        let _ = std::fs::remove_file(options.dir.join(JUNIT));
        let on_run_progress =
            &mut |elapsed, requests| on_progress(&report.progress(&plan, elapsed, requests));
        let run = Run { options, plan: &plan, listeners: &listeners, on_progress: on_run_progress };
        let Some((result, tracked)) = run.execute(targets, &mut signals).await? else {
            report.interrupt();
            break;
        };
        report.add(&plan, result, schedule.divergence(&tracked));
        if !report.has_failed() {
            schedule.complete(tracked);
        }
        report.coverage = schedule.coverage();
        on_progress(&report.last_run());
    }
    report.coverage = schedule.coverage();
    let json = format!("{:#}\n", report.to_json());
    let files =
        [(RESULTS, &json[..]), (REPORT, &page::html(&report)), (JUNIT, &junit::xml(&report))];
    write_files(&options.dir, &files, false)?;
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
