//! Writes that change a key's TTL without its value, or its value without its TTL. They are linearizable only.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1;
use quorate_types::Revision;

use crate::attempts::CallOptions;
use crate::client::Client;
use crate::error::ClientError;
use crate::operation::{Expect, ttl_millis};
use crate::options::WriteOptions;
use crate::request::{Request, Response};
use crate::response::{CasOutcome, Receipt, Written, receipt};
use crate::writes::Expiry;

/// The result of [`Client::touch`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Touched {
    /// Whether the key exists. If not, nothing was written.
    pub found: bool,
    /// The key's new revision; zero if it does not exist.
    pub revision: Revision,
    /// How the request was served.
    pub receipt: Receipt,
}

impl Client {
    /// Makes a key expire after `ttl`, without sending its value.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put). A missing key is not an error.
    pub async fn touch(
        &self,
        key: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<Touched, ClientError> {
        self.touch_with(key, WriteOptions { ttl: Some(ttl), ..WriteOptions::default() }).await
    }

    /// Like [`touch`](Self::touch), with the TTL of `options`, or else the keyspace's default.
    ///
    /// # Errors
    ///
    /// As [`touch`](Self::touch).
    pub async fn touch_with(
        &self,
        key: impl Into<Bytes>,
        options: WriteOptions,
    ) -> Result<Touched, ClientError> {
        let request = Request::Touch(v1::TouchRequest {
            keyspace: self.keyspace.to_string(),
            key: key.into(),
            ttl_ms: ttl_millis(options.ttl)?,
            consistency: options.consistency()?,
            request_id: None,
        });
        match self.run(request, CallOptions::write(&options)).await? {
            Response::Touch(done) => Ok(Touched {
                found: done.found,
                revision: Revision(done.revision),
                receipt: receipt(done.receipt),
            }),
            _ => Err(ClientError::malformed("a touch response")),
        }
    }

    /// Like [`put_with`](Self::put_with), but an existing key keeps its expiry and lease. The TTL of `options` applies
    /// only to a new key.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put); reason `KEY_NOT_FOUND` if a new key would have neither a TTL nor a lease.
    pub async fn put_keeping_ttl(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        options: WriteOptions,
    ) -> Result<Written, ClientError> {
        self.run_put(key.into(), value.into(), options, Expiry::Kept).await
    }

    /// Like [`compare_and_set`](Self::compare_and_set), with the TTL of [`put_keeping_ttl`](Self::put_keeping_ttl).
    ///
    /// # Errors
    ///
    /// As [`compare_and_set`](Self::compare_and_set).
    pub async fn compare_and_set_keeping_ttl(
        &self,
        key: impl Into<Bytes>,
        expect: Expect,
        value: impl Into<Bytes>,
        options: WriteOptions,
    ) -> Result<CasOutcome, ClientError> {
        self.run_compare_and_set(key.into(), expect, value.into(), options, Expiry::Kept).await
    }
}
