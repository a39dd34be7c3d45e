//! One bidirectional stream to one endpoint. Requests are sent as they arrive; responses return in
//! any order and are matched to callers by ID.
//!
//! `attempts` picks the endpoint and retries; `pipeline` limits the requests in flight.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_proto::v1;
use quorate_proto::v1::kv_client::KvClient;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use crate::auth_channel::AuthChannel;
use crate::failure::Failure;
use crate::limits::{ATTEMPT_GRACE, PIPELINE_IN_FLIGHT_MAX};
use crate::request::{Request, Response};
use crate::window::Window;

/// The response is boxed because it is large, and passes through several futures.
pub(crate) type CallResult = Result<Box<Response>, Failure>;

/// A stream, open or opening. Ends when dropped.
#[derive(Debug)]
pub(crate) struct PipelineStream {
    outgoing: mpsc::Sender<v1::PipelineRequest>,
    callers: Arc<Callers>,
    reader: JoinHandle<()>,
}

/// The callers waiting for responses, by ID.
#[derive(Debug, Default)]
struct Callers(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    next_id: u64,
    waiting: HashMap<u64, oneshot::Sender<CallResult>>,
    /// The stream has ended and accepts no more callers.
    ended: bool,
}

/// A caller's registration. It is removed on drop, so that a late response is discarded.
struct Registration<'a> {
    callers: &'a Callers,
    id: u64,
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.callers.0.lock().waiting.remove(&self.id);
    }
}

impl Callers {
    fn register(&self) -> Result<(Registration<'_>, oneshot::Receiver<CallResult>), Failure> {
        let mut state = self.0.lock();
        if state.ended {
            return Err(ended_before_sending());
        }
        let (caller, result) = oneshot::channel();
        state.next_id += 1;
        let id = state.next_id;
        state.waiting.insert(id, caller);
        Ok((Registration { callers: self, id }, result))
    }

    fn complete(&self, id: u64, result: CallResult) {
        let caller = self.0.lock().waiting.remove(&id);
        if let Some(caller) = caller {
            // Sending fails only if the caller has just gone away.
            let _ = caller.send(result);
        }
    }

    fn fail_all(&self, failure: &Failure) {
        let waiting = {
            let mut state = self.0.lock();
            state.ended = true;
            std::mem::take(&mut state.waiting)
        };
        for caller in waiting.into_values() {
            let _ = caller.send(Err(failure.clone()));
        }
    }
}

impl PipelineStream {
    /// Begins to open a stream; requests may be sent at once. Its responses resize `window`.
    pub(crate) fn open(kv: KvClient<AuthChannel>, window: Arc<Window>) -> Self {
        let (outgoing, requests) = mpsc::channel(PIPELINE_IN_FLIGHT_MAX);
        let callers = Arc::new(Callers::default());
        let reader = tokio::spawn(run(kv, requests, Arc::clone(&callers), window));
        Self { outgoing, callers, reader }
    }

    /// Whether the stream no longer accepts requests.
    pub(crate) fn has_ended(&self) -> bool {
        self.callers.0.lock().ended
    }

    /// Sends the request and waits up to `timeout` for its response.
    pub(crate) async fn call(&self, request: Request, timeout: Duration) -> CallResult {
        let (registration, result) = self.callers.register()?;
        let exchange = async {
            let Ok(slot) = self.outgoing.reserve().await else {
                return Err(ended_before_sending());
            };
            slot.send(v1::PipelineRequest {
                id: registration.id,
                request: Some(request),
                timeout_ms: u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX).max(1),
            });
            result.await.unwrap_or_else(|_| Err(ended()))
        };
        match tokio::time::timeout(timeout + ATTEMPT_GRACE, exchange).await {
            Ok(result) => result,
            Err(_) => Err(Failure::Lost {
                problem: format!("no response within {timeout:?}"),
                timed_out: true,
            }),
        }
    }
}

impl Drop for PipelineStream {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

/// Opens the stream and dispatches responses until it ends.
async fn run(
    mut kv: KvClient<AuthChannel>,
    requests: mpsc::Receiver<v1::PipelineRequest>,
    callers: Arc<Callers>,
    window: Arc<Window>,
) {
    let mut responses = match kv.pipeline(ReceiverStream::new(requests)).await {
        Ok(response) => response.into_inner(),
        // If the caller may not open the stream, none of its requests was executed.
        Err(status) if matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied) => {
            return callers.fail_all(&Failure::from_status(&status));
        }
        Err(status) => return callers.fail_all(&stream_failure(&status)),
    };
    loop {
        match responses.message().await {
            Ok(Some(message)) => {
                window.record_response(message.congested);
                callers.complete(message.id, decode_response(message.response));
            }
            Ok(None) => return callers.fail_all(&ended()),
            Err(status) => return callers.fail_all(&stream_failure(&status)),
        }
    }
}

fn decode_response(response: Option<Response>) -> CallResult {
    match response {
        Some(Response::Error(error)) => Err(Failure::from_wire(error)),
        Some(response) => Ok(Box::new(response)),
        None => Err(Failure::Lost { problem: "empty response".to_owned(), timed_out: false }),
    }
}

/// A stream's error says nothing about its requests: each may have been executed, unless the
/// connection was never established.
fn stream_failure(status: &tonic::Status) -> Failure {
    match Failure::from_status(status) {
        Failure::Refused(error) => Failure::Lost { problem: error.message, timed_out: false },
        failure @ (Failure::NotSent { .. } | Failure::Lost { .. }) => failure,
    }
}

fn ended() -> Failure {
    Failure::Lost { problem: "the stream has ended".to_owned(), timed_out: false }
}

fn ended_before_sending() -> Failure {
    Failure::NotSent { problem: "the stream has ended".to_owned(), is_tls_failure: false }
}
