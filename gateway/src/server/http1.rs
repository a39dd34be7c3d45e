//! Serves one HTTP/1.1 connection.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::BoxError;
use axum::body::{Body, Bytes, HttpBody};
use axum::http::header::CONNECTION;
use axum::http::{HeaderValue, Request, Response};
use futures::FutureExt;
use http_body::{Frame, SizeHint};
use hyper::body::Incoming;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use quorate_tls::Replay;
use tokio::sync::{Semaphore, watch};

use crate::server::connections::RequestGuard;
use crate::server::port::{Call, Session};
use crate::server::secure::Connection;
use crate::server::socket::ReadQuota;

/// Maximum time to wait for the headers of the next request. Longer than the idle timeouts of common proxies,
/// which would otherwise send requests on a connection that is closing.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// Maximum size of a request's headers, and of each buffer. The largest session token and context both fit.
const BUFFER_MAX_BYTES: usize = 192 << 10;
/// Every connection may buffer this much of incomplete headers.
const HEADERS_FREE_BYTES: usize = 16 << 10;
/// Limits the connections of the process that are receiving larger headers. Further ones are closed.
static LARGE_HEADERS: Semaphore = Semaphore::const_new(256);
/// Maximum time to discard an unread request body. Closing at once would reset the connection, and the client
/// could lose the response.
const LINGER_TIMEOUT: Duration = Duration::from_millis(500);

/// Serves requests until the connection closes. Once `stopping` changes, it accepts no further ones.
pub(super) async fn serve(
    mut stream: Replay<Connection>,
    session: &Session,
    mut stopping: watch::Receiver<()>,
) -> Result<(), BoxError> {
    let (has_body, has_started) = (AtomicBool::new(false), AtomicBool::new(false));
    let service = service_fn(|request: Request<Incoming>| {
        has_body.store(!request.body().is_end_stream(), Ordering::Relaxed);
        has_started.store(true, Ordering::Relaxed);
        session.quota.set(usize::MAX);
        respond(session.start(request.map(Body::new)), session.quota.clone())
    });
    session.quota.set(HEADERS_FREE_BYTES);
    let mut served = Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .max_buf_size(BUFFER_MAX_BYTES)
        .serve_connection(TokioIo::new(&mut stream), service);
    let mut stopped = pin!(stopping.changed().fuse());
    let mut large_headers = None;
    poll_fn(|task| -> Poll<Result<(), BoxError>> {
        if stopped.poll_unpin(task).is_ready() {
            Pin::new(&mut served).graceful_shutdown();
        }
        let polled = Pin::new(&mut served).poll(task)?;
        if has_started.swap(false, Ordering::Relaxed) {
            drop(large_headers.take());
        }
        if polled.is_pending() && session.quota.is_used_up() {
            let permit = LARGE_HEADERS.try_acquire();
            large_headers = Some(permit.map_err(|_| "too many requests have large headers")?);
            session.quota.set(usize::MAX);
        }
        polled.map(Ok)
    })
    .await?;
    drop(served);
    if has_body.load(Ordering::Relaxed) {
        session.quota.set(usize::MAX);
        let mut sink = tokio::io::sink();
        let _ = tokio::time::timeout(LINGER_TIMEOUT, tokio::io::copy(&mut stream, &mut sink)).await;
    }
    Ok(())
}

async fn respond(call: Call, quota: Arc<ReadQuota>) -> Result<Response<ResponseBody>, Infallible> {
    let mut response = call.response.await;
    if call.is_last {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    Ok(response.map(|body| ResponseBody { body, quota, _guard: call.guard }))
}

/// A response's body. When it is dropped, the connection waits for the next request.
struct ResponseBody {
    body: Body,
    quota: Arc<ReadQuota>,
    _guard: RequestGuard,
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        self.quota.set(HEADERS_FREE_BYTES);
    }
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(task)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
