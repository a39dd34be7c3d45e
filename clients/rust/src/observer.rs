//! A hook through which tests check receipts and lose responses, and the command line learns of its own
//! writes. Not part of the stable API.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use quorate_proto::v1;
use quorate_types::Effect;
use tokio::time::Instant;

use crate::client::Client;
use crate::failure::Failure;
use crate::request::{self, Request, Response};
use crate::stream::CallResult;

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

    /// Called when a request, including an administrative one, has changed the cluster or may have.
    fn on_change(&self) {}

    /// Called before each attempt, including one that hedges another.
    fn on_attempt(&self, _request: &Request) {}

    /// Called after an attempt whose result the request uses. Returning a time drops the response: the attempt then fails after that
    /// time, as if its connection had broken.
    fn intercept(&self, _request: &Request, _succeeded: bool) -> Option<Duration> {
        None
    }
}

impl Client {
    /// Reports the responses of this client and its later clones to `observer`.
    #[doc(hidden)]
    #[must_use]
    pub fn with_observer(mut self, observer: Arc<dyn Observer>) -> Self {
        self.observer = Some(observer);
        self
    }

    /// Returns the result of an attempt, unless the observer drops it.
    pub(crate) async fn intercept(&self, request: &Request, result: CallResult) -> CallResult {
        let observer = self.observer.as_ref();
        let Some(delay) = observer.and_then(|it| it.intercept(request, result.is_ok())) else {
            return result;
        };
        tokio::time::sleep(delay).await;
        Err(Failure::Lost {
            problem: "the observer dropped the response".to_owned(),
            timed_out: false,
        })
    }

    pub(crate) fn notify_change(&self) {
        if let Some(observer) = &self.observer {
            observer.on_change();
        }
    }

    pub(crate) fn notify_observer(&self, request: &Request, response: &Response, started: Instant) {
        if let Some(observer) = &self.observer {
            if has_changed(request, response) {
                observer.on_change();
            }
            observer.observe(&Exchange {
                request,
                rungs: request::rungs(request),
                response,
                receipt: response.receipt(),
                started,
            });
        }
    }
}

/// Whether a request that got this response has changed data, or may have.
fn has_changed(request: &Request, response: &Response) -> bool {
    let is_write =
        |it: &v1::Operation| !matches!(it.operation, Some(v1::operation::Operation::Get(_)));
    match (request, response) {
        (_, Response::CompareAndSet(done)) => done.succeeded,
        (_, Response::Touch(done)) => done.found,
        (_, Response::Delete(done)) => done.deleted > 0 || !done.dot.is_empty(),
        (Request::Txn(txn), Response::Txn(done)) if done.succeeded => txn.then.iter().any(is_write),
        (Request::Txn(txn), _) => txn.otherwise.iter().any(is_write),
        (Request::Batch(batch), Response::Batch(done)) => {
            batch.operations.iter().zip(&done.results).any(|(operation, result)| {
                is_write(operation)
                    && result
                        .error
                        .as_ref()
                        .is_none_or(|error| error.effect != Effect::None.as_str())
            })
        }
        (Request::LeaseKeepAlive(_), _) => false,
        _ => request.is_write(),
    }
}
