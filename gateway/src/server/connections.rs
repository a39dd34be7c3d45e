//! Limits the open connections of one port. At the limit, a new connection evicts the one that has been idle
//! longest. If none is idle, the new one is closed.
//!
//! Idle clients, however many, therefore cannot use unbounded memory or lock others out. Requests are limited
//! in `admission` and `pipeline`.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::task::AtomicWaker;
use futures::{Stream, StreamExt};
use quorate_tls::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::Instant;
use tonic::transport::server::TcpIncoming;
use tracing_mutex::parkinglot::Mutex;

/// A connection that was read from within this time is in use, and is not evicted. Peers send heartbeats more
/// often than this.
const IDLE_THRESHOLD: Duration = Duration::from_secs(1);

/// The open connections of one port.
#[derive(Debug)]
pub(crate) struct Connections {
    port: &'static str,
    max: usize,
    origin: Instant,
    open: Mutex<HashMap<u64, Arc<ConnectionState>>>,
    next_id: AtomicU64,
}

#[derive(Debug, Default)]
struct ConnectionState {
    /// When it was last read from, in microseconds since the port's `origin`.
    last_read: AtomicU64,
    is_closed: AtomicBool,
    reader: AtomicWaker,
    /// The client's verified certificate chain, with TLS.
    chain: OnceLock<Vec<CertificateDer<'static>>>,
}

/// A connection, counted until it is dropped.
#[derive(Debug)]
pub struct TrackedStream {
    stream: TcpStream,
    id: u64,
    state: Arc<ConnectionState>,
    connections: Arc<Connections>,
}

impl Connections {
    /// Creates an empty set. `port` is the label in metrics.
    pub(crate) fn new(port: &'static str, max: usize) -> Arc<Connections> {
        Arc::new(Connections {
            port,
            max,
            origin: Instant::now(),
            open: Mutex::default(),
            next_id: AtomicU64::new(0),
        })
    }

    /// The incoming connections, except those that were rejected.
    pub(crate) fn limit(
        self: Arc<Self>,
        incoming: TcpIncoming,
    ) -> impl Stream<Item = io::Result<TrackedStream>> {
        incoming.filter_map(move |stream| {
            let tracked = match stream {
                Ok(stream) => self.track(stream).map(Ok),
                Err(error) => Some(Err(error)),
            };
            std::future::ready(tracked)
        })
    }

    /// Accepts a connection, evicting an idle one if the port is full. `None`: it was rejected.
    fn track(self: &Arc<Self>, stream: TcpStream) -> Option<TrackedStream> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let open = Arc::new(ConnectionState::default());
        open.last_read.store(self.now(), Ordering::Relaxed);
        let mut all = self.open.lock();
        if all.len() >= self.max && !self.evict_idle(&mut all) {
            metrics::counter!("quorate_connections_refused_total", "port" => self.port)
                .increment(1);
            return None;
        }
        all.insert(id, open.clone());
        self.update_gauge(all.len());
        drop(all);
        Some(TrackedStream {
            stream,
            id,
            state: open,
            connections: self.clone(),
        })
    }

    /// Closes the connection that has been idle longest. Returns whether there was an idle one.
    fn evict_idle(&self, all: &mut HashMap<u64, Arc<ConnectionState>>) -> bool {
        let last_read = |(id, open): (&u64, &Arc<ConnectionState>)| {
            (open.last_read.load(Ordering::Relaxed), *id)
        };
        let Some((last_read, id)) = all.iter().map(last_read).min() else {
            return false;
        };
        let idle = Duration::from_micros(self.now().saturating_sub(last_read));
        if idle < IDLE_THRESHOLD {
            return false;
        }
        if let Some(open) = all.remove(&id) {
            self.close(&open);
        }
        true
    }

    /// Closes the connections whose certificate chain `accepts` rejects. Verifying each chain takes time, so
    /// call this only on a thread that may block.
    pub(crate) fn close_unless(&self, accepts: impl Fn(&[CertificateDer<'_>]) -> bool) {
        let all: Vec<_> = self.open.lock().values().cloned().collect();
        // Most callers have several connections.
        let mut verdicts = HashMap::new();
        for open in &all {
            let Some(chain) = open.chain.get() else {
                continue;
            };
            if !*verdicts.entry(chain).or_insert_with(|| accepts(chain)) {
                self.close(open);
            }
        }
    }

    fn close(&self, open: &ConnectionState) {
        open.is_closed.store(true, Ordering::Release);
        open.reader.wake();
        metrics::counter!("quorate_connections_closed_total", "port" => self.port).increment(1);
    }

    fn now(&self) -> u64 {
        u64::try_from(self.origin.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    fn update_gauge(&self, count: usize) {
        metrics::gauge!("quorate_connections", "port" => self.port).set(count as f64);
    }
}

impl TrackedStream {
    /// The remote address.
    pub(crate) fn address(&self) -> Option<SocketAddr> {
        self.stream.peer_addr().ok()
    }

    /// Records the client's verified certificate chain. Later calls have no effect.
    pub(crate) fn set_certificate_chain(&self, chain: Vec<CertificateDer<'static>>) {
        let _ = self.state.chain.set(chain);
    }
}

impl Drop for TrackedStream {
    fn drop(&mut self) {
        let mut all = self.connections.open.lock();
        // An evicted connection has already been removed.
        all.remove(&self.id);
        self.connections.update_gauge(all.len());
    }
}

impl AsyncRead for TrackedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.state.reader.register(task.waker());
        if self.state.is_closed.load(Ordering::Acquire) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        let read = Pin::new(&mut self.stream).poll_read(task, buffer);
        if read.is_ready() {
            self.state
                .last_read
                .store(self.connections.now(), Ordering::Relaxed);
        }
        read
    }
}

impl AsyncWrite for TrackedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(task, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(task)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(task)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(task, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::disallowed_methods)]

    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    /// Opens a connection, and returns its client and server ends.
    async fn pair(
        listener: &TcpListener,
        connections: &Arc<Connections>,
    ) -> (TcpStream, Option<TrackedStream>) {
        let address = listener.local_addr().unwrap();
        let (client, accepted) = tokio::join!(TcpStream::connect(address), listener.accept());
        (client.unwrap(), connections.track(accepted.unwrap().0))
    }

    #[tokio::test]
    async fn only_idle_connections_are_evicted() {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let connections = Connections::new("test", 2);
        let (_idle_client, idle) = pair(&listener, &connections).await;
        let mut idle = idle.unwrap();
        let waiting = tokio::spawn(async move { idle.read_u8().await });
        let (mut busy_client, busy) = pair(&listener, &connections).await;
        let mut busy = busy.unwrap();
        assert!(pair(&listener, &connections).await.1.is_none());
        tokio::time::sleep(IDLE_THRESHOLD).await;
        busy_client.write_u8(7).await.unwrap();
        assert_eq!(busy.read_u8().await.unwrap(), 7);
        let (_new_client, new) = pair(&listener, &connections).await;
        assert!(new.is_some());
        let ended = waiting.await.unwrap().unwrap_err();
        assert_eq!(ended.kind(), io::ErrorKind::ConnectionAborted);
        assert!(pair(&listener, &connections).await.1.is_none());
        drop(busy);
        assert!(pair(&listener, &connections).await.1.is_some());
    }
}
