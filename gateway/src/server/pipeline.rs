//! Pipelines: one bidirectional stream with many requests in flight, whose responses are matched by ID and
//! may arrive out of order.
//!
//! One task per stream reads requests, runs them concurrently, and queues their responses. Two limits bound a
//! stream's memory: the number of requests whose responses the client has not received, and the size of those
//! responses. At the first limit the task stops reading, so the client sees flow control. At the second,
//! responses with keys or values are replaced by `RESOURCE_EXHAUSTED`. A client that does not read therefore
//! holds bounded memory of its own stream, and none of any other.

use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::task::{Context as TaskContext, Poll};

use futures::StreamExt;
use futures::stream::{FuturesUnordered, Stream};
use quorate_proto::v1::{self, pipeline_response::Response};
use quorate_types::Effect;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::Instant;
use tonic::Status;

use crate::access::Principal;
use crate::gateway::Gateway;
use crate::request::context::Context;
use crate::request::deadline;
use crate::request::errors::GatewayError;
use crate::request::gate::Gate;
use crate::request::response::{BoxedResult, effect_of, is_read_only_batch, payload_bytes};
use crate::server::grpc::with_size_error_details;

/// Maximum number of requests of one stream that were read and whose responses were not yet received.
pub const PIPELINE_IN_FLIGHT_MAX: usize = 1024;
/// Maximum bytes of keys and values in one stream's queued responses.
pub const PIPELINE_RESPONSE_BYTES_MAX: usize = 16 << 20;

/// A response before it is queued.
struct CompletedRequest {
    id: u64,
    response: Box<Response>,
    /// The request's effect, for the error in case the response is dropped.
    effect: Effect,
    permit: OwnedSemaphorePermit,
}

/// A queued response, with its share of the stream's limits.
struct QueuedResponse {
    id: u64,
    response: Box<Response>,
    _permit: OwnedSemaphorePermit,
    _bytes: UnreadBytes,
}

/// Counts the bytes of a queued response until dropped.
struct UnreadBytes {
    total: Arc<AtomicUsize>,
    bytes: usize,
}

impl Drop for UnreadBytes {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// The response stream of one pipeline.
pub struct ResponseStream {
    queue: mpsc::Receiver<Result<QueuedResponse, Status>>,
    gate: Arc<Gate>,
}

impl Stream for ResponseStream {
    type Item = Result<v1::PipelineResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, task: &mut TaskContext<'_>) -> Poll<Option<Self::Item>> {
        // Dequeuing a response releases its permit and its bytes.
        self.queue.poll_recv(task).map_ok(|queued| v1::PipelineResponse {
            id: queued.id,
            response: Some(*queued.response),
            congested: self.gate.is_congested(),
        })
    }
}

/// Runs a pipeline until the client has finished sending or has disconnected.
pub(crate) fn run<Requests>(
    gateway: Gateway,
    principal: Principal,
    requests: Requests,
) -> ResponseStream
where
    Requests: Stream<Item = Result<v1::PipelineRequest, Status>> + Send + Unpin + 'static,
{
    // One more for the error that ends a stream.
    let (sender, queue) = mpsc::channel(PIPELINE_IN_FLIGHT_MAX + 1);
    let gate = gateway.admission().gate().clone();
    let responses = ResponseStream { queue, gate: gate.clone() };
    let driver = Box::pin(drive(gateway, principal, requests, sender));
    tokio::spawn(async move { gate.client_tasks().run_pipeline(driver).await });
    responses
}

async fn drive<Requests>(
    gateway: Gateway,
    principal: Principal,
    mut requests: Requests,
    queue: mpsc::Sender<Result<QueuedResponse, Status>>,
) where
    Requests: Stream<Item = Result<v1::PipelineRequest, Status>> + Unpin,
{
    let permits = Arc::new(Semaphore::new(PIPELINE_IN_FLIGHT_MAX));
    let unread_bytes = Arc::new(AtomicUsize::new(0));
    // The queue has a slot for every permit, so this fails only if it is closed.
    let respond =
        |completed| queue.try_send(Ok(prepare_for_queue(completed, &unread_bytes))).is_ok();
    let mut running = FuturesUnordered::new();
    let mut permit: Option<OwnedSemaphorePermit> = None;
    let mut is_open = true;
    let mut stopping = gateway.watch_stop();
    while is_open || !running.is_empty() {
        tokio::select! {
            // Reading comes last. Otherwise a backlog would use up the task's budget, and no request would finish.
            biased;
            Some(completed) = running.next() => {
                if !respond(completed) {
                    return;
                }
            }
            acquired = Arc::clone(&permits).acquire_owned(), if is_open && permit.is_none() => {
                permit = Some(acquired.expect("the semaphore is never closed"));
            }
            request = requests.next(), if is_open && permit.is_some() => match (request, permit.take()) {
                (Some(Ok(mut request)), Some(permit)) => {
                    if !request.request.as_mut().is_some_and(|it| gateway.refuses_on_arrival(it)) {
                        running.push(handle_request(&gateway, &principal, request, permit));
                    } else if !respond(refusal(request.id, permit)) {
                        return;
                    }
                }
                (Some(Err(status)), _) => {
                    // A read error ends the stream, after the responses that are already queued.
                    is_open = false;
                    let _ = queue.try_send(Err(with_size_error_details(status)));
                }
                (None, _) | (_, None) => is_open = false,
            },
            () = queue.closed() => return,
            // Pending responses are still sent. The client reconnects to another node.
            _ = stopping.wait_for(|stop| *stop), if is_open => is_open = false,
        }
    }
}

/// The response to a request that the gate has refused on arrival.
fn refusal(id: u64, permit: OwnedSemaphorePermit) -> CompletedRequest {
    static RESPONSE: LazyLock<Response> =
        LazyLock::new(|| Response::Error(GatewayError::NoCpuTime.into()));
    CompletedRequest { id, response: Box::new(RESPONSE.clone()), effect: Effect::None, permit }
}

async fn handle_request(
    gateway: &Gateway,
    principal: &Principal,
    mut request: v1::PipelineRequest,
    permit: OwnedSemaphorePermit,
) -> CompletedRequest {
    let is_read_only_batch = request.request.as_ref().is_some_and(is_read_only_batch);
    let result = serve(gateway, principal, &mut request).await;
    let response = result.unwrap_or_else(|error| Box::new(Response::Error(error.into())));
    CompletedRequest {
        id: request.id,
        effect: effect_of(&response, is_read_only_batch),
        response,
        permit,
    }
}

async fn serve(
    gateway: &Gateway,
    principal: &Principal,
    request: &mut v1::PipelineRequest,
) -> BoxedResult {
    let now = Instant::now();
    let deadline = deadline::for_pipelined(request.timeout_ms, now)?;
    let problem =
        "specify one of get, put, delete, scan, batch, compare_and_set, txn, history, outcome";
    let request =
        request.request.as_mut().ok_or_else(|| GatewayError::field("request", problem))?;
    let context = Context::new(now, deadline);
    gateway.authorize_and_serve(principal, request, context).await
}

/// Prepares a response for the queue, or replaces it with an error if the stream's byte limit is exceeded.
fn prepare_for_queue(
    completed: CompletedRequest,
    unread_bytes: &Arc<AtomicUsize>,
) -> QueuedResponse {
    let CompletedRequest { id, mut response, effect, permit } = completed;
    let mut bytes = payload_bytes(&response);
    let waiting = unread_bytes.load(Ordering::Relaxed);
    if bytes > 0 && waiting > 0 && waiting + bytes > PIPELINE_RESPONSE_BYTES_MAX {
        let error = GatewayError::Overloaded {
            what: "the size of this stream's unread responses",
            limit: format!("{PIPELINE_RESPONSE_BYTES_MAX} bytes").into(),
            effect,
        };
        *response = Response::Error(error.into());
        bytes = 0;
    }
    unread_bytes.fetch_add(bytes, Ordering::Relaxed);
    QueuedResponse {
        id,
        response,
        _permit: permit,
        _bytes: UnreadBytes { total: Arc::clone(unread_bytes), bytes },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn future_bytes<F>(
        _: fn(&'static Gateway, &'static Principal, v1::PipelineRequest, OwnedSemaphorePermit) -> F,
    ) -> usize {
        size_of::<F>()
    }

    /// The future is copied several times per request, so its size shows in the throughput of reads.
    #[test]
    fn future_of_a_request_is_small() {
        let bytes = future_bytes(handle_request);
        assert!(bytes <= 3072, "{bytes} bytes");
    }
}
