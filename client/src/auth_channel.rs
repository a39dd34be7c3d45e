//! A connection that adds the client's access token, if any, to each call.

use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::{BoxFuture, Either, FutureExt};
use quorate_types::FieldError;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::transport::Channel;
use tonic::transport::channel::ResponseFuture;

/// The value of the `authorization` header.
#[derive(Clone, Debug)]
pub(crate) struct Bearer(HeaderValue);

impl Bearer {
    /// Builds the header from an access token or a login session. Ignores a byte-order mark and
    /// surrounding white space, which a token read from a file may have.
    ///
    /// # Errors
    ///
    /// The token is empty or contains characters that are invalid in a header.
    pub(crate) fn new(token: &str) -> Result<Bearer, FieldError> {
        let invalid = || {
            let problem = "must be one line of letters, digits and underscores, as printed by `quorate token create`";
            FieldError::new("access_token", problem)
        };
        let token = token.trim_start_matches('\u{feff}').trim();
        if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(invalid());
        }
        let mut value: HeaderValue = format!("Bearer {token}").parse().map_err(|_| invalid())?;
        // Keeps the token out of logs.
        value.set_sensitive(true);
        Ok(Bearer(value))
    }
}

/// Services in this process, which are called without a connection.
#[doc(hidden)]
pub trait InProcess: std::fmt::Debug + Send + Sync {
    /// Handles one gRPC call.
    fn call(&self, call: Request<Body>) -> BoxFuture<'static, Response<Body>>;
}

/// How calls reach a node.
#[derive(Clone, Debug)]
pub(crate) enum Transport {
    Network(Channel),
    Process(Arc<dyn InProcess>),
}

/// One connection and the token to send on it.
#[derive(Clone, Debug)]
pub(crate) struct AuthChannel {
    pub(crate) channel: Transport,
    pub(crate) bearer: Option<Bearer>,
}

impl Service<Request<Body>> for AuthChannel {
    type Response = Response<Body>;
    type Error = tonic::transport::Error;
    type Future = Either<ResponseFuture, BoxFuture<'static, Result<Response<Body>, Self::Error>>>;

    fn poll_ready(&mut self, task: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        match &mut self.channel {
            Transport::Network(channel) => channel.poll_ready(task),
            Transport::Process(_) => Poll::Ready(Ok(())),
        }
    }

    fn call(&mut self, mut call: Request<Body>) -> Self::Future {
        if let Some(Bearer(value)) = &self.bearer {
            call.headers_mut().insert(AUTHORIZATION, value.clone());
        }
        match &mut self.channel {
            Transport::Network(channel) => Either::Left(channel.call(call)),
            Transport::Process(services) => Either::Right(services.call(call).map(Ok).boxed()),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn token_must_be_one_line_and_is_redacted() {
        let bearer = Bearer::new("qt_1_secret").unwrap();
        assert!(!format!("{bearer:?}").contains("secret"));
        assert_eq!(Bearer::new("\u{feff}qt_1_secret\r\n").unwrap().0, bearer.0);
        for invalid_token in ["", "two\nlines"] {
            assert!(Bearer::new(invalid_token).is_err(), "{invalid_token}");
        }
    }
}
