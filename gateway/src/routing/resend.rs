//! Decides when a forwarded write without a response is sent again.
//!
//! Every copy of a write becomes a log entry, so resending to a slow leader would add to its load. A timeout
//! cannot distinguish such a leader from a lost message. The gateway therefore *probes*: it sends the write's
//! number without the write. The write is resent only if the leader is not executing it, or may have been replaced.
//!
//! A probe is a `Forward` without a request. One that overtakes a large write, or its response, on the bulk
//! connection causes a resend.

use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use quorate_cluster::catalog::RangeView;
use quorate_cluster::transport::{CallError, SendError};
use quorate_proto::internal::{Forward, ForwardResponse};
use quorate_proto::v1::{PipelineRequest, PipelineResponse, pipeline_request::Request};
use quorate_types::{NodeId, RangeId, probe};
use tokio::time::{Instant, MissedTickBehavior};
use tracing_mutex::parkinglot::Mutex;

use crate::request::context::Context;
use crate::routing::Router;
use crate::timers::RESPONSE_TIMEOUT;

/// How often a write that is being probed checks the local replica for a new leader.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Numbers the writes that this node forwards, and lists those that it executes for its peers.
#[derive(Debug, Default)]
pub(crate) struct ForwardedWrites {
    last_number: AtomicU64,
    executing: Mutex<HashSet<(NodeId, u64)>>,
}

/// Lists a write as executing until dropped.
pub(crate) struct ExecutionGuard<'a> {
    writes: &'a ForwardedWrites,
    from: NodeId,
    number: u64,
}

impl Drop for ExecutionGuard<'_> {
    fn drop(&mut self) {
        self.writes.executing.lock().remove(&(self.from, self.number));
    }
}

impl ForwardedWrites {
    /// Numbers repeat after a restart. At worst, that causes or delays a resend.
    fn next_number(&self) -> u64 {
        self.last_number.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Records the start of a peer's request. Requests that are never probed have the number 0.
    pub(crate) fn begin(&self, from: NodeId, number: u64) -> Option<ExecutionGuard<'_>> {
        (number != 0).then(|| {
            self.executing.lock().insert((from, number));
            ExecutionGuard { writes: self, from, number }
        })
    }

    fn is_executing(&self, from: NodeId, number: u64) -> bool {
        self.executing.lock().contains(&(from, number))
    }
}

/// A write that has been forwarded to a presumed leader.
#[derive(Clone, Copy, Debug)]
struct SentWrite {
    leader: NodeId,
    number: u64,
}

impl SentWrite {
    /// Whether the result of a probe of `node` is a reason to resend.
    fn needs_resend(self, node: NodeId, result: &Result<ForwardResponse, CallError>) -> bool {
        match result {
            Ok(reply) if node == self.leader => reply.response != Some(executing(self.number)),
            Ok(reply) => reply.leader_hint != self.leader.0,
            // Both are signs of overload.
            Err(CallError::TimedOut | CallError::NotSent(SendError::Full)) => false,
            Err(_) => node == self.leader,
        }
    }

    /// Probes `nodes` until there is a reason to resend. A slow probe stays pending, and a lost one is followed
    /// by the next.
    async fn await_resend<Probe>(
        self,
        nodes: &[NodeId],
        probe: impl Fn(NodeId) -> Probe,
        has_leader_changed: impl Fn() -> bool,
    ) where
        Probe: Future<Output = Result<ForwardResponse, CallError>>,
    {
        let mut pending = FuturesUnordered::new();
        let mut rounds = tokio::time::interval(RESPONSE_TIMEOUT);
        rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while !has_leader_changed() {
            tokio::select! {
                biased;
                Some(needs_resend) = pending.next() => if needs_resend {
                    return;
                },
                _ = rounds.tick() => pending.extend(nodes.iter().map(|&node| {
                    let result = probe(node);
                    async move { self.needs_resend(node, &result.await) }
                })),
                () = tokio::time::sleep(LEADER_CHECK_INTERVAL) => {}
            }
        }
    }
}

/// The response to a probe of a write that the leader is executing.
fn executing(number: u64) -> PipelineResponse {
    PipelineResponse { id: number, ..PipelineResponse::default() }
}

impl Router {
    /// Forwards a write to the presumed leader, and probes it once `probe_after` has passed.
    ///
    /// # Errors
    ///
    /// As [`Router::forward`]. [`CallError::TimedOut`] before the deadline means that the write should be resent.
    pub(super) async fn forward_write(
        &self,
        leader: NodeId,
        range: &RangeView,
        request: Request,
        context: &Context,
        probe_after: Duration,
    ) -> Result<ForwardResponse, CallError> {
        let write = SentWrite { leader, number: self.forwarded_writes.next_number() };
        let request = PipelineRequest { id: write.number, request: Some(request), timeout_ms: 0 };
        let resend = async {
            tokio::time::sleep(probe_after).await;
            // Boxed, so that this rare path does not enlarge every write's future.
            Box::pin(self.probe_write(write, range, context.deadline)).await;
        };
        tokio::select! {
            // The write's response arrives before that of a probe that no longer finds it.
            biased;
            result = self.forward_numbered(leader, range.id, request, context) => result,
            () = resend => {
                probe!("retry: forwarded write resent");
                Err(CallError::TimedOut)
            }
        }
    }

    /// Returns once the write should be resent.
    async fn probe_write(&self, write: SentWrite, range: &RangeView, deadline: Instant) {
        let mut nodes = vec![write.leader];
        if self.node.group(range.id).is_none() {
            // A leader that has been replaced may be the last to know.
            nodes.extend(range.replicas.iter().filter(|node| **node != write.leader));
        }
        let probe = |node| {
            let request = Some(PipelineRequest { id: write.number, ..PipelineRequest::default() });
            let probe = Forward { range: range.id.0, request, ..Forward::default() };
            let remaining = deadline.saturating_duration_since(Instant::now());
            self.node.call_peer(node, range.id, probe, remaining)
        };
        let has_leader_changed = || {
            self.node.catalog().has_ended(range.id)
                || self.node.group(range.id).is_some_and(|it| it.leader() != Some(write.leader))
        };
        write.await_resend(&nodes, probe, has_leader_changed).await;
    }

    /// Responds to a peer's probe. A write counts as executing only on a leader that can commit it.
    pub(crate) fn serve_probe(&self, from: NodeId, range: RangeId, number: u64) -> ForwardResponse {
        let Some(group) = self.node.group(range) else {
            return ForwardResponse::default();
        };
        let is_executing = group.is_leader()
            && self.node.has_working_leader(&group)
            && !self.node.is_disk_stalled()
            && self.forwarded_writes.is_executing(from, number);
        ForwardResponse {
            response: is_executing.then(|| executing(number)),
            leader_hint: group.leader().map_or(0, |leader| leader.0),
            ..ForwardResponse::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use quorate_proto::v1::pipeline_response::Response;
    use tokio::time::{sleep, timeout};

    use super::*;

    const LEADER: NodeId = NodeId(1);
    const FOLLOWER: NodeId = NodeId(2);
    const WRITE: SentWrite = SentWrite { leader: LEADER, number: 7 };
    const NEVER: Duration = Duration::from_secs(60);

    fn reply(response: Option<PipelineResponse>, leader: NodeId) -> ForwardResponse {
        ForwardResponse { response, leader_hint: leader.0, ..ForwardResponse::default() }
    }

    /// The time until the resend, if `respond` gives the delay and the result of each probe.
    async fn resend_time(
        respond: impl Fn(NodeId) -> (Duration, Result<ForwardResponse, CallError>),
        leader_changes_after: Duration,
    ) -> Option<Duration> {
        let started = Instant::now();
        let probe = |node| {
            let (delay, result) = respond(node);
            async move {
                sleep(delay).await;
                result
            }
        };
        let has_changed = || started.elapsed() >= leader_changes_after;
        let resend = WRITE.await_resend(&[LEADER, FOLLOWER], probe, has_changed);
        timeout(NEVER / 2, resend).await.ok().map(|()| started.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_leader_gets_no_second_copy() {
        let slow = |node| {
            let response = (node == LEADER).then(|| executing(WRITE.number));
            (3 * RESPONSE_TIMEOUT, Ok(reply(response, LEADER)))
        };
        assert_eq!(resend_time(slow, NEVER).await, None);
        let full = |_| (Duration::ZERO, Err(SendError::Full.into()));
        assert_eq!(resend_time(full, NEVER).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_lost_write_is_resent_even_if_a_probe_is_lost_too() {
        let absent = |_| (Duration::ZERO, Ok(reply(None, LEADER)));
        assert_eq!(resend_time(absent, NEVER).await, Some(Duration::ZERO));
        let is_lost = Cell::new(true);
        let lossy = |node| {
            let delay = if node == LEADER && is_lost.take() { NEVER } else { Duration::ZERO };
            (delay, Ok(reply(None, LEADER)))
        };
        assert_eq!(resend_time(lossy, NEVER).await, Some(RESPONSE_TIMEOUT));
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_ends_the_wait_for_a_silent_one() {
        let silent = |_| (NEVER, Err(CallError::TimedOut));
        assert_eq!(resend_time(silent, LEADER_CHECK_INTERVAL).await, Some(LEADER_CHECK_INTERVAL));
        let replaced = |node| match node {
            LEADER => silent(node),
            _ => (Duration::ZERO, Ok(reply(None, FOLLOWER))),
        };
        assert_eq!(resend_time(replaced, NEVER).await, Some(Duration::ZERO));
    }

    #[test]
    fn an_unreachable_or_older_leader_causes_a_resend() {
        let lost = Err(CallError::ConnectionLost);
        assert!(WRITE.needs_resend(LEADER, &lost));
        assert!(!WRITE.needs_resend(FOLLOWER, &lost));
        let error = Some(Response::Error(quorate_proto::v1::Error::default()));
        let rejected =
            reply(Some(PipelineResponse { response: error, ..Default::default() }), NodeId(0));
        assert!(WRITE.needs_resend(LEADER, &Ok(rejected)));
    }

    #[test]
    fn a_write_is_listed_for_its_sender_while_it_executes() {
        let writes = ForwardedWrites::default();
        let number = writes.next_number();
        let guard = writes.begin(FOLLOWER, number);
        assert!(writes.is_executing(FOLLOWER, number) && !writes.is_executing(LEADER, number));
        drop(guard);
        assert!(!writes.is_executing(FOLLOWER, number));
        assert!(writes.begin(FOLLOWER, 0).is_none());
    }
}
