//! The log of slow requests. A fast request costs one reading of the clock. Keys and values are never logged.

use std::time::Duration;

use axum::http::HeaderValue;
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_raft::RaftNode;
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::metrics::OperationLabel;
use crate::request::consistency::explicit_level;
use crate::request::fields::rungs_of;
use crate::request::receipt::as_micros;
use crate::request::response::{BoxedResult, receipt_in};

/// Operators' log filters name this target, so it must not change.
const LOG_TARGET: &str = "quorate::slow_request";
/// At most [`WINDOW_LINES_MAX`] lines are logged in this time.
const WINDOW: Duration = Duration::from_secs(10);
const WINDOW_LINES_MAX: u32 = 10;
/// The length of the fields that all versions of `traceparent` have.
const TRACEPARENT_BYTES: usize = 55;

/// The threshold and the rate limit of one node.
pub(crate) struct SlowRequests {
    node: RaftNode,
    /// Zero: nothing is logged.
    threshold: Duration,
    window: Mutex<Window>,
}

/// A fixed-window rate limit.
#[derive(Default)]
struct Window {
    ends: Option<Instant>,
    lines: u32,
    suppressed: u64,
}

impl Window {
    /// If a line may be logged, returns how many were suppressed since the last one.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        if self.ends.is_none_or(|ends| now >= ends) {
            (self.ends, self.lines) = (Some(now + WINDOW), 0);
        }
        if self.lines == WINDOW_LINES_MAX {
            self.suppressed += 1;
            return None;
        }
        self.lines += 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}

impl SlowRequests {
    pub(crate) fn new(node: RaftNode, threshold: Duration) -> SlowRequests {
        SlowRequests { node, threshold, window: Mutex::default() }
    }

    /// Times a request until it is finished or dropped.
    pub(crate) fn time<'a>(
        &'a self,
        request: &'a mut Request,
        arrived: Instant,
        traceparent: Option<&'a HeaderValue>,
    ) -> TimedRequest<'a> {
        TimedRequest {
            request,
            log: self,
            arrived: Some(arrived).filter(|_| !self.threshold.is_zero()),
            traceparent,
        }
    }
}

/// A request in flight. Dropping it counts as a cancellation, because callers abandon the slowest requests.
pub(crate) struct TimedRequest<'a> {
    pub(crate) request: &'a mut Request,
    log: &'a SlowRequests,
    /// `None`: there is nothing left to log.
    arrived: Option<Instant>,
    traceparent: Option<&'a HeaderValue>,
}

impl TimedRequest<'_> {
    /// Logs the request if it was slow.
    pub(crate) fn finish(mut self, result: &mut BoxedResult) {
        if let Some(elapsed) = self.stop() {
            match result {
                Ok(response) => self.write_line(elapsed, "OK", receipt_in(response).as_deref()),
                Err(error) => self.write_line(
                    elapsed,
                    error.reason().map_or("UNKNOWN", |it| it.as_str()),
                    None,
                ),
            }
        }
    }

    /// Returns the request's duration once, if it is above the threshold.
    fn stop(&mut self) -> Option<Duration> {
        Some(self.arrived.take()?.elapsed()).filter(|elapsed| *elapsed > self.log.threshold)
    }

    /// Without a receipt, the line has the first requested level, the key's range and its presumed leader.
    #[cold]
    fn write_line(&mut self, elapsed: Duration, outcome: &str, receipt: Option<&v1::Receipt>) {
        let Some(suppressed) = self.log.window.lock().admit(Instant::now()) else {
            return;
        };
        let requested = rungs_of(self.request).first().copied();
        let level = receipt.and_then(|it| it.level).or(requested);
        let level = level
            .as_ref()
            .and_then(explicit_level)
            .map_or_else(|| "default".to_owned(), |it| it.to_string());
        let node = &self.log.node;
        let catalog = node.catalog();
        let keyspace = self.request.keyspace().and_then(|name| catalog.keyspace(name));
        let range =
            keyspace.zip(self.request.single_key()).map(|(keyspace, key)| keyspace.route(key).0.id);
        let leader =
            range.filter(|_| receipt.is_none()).and_then(|range| node.group(range)?.leader());
        let local = node.node_id().0;
        let route = match receipt.map_or(0, |it| it.node) {
            serving if serving == 0 || serving == local => local.to_string(),
            serving => format!("{local}>{serving}"),
        };
        let micros = receipt.and_then(|it| it.micros);
        let list = |nodes: &[u64]| (!nodes.is_empty()).then(|| format!("{nodes:?}"));
        tracing::warn!(
            target: LOG_TARGET,
            op = OperationLabel::for_request(self.request).name(),
            keyspace = keyspace.map(|it| it.name.as_str()),
            outcome,
            elapsed_us = as_micros(elapsed),
            level,
            rung = receipt.map(|it| it.rung),
            range = receipt.map(|it| it.range).or(range.map(|it| it.0)),
            route,
            leader = leader.map(|it| it.0),
            replicas = receipt.and_then(|it| list(&it.replicas)),
            stand_ins = receipt.and_then(|it| list(&it.stand_ins)),
            queue_us = micros.map(|it| it.queue),
            consensus_us = micros.map(|it| it.consensus),
            disk_us = micros.map(|it| it.disk),
            total_us = micros.map(|it| it.total),
            traceparent = self.traceparent.and_then(parse_traceparent),
            suppressed,
            "slow request"
        );
    }
}

impl Drop for TimedRequest<'_> {
    fn drop(&mut self) {
        if let Some(elapsed) = self.stop() {
            self.write_line(elapsed, "CANCELLED", None);
        }
    }
}

/// Returns `VERSION-TRACE-PARENT-FLAGS` of a W3C Trace Context header, so that a caller cannot log other text.
fn parse_traceparent(header: &HeaderValue) -> Option<&str> {
    let (known, rest) = header.to_str().ok()?.split_at_checked(TRACEPARENT_BYTES)?;
    let is_valid = known.split('-').map(str::len).eq([2, 32, 16, 2])
        && known.bytes().all(|byte| byte == b'-' || byte.is_ascii_hexdigit())
        && (rest.is_empty() || rest.starts_with('-'));
    is_valid.then_some(known)
}
