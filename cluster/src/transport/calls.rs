//! Request-response calls over one-way messages: matches responses to requests by ID.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prost::Message;
use quorate_proto::internal::{Envelope, Failure, ReadIndexRequest, envelope::Body};
use quorate_types::NodeId;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use super::budget::{ByteBudget, PeerBudgets};
use super::delivery::{Probes, TRANSIT_MAX};
use super::{Class, ENVELOPE_MAX_BYTES, NODE, SendError, SharedTransport};
use quorate_types::memory::BudgetUsage;

/// Why a call got no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages document the fields")]
pub enum CallError {
    /// The request was never sent, so the peer did not execute it.
    #[error("not sent: {0}")]
    NotSent(#[from] SendError),
    /// The connection broke. The peer may have executed the request.
    #[error("connection lost before a response arrived")]
    ConnectionLost,
    /// No response arrived in time. The peer may have executed the request.
    #[error("timed out waiting for a response")]
    TimedOut,
    /// The peer cannot serve the request.
    #[error("peer returned an error: {0}")]
    Refused(String),
    /// The request exceeds the message size limit and was not sent.
    #[error(
        "the request has {bytes} bytes, more than the {ENVELOPE_MAX_BYTES} allowed in a message between nodes"
    )]
    TooLarge { bytes: u64 },
    /// The peer executed the request, but its response exceeds the message size limit.
    #[error(
        "the response has {bytes} bytes, more than the {ENVELOPE_MAX_BYTES} allowed in a message between nodes"
    )]
    ResponseTooLarge { bytes: u64 },
}

#[derive(Debug)]
struct Pending {
    to: NodeId,
    response_sender: oneshot::Sender<Result<Body, CallError>>,
}

/// A node's calls that are waiting for a response.
#[derive(Debug)]
pub struct Calls {
    transport: SharedTransport,
    pending: Mutex<HashMap<u64, Pending>>,
    probes: Mutex<Probes>,
    next: AtomicU64,
    budgets: PeerBudgets,
}

impl Calls {
    /// Creates a call table over a transport. `first_id` must be random at each process start, so
    /// that a response to the previous process is not matched to a call of this one.
    pub fn new(transport: SharedTransport, first_id: u64, peer_budget_bytes: usize) -> Calls {
        Calls {
            transport,
            pending: Mutex::default(),
            probes: Mutex::default(),
            next: AtomicU64::new(first_id),
            budgets: PeerBudgets::new(peer_budget_bytes),
        }
    }

    /// Limits the data in flight to a peer. Callers of [`Calls::transfer`] reserve it before they load their data.
    pub fn budget(&self, peer: NodeId) -> Arc<ByteBudget> {
        self.budgets.of(peer)
    }

    /// The use of the fullest such budget.
    pub fn memory_usage(&self) -> BudgetUsage {
        self.budgets.usage()
    }

    /// The underlying transport.
    pub fn transport(&self) -> &SharedTransport {
        &self.transport
    }

    /// Returns a number that neither this process nor an earlier one has returned.
    pub fn next_id(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    /// Sends a one-way message.
    pub fn notify(
        &self,
        to: NodeId,
        class: Class,
        group: u64,
        body: Body,
    ) -> Result<(), SendError> {
        let envelope = Envelope { group, id: 0, response: false, body: Some(body), added: 0 };
        self.transport.send(to, class, envelope)
    }

    /// Responds to a call. If the response is too large, the caller gets its size instead.
    pub fn respond(&self, to: NodeId, class: Class, group: u64, id: u64, body: Body) {
        let mut envelope = Envelope { group, id, response: true, body: Some(body), added: 0 };
        let bytes = envelope.encoded_len();
        if bytes > ENVELOPE_MAX_BYTES {
            tracing::warn!(%to, bytes, "response exceeds the peer message limit");
            let answer_bytes = bytes as u64;
            envelope.body = Some(Body::Failure(Failure { answer_bytes, ..Failure::default() }));
        }
        if let Err(error) = self.transport.send(to, class, envelope) {
            tracing::debug!(%to, %error, "failed to send a response");
        }
    }

    /// Sends a request when first polled, and waits for its response.
    pub async fn call(
        &self,
        to: NodeId,
        class: Class,
        group: u64,
        body: Body,
        timeout: Duration,
    ) -> Result<Body, CallError> {
        self.call_replica((to, 0), class, group, body, timeout).await
    }

    /// Like [`Calls::call`], addressed to one specific replica of the node: see
    /// [`generation_of`](crate::catalog::replica_ids::generation_of).
    pub async fn call_replica(
        &self,
        (to, generation): (NodeId, u32),
        class: Class,
        group: u64,
        body: Body,
        timeout: Duration,
    ) -> Result<Body, CallError> {
        let call = self.send_and_wait((to, generation), class, group, body);
        tokio::time::timeout(timeout, call).await.unwrap_or(Err(CallError::TimedOut))
    }

    /// Like [`Calls::call_replica`], but does not time out while the request is in transit. Sending it again
    /// would only lengthen the queue of a slow link. A broken connection still fails the call at once.
    pub async fn transfer(
        &self,
        (to, generation): (NodeId, u32),
        class: Class,
        group: u64,
        body: Body,
        timeout: Duration,
    ) -> Result<Body, CallError> {
        let expired = async {
            let sent_at = Instant::now();
            tokio::time::sleep(timeout / 4).await;
            while self.probe(to, class, sent_at) && sent_at.elapsed() < TRANSIT_MAX {
                tokio::time::sleep(timeout / 4).await;
            }
            tokio::time::sleep_until((sent_at + timeout).max(Instant::now() + timeout / 2)).await;
        };
        tokio::select! {
            biased;
            result = self.send_and_wait((to, generation), class, group, body) => result,
            () = expired => Err(CallError::TimedOut),
        }
    }

    /// Returns whether a request may still be in transit, and if so sends a probe after it.
    fn probe(&self, to: NodeId, class: Class, sent_at: Instant) -> bool {
        if !self.probes.lock().may_be_in_transit(to, class, sent_at) {
            return false;
        }
        let id = self.next_id();
        if !self.probes.lock().begin(to, class, id) {
            return true;
        }
        // No range has this ID, so nodes of every version refuse the request immediately.
        let body = Some(Body::ReadIndex(ReadIndexRequest::default()));
        let probe = Envelope { group: NODE.0, id, body, ..Envelope::default() };
        matches!(self.transport.send(to, class, probe), Ok(()) | Err(SendError::Full))
    }

    async fn send_and_wait(
        &self,
        (to, generation): (NodeId, u32),
        class: Class,
        group: u64,
        body: Body,
    ) -> Result<Body, CallError> {
        let id = self.next_id();
        let envelope = Envelope { group, id, response: false, body: Some(body), added: generation };
        // Log entries are checked against their own limit when they are proposed.
        if !matches!(envelope.body, Some(Body::Append(_))) {
            let bytes = envelope.encoded_len();
            if bytes > ENVELOPE_MAX_BYTES {
                let bytes = bytes as u64;
                return Err(CallError::TooLarge { bytes });
            }
        }
        let (response_sender, receiver) = oneshot::channel();
        self.pending.lock().insert(id, Pending { to, response_sender });
        let _guard = PendingGuard { calls: self, id };
        self.transport.send(to, class, envelope)?;
        match receiver.await {
            Ok(Ok(Body::Failure(failure))) => Err(match failure.answer_bytes {
                0 => CallError::Refused(failure.problem),
                bytes => CallError::ResponseTooLarge { bytes },
            }),
            Ok(result) => result,
            Err(_) => Err(CallError::ConnectionLost),
        }
    }

    /// Delivers a response to the waiting call. Late responses are dropped.
    pub fn complete(&self, from: NodeId, id: u64, body: Body) {
        let Some(pending) = self.pending.lock().remove(&id) else {
            return self.probes.lock().complete(from, id);
        };
        if pending.to == from {
            // The caller may have given up just now.
            let _ = pending.response_sender.send(Ok(body));
        }
    }

    /// Fails a call whose response cannot be used. The peer may have executed the request.
    pub fn fail(&self, id: u64) {
        if let Some(pending) = self.pending.lock().remove(&id) {
            // The caller may have given up just now.
            let _ = pending.response_sender.send(Err(CallError::ConnectionLost));
        }
    }

    /// Records that a peer is running. [`Calls::transfer`] waits longer only for such a peer.
    pub fn record_heartbeat(&self, from: NodeId) {
        self.probes.lock().record_heartbeat(from);
    }

    /// Fails all calls to a peer whose connections broke.
    pub fn fail_pending(&self, peer: NodeId) {
        let mut pending = self.pending.lock();
        let mut lost: Vec<_> = pending.extract_if(|_, call| call.to == peer).collect();
        lost.sort_unstable_by_key(|(id, _)| *id);
        for (_, call) in lost {
            let _ = call.response_sender.send(Err(CallError::ConnectionLost));
        }
    }
}

/// Removes a call once its caller stops waiting.
struct PendingGuard<'a> {
    calls: &'a Calls,
    id: u64,
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.calls.pending.lock().remove(&self.id);
    }
}
