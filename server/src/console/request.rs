//! A console request (its caller, keyspace and level), and helpers that build the response.

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Json;
use axum::extract::FromRequestParts;
use axum::http::header::AUTHORIZATION;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, Request, StatusCode};
use axum::response::{IntoResponse, Response};
use futures::future::BoxFuture;
use quorate_client::config::{Config, ConfigError, RESERVED};
use quorate_client::{Client, ClientError, ClientOptions, InProcess};
use quorate_cluster::access::Permission;
use quorate_cluster::access::keys::Keys;
use quorate_cluster::access::view::Requirement;
use quorate_cluster::quorum::Quorum;
use quorate_gateway::access::Principal;
use quorate_gateway::request::consistency::ladder_to_wire;
use quorate_gateway::request::context::Context;
use quorate_gateway::request::handler::Handler;
use quorate_gateway::request::response::OperationResponse;
use quorate_gateway::request::secret_marks::is_secret;
use quorate_gateway::{Gateway, GatewayError};
use quorate_proto::v1;
use quorate_proto::v1::pipeline_request::Request as Asked;
use quorate_tls::Caller;
use quorate_types::{Effect, Ladder, Level, Mode, chain};
use serde_json::{Value, json};
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};
use tonic_types::StatusExt;

use super::json::Values;
use super::query::Query;
use crate::grpc::guarded_services;

/// The timeout of a console request.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The time budget of the ladder's first rung, used if the request names no level.
const FIRST_RUNG_BUDGET: &str = "400ms";
/// A header required on every change, against CSRF: forms and scripts of other sites cannot send it.
const CSRF_HEADER: &str = "quorate-console";
/// The header of an error that is `unknown` if the request may have changed data, and otherwise `none`.
const EFFECT_HEADER: &str = "quorate-effect";

/// A request from the console page.
pub(super) struct ConsoleRequest {
    pub(super) gateway: Gateway,
    pub(super) principal: Principal,
    pub(super) query: Query,
    pub(super) keyspace: String,
    pub(super) values: Values,
    pub(super) context: Context,
    credentials: Credentials,
    /// Set by the first call of [`ConsoleRequest::config_level`].
    lacks_majority: OnceLock<bool>,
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
            values: Values::new(query.text("value")),
            query,
            keyspace,
            context: Context::new(now, now + TIMEOUT),
            credentials: Credentials {
                caller: parts.extensions.get().cloned(),
                token: Principal::token_header(&parts.headers).cloned(),
            },
            lacks_majority: OnceLock::new(),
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

    /// Returns the configuration under the prefix in the parameter `name`, for a page.
    pub(super) fn config(&self, name: &str) -> Result<Config, Status> {
        Ok(self.config_to_change(name)?.at_level(self.config_level()))
    }

    /// As [`ConsoleRequest::config`], but all its reads are linearizable.
    pub(super) fn config_to_change(&self, name: &str) -> Result<Config, Status> {
        self.client()?.config(&self.query.text(name)).map_err(config_error_status)
    }

    /// The level of reads of steps: `stale` if this node reaches no majority of some range of the keyspace.
    pub(super) fn config_level(&self) -> Ladder {
        let lacks_majority = *self.lacks_majority.get_or_init(|| {
            let (node, catalog) = (self.gateway.node(), self.gateway.node().catalog());
            let mut ranges = catalog.keyspace(&self.keyspace).into_iter().flat_map(|it| &it.ranges);
            ranges.any(|it| !Quorum::new(&it.replicas, |id| node.is_routable(id)).has_majority())
        });
        Ladder::from(if lacks_majority { Level::Stale } else { Level::Linearizable })
    }

    /// Authorizes and serves a request whose response has the type `A`.
    pub(super) async fn serve<A: OperationResponse>(&self, request: Asked) -> Result<A, Status> {
        let served =
            self.gateway.boxed().authorize_and_serve(&self.principal, request, self.context);
        let response = A::unpack(served.await?);
        Ok(response.ok_or_else(|| GatewayError::internal("unexpected response type"))?)
    }

    /// The name under which the caller's steps are recorded.
    pub(super) fn author(&self) -> String {
        self.gateway.authorizer().user_name(&self.principal).unwrap_or_else(|| "console".to_owned())
    }

    /// Whether the caller may write all of these keys. It only decides which actions the page offers.
    pub(super) fn may_write(&self, keys: Keys) -> bool {
        let need = Requirement::Keys(self.keyspace.as_str().into(), keys, Permission::Write);
        let authorizer = self.gateway.authorizer();
        !self.gateway.node().catalog().access().is_enabled()
            || authorizer.with_user(&self.principal, |it| it.authorize(&need).is_ok()) == Some(true)
    }

    /// The keys of a keyspace that the caller's grants allow to read, except for reserved keys.
    pub(super) fn readable_keys(&self, keyspace: &str) -> Vec<Keys> {
        if !self.gateway.node().catalog().access().is_enabled() {
            return vec![Keys::ALL];
        }
        let authorizer = self.gateway.authorizer();
        let granted =
            authorizer.with_user(&self.principal, |it| it.granted_keys(keyspace, Permission::Read));
        let mut granted = granted.unwrap_or_default();
        granted.retain(|keys| !keys.bounds().0.starts_with(RESERVED.as_bytes()));
        granted.sort_by_key(Keys::bounds);
        granted.dedup();
        granted
    }

    /// Whether a key is a secret that the request does not ask to reveal.
    pub(super) fn is_masked(&self, key: &[u8]) -> bool {
        let catalog = self.gateway.node().catalog();
        let keyspace = catalog.keyspace(&self.keyspace);
        self.query.text("reveal") != "reveal"
            && keyspace.is_some_and(|keyspace| is_secret(&keyspace.options, key))
    }

    /// Responds with the JSON of a page or, for a download, with one of the values in it.
    pub(super) fn respond(&self, result: Result<Value, Status>) -> Response {
        if result.is_err() || !self.values.is_download() {
            return json_response(result);
        }
        match self.values.download() {
            Some(value) => value.into_response(),
            None => error_response(&conflict_error("The value")),
        }
    }

    /// Like [`respond`](Self::respond), for a page that stays useful when the cluster cannot respond. Errors other
    /// than access errors are returned as JSON for the page to show. Steps that were read without a majority are marked.
    pub(super) fn respond_inline(&self, mut result: Result<Value, Status>) -> Response {
        if let (Ok(output), Some(true)) = (&mut result, self.lacks_majority.get()) {
            output["is_stale"] = true.into();
        }
        self.respond(result.or_else(|status| match status.code() {
            Code::Unauthenticated | Code::PermissionDenied => Err(status),
            _ if self.values.is_download() => Err(status),
            _ => Ok(json!({"error": status.message()})),
        }))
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

/// Converts a client error to a status.
pub(super) fn client_error_status(error: ClientError) -> Status {
    status_with_effect(&error, error.to_string())
}

/// A status with the code of `error`, which is marked if the request may have changed data.
fn status_with_effect(error: &ClientError, message: String) -> Status {
    let mut status = Status::new(error.code(), message);
    if error.effect() != Effect::None {
        status.metadata_mut().insert(EFFECT_HEADER, MetadataValue::from_static("unknown"));
    }
    status
}

/// Converts an error of configuration or flags to a status.
pub(super) fn config_error_status(error: ConfigError) -> Status {
    let code = match error {
        ConfigError::Client(error) => return client_error_status(error),
        ConfigError::Key { ref source, .. } => return status_with_effect(source, chain(&error)),
        ConfigError::Moved { .. } => Code::Aborted,
        ConfigError::NoStep { .. } => Code::NotFound,
        ConfigError::Damaged { .. } => Code::DataLoss,
        ConfigError::Invalid(_) | ConfigError::Spread { .. } | ConfigError::TooLarge { .. } => {
            Code::InvalidArgument
        }
    };
    Status::new(code, chain(&error))
}

/// The error for a change that was not made because of a concurrent modification.
pub(super) fn conflict_error(subject: &str) -> Status {
    Status::aborted(format!("{subject} has changed since it was loaded. Review it and try again."))
}

/// Converts a result to a JSON response or an HTTP error.
pub(super) fn json_response(result: Result<Value, Status>) -> Response {
    result.map_or_else(|status| error_response(&status), |value| Json(value).into_response())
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
    let stated = status.get_details_error_info().and_then(|mut it| it.metadata.remove("effect"));
    let may_have_effect = status.metadata().contains_key(EFFECT_HEADER)
        || stated.is_some_and(|effect| effect != Effect::None.as_str());
    let effect = if may_have_effect { "unknown" } else { "none" };
    (code, [(EFFECT_HEADER, effect)], format!("{}\n", status.message())).into_response()
}
