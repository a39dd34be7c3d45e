//! Serves one HTTP/2 connection, with all transport limits set.
//!
//! By default, h2 bounds its memory by closing a connection with many cancelled calls or many small frames.
//! Ordinary clients send both whenever the node falls behind. Instead, this server reads in batches. After each
//! batch it has dropped the cancelled calls, and it compacts the unread frames (`request_body`). Flow control
//! then bounds the memory.
//!
//! The services are tonic's, but they run directly on h2: hyper does not expose the limit on small frames, and
//! tonic's server adds CPU time to every call.

use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::http::Response;
use futures::FutureExt;
use h2::server::{Builder, SendResponse};
use h2::{Ping, PingPong, Reason, SendStream};
use quorate_tls::{CoalescingStream, Replay};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::server::authority::AuthorityFilter;
use crate::server::port::{Call, Session};
use crate::server::request_body::RequestBodies;
use crate::server::secure::Connection;
use crate::server::socket::ReadQuota;

/// Maximum number of concurrent calls on one connection.
const CONNECTION_STREAMS_MAX: u32 = 4096;
/// The flow control window of one stream.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// The flow control window of one connection.
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
/// Maximum size of one request's headers.
const HEADERS_MAX_BYTES: u32 = 16 << 10;
/// A response's body is not polled while this much of it waits to be sent.
const SEND_BUFFER_BYTES: usize = 400 << 10;
/// The size of a batch. h2 needs about 256 bytes for a frame, which has at least 10.
const BATCH_BYTES: usize = 128 << 10;
/// More cancelled calls than fit in a batch: each takes two frames, with over 22 bytes.
const CANCELLED_CALLS_MAX: usize = BATCH_BYTES / 16;
/// Interval between keepalive pings.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);
/// A connection is closed if no data moves for this long after a ping.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);

/// Serves calls until the connection closes. Once `stopping` changes, it accepts no further ones.
pub(super) async fn serve(
    stream: Replay<Connection>,
    session: &Session,
    stopping: watch::Receiver<()>,
) -> Result<(), h2::Error> {
    let mut stream = CoalescingStream::for_server(AuthorityFilter::new(stream));
    let driver = stream.driver();
    let mut served = pin!(accept_calls(stream, session, stopping));
    poll_fn(|task| driver.poll(served.as_mut(), task)).await
}

async fn accept_calls(
    stream: CoalescingStream<AuthorityFilter<Replay<Connection>>>,
    session: &Session,
    mut stopping: watch::Receiver<()>,
) -> Result<(), h2::Error> {
    let handshake = Builder::new()
        .max_concurrent_streams(CONNECTION_STREAMS_MAX)
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_header_list_size(HEADERS_MAX_BYTES)
        .max_send_buffer_size(SEND_BUFFER_BYTES)
        .max_pending_accept_reset_streams(CANCELLED_CALLS_MAX)
        // Both counts can grow over a connection's lifetime, so a limit would eventually close a healthy one.
        .data_frame_budget(usize::MAX)
        .max_local_error_reset_streams(None)
        .handshake::<_, Bytes>(stream);
    let mut stopped = pin!(stopping.changed().fuse());
    let mut connection = tokio::select! {
        biased;
        connection = handshake => connection?,
        _ = &mut stopped => return Ok(()),
    };
    let pings = connection.ping_pong().expect("the handle is taken only here");
    let mut silent = pin!(wait_until_silent(pings, &session.quota));
    let mut bodies = RequestBodies::default();
    session.quota.set(BATCH_BYTES);
    poll_fn(|task| {
        if stopped.poll_unpin(task).is_ready() {
            connection.graceful_shutdown();
        }
        loop {
            let (request, mut sender) = match connection.poll_accept(task)? {
                Poll::Ready(Some(accepted)) => accepted,
                Poll::Ready(None) => return Poll::Ready(Ok(())),
                Poll::Pending if session.quota.is_used_up() => {
                    bodies.compact();
                    session.quota.set(BATCH_BYTES);
                    continue;
                }
                Poll::Pending => return silent.as_mut().poll(task).map(Ok),
            };
            if sender.poll_reset(&mut Context::from_waker(Waker::noop())).is_ready() {
                continue;
            }
            let call = session.start(request.map(|stream| bodies.add(stream)));
            if call.is_last {
                connection.graceful_shutdown();
            }
            // The result is not needed: h2 resets a stream that is dropped before its end.
            let (gate, is_client) = (session.gate.clone(), session.registration.state.is_client());
            tokio::spawn(async move {
                gate.client_tasks().run(respond(call, sender), || is_client).await
            });
        }
    })
    .await
}

/// Pings the client until it stops responding. On a slow link, a ping waits behind data, so progress in either
/// direction counts as a response.
async fn wait_until_silent(mut pings: PingPong, quota: &ReadQuota) {
    loop {
        tokio::time::sleep(KEEPALIVE_INTERVAL).await;
        quota.take_has_progressed();
        let mut pong = pin!(pings.ping(Ping::opaque()));
        while timeout(KEEPALIVE_TIMEOUT, &mut pong).await.is_err() {
            if !quota.take_has_progressed() {
                return;
            }
        }
    }
}

/// Runs a call and sends its response, unless the client cancels it.
async fn respond(call: Call, mut sender: SendResponse<Bytes>) -> Result<(), h2::Error> {
    let _guard = call.guard;
    let (head, body) = tokio::select! {
        biased;
        response = call.response => response.into_parts(),
        reason = poll_fn(|task| sender.poll_reset(task)) => return Err(reason?.into()),
    };
    let is_empty = body.is_end_stream();
    let stream = sender.send_response(Response::from_parts(head, ()), is_empty)?;
    if is_empty {
        return Ok(());
    }
    send_body(body, stream).await
}

async fn send_body(body: Body, mut stream: SendStream<Bytes>) -> Result<(), h2::Error> {
    let mut body = pin!(body);
    loop {
        let next = tokio::select! {
            biased;
            next = poll_fn(|task| body.as_mut().poll_frame(task)) => next,
            reason = poll_fn(|task| stream.poll_reset(task)) => return Err(reason?.into()),
        };
        let data = match next.map(|frame| frame.map(http_body::Frame::into_data)) {
            Some(Ok(Ok(data))) if data.is_empty() => continue,
            Some(Ok(Ok(data))) => data,
            Some(Ok(Err(frame))) => {
                return stream.send_trailers(frame.into_trailers().unwrap_or_default());
            }
            Some(Err(error)) => {
                tracing::debug!(%error, "failed to produce a response");
                stream.send_reset(Reason::INTERNAL_ERROR);
                return Ok(());
            }
            None => return stream.send_data(Bytes::new(), true),
        };
        // One byte is enough for backpressure: h2 buffers the rest, and requests the capacity for it.
        stream.reserve_capacity(1);
        poll_fn(|task| poll_writable(&mut stream, task)).await?;
        let is_end = body.is_end_stream();
        stream.send_data(data, is_end)?;
        if is_end {
            return Ok(());
        }
    }
}

/// Waits until flow control allows more data. Fails if the stream has been reset.
fn poll_writable(
    stream: &mut SendStream<Bytes>,
    task: &mut Context<'_>,
) -> Poll<Result<(), h2::Error>> {
    while stream.capacity() == 0 {
        ready!(stream.poll_capacity(task)).ok_or(Reason::CANCEL)??;
    }
    Poll::Ready(Ok(()))
}
