//! The client side: opens a TLS connection to a node using the current certificates, and waits for
//! the server to accept it before any data is sent.

use std::error::Error;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::Uri;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tower_service::Service;

use crate::certificate::Certificate;
use crate::connection_error::{self, ConnectionError};
use crate::credentials::{Credentials, server_name};
use crate::replay::Replay;
use crate::tcp::{AddressOrder, TcpConnector, tcp_connector};

/// Maximum time for the handshake after TCP connects. Allows for two round trips and a busy server.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for the server's first bytes, which show that it accepted the connection. If
/// none arrive (an intermediary may be slow), the connection is assumed to be accepted.
const ACCEPTANCE_WAIT: Duration = Duration::from_millis(500);
/// Buffer size for the server's first bytes.
const FIRST_READ_BYTES: usize = 1024;

/// A connection that a server has accepted.
pub type SecureStream = Replay<TlsStream<TcpStream>>;
type BoxError = Box<dyn Error + Send + Sync>;

/// The kind of endpoint to connect to, which determines the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EndpointKind {
    /// A node's gRPC port, called by a client.
    Server,
    /// A node's gRPC port, called by another node. The server must present a node certificate.
    Peer,
    /// A node's HTTP port.
    Http,
}

/// Opens TLS connections, either for `tonic` channels or directly.
#[derive(Clone, Debug)]
pub struct Connector {
    credentials: Arc<Credentials>,
    tcp: TcpConnector,
    endpoint_kind: EndpointKind,
}

impl Connector {
    /// Creates a connector for gRPC ports. `connect_timeout` covers only TCP; the handshake has its
    /// own timeout.
    pub fn to_servers(credentials: Arc<Credentials>, connect_timeout: Duration) -> Connector {
        Connector::new(credentials, connect_timeout, EndpointKind::Server)
    }

    /// Creates a connector for the gRPC ports of peers, which must present a node certificate.
    pub fn to_peers(credentials: Arc<Credentials>, connect_timeout: Duration) -> Connector {
        Connector::new(credentials, connect_timeout, EndpointKind::Peer)
    }

    /// Creates a connector for HTTP ports.
    pub fn to_http(credentials: Arc<Credentials>, connect_timeout: Duration) -> Connector {
        Connector::new(credentials, connect_timeout, EndpointKind::Http)
    }

    fn new(
        credentials: Arc<Credentials>,
        connect_timeout: Duration,
        endpoint_kind: EndpointKind,
    ) -> Connector {
        Connector { credentials, tcp: tcp_connector(connect_timeout), endpoint_kind }
    }

    /// Tries the addresses of a name in the given order. The certificate must still match the name.
    #[must_use]
    pub fn with_address_order(self, address_order: AddressOrder) -> Connector {
        Connector { tcp: self.tcp.with_address_order(address_order), ..self }
    }

    /// Connects to the host and port of `uri`, using the latest valid certificates.
    ///
    /// # Errors
    ///
    /// The connection fails, or either side rejects it. No request was sent.
    pub async fn connect(&self, uri: Uri) -> Result<SecureStream, BoxError> {
        let host = uri.host().unwrap_or_default().to_owned();
        let tcp = self.tcp.connect(&uri).await?;
        let config = self.config().await;
        let handshake_result = timeout(HANDSHAKE_TIMEOUT, self.handshake(tcp, config, &host)).await;
        let refused = |error: io::Error| connection_error::connection_error(&error, &host);
        let mut stream = match handshake_result {
            Ok(handshake_result) => handshake_result.map_err(refused)?,
            Err(_) => return Err(refused(io::ErrorKind::TimedOut.into()).into()),
        };
        self.check_peer(&stream, &host)?;
        // In TLS 1.3 the server verifies the client certificate only after the client has finished
        // its handshake.
        let mut read_ahead = vec![0; FIRST_READ_BYTES];
        let length = match self.endpoint_kind {
            EndpointKind::Http => 0,
            EndpointKind::Server | EndpointKind::Peer => {
                match timeout(ACCEPTANCE_WAIT, stream.read(&mut read_ahead)).await {
                    Ok(Ok(0)) => return Err(refused(io::ErrorKind::UnexpectedEof.into()).into()),
                    Ok(Ok(length)) => length,
                    Ok(Err(error)) => return Err(refused(error).into()),
                    Err(_) => 0,
                }
            }
        };
        read_ahead.truncate(length);
        Ok(Replay::new(read_ahead, stream))
    }

    /// Describes the cause of an aborted HTTP exchange.
    pub fn explain(&self, error: &io::Error, host: &str) -> String {
        connection_error::connection_error(error, host).0
    }

    /// Reloads the certificates and returns the client configuration. If the files are
    /// inconsistent, the previous ones stay in use.
    async fn config(&self) -> Arc<ClientConfig> {
        let credentials = self.credentials.clone();
        let reload = tokio::task::spawn_blocking(move || credentials.refresh());
        // Ignore the error: a node logs it in the task that watches the files.
        drop(reload.await);
        self.credentials.current().client.clone()
    }

    async fn handshake(
        &self,
        tcp: TcpStream,
        config: Arc<ClientConfig>,
        host: &str,
    ) -> io::Result<TlsStream<TcpStream>> {
        let mut config = ClientConfig::clone(&config);
        config.alpn_protocols = match self.endpoint_kind {
            EndpointKind::Server | EndpointKind::Peer => vec![b"h2".to_vec()],
            EndpointKind::Http => vec![b"http/1.1".to_vec()],
        };
        let name = server_name(host).map_err(io::Error::other)?;
        TlsConnector::from(Arc::new(config)).connect(name, tcp).await
    }

    /// Peers are fully trusted, so a peer must present a node certificate.
    fn check_peer(&self, stream: &TlsStream<TcpStream>, host: &str) -> Result<(), ConnectionError> {
        if self.endpoint_kind != EndpointKind::Peer {
            return Ok(());
        }
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let certificate = chain.first().and_then(|der| Certificate::parse(der));
        if certificate.is_some_and(|certificate| certificate.is_node()) {
            Ok(())
        } else {
            Err(ConnectionError(format!(
                "the certificate of {host} is not a node certificate; create one with `quorate cert \
                 create-node HOST…`"
            )))
        }
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<SecureStream>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, BoxError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move { connector.connect(uri).await.map(TokioIo::new) })
    }
}
