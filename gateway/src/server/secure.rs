//! A port's listener, and the TLS handshake of its connections.
//!
//! When the certificates change, connections whose client would now be rejected are closed. `quorate-tls`
//! implements TLS.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use quorate_tls::{AcceptedStream, Acceptor, Caller};
use quorate_types::memory::MemoryLimit;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpListener;

use crate::request::gate::Gate;
use crate::server::connections::{ConnectionLimits, Connections};
use crate::server::socket::Socket;

/// A port's TCP listener, its optional TLS acceptor, and its limits.
#[derive(Debug)]
pub struct Listener {
    pub(super) tcp: TcpListener,
    pub(super) tls: Option<Acceptor>,
    pub(super) limits: ConnectionLimits,
    pub(super) memory: MemoryLimit,
    pub(super) gate: Arc<Gate>,
}

impl From<TcpListener> for Listener {
    /// A plaintext listener with the limits of a gRPC port.
    fn from(tcp: TcpListener) -> Listener {
        Listener::new(tcp, None, ConnectionLimits::GRPC, MemoryLimit::default())
    }
}

impl Listener {
    /// Creates a listener that uses TLS if `tls` is set. `memory` limits its unsent watch messages.
    pub fn new(
        tcp: TcpListener,
        tls: Option<Acceptor>,
        limits: ConnectionLimits,
        memory: MemoryLimit,
    ) -> Listener {
        Listener { tcp, tls, limits, memory, gate: Arc::default() }
    }

    /// Makes the port's clients yield to the node's other work while `gate` finds the CPU saturated.
    pub fn behind(self, gate: &Arc<Gate>) -> Listener {
        Listener { gate: gate.clone(), ..self }
    }

    /// Whether the port uses TLS.
    pub fn is_secure(&self) -> bool {
        self.tls.is_some()
    }
}

/// Whenever the certificates change, closes the connections that would now be rejected.
pub(super) async fn enforce_certificate_changes(tls: Acceptor, connections: Arc<Connections>) {
    let mut changes = tls.changes();
    let connections = {
        let weak = Arc::downgrade(&connections);
        drop(connections);
        weak
    };
    while changes.changed().await.is_ok() {
        let Some(connections) = connections.upgrade() else {
            return;
        };
        let tls = tls.clone();
        let closing = move || connections.close_unless(|chain| tls.still_accepts(chain));
        // The task ends with the runtime at the latest.
        let _ = tokio::task::spawn_blocking(closing).await;
    }
}

/// An established connection.
pub(super) enum Connection {
    Plaintext(Socket),
    Secure(Box<AcceptedStream<Socket>>),
}

impl Connection {
    /// Identifies the client, with a TLS handshake if the port uses TLS. Fails if the client is rejected.
    pub(super) async fn establish(
        socket: Socket,
        tls: Option<&Acceptor>,
    ) -> io::Result<(Connection, Caller)> {
        let mut caller = Caller {
            address: socket.tcp.peer_addr().ok(),
            certificate: None,
            is_secure: tls.is_some(),
        };
        let Some(tls) = tls else {
            return Ok((Connection::Plaintext(socket), caller));
        };
        let state = socket.state.clone();
        // Boxed, so that the connection's task does not keep the handshake's memory.
        let stream = Box::new(Box::pin(tls.accept(socket)).await?);
        if let Some((certificate, chain)) = Acceptor::certificates(&*stream) {
            caller.certificate = Some(Arc::new(certificate));
            // Check again: the certificates may have changed before the chain was recorded.
            if !tls.still_accepts(state.chain.get_or_init(|| chain).as_slice()) {
                return Err(io::Error::other("the certificate is no longer accepted"));
            }
        }
        Ok((Connection::Secure(stream), caller))
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        self: Pin<&mut Self>,
        task: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Connection::Plaintext(socket) => Pin::new(socket).poll_read(task, buffer),
            Connection::Secure(stream) => Pin::new(stream).poll_read(task, buffer),
        }
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        self: Pin<&mut Self>,
        task: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Connection::Plaintext(socket) => Pin::new(socket).poll_write(task, bytes),
            Connection::Secure(stream) => Pin::new(stream).poll_write(task, bytes),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Connection::Plaintext(socket) => Pin::new(socket).poll_flush(task),
            Connection::Secure(stream) => Pin::new(stream).poll_flush(task),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Connection::Plaintext(socket) => Pin::new(socket).poll_shutdown(task),
            Connection::Secure(stream) => Pin::new(stream).poll_shutdown(task),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        task: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Connection::Plaintext(socket) => Pin::new(socket).poll_write_vectored(task, slices),
            Connection::Secure(stream) => Pin::new(stream).poll_write_vectored(task, slices),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Connection::Plaintext(socket) => socket.is_write_vectored(),
            Connection::Secure(stream) => stream.is_write_vectored(),
        }
    }
}
