//! Bounds the time and memory of a whole check. A checker looks at its budget only in its searches, and estimates
//! only their memory.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use quorate_jepsen::{Budget, LimitExceeded, Report, Verdict};
use quorate_platform::platform;

use crate::cli::error::CliError;

const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long a check may take to report what it has found, once it has exceeded a limit.
const GRACE_TIME: Duration = Duration::from_millis(100);
const STACK_BYTES: usize = 16 << 20;

/// The limits of a check.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    pub(super) time: Duration,
    /// By how much the resident memory may grow.
    pub(super) memory_bytes: usize,
}

/// Runs `check` on another thread. If it does not end soon after exceeding a limit, the verdict is unknown, and the
/// thread runs until the process exits.
pub(super) fn run(
    limits: Limits,
    check: impl FnOnce(&mut Budget<'_>) -> Result<Report, CliError> + Send + 'static,
) -> Result<Report, CliError> {
    let resident_bytes = || platform().resident_bytes().unwrap_or_default();
    let (started, initial_bytes) = (Instant::now(), resident_bytes());
    let exceeded = Arc::new(OnceLock::<(LimitExceeded, Instant)>::new());
    let (sender, receiver) = mpsc::channel();
    let signal = exceeded.clone();
    let work = move || {
        let expired = || signal.get().is_some() || started.elapsed() > limits.time;
        // The receiver is gone only if the check has been abandoned.
        let _ = sender.send(check(&mut Budget::new(&expired, limits.memory_bytes)));
    };
    let worker = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(work);
    let worker = worker.expect("a thread can be started");
    let mut report = loop {
        match receiver.recv_timeout(POLL_INTERVAL) {
            Ok(report) => break report?,
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => {
                std::panic::resume_unwind(worker.join().expect_err("the check has sent no result"))
            }
        }
        if resident_bytes().saturating_sub(initial_bytes) > limits.memory_bytes as u64 {
            exceeded.get_or_init(|| (LimitExceeded::Memory, Instant::now()));
        } else if started.elapsed() > limits.time {
            exceeded.get_or_init(|| (LimitExceeded::Time, Instant::now()));
        }
        if let Some((limit, _)) = exceeded.get().filter(|(_, at)| at.elapsed() > GRACE_TIME) {
            break Report::valid(0).inconclusive(&limit.to_string());
        }
    };
    // The checker takes every signal for the deadline.
    if let (Some((limit, _)), Verdict::Unknown) = (exceeded.get(), report.verdict) {
        report.unknown = Some(limit.to_string());
    }
    Ok(report)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_that_ignores_its_budget_is_abandoned() {
        let (_keep_waiting, blocked) = mpsc::channel::<()>();
        let limits = Limits { time: Duration::from_millis(10), memory_bytes: usize::MAX };
        let report = run(limits, move |_| {
            let _ = blocked.recv();
            Ok(Report::valid(1))
        });
        assert_eq!(report.unwrap().unknown.as_deref(), Some("deadline exceeded"));
    }
}
