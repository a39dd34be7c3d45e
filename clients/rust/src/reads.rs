//! Read operations: a key, its history, convergence, and the outcome of a write.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1;
use quorate_types::limits::HISTORY_ENTRIES_MAX;
use quorate_types::{RequestHandle, Revision};

use crate::attempts::CallOptions;
use crate::client::Client;
use crate::error::ClientError;
use crate::options::ReadOptions;
use crate::request::{Request, Response};
use crate::response::{AuthoredHistory, Got, History, Outcome, Receipt, outcome, receipt};

impl Client {
    /// Reads a key at the keyspace's default level.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]. A missing key is not an error.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Got, ClientError> {
        self.get_with(key, ReadOptions::default()).await
    }

    /// Reads a key with the given options.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get); reason `REVISION_COLLECTED` or `REVISION_FUTURE` if
    /// [`at`](ReadOptions::at) cannot be read.
    pub async fn get_with(
        &self,
        key: impl Into<Bytes>,
        options: ReadOptions,
    ) -> Result<Got, ClientError> {
        Ok(self.run_get(key.into(), &options, false).await?.into())
    }

    /// Like [`get_with`](Self::get_with), but also sets the `lease` of the value that has one. At an eventual level, the
    /// replica may have to wait for the range's log.
    ///
    /// # Errors
    ///
    /// As [`get_with`](Self::get_with).
    pub async fn get_with_lease(
        &self,
        key: impl Into<Bytes>,
        options: ReadOptions,
    ) -> Result<Got, ClientError> {
        let response = self.run_get(key.into(), &options, true).await?;
        let lease = (response.lease != 0).then_some(quorate_types::LeaseId(response.lease));
        let mut got = Got::from(response);
        let values = got.entry.iter_mut().chain(&mut got.siblings);
        values.filter(|it| it.is_from_log()).for_each(|it| it.lease = lease);
        Ok(got)
    }

    pub(crate) async fn run_get(
        &self,
        key: Bytes,
        options: &ReadOptions,
        with_lease: bool,
    ) -> Result<v1::GetResponse, ClientError> {
        let request = Request::Get(v1::GetRequest {
            keyspace: self.keyspace.to_string(),
            key,
            consistency: options.consistency()?,
            at_revision: options.at.unwrap_or(Revision::ZERO).0,
            with_lease,
        });
        match self.run(request, CallOptions::read(options.timeout)).await? {
            Response::Get(response) => {
                self.shared.single_values.record(&self.keyspace, &response);
                Ok(response)
            }
            _ => Err(ClientError::malformed("a get response")),
        }
    }

    /// Returns the retained versions of a key, newest first.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get).
    pub async fn history(&self, key: impl Into<Bytes>) -> Result<History, ClientError> {
        self.history_with(key, 0, ReadOptions::default()).await
    }

    /// Returns the newest `limit` versions of a key. 0 uses the server's limit.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get).
    pub async fn history_with(
        &self,
        key: impl Into<Bytes>,
        limit: u32,
        options: ReadOptions,
    ) -> Result<History, ClientError> {
        Ok(self.history_with_authors(key, limit, options).await?.history)
    }

    /// Like [`history_with`](Self::history_with), but also returns each version's author.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get).
    pub async fn history_with_authors(
        &self,
        key: impl Into<Bytes>,
        limit: u32,
        options: ReadOptions,
    ) -> Result<AuthoredHistory, ClientError> {
        let request = Request::History(v1::HistoryRequest {
            keyspace: self.keyspace.to_string(),
            key: key.into(),
            // With a limit, the server returns all versions or an error, never a shorter page.
            limit: if limit == 0 { HISTORY_ENTRIES_MAX as u32 } else { limit },
            page_token: Bytes::new(),
            consistency: options.consistency()?,
        });
        match self.run(request, CallOptions::read(options.timeout)).await? {
            Response::History(response) => Ok(response.into()),
            _ => Err(ClientError::malformed("a history response")),
        }
    }

    /// Waits, up to the timeout, until all primaries have everything that a session has read and
    /// written (in a `mixed` keyspace, until their logs have committed it). The receipt lists the
    /// primaries and contains a shortened session token.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get); reason `NOT_CONVERGED` reports which replicas lack which writes.
    pub async fn await_converged(
        &self,
        token: impl Into<Bytes>,
        timeout: Option<Duration>,
    ) -> Result<Receipt, ClientError> {
        let request = v1::AwaitConvergedRequest {
            keyspace: self.keyspace.to_string(),
            session_token: token.into(),
            ..v1::AwaitConvergedRequest::default()
        };
        self.converged(request, timeout).await
    }

    /// Like [`await_converged`](Self::await_converged), for the writes that one read of a key has
    /// seen. Pass the causal context from that read's receipt.
    ///
    /// # Errors
    ///
    /// As [`await_converged`](Self::await_converged).
    pub async fn await_key_converged(
        &self,
        key: impl Into<Bytes>,
        context: impl Into<Bytes>,
        timeout: Option<Duration>,
    ) -> Result<Receipt, ClientError> {
        let request = v1::AwaitConvergedRequest {
            keyspace: self.keyspace.to_string(),
            key: key.into(),
            context: context.into(),
            ..v1::AwaitConvergedRequest::default()
        };
        self.converged(request, timeout).await
    }

    async fn converged(
        &self,
        request: v1::AwaitConvergedRequest,
        timeout: Option<Duration>,
    ) -> Result<Receipt, ClientError> {
        let call = CallOptions::read(timeout);
        match self.run(Request::AwaitConverged(request), call).await? {
            Response::AwaitConverged(done) => Ok(receipt(done.receipt)),
            _ => Err(ClientError::malformed("a convergence response")),
        }
    }

    /// Returns the outcome of a write whose response was lost. If the write was not applied, its
    /// request ID is closed, so that it never will be.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get).
    pub async fn outcome(&self, handle: RequestHandle) -> Result<Outcome, ClientError> {
        let request = Request::Outcome(v1::OutcomeRequest { handle: handle.to_string() });
        match self.run(request, CallOptions::default()).await? {
            Response::Outcome(response) => {
                outcome(response).ok_or_else(|| ClientError::malformed("a known outcome"))
            }
            _ => Err(ClientError::malformed("an outcome")),
        }
    }
}
