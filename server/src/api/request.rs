//! Reads the parameters, headers and body of an API request, and passes its operations to the gateway.

use std::convert::Infallible;
use std::fmt::Display;
use std::str::FromStr;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::extract::FromRequestParts;
use axum::http::StatusCode;
use axum::http::request::Parts;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use futures::StreamExt;
use percent_encoding::percent_decode_str;
use quorate_gateway::access::Principal;
use quorate_gateway::request::consistency::ladder_to_wire;
use quorate_gateway::request::response::OperationResponse;
use quorate_gateway::{Context, Gateway, GatewayError};
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_types::limits::{TIMEOUT_DEFAULT, TIMEOUT_MAX_SECONDS};
use quorate_types::{Ladder, Reason, parse_duration};
use tokio::time::{Instant, timeout};

use super::error::ApiError;
use crate::console::query::Query;

/// Maximum time to receive a request's body.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// The header that carries a session token, in both directions.
pub(super) const SESSION_HEADER: &str = "quorate-session";
/// The header that carries a causal context, in both directions.
pub(super) const CONTEXT_HEADER: &str = "quorate-context";

/// An API request without its body.
pub(super) struct ApiRequest {
    pub(super) gateway: Gateway,
    pub(super) parts: Parts,
    pub(super) query: Query,
    principal: Principal,
}

impl FromRequestParts<Gateway> for ApiRequest {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, gateway: &Gateway) -> Result<Self, Infallible> {
        // HTTP libraries encode a space in a query as `+`.
        let query = parts.uri.query().map(|query| query.replace('+', "%20"));
        Ok(Self {
            gateway: gateway.clone(),
            query: Query::parse(query.as_deref()),
            principal: Principal::from_extensions(&parts.extensions).per_request(),
            parts: parts.clone(),
        })
    }
}

impl ApiRequest {
    /// Rejects unknown and repeated parameters: a misspelled `keyspace` must not select the default one.
    pub(super) fn allow_parameters(&self, allowed: &[&str]) -> Result<(), ApiError> {
        let mut unused = allowed.to_vec();
        for name in self.query.names() {
            let Some(index) = unused.iter().position(|known| name == known) else {
                let (name, allowed) = (name.escape_ascii(), allowed.join(", "));
                let problem =
                    format!("unknown or repeated parameter `{name}`; expected: {allowed}");
                return Err(ApiError::invalid("query", problem));
            };
            unused.swap_remove(index);
        }
        Ok(())
    }

    /// The percent-decoded path after the route's fixed part.
    pub(super) fn path_after(&self, route: &str) -> Bytes {
        let rest = self.parts.uri.path().strip_prefix(route);
        percent_decode_str(rest.unwrap_or_default()).collect()
    }

    /// Parses a query parameter. Returns `None` if it is absent.
    pub(super) fn parameter<T: FromStr<Err: Display>>(
        &self,
        name: &'static str,
    ) -> Result<Option<T>, ApiError> {
        let is_present = self.query.names().any(|present| present == name);
        let parsed = is_present.then(|| self.query.text(name).parse());
        parsed.transpose().map_err(|error| ApiError::invalid(name, error))
    }

    /// Parses a query parameter that is a positive duration, such as `30s`.
    pub(super) fn duration(&self, name: &'static str) -> Result<Option<Duration>, ApiError> {
        let text = self.parameter::<String>(name)?;
        match text.as_deref().map(parse_duration).transpose() {
            Ok(Some(Duration::ZERO)) => Err(ApiError::invalid(name, "must be positive")),
            parsed => parsed.map_err(|error| ApiError::invalid(name, error)),
        }
    }

    pub(super) fn header(&self, name: &'static str) -> Result<Option<&str>, ApiError> {
        let text = self.parts.headers.get(name).map(|value| value.to_str());
        text.transpose().map_err(|_| ApiError::invalid(name, "must be ASCII text"))
    }

    /// Decodes a header that repeats a token from an earlier response.
    pub(super) fn token_header(&self, name: &'static str) -> Result<Option<Bytes>, ApiError> {
        self.header(name)?.map(|text| decode_token(name, text)).transpose()
    }

    pub(super) fn keyspace(&self) -> Result<String, ApiError> {
        match self.parameter::<String>("keyspace")? {
            // Unlike in gRPC, empty differs from absent. It usually comes from an unset shell variable.
            Some(name) if name.is_empty() => Err(ApiError::invalid(
                "keyspace",
                "is empty; name a keyspace, or omit the parameter",
            )),
            name => Ok(name.unwrap_or_else(|| "default".to_owned())),
        }
    }

    /// The requested level and session.
    pub(super) fn consistency(&self) -> Result<v1::Consistency, ApiError> {
        let ladder = self.parameter::<Ladder>("level")?;
        let rungs = ladder.as_ref().map(ladder_to_wire).unwrap_or_default();
        let needs_session = rungs.iter().any(|rung| rung.level() == v1::Level::Session);
        let session_token = match self.header(SESSION_HEADER)? {
            Some("new" | "") => Bytes::from_static(&[0]),
            None if needs_session => {
                let problem =
                    "level session needs this header, from the previous response or set to `new`";
                return Err(ApiError::invalid(SESSION_HEADER, problem));
            }
            token => decode_token(SESSION_HEADER, token.unwrap_or_default())?,
        };
        Ok(v1::Consistency {
            rungs,
            no_session: session_token.is_empty(),
            session_token,
            ..v1::Consistency::default()
        })
    }

    /// Starts the request's timeout.
    pub(super) fn context(&self) -> Result<Context, ApiError> {
        let limit = self.duration("timeout")?.unwrap_or(TIMEOUT_DEFAULT);
        if limit > Duration::from_secs(TIMEOUT_MAX_SECONDS) {
            let problem = format!("exceeds the limit of {TIMEOUT_MAX_SECONDS} s");
            return Err(ApiError::invalid("timeout", problem));
        }
        let now = Instant::now();
        Ok(Context::new(now, now + limit))
    }

    /// Authorizes and serves an operation whose response has the type `R`.
    pub(super) async fn serve<R: OperationResponse>(
        &self,
        request: Request,
        context: Context,
    ) -> Result<R, ApiError> {
        let served = self.gateway.boxed().authorize_and_serve(&self.principal, request, context);
        R::unpack(served.await?)
            .ok_or_else(|| GatewayError::internal("unexpected response type").into())
    }

    /// Reads all pages of a scan. The result has the first page's receipt.
    pub(super) async fn scan_all(
        &self,
        mut scan: v1::ScanRequest,
        max_bytes: usize,
    ) -> Result<v1::ScanResponse, ApiError> {
        let context = self.context()?;
        let mut memory = self.gateway.admission().start_assembly();
        let (mut all, mut bytes) = (v1::ScanResponse::default(), 0);
        loop {
            let page: v1::ScanResponse = self.serve(Request::Scan(scan.clone()), context).await?;
            for entry in &page.entries {
                bytes += size_of::<v1::KeyValue>() + entry.key.len() + entry.value.len();
            }
            if bytes > max_bytes {
                let message = format!(
                    "the prefix holds more than {max_bytes} bytes; use a longer prefix, or list it with /v1/kv"
                );
                return Err(ApiError::new(
                    StatusCode::BAD_REQUEST,
                    Reason::ResponseTooLarge,
                    message,
                ));
            }
            memory.resize(bytes)?;
            all.entries.extend(page.entries);
            all.receipt = all.receipt.or(page.receipt);
            if page.next_page_token.is_empty() {
                return Ok(all);
            }
            scan.page_token = page.next_page_token;
        }
    }

    /// Reads the body. The bytes received so far count toward the node's limit on requests in flight.
    pub(super) async fn read_body(&self, body: Body, max_bytes: usize) -> Result<Bytes, ApiError> {
        if self.header("content-encoding")?.is_some_and(|encoding| encoding != "identity") {
            let error =
                ApiError::invalid("content-encoding", "not supported; send the body uncompressed");
            return Err(error.with_status(StatusCode::UNSUPPORTED_MEDIA_TYPE));
        }
        // RFC 9110, section 14.5: the part would be taken for the whole.
        if self.parts.headers.contains_key("content-range") {
            return Err(ApiError::invalid("content-range", "not supported; send the whole value"));
        }
        let too_large = || {
            let message = format!("the body exceeds the limit of {max_bytes} bytes");
            ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, Reason::ValueTooLong, message)
        };
        if body.size_hint().lower() > max_bytes as u64 {
            return Err(too_large());
        }
        let read = async {
            let (mut chunks, mut bytes) = (body.into_data_stream(), Vec::new());
            loop {
                let _permit = self.gateway.admission().admit(bytes.len())?;
                let Some(chunk) = chunks.next().await else {
                    return Ok(bytes.into());
                };
                bytes.extend_from_slice(&chunk.map_err(|error| ApiError::invalid("body", error))?);
                if bytes.len() > max_bytes {
                    return Err(too_large());
                }
            }
        };
        timeout(BODY_TIMEOUT, read).await.map_err(|_| {
            let message = format!("the body did not arrive within {BODY_TIMEOUT:?}");
            ApiError::new(StatusCode::REQUEST_TIMEOUT, Reason::TimedOut, message)
        })?
    }
}

/// Encodes an opaque token for use in a header or URL.
pub(super) fn encode_token(token: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(token)
}

/// The inverse of [`encode_token`].
pub(super) fn decode_token(field: &'static str, text: &str) -> Result<Bytes, ApiError> {
    let token = URL_SAFE_NO_PAD.decode(text);
    token.map(Bytes::from).map_err(|_| invalid_token(field))
}

pub(super) fn invalid_token(field: &'static str) -> ApiError {
    ApiError::invalid(field, "invalid token; copy it unchanged from a response")
}
