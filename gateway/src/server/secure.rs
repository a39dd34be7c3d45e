//! Accepts a port's connections for its services, in plaintext or with TLS.
//!
//! Handshakes run concurrently. When the certificates change, connections whose client would now be rejected
//! are closed. `connections` limits the number of connections, and `quorate-tls` implements TLS.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::{Stream, StreamExt};
use quorate_tls::{AcceptedStream, Acceptor, Caller};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpListener;
use tonic::transport::server::TcpIncoming;

use crate::server::connections::{Connections, TrackedStream};

/// A port's TCP listener and its optional TLS acceptor.
#[derive(Debug)]
pub struct Listener {
    tcp: TcpListener,
    tls: Option<Acceptor>,
}

impl From<TcpListener> for Listener {
    /// A plaintext listener.
    fn from(tcp: TcpListener) -> Listener {
        Listener { tcp, tls: None }
    }
}

impl Listener {
    /// Creates a listener that uses TLS if `tls` is set.
    pub fn new(tcp: TcpListener, tls: Option<Acceptor>) -> Listener {
        Listener { tcp, tls }
    }

    /// Whether the port uses TLS.
    pub fn is_secure(&self) -> bool {
        self.tls.is_some()
    }

    /// The address that the listener is bound to.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.tcp.local_addr()
    }

    /// Established connections, at most `max` at a time. `port` is the label in metrics.
    pub fn connections(
        self,
        port: &'static str,
        max: usize,
    ) -> impl Stream<Item = io::Result<Connection>> + Send + 'static {
        let connections = Connections::new(port, max);
        if let Some(tls) = &self.tls {
            tokio::spawn(enforce_certificate_changes(
                tls.clone(),
                connections.clone(),
            ));
        }
        let incoming = TcpIncoming::from(self.tcp).with_nodelay(Some(true));
        let tls = self.tls;
        connections
            .limit(incoming)
            .map(move |tracked| establish(port, tracked, tls.clone()))
            .buffer_unordered(max)
            .filter_map(std::future::ready)
    }
}

/// Performs the TLS handshake, if the port uses TLS. `None`: the client was rejected.
async fn establish(
    port: &'static str,
    tracked: io::Result<TrackedStream>,
    tls: Option<Acceptor>,
) -> Option<io::Result<Connection>> {
    let tracked = match tracked {
        Ok(tracked) => tracked,
        Err(error) => return Some(Err(error)),
    };
    let Some(tls) = tls else {
        return Some(Ok(Connection::Plaintext(tracked)));
    };
    let address = tracked.address();
    // Spawned, because signatures are CPU-intensive and other connections wait in this task.
    let handshake = tokio::spawn(async move {
        let stream = tls.accept(tracked).await?;
        Connection::from_tls(stream, address, &tls)
    });
    match handshake
        .await
        .unwrap_or_else(|join_error| Err(join_error.into()))
    {
        Ok(connection) => Some(Ok(connection)),
        Err(error) => {
            metrics::counter!("quorate_tls_refused_total", "port" => port).increment(1);
            tracing::debug!(port, ?address, %error, "rejected a TLS connection");
            None
        }
    }
}

/// Whenever the certificates change, closes the connections that would now be rejected.
async fn enforce_certificate_changes(tls: Acceptor, connections: Arc<Connections>) {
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
pub enum Connection {
    /// Without TLS.
    Plaintext(TrackedStream),
    /// With TLS.
    Secure {
        /// The decrypted stream.
        stream: Box<AcceptedStream<TrackedStream>>,
        /// The client, as the handshake identified it.
        caller: Caller,
    },
}

impl Connection {
    fn from_tls(
        stream: AcceptedStream<TrackedStream>,
        address: Option<SocketAddr>,
        tls: &Acceptor,
    ) -> io::Result<Connection> {
        let mut caller = Caller {
            address,
            certificate: None,
            is_secure: true,
        };
        if let Some((certificate, chain)) = Acceptor::certificates(&stream) {
            caller.certificate = Some(Arc::new(certificate));
            stream
                .get_ref()
                .0
                .get_ref()
                .set_certificate_chain(chain.clone());
            // Check again: the certificates may have changed before the chain was recorded above.
            if !tls.still_accepts(&chain) {
                return Err(io::Error::other("the certificate is no longer accepted"));
            }
        }
        let stream = Box::new(stream);
        Ok(Connection::Secure { stream, caller })
    }

    /// The client's address and certificate.
    pub fn caller(&self) -> Caller {
        match self {
            Connection::Plaintext(tracked) => Caller {
                address: tracked.address(),
                certificate: None,
                is_secure: false,
            },
            Connection::Secure { caller, .. } => caller.clone(),
        }
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        self: Pin<&mut Self>,
        task: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Connection::Plaintext(tracked) => Pin::new(tracked).poll_read(task, buffer),
            Connection::Secure { stream, .. } => Pin::new(stream).poll_read(task, buffer),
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
            Connection::Plaintext(tracked) => Pin::new(tracked).poll_write(task, bytes),
            Connection::Secure { stream, .. } => Pin::new(stream).poll_write(task, bytes),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Connection::Plaintext(tracked) => Pin::new(tracked).poll_flush(task),
            Connection::Secure { stream, .. } => Pin::new(stream).poll_flush(task),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Connection::Plaintext(tracked) => Pin::new(tracked).poll_shutdown(task),
            Connection::Secure { stream, .. } => Pin::new(stream).poll_shutdown(task),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        task: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Connection::Plaintext(tracked) => Pin::new(tracked).poll_write_vectored(task, slices),
            Connection::Secure { stream, .. } => Pin::new(stream).poll_write_vectored(task, slices),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Connection::Plaintext(tracked) => tracked.is_write_vectored(),
            Connection::Secure { stream, .. } => stream.is_write_vectored(),
        }
    }
}
