//! The identity of the remote end of an accepted connection.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::certificate::Certificate;

/// The known identity of the remote end of a connection.
#[derive(Clone, Debug, Default)]
pub struct Caller {
    /// The remote address.
    pub address: Option<SocketAddr>,
    /// The verified client certificate. `None` without TLS, or if it was optional and not
    /// presented.
    pub certificate: Option<Arc<Certificate>>,
    /// Whether the connection uses TLS. A TLS caller without a certificate is unauthenticated.
    pub is_secure: bool,
}

impl Caller {
    /// Whether the caller authenticated with a node certificate.
    pub fn is_node(&self) -> bool {
        let certificate = self.certificate.as_ref();
        certificate.is_some_and(|certificate| certificate.is_node())
    }
}
