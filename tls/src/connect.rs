//! The connecting side: a TLS connection to a node, with the certificates of the moment, that is known to be
//! accepted before anything is sent on it.

use std::error::Error;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tower_service::Service;

use crate::certificate::Certificate;
use crate::credentials::{Credentials, server_name};
use crate::refusal::{self, Refusal};
use crate::replay::Replay;

/// Longest time of a handshake, once there is a connection: two round trips, and a busy server.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// A server that accepts a connection speaks first. One that does not (something between may be slow) is taken
/// to have accepted it after this.
const ACCEPTANCE_WAIT: Duration = Duration::from_millis(500);
/// Bytes of a server's first words.
const FIRST_WORDS_BYTES: usize = 1024;

/// A connection that a server has accepted.
pub type SecureStream = Replay<TlsStream<TcpStream>>;
type BoxError = Box<dyn Error + Send + Sync>;

/// Who is called, and in which protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Called {
    /// A node's gRPC port, by a client.
    Server,
    /// The same by a node: the other one must be a node as well.
    Peer,
    /// A node's pages.
    Pages,
}

/// Makes connections without TLS, for `tonic`'s channels. What is written to them is not delayed.
pub fn tcp_connector(connect_timeout: Duration) -> HttpConnector {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(connect_timeout));
    tcp
}

/// Makes connections; for `tonic`'s channels, and by itself.
#[derive(Clone, Debug)]
pub struct Connector {
    credentials: Arc<Credentials>,
    tcp: HttpConnector,
    called: Called,
}

impl Connector {
    /// To gRPC ports. `connect_timeout` is for TCP alone: the handshake has a limit of its own.
    pub fn to_servers(credentials: Arc<Credentials>, connect_timeout: Duration) -> Connector {
        Connector::new(credentials, connect_timeout, Called::Server)
    }

    /// To gRPC ports of nodes that prove to be some.
    pub fn to_peers(credentials: Arc<Credentials>, connect_timeout: Duration) -> Connector {
        Connector::new(credentials, connect_timeout, Called::Peer)
    }

    /// To ports with pages.
    pub fn to_pages(credentials: Arc<Credentials>, connect_timeout: Duration) -> Connector {
        Connector::new(credentials, connect_timeout, Called::Pages)
    }

    fn new(credentials: Arc<Credentials>, connect_timeout: Duration, called: Called) -> Connector {
        Connector {
            credentials,
            tcp: tcp_connector(connect_timeout),
            called,
        }
    }

    /// Connects to the host and port of `uri`, with the newest certificates that can be used.
    ///
    /// # Errors
    ///
    /// There is no connection, or it is not one that either side accepts. Nothing was sent on it.
    pub async fn connect(&self, uri: Uri) -> Result<SecureStream, BoxError> {
        let host = uri.host().unwrap_or_default().to_owned();
        let tcp = self.tcp.clone().call(uri).await?.into_inner();
        let config = self.config().await;
        let shaken = timeout(HANDSHAKE_TIMEOUT, self.shake_hands(tcp, config, &host)).await;
        let refused = |error: io::Error| refusal::of_connection(&error, &host);
        let mut stream = match shaken {
            Ok(shaken) => shaken.map_err(refused)?,
            Err(_) => return Err(refused(io::ErrorKind::TimedOut.into()).into()),
        };
        self.check_peer(&stream, &host)?;
        // With TLS 1.3 a server judges a client's certificate after the client's last word.
        let mut early = vec![0; FIRST_WORDS_BYTES];
        let length = match self.called {
            Called::Pages => 0,
            Called::Server | Called::Peer => {
                match timeout(ACCEPTANCE_WAIT, stream.read(&mut early)).await {
                    Ok(Ok(0)) => return Err(refused(io::ErrorKind::UnexpectedEof.into()).into()),
                    Ok(Ok(length)) => length,
                    Ok(Err(error)) => return Err(refused(error).into()),
                    Err(_) => 0,
                }
            }
        };
        early.truncate(length);
        Ok(Replay::new(early, stream))
    }

    /// What a broken-off exchange of pages means.
    pub fn explain(&self, error: &io::Error, host: &str) -> String {
        refusal::of_connection(error, host).0
    }

    /// Files that do not fit together leave the last ones in use.
    async fn config(&self) -> Arc<ClientConfig> {
        let credentials = self.credentials.clone();
        let looked = tokio::task::spawn_blocking(move || credentials.refresh());
        // A node logs what is wrong with its files where it watches them.
        drop(looked.await);
        self.credentials.current().client.clone()
    }

    async fn shake_hands(
        &self,
        tcp: TcpStream,
        config: Arc<ClientConfig>,
        host: &str,
    ) -> io::Result<TlsStream<TcpStream>> {
        let mut config = ClientConfig::clone(&config);
        config.alpn_protocols = match self.called {
            Called::Server | Called::Peer => vec![b"h2".to_vec()],
            Called::Pages => vec![b"http/1.1".to_vec()],
        };
        let name = server_name(host).map_err(io::Error::other)?;
        TlsConnector::from(Arc::new(config))
            .connect(name, tcp)
            .await
    }

    /// A peer is told everything: it must be a node.
    fn check_peer(&self, stream: &TlsStream<TcpStream>, host: &str) -> Result<(), Refusal> {
        if self.called != Called::Peer {
            return Ok(());
        }
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let certificate = chain.first().and_then(|der| Certificate::parse(der));
        if certificate.is_some_and(|certificate| certificate.is_node()) {
            Ok(())
        } else {
            Err(Refusal(format!(
                "the certificate of {host} is not a node's; `quorate cert create-node HOST…` makes one"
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
