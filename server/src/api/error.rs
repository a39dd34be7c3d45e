//! API errors: an HTTP status, and a JSON body with the same reason and effect as over gRPC.

use std::collections::BTreeMap;

use axum::Json;
use axum::http::header::{RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use quorate_gateway::GatewayError;
use quorate_gateway::server::port::PORT_FULL_MESSAGE;
use quorate_types::{Effect, Reason};
use serde_json::{Value, json};
use tonic::{Code, Status};
use tonic_types::StatusExt;

/// A failed request.
#[derive(Debug)]
pub(super) struct ApiError {
    status: StatusCode,
    pub(super) message: String,
    reason: String,
    /// The gateway's metadata, including `effect`.
    details: BTreeMap<String, String>,
    retry_after_seconds: Option<u64>,
}

impl ApiError {
    /// An error of a request that had no effect.
    pub(super) fn new(status: StatusCode, reason: impl ToString, message: impl ToString) -> Self {
        Self {
            status,
            message: message.to_string(),
            reason: reason.to_string(),
            details: BTreeMap::new(),
            retry_after_seconds: None,
        }
    }

    /// An invalid parameter, header or body.
    pub(super) fn invalid(field: &'static str, problem: impl ToString) -> Self {
        GatewayError::field(field, problem.to_string()).into()
    }

    /// The error for a client beyond the port's connection limit.
    pub(super) fn port_full() -> Self {
        Self {
            retry_after_seconds: Some(1),
            ..Self::new(StatusCode::SERVICE_UNAVAILABLE, Reason::Overloaded, PORT_FULL_MESSAGE)
        }
    }

    /// Whether the same request may succeed later.
    pub(super) fn is_transient(&self) -> bool {
        self.status.is_server_error() || self.status == StatusCode::TOO_MANY_REQUESTS
    }

    pub(super) fn with_status(self, status: StatusCode) -> Self {
        Self { status, ..self }
    }

    pub(super) fn to_json(&self) -> Value {
        let mut details = self.details.clone();
        let effect = details.remove("effect");
        json!({
            "reason": self.reason,
            "message": self.message,
            "effect": effect.as_deref().unwrap_or(Effect::None.as_str()),
            "details": details,
        })
    }

    /// Returns a response with this error's status and headers.
    pub(super) fn respond_with(&self, body: Value) -> Response {
        let mut response = (self.status, Json(body)).into_response();
        let headers = response.headers_mut();
        if let Some(seconds) = self.retry_after_seconds {
            headers.insert(RETRY_AFTER, seconds.into());
        }
        if self.status == StatusCode::UNAUTHORIZED {
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}

impl From<Status> for ApiError {
    fn from(status: Status) -> Self {
        let (reason, details) = match status.get_details_error_info() {
            Some(info) => (info.reason, info.metadata.into_iter().collect()),
            None => (Reason::Internal.to_string(), BTreeMap::new()),
        };
        let delay = status.get_details_retry_info().and_then(|info| info.retry_delay);
        Self {
            status: http_status(status.code(), reason.parse().ok()),
            message: status.message().to_owned(),
            reason,
            details,
            retry_after_seconds: delay.map(|delay| delay.as_secs().max(1)),
        }
    }
}

impl From<GatewayError> for ApiError {
    fn from(error: GatewayError) -> Self {
        Status::from(error).into()
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        self.respond_with(self.to_json())
    }
}

/// The response to an API request that the port's auth middleware refused.
pub(crate) fn refusal(status: StatusCode, message: &str) -> Response {
    let reason = match status {
        StatusCode::UNAUTHORIZED => Reason::Unauthenticated,
        _ => Reason::PermissionDenied,
    };
    ApiError::new(status, reason, message).into_response()
}

fn http_status(code: Code, reason: Option<Reason>) -> StatusCode {
    match (code, reason) {
        (_, Some(Reason::CompareFailed)) => StatusCode::PRECONDITION_FAILED,
        (_, Some(Reason::ValueTooLong)) => StatusCode::PAYLOAD_TOO_LARGE,
        (_, Some(Reason::RevisionCollected)) => StatusCode::GONE,
        (_, Some(Reason::QuotaExceeded | Reason::DiskFull)) => StatusCode::INSUFFICIENT_STORAGE,
        (Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange, _) => {
            StatusCode::BAD_REQUEST
        }
        (Code::Unauthenticated, _) => StatusCode::UNAUTHORIZED,
        (Code::PermissionDenied, _) => StatusCode::FORBIDDEN,
        (Code::NotFound, _) => StatusCode::NOT_FOUND,
        (Code::AlreadyExists | Code::Aborted, _) => StatusCode::CONFLICT,
        (Code::ResourceExhausted, _) => StatusCode::TOO_MANY_REQUESTS,
        (Code::Unimplemented, _) => StatusCode::NOT_IMPLEMENTED,
        (Code::Unavailable, _) => StatusCode::SERVICE_UNAVAILABLE,
        (Code::DeadlineExceeded, _) => StatusCode::GATEWAY_TIMEOUT,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
