//! How long a write of a majority waits for the log. Slow is not down: while a reachable log shows signs of life, the write
//! uses it or fails. One write on the Dynamo path makes all others of its range read first, which an overloaded range
//! does not recover from.

use std::ops::ControlFlow;
use std::pin::pin;
use std::time::Duration;

use quorate_types::planted::{Bug, is_planted};
use quorate_types::probe;
use tokio::time::{Instant, timeout};

use crate::coordinator::write::local::LocalWriter;
use crate::coordinator::write::rungs::FeasibleRung;
use crate::error::EventualError;
use crate::timing::RECHECK_INTERVAL;

/// The attempts of one write to use the log.
pub(super) struct LogWait<'a> {
    local: &'a LocalWriter<'a>,
    /// Not empty. A ladder keeps the budget of its first rung, so it has one attempt.
    rungs: &'a [FeasibleRung],
    /// The deadline of the next attempt.
    pub(super) until: Instant,
}

impl<'a> LogWait<'a> {
    /// Leaves half of the time for the Dynamo path, or a quarter while the log is responding slowly.
    pub(super) fn new(local: &'a LocalWriter<'a>, rungs: &'a [FeasibleRung]) -> LogWait<'a> {
        let now = Instant::now();
        let remaining = rungs[0].deadline - now;
        let usual = local.writer.host.step_timeout_max(local.placement).min(remaining / 2);
        let until = now + local.replica.log_latency.timeout(usual).min(remaining * 3 / 4);
        LogWait { local, rungs, until }
    }

    /// Waits for an attempt that ends at [`LogWait::until`]. Breaks with its result, or with `None` if the write
    /// must fall back. A proposal is not abandoned earlier, even if its leader has become unreachable: until it has
    /// expired, it could replace the writes that begin after the fallback.
    ///
    /// # Errors
    /// [`EventualError::NotCommitted`] if the write's deadline has passed. It may still take effect.
    pub(super) async fn run<T>(
        &mut self,
        attempt: impl Future<Output = Option<T>>,
    ) -> Result<ControlFlow<Option<T>>, EventualError> {
        let LocalWriter { writer, request, replica, .. } = *self.local;
        let (range, started, mut attempt) = (request.range, Instant::now(), pin!(attempt));
        // Counted in steps, so that a pause of this process does not count.
        let (mut silence, mut applied) = (RECHECK_INTERVAL, None);
        let is_reachable = || writer.logs.is_log_reachable(range);
        let result = loop {
            match timeout(RECHECK_INTERVAL, &mut attempt).await {
                Ok(result) => break result,
                Err(_) if is_planted(Bug::AttemptAfterFallback) && !is_reachable() => break None,
                Err(_) => silence += RECHECK_INTERVAL,
            }
            let index = writer.host.committed_state.applied_and_durable(range).0;
            if applied.replace(index).is_some_and(|before| before != index) {
                silence = Duration::ZERO;
            }
        };
        let (now, deadline) = (Instant::now(), self.rungs[0].deadline);
        if silence < (now - started) / 2 {
            replica.log_latency.record_sign_of_life();
        }
        let is_slow = result.is_none()
            && self.rungs.len() == 1
            && now >= self.until
            && is_reachable()
            && (now >= deadline || replica.log_latency.is_alive(deadline))
            && !writer.host.committed_state.is_reserved(range, &request.key);
        if !is_slow {
            // A pause of this process is no latency of the log.
            replica.log_latency.record(now.min(self.until) - started, result.is_some());
            return Ok(ControlFlow::Break(result));
        }
        if now >= deadline {
            let reason = "it is overloaded; lower the load, or raise the timeout".to_owned();
            return Err(EventualError::NotCommitted { range, reason });
        }
        probe!("route: write waited for a slow log");
        let step = writer.host.step_timeout_max(self.local.placement);
        // Until one succeeds, the log's latency is unknown, and may exceed a step.
        let doubled = (2 * (now - started)).min((deadline - now) / 2);
        self.until = deadline.min(now + replica.log_latency.timeout(step).max(doubled));
        Ok(ControlFlow::Continue(()))
    }
}
