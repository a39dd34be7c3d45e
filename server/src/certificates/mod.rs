//! Issuing a cluster's certificates with its own CA, and reloading them on a running node.
//!
//! `quorate-tls` reads the certificates and uses them for connections.

pub mod issue;
pub mod watch;
