//! The server side: performs the TLS handshake for each connection, using the current certificates.
//! A plaintext client gets an error message in its own protocol.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustls::ServerConfig;
use rustls_pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::certificate::Certificate;
use crate::credentials::{Credentials, LoadedFiles};
use crate::replay::Replay;

/// Maximum time from accepting a connection to completing its handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for a plaintext client to read the error message.
const PLAINTEXT_REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// The type of the first record of a TLS connection.
const HANDSHAKE_RECORD: u8 = 22;
/// Number of leading bytes needed to distinguish TLS, HTTP/1.1 and HTTP/2.
const SNIFF_BYTES: usize = 3;
const TLS_REQUIRED_MESSAGE: &str =
    "this port speaks TLS: connect with https://, or --certs-dir DIR";
/// `INADEQUATE_SECURITY` (RFC 9113, 7).
const INADEQUATE_SECURITY: u8 = 0x0c;

/// The protocol served on a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// gRPC. Requires a client certificate, but see [`Credentials::set_allow_anonymous`].
    Grpc,
    /// gRPC, and JSON over HTTP/1.1, with the same certificate requirement.
    Etcd,
    /// HTTP/1.1. A client certificate is optional; the HTTP server decides which paths require one.
    Http,
}

/// Accepts the connections of one port.
#[derive(Clone, Debug)]
pub struct Acceptor {
    credentials: Arc<Credentials>,
    port: Port,
}

/// An accepted TLS connection.
pub type AcceptedStream<S> = TlsStream<Replay<S>>;

impl Acceptor {
    /// Creates an acceptor for `port` that uses a node's credentials.
    pub fn new(credentials: Arc<Credentials>, port: Port) -> Acceptor {
        Acceptor { credentials, port }
    }

    /// Performs the TLS handshake on a new connection.
    ///
    /// # Errors
    ///
    /// The client does not use TLS, has no acceptable certificate, or times out.
    pub async fn accept<S>(&self, stream: S) -> io::Result<AcceptedStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let accepted = timeout(HANDSHAKE_TIMEOUT, self.handshake(stream)).await;
        accepted.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }

    async fn handshake<S>(&self, mut stream: S) -> io::Result<AcceptedStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let mut first = [0; SNIFF_BYTES];
        stream.read_exact(&mut first).await?;
        if first[0] != HANDSHAKE_RECORD {
            // Best effort: the client may not read the message.
            let _ = timeout(PLAINTEXT_REPLY_TIMEOUT, reject_plaintext(stream, first)).await;
            return Err(io::Error::other("the client does not speak TLS"));
        }
        let config = self.config(&self.credentials.current())?;
        let stream = Replay::new(first.to_vec(), stream);
        TlsAcceptor::from(config).accept(stream).await
    }

    fn config(&self, current: &LoadedFiles) -> io::Result<Arc<ServerConfig>> {
        let serving = current.server.as_ref();
        let serving = serving.ok_or_else(|| io::Error::other("no node certificate is loaded"))?;
        let clients = if self.credentials.allows_anonymous() {
            &serving.client_cert_optional
        } else {
            &serving.client_cert_required
        };
        let (config, protocols): (_, &[&[u8]]) = match self.port {
            Port::Grpc => (clients, &[b"h2"]),
            Port::Etcd => (clients, &[b"h2", b"http/1.1"]),
            Port::Http => (&serving.client_cert_optional, &[b"http/1.1"]),
        };
        let mut config = ServerConfig::clone(config);
        config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
        Ok(Arc::new(config))
    }

    /// The client's verified certificate, and its chain including intermediates.
    pub fn certificates<S>(
        stream: &AcceptedStream<S>,
    ) -> Option<(Certificate, Vec<CertificateDer<'static>>)> {
        let chain = stream.get_ref().1.peer_certificates()?;
        let certificate = Certificate::parse(chain.first()?)?;
        let chain = chain.iter().map(|it| it.clone().into_owned()).collect();
        Some((certificate, chain))
    }

    /// Whether a client's certificate chain would still be accepted.
    pub fn still_accepts(&self, chain: &[CertificateDer<'_>]) -> bool {
        self.credentials.accepts(chain)
    }

    /// Returns a receiver that is notified whenever new certificates are loaded.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.credentials.changes()
    }
}

/// Sends an error in HTTP/2 or HTTP/1.1, then reads until the client disconnects. Closing a
/// connection with unread data would reset it and lose the response.
async fn reject_plaintext<S>(mut stream: S, first: [u8; SNIFF_BYTES]) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let response = if &first == b"PRI" {
        go_away()
    } else {
        format!(
            "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\ncontent-length: {}\r\n\
             connection: close\r\n\r\n{TLS_REQUIRED_MESSAGE}\n",
            TLS_REQUIRED_MESSAGE.len() + 1
        )
        .into_bytes()
    };
    stream.write_all(&response).await?;
    stream.shutdown().await?;
    let mut rest = [0; 1024];
    while stream.read(&mut rest).await? > 0 {}
    Ok(())
}

/// An empty `SETTINGS` frame, and a `GOAWAY` whose error code and text the client's library
/// displays.
fn go_away() -> Vec<u8> {
    let length = u8::try_from(8 + TLS_REQUIRED_MESSAGE.len())
        .expect("the message fits in a one-byte length");
    let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    let head = [0, 0, length, 7, 0, 0, 0, 0, 0];
    let reason = [0, 0, 0, 0, 0, 0, 0, INADEQUATE_SECURITY];
    [&settings[..], &head, &reason, TLS_REQUIRED_MESSAGE.as_bytes()].concat()
}
