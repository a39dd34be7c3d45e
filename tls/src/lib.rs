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
