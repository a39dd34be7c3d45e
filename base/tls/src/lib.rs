//! TLS for nodes and clients: reads the files in a `--certs-dir`, reloads them without dropping
//! connections, and accepts and opens TLS connections. It also coalesces small writes into one
//! packet, with or without TLS.
//!
//! Not in this crate: issuing certificates (`quorate cert` in the binary), authorization (the
//! server that handles the request), and any protocol above the byte stream.

mod accept;
mod caller;
mod certificate;
mod connect;
mod connection_error;
mod credentials;
mod error;
pub mod files;
mod pem;
mod replay;
mod resolver;
mod tcp;
mod unsupported;
mod write_coalescing;

pub use accept::{AcceptedStream, Acceptor, Port};
pub use caller::Caller;
pub use certificate::{Certificate, NODE_ORGANIZATION};
pub use connect::{Connector, SecureStream};
pub use connection_error::tls_error_message;
pub use credentials::{CertificateOwner, Credentials, LoadedCertificate, install_crypto_provider};
pub use error::{CertsError, Problem};
pub use replay::Replay;
pub use resolver::KnownAddresses;
pub use rustls_pki_types::{CertificateDer, PrivateKeyDer};
pub use tcp::{AddressOrder, TcpConnector, tcp_connector};
pub use unsupported::{PemFile, check_key_pair};
pub use write_coalescing::{CoalescingConnector, CoalescingStream, FlushDriver};
