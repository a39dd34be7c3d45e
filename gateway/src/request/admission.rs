//! Admission control: limits the number and total size of the requests that a node processes at a time. Above
//! a limit, a request fails with `RESOURCE_EXHAUSTED` and a retry delay, before any work is done.
//!
//! A request that fits then waits for CPU time at the `gate`. Per-stream limits are in `pipeline`. A range's log
//! applies its own backpressure, whose error is passed through.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorate_proto::v1::pipeline_request::Request;
use quorate_types::Effect;
use tokio::time::Instant;

use crate::request::errors::GatewayError;
use crate::request::gate::{Gate, Turn};

/// Default limit on the requests in flight on one node.
pub(crate) const REQUESTS_MAX_DEFAULT: usize = 16_384;
/// Default limit on the bytes of requests in flight on one node.
pub(crate) const REQUEST_BYTES_MAX_DEFAULT: usize = 256 << 20;
/// Default limit on the bytes of large responses that clients have not received yet.
pub(crate) const RESPONSE_BYTES_MAX_DEFAULT: usize = 256 << 20;
/// A response that is being assembled is never refused below this size.
const ASSEMBLING_MIN_BYTES: usize = 1 << 20;
/// Default limit on the events in one watch message.
pub(crate) const WATCH_EVENTS_MAX_DEFAULT: usize = 1024;

/// The limits of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of requests in flight.
    pub requests_max: usize,
    /// Maximum bytes of keys and values of the requests in flight.
    pub request_bytes_max: usize,
    /// Maximum bytes of keys and values in one request.
    pub single_request_bytes_max: usize,
    /// Maximum bytes of large unsent responses and, separately, of responses that are being assembled.
    pub response_bytes_max: usize,
    /// Maximum number of events in one watch message.
    pub watch_events_max: usize,
    /// Requests that take longer are logged; zero: none are.
    pub slow_request_threshold: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            requests_max: REQUESTS_MAX_DEFAULT,
            request_bytes_max: REQUEST_BYTES_MAX_DEFAULT,
            single_request_bytes_max: usize::MAX,
            response_bytes_max: RESPONSE_BYTES_MAX_DEFAULT,
            watch_events_max: WATCH_EVENTS_MAX_DEFAULT,
            slow_request_threshold: Duration::ZERO,
        }
    }
}

/// Current usage.
#[derive(Debug, Default)]
struct Counts {
    requests: AtomicUsize,
    request_bytes: AtomicUsize,
    response_bytes: AtomicUsize,
    assembling_bytes: AtomicUsize,
}

/// The admission controller of one node.
#[derive(Clone, Debug)]
pub struct Admission {
    limits: Limits,
    counts: Arc<Counts>,
    gate: Arc<Gate>,
}

/// A permit for one request; released when dropped.
#[derive(Debug)]
pub struct RequestPermit {
    counts: Arc<Counts>,
    bytes: usize,
    turn: Option<Turn>,
}

impl RequestPermit {
    /// Releases the permit of a request that has run to its end, and was not cancelled.
    pub fn finish(mut self, deadline: Instant) {
        if let Some(turn) = &mut self.turn {
            turn.is_finished = Instant::now() < deadline;
        }
    }
}

/// A memory reservation for one large response; released when dropped.
#[derive(Debug)]
pub struct ResponseReservation {
    counts: Arc<Counts>,
    bytes: usize,
}

/// Memory of one response that is assembled in several steps; released when dropped.
#[derive(Debug)]
pub struct AssemblyReservation {
    counts: Arc<Counts>,
    max_bytes: usize,
    bytes: usize,
}

impl AssemblyReservation {
    /// The node's limit for all responses that are being assembled.
    pub fn budget_bytes(&self) -> usize {
        self.max_bytes
    }

    /// Records that the response now holds `bytes`. One that holds more than all others together
    /// always passes, so that concurrent large responses cannot all fail.
    ///
    /// # Errors
    ///
    /// `OVERLOADED`: the node's limit is exceeded. The caller must drop what it holds.
    pub fn resize(&mut self, bytes: usize) -> Result<(), GatewayError> {
        let bytes = if bytes < ASSEMBLING_MIN_BYTES { 0 } else { bytes };
        if bytes == self.bytes {
            return Ok(());
        }
        let before = std::mem::replace(&mut self.bytes, bytes);
        let all = &self.counts.assembling_bytes;
        let others = all.fetch_add(bytes.wrapping_sub(before), Ordering::Relaxed) - before;
        if bytes > before && others >= bytes && others + bytes > self.max_bytes {
            let resource = "the size of responses that are being assembled";
            return Err(overloaded(resource, self.max_bytes, "bytes"));
        }
        Ok(())
    }
}

impl Drop for AssemblyReservation {
    fn drop(&mut self) {
        let all = &self.counts.assembling_bytes;
        all.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl Admission {
    /// Creates a controller with nothing in flight.
    pub fn new(limits: Limits) -> Admission {
        Admission { limits, counts: Arc::default(), gate: Arc::default() }
    }

    /// Admits a request of `bytes`, once the node has CPU time for it. Call [`RequestPermit::finish`] afterwards.
    ///
    /// # Errors
    ///
    /// `OVERLOADED`, without effect: a limit would be exceeded, or half of the time until `deadline` has passed.
    pub async fn enter(
        &self,
        bytes: usize,
        deadline: Instant,
    ) -> Result<RequestPermit, GatewayError> {
        let mut permit = self.admit(bytes)?;
        permit.turn = match self.gate.try_enter()? {
            // Boxed: this is rare, and would enlarge the future of every request.
            None => Some(Box::pin(self.gate.wait(deadline)).await?),
            turn => turn,
        };
        Ok(permit)
    }

    /// The queue in which requests wait for CPU time.
    pub fn gate(&self) -> &Arc<Gate> {
        &self.gate
    }

    /// Counts a request of `bytes`, without waiting at the gate. The limit on the bytes in flight does not apply to a
    /// request that is alone.
    ///
    /// # Errors
    ///
    /// `OVERLOADED`: a limit would be exceeded. `FIELD_INVALID`: the request is too large for this node's memory.
    pub fn admit(&self, bytes: usize) -> Result<RequestPermit, GatewayError> {
        let max = self.limits.single_request_bytes_max;
        if bytes > max {
            let problem = format!(
                "has {bytes} bytes of keys and values, but this node has memory for at most {max}; send smaller \
                 requests, or raise the nodes' --memory-max-bytes"
            );
            return Err(GatewayError::field("request", problem));
        }
        let requests = self.counts.requests.fetch_add(1, Ordering::Relaxed);
        let queued = self.counts.request_bytes.fetch_add(bytes, Ordering::Relaxed);
        // From here on, dropping the guard decrements both counters.
        let permit = RequestPermit { counts: Arc::clone(&self.counts), bytes, turn: None };
        if requests >= self.limits.requests_max {
            return Err(overloaded(
                "the number of requests in flight",
                self.limits.requests_max,
                "requests",
            ));
        }
        if queued > 0 && queued + bytes > self.limits.request_bytes_max {
            let max = self.limits.request_bytes_max;
            return Err(overloaded("the size of requests in flight", max, "bytes"));
        }
        Ok(permit)
    }

    /// Reserves memory for a large response until the client has received it. `effect` is the request's
    /// effect on the data, which the error reports.
    ///
    /// # Errors
    ///
    /// `OVERLOADED`: clients have not yet received enough of the earlier responses.
    pub fn reserve_response(
        &self,
        bytes: usize,
        effect: Effect,
    ) -> Result<ResponseReservation, GatewayError> {
        let waiting = self.counts.response_bytes.fetch_add(bytes, Ordering::Relaxed);
        let reservation = ResponseReservation { counts: Arc::clone(&self.counts), bytes };
        if waiting > 0 && waiting + bytes > self.limits.response_bytes_max {
            let limit = format!("{} bytes", self.limits.response_bytes_max).into();
            let resource = "the size of responses that clients have not read";
            return Err(GatewayError::Overloaded { what: resource, limit, effect });
        }
        Ok(reservation)
    }

    /// Counts an encoded response until it is sent. It counts for at most half of the limit, so that a
    /// single very large one does not block all others.
    pub fn reserve_unsent(&self, bytes: usize) -> ResponseReservation {
        let bytes = bytes.min(self.limits.response_bytes_max / 2);
        self.counts.response_bytes.fetch_add(bytes, Ordering::Relaxed);
        ResponseReservation { counts: Arc::clone(&self.counts), bytes }
    }

    /// Starts to account for a response that holds memory while it waits for more of its parts.
    pub fn start_assembly(&self) -> AssemblyReservation {
        AssemblyReservation {
            counts: Arc::clone(&self.counts),
            max_bytes: self.limits.response_bytes_max,
            bytes: 0,
        }
    }

    /// Maximum number of events in one watch message.
    pub fn watch_events_max(&self) -> usize {
        self.limits.watch_events_max
    }

    /// The number of requests in flight.
    pub fn requests(&self) -> usize {
        self.counts.requests.load(Ordering::Relaxed)
    }

    /// The bytes of requests in flight.
    pub(crate) fn request_bytes(&self) -> usize {
        self.counts.request_bytes.load(Ordering::Relaxed)
    }

    /// The bytes of large responses that clients have not received yet.
    pub(crate) fn response_bytes(&self) -> usize {
        self.counts.response_bytes.load(Ordering::Relaxed)
    }
}

/// Whether a request needs a turn at the gate. An expired lease or an unreleased lock would cause more work than the
/// request does. The permission check of a revocation looks up the lease.
pub(crate) fn waits_at_gate(request: &Request) -> bool {
    !matches!(request, Request::LeaseKeepAlive(_) | Request::LeaseRevoke(_) | Request::LeaseShow(_))
}

fn overloaded(resource: &'static str, max: usize, unit: &str) -> GatewayError {
    GatewayError::Overloaded {
        what: resource,
        limit: format!("{max} {unit}").into(),
        effect: Effect::None,
    }
}

impl Drop for RequestPermit {
    fn drop(&mut self) {
        self.counts.requests.fetch_sub(1, Ordering::Relaxed);
        self.counts.request_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl Drop for ResponseReservation {
    fn drop(&mut self) {
        self.counts.response_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn admission() -> Admission {
        Admission::new(Limits {
            requests_max: 2,
            request_bytes_max: 100,
            response_bytes_max: 100,
            ..Limits::default()
        })
    }

    #[test]
    fn a_request_beyond_the_memory_is_refused_even_if_it_is_alone() {
        let admission = Admission::new(Limits { single_request_bytes_max: 9, ..Limits::default() });
        assert!(admission.admit(10).unwrap_err().to_string().contains("--memory-max-bytes"));
        assert_eq!((admission.requests(), admission.request_bytes()), (0, 0));
        assert!(admission.admit(9).is_ok());
    }

    #[test]
    fn request_count_is_limited_and_released() {
        let admission = admission();
        let first = admission.admit(1).unwrap();
        let _second = admission.admit(1).unwrap();
        let refused = admission.admit(1).unwrap_err();
        assert!(refused.to_string().contains("2 requests"));
        assert_eq!((admission.requests(), admission.request_bytes()), (2, 2));
        drop(first);
        assert!(admission.admit(1).is_ok());
    }

    #[test]
    fn bytes_are_limited_but_a_single_large_request_passes() {
        let admission = admission();
        let large = admission.admit(1000).unwrap();
        assert!(admission.admit(1).unwrap_err().to_string().contains("100 bytes"));
        drop(large);
        assert!(admission.admit(1).is_ok());
        assert_eq!((admission.requests(), admission.request_bytes()), (0, 0));
    }

    #[test]
    fn the_largest_response_is_assembled_and_others_wait_for_it() {
        let admission = admission();
        let (mut large, mut small) = (admission.start_assembly(), admission.start_assembly());
        large.resize(4 * ASSEMBLING_MIN_BYTES).unwrap();
        small.resize(ASSEMBLING_MIN_BYTES - 1).unwrap();
        assert!(small.resize(ASSEMBLING_MIN_BYTES).is_err());
        large.resize(8 * ASSEMBLING_MIN_BYTES).unwrap();
        drop(large);
        small.resize(2 * ASSEMBLING_MIN_BYTES).unwrap();
    }

    #[test]
    fn unread_responses_count_against_the_limit() {
        let admission = admission();
        let unread = admission.reserve_response(90, Effect::None).unwrap();
        assert!(admission.reserve_response(20, Effect::Applied).is_err());
        drop(unread);
        assert!(admission.reserve_response(20, Effect::Applied).is_ok());
        assert_eq!(admission.response_bytes(), 0);
    }
}
