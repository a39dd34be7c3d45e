//! Serves a port's connections over HTTP/2, with all transport limits set.
//!
//! The services are tonic's, but they run directly on hyper. tonic's own server copies its layers and wraps both
//! bodies several times for each call, which is a measurable part of a small call's CPU time.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use axum::body::Body;
use axum::http::Request;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use hyper::body::Incoming;
use hyper::rt::Executor;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use quorate_tls::CoalescingStream;
use tokio::sync::watch;
use tonic::{Status, TimeoutExpired};

use crate::request::deadline::{TIMEOUT_HEADER, parse_header};
use crate::request::handler::{Handler, ResponseFuture};
use crate::server::secure::{Connection, Listener};

/// Maximum number of open connections on a port.
pub const CONNECTIONS_MAX: usize = 4096;
/// Maximum number of concurrent calls on one connection.
const CONNECTION_STREAMS_MAX: u32 = 4096;
/// The HTTP/2 flow control window of one stream.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// The HTTP/2 flow control window of one connection.
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
/// Maximum size of one request's headers.
const HEADERS_MAX_BYTES: u32 = 16 << 10;
/// Interval between HTTP/2 keepalive pings to an idle client.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);
/// Maximum time to wait for the response to a ping before the client's streams are closed.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);

/// The HTTP versions that a port accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HttpVersions {
    /// Only HTTP/2, which gRPC requires.
    Http2,
    /// HTTP/1.1 as well.
    Http1And2,
}

/// Serves a handler on a listener until `stopped`, then waits for the calls in flight. `port` is the label in
/// metrics.
pub fn serve_handler(
    port: &'static str,
    handler: Handler,
    versions: HttpVersions,
    listener: Listener,
    stopped: BoxFuture<'static, ()>,
) -> BoxFuture<'static, ()> {
    // Boxed here, so that the server is compiled with this crate's optimization level.
    Box::pin(accept_connections(
        port, handler, versions, listener, stopped,
    ))
}

async fn accept_connections(
    port: &'static str,
    handler: Handler,
    versions: HttpVersions,
    listener: Listener,
    stopped: BoxFuture<'static, ()>,
) {
    let builder = connection_builder(versions);
    // Each connection holds a receiver until it has closed.
    let stopping = watch::Sender::new(());
    let connections = listener.connections(port, CONNECTIONS_MAX);
    let accept = connections.take_until(stopped).for_each(|accepted| {
        match accepted {
            Ok(connection) => {
                let (builder, handler) = (builder.clone(), handler.clone());
                let stopping = stopping.subscribe();
                tokio::spawn(serve_connection(builder, connection, handler, stopping));
            }
            Err(error) => tracing::debug!(port, %error, "failed to accept a connection"),
        }
        std::future::ready(())
    });
    accept.await;
    stopping.send_replace(());
    stopping.closed().await;
}

/// Spawns the task of each call. Tokio copies a future several times, so a box is cheaper.
#[derive(Clone, Copy, Debug)]
struct BoxingExecutor;

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for BoxingExecutor {
    fn execute(&self, call: F) {
        tokio::spawn(Box::pin(call));
    }
}

fn connection_builder(versions: HttpVersions) -> Builder<BoxingExecutor> {
    let mut builder = Builder::new(BoxingExecutor);
    // The timer enables hyper's timeout for reading a request's headers.
    builder.http1().timer(TokioTimer::new());
    builder
        .http2()
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .max_concurrent_streams(CONNECTION_STREAMS_MAX)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_header_list_size(HEADERS_MAX_BYTES)
        // As in tonic. The count never decreases, so a limit would eventually close a healthy connection.
        .max_local_error_reset_streams(None)
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT);
    match versions {
        HttpVersions::Http2 => builder.http2_only(),
        HttpVersions::Http1And2 => builder,
    }
}

/// Serves one connection. Once `stopping` changes, it accepts no further calls.
async fn serve_connection(
    builder: Builder<BoxingExecutor>,
    connection: Connection,
    handler: Handler,
    mut stopping: watch::Receiver<()>,
) {
    let caller = connection.caller();
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(caller.clone());
        run_with_timeout(&handler, request.map(Body::new)).map(Ok::<_, Infallible>)
    });
    let mut stream = CoalescingStream::for_server(connection);
    let driver = stream.driver();
    let mut served = pin!(builder.serve_connection(TokioIo::new(stream), service));
    let result = tokio::select! {
        biased;
        result = poll_fn(|cx| driver.poll(served.as_mut(), cx)) => result,
        _ = stopping.changed() => {
            served.as_mut().graceful_shutdown();
            poll_fn(|cx| driver.poll(served.as_mut(), cx)).await
        }
    };
    if let Err(error) = result {
        tracing::debug!(%error, "failed to serve a connection");
    }
}

/// Cancels a call that has not started its response within the client's `grpc-timeout`. The services reject a
/// malformed header.
fn run_with_timeout(handler: &Handler, request: Request<Body>) -> ResponseFuture {
    let header = request.headers().get(TIMEOUT_HEADER);
    let timeout = header.and_then(|value| parse_header(value.to_str().ok()?));
    let response = handler.run(request);
    let Some(timeout) = timeout else {
        return response;
    };
    let expired = |_| Status::cancelled(TimeoutExpired(()).to_string()).into_http();
    Box::pin(tokio::time::timeout(timeout, response).map(move |it| it.unwrap_or_else(expired)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::Arc;

    use axum::response::IntoResponse;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::sync::{Barrier, oneshot};
    use tokio::time::{Instant, timeout};
    use tonic::Code;

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(30);

    #[tokio::test(start_paused = true)]
    async fn a_call_is_cancelled_at_its_timeout() {
        let stuck = Handler::new(|_| Box::pin(std::future::pending()));
        let request = Request::post("/").header(TIMEOUT_HEADER, "250m");
        let started = Instant::now();
        let response = run_with_timeout(&stuck, request.body(Body::empty()).unwrap()).await;
        assert_eq!(started.elapsed(), Duration::from_millis(250));
        let status = Status::from_header_map(response.headers()).unwrap();
        assert_eq!(status.code(), Code::Cancelled);
    }

    #[tokio::test]
    async fn stopping_waits_for_calls_in_flight_and_closes_idle_connections() {
        // The handler passes the barrier when a call arrives, and again before it responds.
        let barrier = Arc::new(Barrier::new(2));
        let shared = barrier.clone();
        let handler = Handler::new(move |_| {
            let barrier = shared.clone();
            Box::pin(async move {
                barrier.wait().await;
                barrier.wait().await;
                "done".into_response()
            })
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, stopped) = oneshot::channel::<()>();
        let (versions, stopped) = (HttpVersions::Http1And2, stopped.map(drop).boxed());
        let server = serve_handler("test", handler, versions, listener.into(), stopped);
        let server = tokio::spawn(server);
        let test = async {
            let mut idle = TcpStream::connect(address).await.unwrap();
            let mut busy = TcpStream::connect(address).await.unwrap();
            busy.write_all(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
                .await
                .unwrap();
            barrier.wait().await;
            drop(stop);
            assert_eq!(idle.read(&mut [0]).await.unwrap(), 0);
            assert!(!server.is_finished());
            barrier.wait().await;
            let mut response = String::new();
            busy.read_to_string(&mut response).await.unwrap();
            assert!(response.ends_with("done"), "{response}");
            server.await.unwrap();
        };
        timeout(DEADLINE, test).await.unwrap();
    }
}
