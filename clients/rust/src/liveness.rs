//! Detects a frozen endpoint, one that accepts connections but never responds, within a fraction of a
//! request's timeout.
//!
//! An attempt that is merely slow must keep its whole timeout, so a slow response alone proves nothing.
//! The client sends the endpoint a health check, which a running node answers at once, and leaves the
//! endpoint only if it stays silent while another endpoint answers one. If there is only one endpoint, a
//! new connection to it takes the place of the others. Concurrent attempts share their health checks.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{self, BoxFuture, WeakShared};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::auth_channel::AuthChannel;
use crate::client::Shared;
use crate::connections::Generation;
use crate::endpoints::{Endpoint, Visited};
use crate::failure::Failure;
use crate::limits::{
    PROBE_DELAY_MIN, PROBES_PER_ATTEMPT, PROBES_PER_DEADLINE, RECONNECT_INTERVAL,
    RESPONSE_FRESHNESS, STREAM_PROBE_DELAY,
};

const UNRESPONSIVE: &str = "the endpoint did not respond to a health check";

/// The failure of an attempt whose endpoint seems frozen.
pub(crate) fn frozen_failure() -> Failure {
    Failure::Lost { problem: UNRESPONSIVE.to_owned(), timed_out: true }
}

/// Whether this is a [`frozen_failure`].
pub(crate) fn is_frozen_failure(failure: &Failure) -> bool {
    matches!(failure, Failure::Lost { problem, .. } if problem == UNRESPONSIVE)
}

/// An endpoint's latest health check. It is cancelled when no attempt waits for it.
#[derive(Debug, Default)]
pub(crate) struct LatestProbe(Mutex<Option<Probe>>);

#[derive(Debug)]
struct Probe {
    response: WeakShared<BoxFuture<'static, bool>>,
    generation: Generation,
    sent_at: Instant,
}

/// Joins the endpoint's pending health check if it is younger than `max_age`, or else sends one.
fn shared_health_check(
    endpoint: &Endpoint,
    max_age: Duration,
) -> future::Shared<BoxFuture<'static, bool>> {
    let generation = endpoint.connections.generation();
    let mut latest = endpoint.latest_probe.0.lock();
    let usable =
        latest.as_ref().filter(|it| it.generation == generation && it.sent_at.elapsed() < max_age);
    usable.and_then(|it| it.response.upgrade()).unwrap_or_else(|| {
        let response = endpoint.channel().health_check().boxed().shared();
        let sent_at = Instant::now();
        *latest = response.downgrade().map(|response| Probe { response, generation, sent_at });
        response
    })
}

/// How long a request with `remaining` of its timeout waits for the response to a health check.
pub(crate) fn probe_delay(shared: &Shared, remaining: Duration) -> Duration {
    (remaining / PROBES_PER_DEADLINE)
        .min(shared.attempt_timeout / PROBES_PER_ATTEMPT)
        .max(PROBE_DELAY_MIN)
}

/// Completes once the node of an open stream leaves a health check unanswered for `timeout`. `channel` is a
/// connection of the stream's `generation` to endpoint `index`.
pub(crate) async fn until_silent(
    shared: Arc<Shared>,
    index: usize,
    generation: Generation,
    channel: AuthChannel,
    timeout: Duration,
) {
    let (endpoints, endpoint) = (&shared.endpoints, shared.endpoints.get(index));
    let is_current = || endpoint.connections.generation() == generation;
    loop {
        if !is_current() {
            tokio::time::sleep(STREAM_PROBE_DELAY).await;
            if tokio::time::timeout(timeout, channel.clone().health_check()).await != Ok(true) {
                return;
            }
        } else if endpoints.responded_within(index, STREAM_PROBE_DELAY) {
            tokio::time::sleep(STREAM_PROBE_DELAY.saturating_sub(endpoints.silence(index))).await;
        } else {
            let check = shared_health_check(endpoint, STREAM_PROBE_DELAY);
            if tokio::time::timeout(timeout, check).await == Ok(true) {
                endpoints.record_response(index);
            } else if !is_current() || !endpoints.responded_within(index, STREAM_PROBE_DELAY) {
                return;
            }
        }
    }
}

/// Monitors the endpoint of one attempt.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Liveness<'a> {
    shared: &'a Shared,
    index: usize,
    /// Endpoints that are no alternative, this one included.
    visited: Visited,
    /// Time before a health check is sent, and time that the endpoint has to answer it.
    delay: Duration,
    /// Whether a new connection to this endpoint is an alternative.
    may_reconnect: bool,
}

impl<'a> Liveness<'a> {
    /// For an attempt at endpoint `index` of a request that has `remaining` of its timeout.
    pub(crate) fn new(
        shared: &'a Shared,
        index: usize,
        mut visited: Visited,
        remaining: Duration,
    ) -> Self {
        visited.add(index);
        let delay = probe_delay(shared, remaining);
        Self { shared, index, visited, delay, may_reconnect: false }
    }

    /// Lets a client with one endpoint try a new connection. Do not allow this for every attempt: a large
    /// request on a slow link delays the health check too, and would never finish.
    pub(crate) fn with_new_connections(self, is_allowed: bool) -> Self {
        let endpoints = &self.shared.endpoints;
        let is_possible = endpoints.len() == 1 && endpoints.get(0).connections.is_replaceable();
        Self { may_reconnect: is_allowed && is_possible, ..self }
    }

    /// Runs an attempt that is safe to resend, and cancels it if the endpoint is frozen.
    pub(crate) async fn monitor<T>(
        self,
        attempt: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        tokio::select! {
            biased;
            result = attempt => result,
            () = self.until_frozen() => Err(frozen_failure()),
        }
    }

    /// Checks the endpoint, unless it has responded recently, before a request that is not safe to resend.
    ///
    /// # Errors
    ///
    /// [`Failure::NotSent`]: the endpoint is frozen, or `timeout` passed without any response.
    pub(crate) async fn check(self, timeout: Duration) -> Result<(), Failure> {
        let endpoints = &self.shared.endpoints;
        if !self.has_alternative() || endpoints.responded_within(self.index, RESPONSE_FRESHNESS) {
            return Ok(());
        }
        match tokio::time::timeout(timeout, Box::pin(self.is_frozen())).await {
            Ok(false) => Ok(()),
            Ok(true) | Err(_) => {
                Err(Failure::NotSent { problem: UNRESPONSIVE.to_owned(), is_tls_failure: false })
            }
        }
    }

    fn has_alternative(self) -> bool {
        self.shared.retries
            && (self.may_reconnect || self.visited.has_unvisited(self.shared.endpoints.len()))
    }

    /// Completes if the endpoint seems frozen, and the request has an alternative.
    pub(crate) async fn until_frozen(self) {
        if !self.has_alternative() {
            return pending().await;
        }
        let endpoints = &self.shared.endpoints;
        loop {
            tokio::time::sleep(self.delay).await;
            // Boxed: few attempts get this far, and the future of every request would grow.
            if !endpoints.responded_within(self.index, self.delay)
                && Box::pin(self.is_frozen()).await
            {
                return;
            }
        }
    }

    /// Whether another endpoint answers a health check first, although it is asked later. An endpoint
    /// whose connection fails is not frozen: an attempt there fails by itself. Neither is one that responds to
    /// other requests meanwhile.
    async fn is_frozen(self) -> bool {
        let endpoints = &self.shared.endpoints;
        let connections = &endpoints.get(self.index).connections;
        let (generation, started) = (connections.generation(), Instant::now());
        let is_silent = || {
            connections.generation() != generation
                || !endpoints.responded_within(self.index, started.elapsed())
        };
        let another_responds = async {
            tokio::time::sleep(self.delay).await;
            if self.may_reconnect {
                return self.reconnect(generation, is_silent).await;
            }
            let mut probes = FuturesUnordered::new();
            for other in 0..self.shared.endpoints.len() {
                if !self.visited.has(other) {
                    probes.push(self.probe(other));
                }
            }
            while let Some(has_responded) = probes.next().await {
                if has_responded {
                    return is_silent();
                }
            }
            pending().await
        };
        tokio::select! {
            biased;
            _ = self.probe(self.index) => false,
            is_frozen = another_responds => is_frozen,
        }
    }

    /// Waits until a later connection than `suspect` answers a health check, and makes the endpoint use it.
    /// Returns false instead once `suspect` is no longer silent.
    async fn reconnect(self, suspect: Generation, is_silent: impl Fn() -> bool) -> bool {
        let endpoint = self.shared.endpoints.get(self.index);
        let connections = &endpoint.connections;
        let responds = |channel: AuthChannel| {
            tokio::time::timeout(RECONNECT_INTERVAL + self.delay, channel.health_check())
        };
        while is_silent() {
            if connections.generation() != suspect {
                if responds(endpoint.channel()).await == Ok(true) {
                    return true;
                }
            } else if let Some(set) = connections.dial_if_due()
                && responds(endpoint.channel_over(set.first())).await == Ok(true)
                && is_silent()
            {
                connections.adopt(set);
                return true;
            }
            tokio::time::sleep(self.delay).await;
        }
        false
    }

    /// Sends a health check to an endpoint, and records its response.
    async fn probe(self, index: usize) -> bool {
        let endpoints = &self.shared.endpoints;
        let has_responded = shared_health_check(endpoints.get(index), self.delay).await;
        if has_responded {
            endpoints.record_response(index);
        }
        has_responded
    }
}
