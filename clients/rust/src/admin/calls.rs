//! The retry loop of an administrative call.

use std::time::Duration;

use quorate_proto::v1::admin_client::AdminClient;
use quorate_types::Effect;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::Admin;
use crate::auth_channel::AuthChannel;
use crate::endpoints::{Endpoint, Visited};
use crate::environment;
use crate::error::{ClientError, Fate, LostError};
use crate::error_priority::BestFailure;
use crate::failure::Failure;
use crate::limits::{BACKOFF_MAX, RETRY_TIME_MIN};
use crate::liveness::{Liveness, probe_delay};
use crate::retry::{RetryDecision, RetryState, needs_new_connection};

/// Whether a request may be retried after its response was lost.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetryPolicy {
    /// The request changes nothing.
    Always,
    /// A change that is safe to repeat.
    IdempotentChange,
    IfNotApplied,
}

impl Admin {
    pub(crate) async fn call<Q, A, F>(
        &self,
        policy: RetryPolicy,
        request: Q,
        send: F,
    ) -> Result<A, ClientError>
    where
        Q: Clone,
        F: AsyncFn(AdminClient<AuthChannel>, Request<Q>) -> Result<Response<A>, Status>,
    {
        self.call_service(Endpoint::admin, policy, request, send).await
    }

    /// Sends a request to one endpoint after another until one responds.
    pub(crate) async fn call_service<S, Q, A, F>(
        &self,
        service: fn(&Endpoint) -> S,
        policy: RetryPolicy,
        request: Q,
        send: F,
    ) -> Result<A, ClientError>
    where
        Q: Clone,
        F: AsyncFn(S, Request<Q>) -> Result<Response<A>, Status>,
    {
        let shared = &self.client.shared;
        let started = Instant::now();
        let mut visited = Visited::default();
        let mut retry_state = RetryState::default();
        let mut best_failure = BestFailure::default();
        loop {
            let remaining = shared.timeout.saturating_sub(started.elapsed());
            let index = self.client.pick_any(visited);
            let connections = &shared.endpoints.get(index).connections;
            let generation = connections.generation();
            visited.add(index);
            let liveness = Liveness::new(shared, index, visited, remaining)
                .with_new_connections(retry_state.failures == 0);
            let checked = match policy {
                RetryPolicy::Always | RetryPolicy::IdempotentChange => Ok(()),
                RetryPolicy::IfNotApplied => liveness.check(remaining).await,
            };
            let remaining = shared.timeout.saturating_sub(started.elapsed());
            let mut call = Request::new(request.clone());
            call.set_timeout(remaining);
            let sent = with_timeout(remaining, send(service(shared.endpoints.get(index)), call));
            let result = match (checked, policy) {
                (Err(failure), _) => Err(failure),
                (Ok(()), RetryPolicy::Always | RetryPolicy::IdempotentChange) => {
                    liveness.monitor(sent).await
                }
                (Ok(()), RetryPolicy::IfNotApplied) => sent.await,
            };
            if policy != RetryPolicy::Always
                && !result.as_ref().is_err_and(|failure| failure.effect() == Effect::None)
            {
                self.client.notify_change();
            }
            let failure = match result {
                Ok(response) => {
                    shared.endpoints.mark_healthy(index);
                    return Ok(response);
                }
                Err(failure) if failure.effect() == Effect::Applied => {
                    let attempts = retry_state.failures + 1;
                    return Err(self.to_client_error(failure, started, attempts, Effect::Applied));
                }
                Err(failure) => failure,
            };
            let untried = visited.has_unvisited(shared.endpoints.len());
            if needs_new_connection(&failure, shared.retries && !untried) {
                connections.replace(generation);
            }
            best_failure.record(&failure);
            let is_node_local = best_failure.is_node_local_error();
            let next = match retry_state.on_failure(&failure, untried, false) {
                // A change was rejected against the cluster's latest state. For other requests, all
                // endpoints have been tried.
                _ if is_node_local && (policy == RetryPolicy::IfNotApplied || !untried) => {
                    RetryDecision::GiveUp
                }
                next => next,
            };
            let is_safe = policy != RetryPolicy::IfNotApplied || failure.effect() == Effect::None;
            let remaining = shared.timeout.saturating_sub(started.elapsed());
            match next {
                RetryDecision::Retry { pause, avoid_endpoint: rest_endpoint }
                    if is_safe && shared.retries && pause + RETRY_TIME_MIN < remaining =>
                {
                    if rest_endpoint {
                        shared.endpoints.mark_unhealthy(index);
                    }
                    tokio::time::sleep(environment::jittered(pause)).await;
                    if shared.endpoints.len() == 1 {
                        connections.wait_for_replacement(probe_delay(shared, remaining)).await;
                    }
                }
                RetryDecision::Retry { .. } | RetryDecision::ReassignId | RetryDecision::GiveUp => {
                    let is_mutation = policy == RetryPolicy::IfNotApplied;
                    let effect = if is_mutation { failure.effect() } else { Effect::None };
                    let failure = best_failure.take().unwrap_or(failure);
                    return Err(self.to_client_error(
                        failure,
                        started,
                        retry_state.failures,
                        effect,
                    ));
                }
            }
            if !untried {
                visited = Visited::default();
            }
        }
    }

    /// Converts a failure into the error returned to the caller.
    pub(super) fn to_client_error(
        &self,
        failure: Failure,
        started: Instant,
        attempts: u32,
        effect: Effect,
    ) -> ClientError {
        let fate = Fate { effect, attempts, ..Fate::UNTOUCHED };
        match failure {
            Failure::Refused(mut error) => {
                error.fate = fate;
                ClientError::Server(error)
            }
            failure @ (Failure::NotSent { .. } | Failure::Lost { .. }) => {
                let waited = started.elapsed();
                ClientError::Lost(Box::new(LostError {
                    timed_out: waited + RETRY_TIME_MIN + BACKOFF_MAX >= self.client.shared.timeout,
                    waited,
                    is_tls_failure: failure.is_tls_failure(),
                    problem: failure.problem(),
                    endpoints: self.client.shared.endpoints.addresses(),
                    fate,
                }))
            }
        }
    }
}

async fn with_timeout<A>(
    timeout: Duration,
    sent: impl Future<Output = Result<Response<A>, Status>>,
) -> Result<A, Failure> {
    match tokio::time::timeout(timeout, sent).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(Failure::from_status(&status)),
        Err(_) => Err(Failure::Lost {
            problem: format!("no response within {timeout:?}"),
            timed_out: true,
        }),
    }
}
