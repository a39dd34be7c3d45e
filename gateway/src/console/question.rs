//! One request of the page: who asks, about which keyspace, at which level; and how it is answered.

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
use quorate_proto::v1;
use quorate_tls::Caller;
use quorate_types::{Effect, Ladder, Mode};
use serde_json::{Value, json};
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::service::Routes;
use tonic::{Code, Status};

use super::query::Query;
use crate::access::Asker;
use crate::gateway::Gateway;
use crate::request::consistency::ladder_to_wire;
use crate::request::context::Context;
use crate::server::grpc::guarded_services;

/// Time for what one page asks.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Time for the first choice, where a page names no level.
const FIRST_CHOICE: &str = "400ms";
/// A header that every change has. No form can send it, and no script of another site.
const OWN_PAGE: &str = "quorate-console";

/// A request of the page.
pub(super) struct Question {
    pub(super) gateway: Gateway,
    pub(super) asker: Asker,
    pub(super) query: Query,
    pub(super) keyspace: String,
    pub(super) context: Context,
    proof: Proof,
}

/// What a browser has shown of who it is.
#[derive(Clone, Debug)]
struct Proof {
    caller: Option<Caller>,
    token: Option<HeaderValue>,
}

/// The node's services, whose door sees what the browser has shown.
#[derive(Debug)]
struct OnBehalf(Routes, Proof);

impl InProcess for OnBehalf {
    fn call(&self, mut call: Request<Body>) -> BoxFuture<'static, Response<Body>> {
        let (mut services, Proof { caller, token }) = (self.0.clone(), self.1.clone());
        if let Some(caller) = caller {
            call.extensions_mut().insert(caller);
        }
        call.headers_mut()
            .extend(token.map(|token| (AUTHORIZATION, token)));
        // Services in this process are always ready.
        Box::pin(async move {
            services
                .call(call)
                .await
                .unwrap_or_else(|never: Infallible| match never {})
        })
    }
}

impl FromRequestParts<Gateway> for Question {
    type Rejection = Response;

    async fn from_request_parts(
        parts: &mut Parts,
        gateway: &Gateway,
    ) -> Result<Question, Response> {
        if parts.method == Method::POST && !parts.headers.contains_key(OWN_PAGE) {
            let why = "changes are for the console's own page\n";
            return Err((StatusCode::MISDIRECTED_REQUEST, why).into_response());
        }
        let now = Instant::now();
        let query = Query::of(parts.uri.query());
        let keyspace = match query.text("keyspace") {
            none if none.is_empty() => "default".to_owned(),
            named => named,
        };
        Ok(Question {
            gateway: gateway.clone(),
            asker: Asker::of_call(&parts.extensions).for_each(),
            query,
            keyspace,
            context: Context::new(now, now + TIMEOUT),
            proof: Proof {
                caller: parts.extensions.get().cloned(),
                token: Asker::token_in(&parts.headers).cloned(),
            },
        })
    }
}

impl Question {
    /// A client of this node, with the rights and limits of whoever asks.
    pub(super) fn client(&self) -> Result<Client, Status> {
        let options = ClientOptions {
            keyspace: self.keyspace.clone(),
            timeout: TIMEOUT,
            ..ClientOptions::default()
        };
        let services = OnBehalf(guarded_services(&self.gateway), self.proof.clone());
        Client::in_process(options, Arc::new(services)).map_err(failed)
    }

    /// A number in the address; none: it is not there.
    pub(super) fn number(&self, name: &str) -> Result<Option<u64>, Status> {
        let text = self.query.text(name);
        let number = (!text.is_empty()).then(|| text.parse()).transpose();
        number.map_err(|_| Status::invalid_argument(format!("{name}: `{text}` is no number")))
    }

    pub(super) fn mode(&self) -> Mode {
        let catalog = self.gateway.node().catalog();
        let keyspace = catalog.keyspace(&self.keyspace);
        keyspace.map_or(Mode::default(), |known| known.options.mode)
    }

    /// The level that the page names; else the best that can be had soon, so that there is something to see
    /// without a majority, too.
    pub(super) fn consistency(&self, is_of_log: bool) -> Result<v1::Consistency, Status> {
        let named = self.query.text("level");
        let ladder = match (self.mode(), is_of_log) {
            _ if !named.is_empty() && !is_of_log => named,
            (Mode::Eventual, _) => format!("eventual:quorum@{FIRST_CHOICE} > eventual:one"),
            (Mode::Mixed, false) => format!("linearizable@{FIRST_CHOICE} > eventual:one"),
            (Mode::Mixed | Mode::Strong, _) => format!("linearizable@{FIRST_CHOICE} > stale"),
        };
        let ladder: Ladder = ladder
            .parse()
            .map_err(|error| Status::invalid_argument(format!("level: {error}")))?;
        Ok(v1::Consistency {
            rungs: ladder_to_wire(&ladder),
            ..v1::Consistency::default()
        })
    }
}

/// Why a client's request has failed.
pub(super) fn failed(error: ClientError) -> Status {
    let effect = if error.effect() == Effect::None {
        ""
    } else {
        "; the change may have been made"
    };
    Status::new(error.code(), format!("{error}{effect}"))
}

/// Nothing was changed, since somebody else was faster.
pub(super) fn overtaken(what: &str) -> Status {
    Status::aborted(format!(
        "{what} has changed since you saw it. Nothing was done: look again."
    ))
}

/// An answer, or its refusal.
pub(super) fn answer(result: Result<Value, Status>) -> Response {
    result.map_or_else(
        |refused| refusal(&refused),
        |value| Json(value).into_response(),
    )
}

/// The same for a page that stays useful while the cluster cannot tell: it shows the reason.
pub(super) fn answer_or_why(result: Result<Value, Status>) -> Response {
    answer(result.or_else(|refused| match refused.code() {
        Code::Unauthenticated | Code::PermissionDenied => Err(refused),
        _ => Ok(json!({"error": refused.message()})),
    }))
}

/// A refusal with its reason as text.
pub(super) fn refusal(refused: &Status) -> Response {
    let code = match refused.code() {
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Aborted => StatusCode::CONFLICT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    (code, format!("{}\n", refused.message())).into_response()
}
