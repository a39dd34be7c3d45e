//! Checks the recorded history against the workload's model.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::BufReader;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use quorate_jepsen::history::{Outcome, operations};
use quorate_jepsen::{Budget, Evidence, Model, Options, Report, check};
use quorate_types::chain;

use crate::error::LabError;

/// The deadline for a check, after which its verdict is unknown.
const CHECK_TIMEOUT: Duration = Duration::from_secs(120);
const MEMORY_MAX_BYTES: usize = 2 << 30;

/// A check's report and duration.
pub(crate) struct CheckResult {
    pub(crate) model: Model,
    pub(crate) report: Report,
    pub(crate) evidence: Evidence,
    /// Each kind of call in the history, and whether one of them succeeded.
    pub(crate) kinds: BTreeMap<String, bool>,
    pub(crate) took: Duration,
}

/// Checks a history file on a blocking thread. If `stop` completes first, the search ends without a verdict.
pub(crate) async fn check_history(
    path: PathBuf,
    (model, options): (Model, Options),
    stop: impl Future<Output = ()>,
) -> Result<CheckResult, LabError> {
    let (running, cancel) = tokio::sync::oneshot::channel::<()>();
    let work = move || {
        let begin = Instant::now();
        let file = File::open(&path).map_err(|error| LabError::file(&path, error))?;
        let expired = || begin.elapsed() > CHECK_TIMEOUT || running.is_closed();
        let mut budget = Budget::new(&expired, MEMORY_MAX_BYTES);
        let (mut evidence, mut kinds) = (Evidence::default(), BTreeMap::new());
        let operations = operations(BufReader::new(file), &path).inspect(|operation| {
            if let Ok(operation) = operation {
                evidence.add(operation);
                *kinds.entry(operation.f.to_string()).or_default() |=
                    operation.outcome == Outcome::Ok;
            }
        });
        let report = check(operations, model, &options, &mut budget);
        let report = report.map_err(|error| LabError::Check(chain(&error)))?;
        Ok(CheckResult { model, report, evidence, kinds, took: begin.elapsed() })
    };
    let mut work = tokio::task::spawn_blocking(work);
    let result = tokio::select! {
        result = &mut work => result,
        () = stop => {
            drop(cancel);
            work.await
        }
    };
    result.unwrap_or_else(|error| Err(LabError::Check(error.to_string())))
}
