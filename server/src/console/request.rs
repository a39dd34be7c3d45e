//! A console request (its caller, keyspace and level), and helpers that build the response.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::FromRequestParts;
use axum::http::header::AUTHORIZATION;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, Request, StatusCode};
use axum::response::{IntoResponse, Response};
use futures::future::BoxFuture;
use quorate_client::{Client, ClientError, ClientOptions, InProcess};
use quorate_gateway::Gateway;
use quorate_gateway::access::Principal;
use quorate_gateway::request::consistency::ladder_to_wire;
use quorate_gateway::request::context::Context;
use quorate_gateway::request::handler::Handler;
use quorate_proto::v1;
use quorate_tls::Caller;
use quorate_types::{Effect, Ladder, Mode};
use serde_json::{Value, json};
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::{Code, Status};

use super::query::Query;
use crate::grpc::guarded_services;

/// The timeout of a console request.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The time budget of the ladder's first rung, used if the request names no level.
const FIRST_RUNG_BUDGET: &str = "400ms";
/// A header required on every change, against CSRF: forms and scripts of other sites cannot send it.
const CSRF_HEADER: &str = "quorate-console";

/// A request from the console page.
pub(super) struct ConsoleRequest {
    pub(super) gateway: Gateway,
    pub(super) principal: Principal,
    pub(super) query: Query,
    pub(super) keyspace: String,
    pub(super) context: Context,
    credentials: Credentials,
}

/// The credentials that the browser presented.
#[derive(Clone, Debug)]
struct Credentials {
    caller: Option<Caller>,
    token: Option<HeaderValue>,
}

/// Calls the node's services in process, passing the browser's credentials to the auth middleware.
#[derive(Debug)]
struct AuthenticatedServices(Handler, Credentials);

impl InProcess for AuthenticatedServices {
    fn call(&self, mut call: Request<Body>) -> BoxFuture<'static, Response<Body>> {
        let (mut services, Credentials { caller, token }) = (self.0.clone(), self.1.clone());
        if let Some(caller) = caller {
            call.extensions_mut().insert(caller);
        }
        call.headers_mut().extend(token.map(|token| (AUTHORIZATION, token)));
        // In-process services are always ready, so there is no need to poll for readiness.
        Box::pin(async move {
            services.call(call).await.unwrap_or_else(|never: Infallible| match never {})
        })
    }
}

impl FromRequestParts<Gateway> for ConsoleRequest {
    type Rejection = Response;

    async fn from_request_parts(
        parts: &mut Parts,
        gateway: &Gateway,
    ) -> Result<ConsoleRequest, Response> {
        if parts.method == Method::POST && !parts.headers.contains_key(CSRF_HEADER) {
            let reason = "changes are accepted only from the console page\n";
            return Err((StatusCode::MISDIRECTED_REQUEST, reason).into_response());
        }
        let now = Instant::now();
        let query = Query::parse(parts.uri.query());
        let keyspace = match query.text("keyspace") {
            none if none.is_empty() => "default".to_owned(),
            named => named,
        };
        Ok(ConsoleRequest {
            gateway: gateway.clone(),
            principal: Principal::from_extensions(&parts.extensions).per_request(),
            query,
            keyspace,
            context: Context::new(now, now + TIMEOUT),
            credentials: Credentials {
                caller: parts.extensions.get().cloned(),
                token: Principal::token_header(&parts.headers).cloned(),
            },
        })
    }
}

impl ConsoleRequest {
    /// Returns an in-process client of this node, with the caller's permissions and limits.
    pub(super) fn client(&self) -> Result<Client, Status> {
        let options = ClientOptions {
            keyspace: self.keyspace.clone(),
            timeout: TIMEOUT,
            ..ClientOptions::default()
        };
        let services =
            AuthenticatedServices(guarded_services(&self.gateway), self.credentials.clone());
        Client::in_process(options, Arc::new(services)).map_err(client_error_status)
    }

    /// Parses a numeric query parameter. Returns `None` if it is absent.
    pub(super) fn number(&self, name: &str) -> Result<Option<u64>, Status> {
        let text = self.query.text(name);
        let number = (!text.is_empty()).then(|| text.parse()).transpose();
        number.map_err(|_| Status::invalid_argument(format!("{name}: `{text}` is not a number")))
    }

    pub(super) fn mode(&self) -> Mode {
        let catalog = self.gateway.node().catalog();
        let keyspace = catalog.keyspace(&self.keyspace);
        keyspace.map_or(Mode::default(), |view| view.options.mode)
    }

    /// Returns the requested level. If there is none, or for a history read (`is_history_read`), returns a
    /// ladder that falls back quickly, so that the page shows data even without a majority.
    pub(super) fn consistency(&self, is_history_read: bool) -> Result<v1::Consistency, Status> {
        let named = self.query.text("level");
        let ladder = match (self.mode(), is_history_read) {
            _ if !named.is_empty() && !is_history_read => named,
            (Mode::Eventual, _) => format!("eventual:quorum@{FIRST_RUNG_BUDGET} > eventual:one"),
            (Mode::Mixed, false) => format!("linearizable@{FIRST_RUNG_BUDGET} > eventual:one"),
            (Mode::Mixed | Mode::Strong, _) => format!("linearizable@{FIRST_RUNG_BUDGET} > stale"),
        };
        let ladder: Ladder =
            ladder.parse().map_err(|error| Status::invalid_argument(format!("level: {error}")))?;
        Ok(v1::Consistency { rungs: ladder_to_wire(&ladder), ..v1::Consistency::default() })
    }
}

/// Converts a client error to a status, noting if the change may have been applied.
pub(super) fn client_error_status(error: ClientError) -> Status {
    let effect =
        if error.effect() == Effect::None { "" } else { "; the change may have been applied" };
    Status::new(error.code(), format!("{error}{effect}"))
}

/// The error for a change that was not made because of a concurrent modification.
pub(super) fn conflict_error(subject: &str) -> Status {
    Status::aborted(format!(
        "{subject} has changed since it was loaded. No change was made; review it and try again."
    ))
}

/// Converts a result to a JSON response or an HTTP error.
pub(super) fn json_response(result: Result<Value, Status>) -> Response {
    result.map_or_else(|status| error_response(&status), |value| Json(value).into_response())
}

/// Like [`json_response`], for a page that stays useful when the cluster cannot respond. Errors other than access
/// errors are returned as JSON for the page to show.
pub(super) fn json_or_inline_error(result: Result<Value, Status>) -> Response {
    json_response(result.or_else(|status| match status.code() {
        Code::Unauthenticated | Code::PermissionDenied => Err(status),
        _ => Ok(json!({"error": status.message()})),
    }))
}

/// Converts a status to an HTTP error with a plain-text reason.
pub(super) fn error_response(status: &Status) -> Response {
    let code = match status.code() {
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Aborted => StatusCode::CONFLICT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    (code, format!("{}\n", status.message())).into_response()
}
