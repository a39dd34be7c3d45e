//! The HTTP/2 settings on both sides of the proxy. They admit whatever a node admits (`gateway/src/server/http2.rs`).

use std::net::SocketAddr;

use hyper::server::conn::http2::Builder;
use hyper_util::rt::TokioExecutor;
use tonic::transport::{Channel, Endpoint};

const CONNECTION_STREAMS_MAX: u32 = 4096;
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
const HEADERS_MAX_BYTES: u32 = 16 << 10;
/// Far above a node's. h2 closes a connection whose unread small frames take more memory than half of this window, and
/// hyper has no other way to raise that limit.
const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;
/// Far above a node's too, which drops cancelled calls after each batch that it reads.
const CANCELLED_CALLS_MAX: usize = 1 << 20;

/// A server for one connection of the application.
pub(super) fn server() -> Builder<TokioExecutor> {
    let mut server = Builder::new(TokioExecutor::new());
    server
        .max_concurrent_streams(CONNECTION_STREAMS_MAX)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_header_list_size(HEADERS_MAX_BYTES)
        .max_pending_accept_reset_streams(CANCELLED_CALLS_MAX)
        .max_local_error_reset_streams(None);
    server
}

/// A connection to a node, which opens on first use. Nodes limit each connection, so clients must not share one.
pub(super) fn channel(address: SocketAddr) -> Channel {
    Endpoint::from_shared(format!("http://{address}"))
        .expect("a socket address is a valid authority")
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .connect_lazy()
}
