//! Certificates of nodes and clients, and connections that are held to them: reads the files of a
//! `--certs-dir`, takes up new ones while connections go on, accepts and makes TLS connections. With or
//! without TLS, small writes on them leave in one packet.
//!
//! What is *not* here: how certificates are made (the binary's `quorate cert`), what a caller may do
//! (whoever serves it), and anything above a stream of bytes.

mod accept;
mod caller;
mod certificate;
mod connect;
mod credentials;
mod error;
pub mod files;
mod gathering;
mod pem;
mod refusal;
mod replay;

pub use accept::{Accepted, Acceptor, Port};
pub use caller::Caller;
pub use certificate::{Certificate, NODE_ORGANIZATION};
pub use connect::{Connector, SecureStream, tcp_connector};
pub use credentials::{Credentials, Holder, Installed, lend_cryptography};
pub use error::{CertsError, Problem};
pub use gathering::{Gathered, Gathering};
pub use refusal::refusal_of;
pub use replay::Replay;
pub use rustls_pki_types::{CertificateDer, PrivateKeyDer};
