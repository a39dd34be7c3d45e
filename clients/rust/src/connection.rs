//! Connection settings and credentials of the command-line client.

use std::fmt;

pub use crate::bearer::TOKEN_FILE_MAX_BYTES;
use crate::{Client, ClientError, ClientOptions, TlsOptions};

/// An access token or login token. `Debug` omits it, to keep it out of logs.
#[derive(Clone)]
pub struct AccessToken(pub String);

impl fmt::Debug for AccessToken {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("AccessToken")
    }
}

/// The settings needed to create a client.
#[derive(Clone, Debug, Default)]
pub struct Connection {
    /// Endpoints and timeouts.
    pub options: ClientOptions,
    /// TLS certificates, or `None` to connect without TLS.
    pub tls: Option<TlsOptions>,
    /// Sent with each request. If `None`, the client certificate identifies the user.
    pub access_token: Option<AccessToken>,
}

impl Connection {
    /// Creates a client, which connects on its first request.
    ///
    /// # Errors
    ///
    /// [`ClientError::Invalid`] if a setting is invalid.
    pub fn client(self) -> Result<Client, ClientError> {
        let client = match self.tls {
            Some(tls) => Client::connect_with_tls(self.options, tls)?,
            None => Client::connect(self.options)?,
        };
        match self.access_token {
            Some(AccessToken(token)) => client.with_access_token(&token),
            None => Ok(client),
        }
    }
}
