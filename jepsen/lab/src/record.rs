//! Records the history. Each event is written to the file before the next one is accepted.
//!
//! Line order defines event order, so timestamps are taken under the lock. Call outcomes are also
//! counted per time slice for the report.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use quorate_workloads::{CallOutcome, Event};
use serde_json::{Value as Json, json};

use crate::error::LabError;

/// The width of the time slices in which calls are counted.
pub(crate) const SLICE: Duration = Duration::from_millis(250);
/// Maximum violations to record; more would be redundant.
const VIOLATIONS_MAX: usize = 20;

/// Call counts by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    pub(crate) ok: u64,
    pub(crate) refused: u64,
    pub(crate) failed: u64,
    pub(crate) unknown: u64,
}

impl Counts {
    fn add(&mut self, end: CallOutcome) {
        match end {
            CallOutcome::Ok => self.ok += 1,
            CallOutcome::Refused => self.refused += 1,
            CallOutcome::Failed => self.failed += 1,
            CallOutcome::Unknown => self.unknown += 1,
        }
    }

    /// All calls that ended.
    pub(crate) fn total(&self) -> u64 {
        self.ok + self.refused + self.failed + self.unknown
    }

    /// The share of calls that were answered, in percent.
    pub(crate) fn served_percent(&self) -> f64 {
        (self.ok + self.refused) as f64 * 100.0 / self.total().max(1) as f64
    }
}

struct HistoryLog {
    file: File,
    index: u64,
    has_faults: bool,
    failed: Option<io::Error>,
    counts: Counts,
    slices: Vec<Counts>,
    problems: BTreeMap<String, u64>,
    violations: Vec<String>,
}

/// A history that is being written.
pub(crate) struct Recorder {
    begin: Instant,
    log: Mutex<HistoryLog>,
}

impl Recorder {
    /// Creates the history file and starts its clock.
    pub(crate) fn create(path: &Path) -> Result<Self, LabError> {
        let file = File::create(path).map_err(|error| LabError::file(path, error))?;
        Ok(Self {
            begin: Instant::now(),
            log: Mutex::new(HistoryLog {
                file,
                index: 0,
                has_faults: false,
                failed: None,
                counts: Counts::default(),
                slices: Vec::new(),
                problems: BTreeMap::new(),
                violations: Vec::new(),
            }),
        })
    }

    /// Time since the recording began.
    pub(crate) fn elapsed(&self) -> Duration {
        self.begin.elapsed()
    }

    pub(crate) fn invoke(&self, line: &Event<'_>) {
        self.write(&mut self.log(), |index| line.to_json(index, "invoke"));
    }

    /// Records a completion, with the error if the call was not served.
    pub(crate) fn end(&self, line: &Event<'_>, end: CallOutcome, problem: Option<&str>) {
        let mut log = self.log();
        self.write(&mut log, |index| line.to_json(index, end.event_type()));
        log.counts.add(end);
        let slice = self.begin.elapsed().as_millis() / SLICE.as_millis();
        let slice = usize::try_from(slice).expect("runs take hours at most");
        if log.slices.len() <= slice {
            log.slices.resize(slice + 1, Counts::default());
        }
        log.slices[slice].add(end);
        if let Some(problem) = problem {
            *log.problems.entry(problem.to_owned()).or_default() += 1;
        }
    }

    /// Records an event that is not a client call. Checkers ignore it.
    pub(crate) fn annotate(&self, process: &str, f: &str, value: &Json) {
        let event = |index| json!({"index": index, "process": process, "type": "info", "f": f, "value": value});
        self.write(&mut self.log(), event);
    }

    fn write(&self, log: &mut HistoryLog, event_at: impl FnOnce(u64) -> Json) {
        let mut event = event_at(log.index);
        event["time"] = json!(u64::try_from(self.begin.elapsed().as_nanos()).unwrap_or(u64::MAX));
        log.index += 1;
        let mut text = event.to_string();
        text.push('\n');
        if let Err(error) = log.file.write_all(text.as_bytes()) {
            log.failed.get_or_insert(error);
        }
    }

    fn log(&self) -> MutexGuard<'_, HistoryLog> {
        let log = self.log.lock();
        log.expect("lock is not poisoned")
    }

    /// Records a violation that the workload detected itself, because the history cannot show it.
    pub(crate) fn report_violation(&self, violation: String) {
        let violations = &mut self.log().violations;
        violations.push(violation);
        violations.truncate(VIOLATIONS_MAX);
    }

    /// The violations that the workload reported.
    pub(crate) fn violations(&self) -> Vec<String> {
        self.log().violations.clone()
    }

    /// Records that a nemesis is about to inject a fault.
    pub(crate) fn announce_fault(&self) {
        self.log().has_faults = true;
    }

    /// Whether any fault has been announced.
    pub(crate) fn has_faults(&self) -> bool {
        self.log().has_faults
    }

    /// All counts so far.
    pub(crate) fn counts(&self) -> Counts {
        self.log().counts
    }

    /// The counts for each time slice.
    pub(crate) fn slices(&self) -> Vec<Counts> {
        self.log().slices.clone()
    }

    /// The number of unserved calls by error.
    pub(crate) fn problems(&self) -> BTreeMap<String, u64> {
        self.log().problems.clone()
    }

    /// Takes the first write error, if any. The history is incomplete if there was one.
    pub(crate) fn take_error(&self) -> Option<io::Error> {
        self.log().failed.take()
    }
}
