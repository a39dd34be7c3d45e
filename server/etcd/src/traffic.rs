//! Counts calls and bytes on the etcd port, the way etcd does.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::http::HeaderMap;
use http_body::Frame;
use quorate_gateway::request::handler::{Handler, ResponseFuture};
use quorate_proto::Rpc;
use tonic::{Code, Status};
use tracing_mutex::parkinglot::Mutex;

use crate::unsupported::add_unimplemented_message;

/// Traffic totals since the port was opened.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    /// Call counts by gRPC path.
    pub(super) calls: Mutex<BTreeMap<&'static str, Calls>>,
    pub(super) received_bytes: AtomicU64,
    pub(super) sent_bytes: AtomicU64,
}

/// The call counts of one method.
#[derive(Clone, Debug, Default)]
pub(super) struct Calls {
    pub(super) started: u64,
    /// The number of finished calls, by numeric status code.
    pub(super) finished: BTreeMap<i32, u64>,
}

/// A guard that counts a call as finished when it is dropped.
struct CallGuard {
    traffic: Arc<Traffic>,
    rpc: Rpc,
    code: Code,
}

impl CallGuard {
    fn record_status(&mut self, headers: &HeaderMap) {
        if let Some(code) = headers.get(Status::GRPC_STATUS) {
            self.code = Code::from_bytes(code.as_bytes());
        }
    }
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        let mut calls = self.traffic.calls.lock();
        *calls.entry(self.rpc.path()).or_default().finished.entry(self.code.into()).or_default() +=
            1;
    }
}

/// Wraps the services in a middleware that counts calls and their request and response bytes.
pub(super) fn count(traffic: Arc<Traffic>, services: Handler) -> Handler {
    Handler::new(move |call| count_call(traffic.clone(), call, &services))
}

fn count_call(traffic: Arc<Traffic>, call: Request, next: &Handler) -> ResponseFuture {
    let Some(rpc) = Rpc::of_path(call.uri().path()) else {
        return Box::pin(add_unimplemented_message(call, next.clone()));
    };
    traffic.calls.lock().entry(rpc.path()).or_default().started += 1;
    let mut guard = CallGuard { traffic: traffic.clone(), rpc, code: Code::Cancelled };
    let received = move |frame: &Frame<Bytes>| add(&traffic.received_bytes, frame);
    let response = next.run(call.map(|body| Body::new(InspectedBody(body, received))));
    Box::pin(async move {
        let response = response.await;
        guard.record_status(response.headers());
        let sent = move |frame: &Frame<Bytes>| match frame.trailers_ref() {
            Some(trailers) => guard.record_status(trailers),
            None => add(&guard.traffic.sent_bytes, frame),
        };
        response.map(|body| Body::new(InspectedBody(body, sent)))
    })
}

fn add(bytes: &AtomicU64, frame: &Frame<Bytes>) {
    bytes.fetch_add(frame.data_ref().map_or(0, Bytes::len) as u64, Ordering::Relaxed);
}

/// A body that passes each frame to a callback.
struct InspectedBody<F>(Body, F);

impl<F: FnMut(&Frame<Bytes>) + Unpin> HttpBody for InspectedBody<F> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = ready!(Pin::new(&mut self.0).poll_frame(cx));
        Poll::Ready(frame.map(|frame| frame.inspect(&mut self.1)))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }
}
