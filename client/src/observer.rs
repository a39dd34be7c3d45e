//! A hook through which the lab checks the receipt of every response. Not part of the stable API.

use std::fmt::Debug;
use std::sync::Arc;

use quorate_proto::v1;
use tokio::time::Instant;

use crate::client::Client;
use crate::request::{self, Request, Response};

/// A request and its successful response.
#[derive(Debug)]
pub struct Exchange<'a> {
    /// The request as sent.
    pub request: &'a Request,
    /// The requested ladder; empty for the keyspace's default level.
    pub rungs: &'a [v1::Rung],
    /// The response as received.
    pub response: &'a Response,
    /// The response's receipt, if it has one.
    pub receipt: Option<&'a v1::Receipt>,
    /// When the first attempt started.
    pub started: Instant,
}

/// Receives each successful response to a key or lease request, before the caller does.
pub trait Observer: Debug + Send + Sync {
    /// Inspects one exchange. Must not block.
    fn observe(&self, exchange: &Exchange<'_>);
}

impl Client {
    /// Reports the responses of this client and its later clones to `observer`.
    #[doc(hidden)]
    #[must_use]
    pub fn with_observer(mut self, observer: Arc<dyn Observer>) -> Self {
        self.observer = Some(observer);
        self
    }

    pub(crate) fn notify_observer(&self, request: &Request, response: &Response, started: Instant) {
        if let Some(observer) = &self.observer {
            observer.observe(&Exchange {
                request,
                rungs: request::rungs(request),
                response,
                receipt: request::receipt_of(response),
                started,
            });
        }
    }
}
