//! The host names and web origins that an operator allows on the HTTP port, and the CORS headers for those
//! origins. `quorate_gateway::access::origin` has the checks that apply to all others.

use std::future::ready;
use std::str::FromStr;
use std::sync::Arc;

use axum::extract::Request;
use axum::http::uri::Authority;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::FutureExt;
use quorate_gateway::request::handler::Handler;

use crate::api::is_api_path;

/// A DNS name under which clients reach the HTTP port, at any port number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AllowedHost(String);

impl FromStr for AllowedHost {
    type Err = String;

    fn from_str(text: &str) -> Result<AllowedHost, String> {
        let name = text.trim().trim_end_matches('.');
        let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
        if name.is_empty() || !name.bytes().all(is_valid) {
            return Err(format!(
                "invalid host `{text}`: expected a name without port or wildcard, such as kv.example"
            ));
        }
        Ok(AllowedHost(name.to_ascii_lowercase()))
    }
}

/// The origin of web pages that may read keys and evaluate flags, spelled as browsers send it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AllowedOrigin(String);

impl FromStr for AllowedOrigin {
    type Err = String;

    fn from_str(text: &str) -> Result<AllowedOrigin, String> {
        let invalid = || {
            format!(
                "invalid origin `{text}`: expected a URL without path or wildcard, such as https://app.example"
            )
        };
        let origin = text.trim().trim_end_matches('/').to_ascii_lowercase();
        let (scheme, authority) = origin.split_once("://").ok_or_else(invalid)?;
        if scheme.is_empty()
            || origin.contains(['*', '@', ','])
            || authority.parse::<Authority>().is_err()
        {
            return Err(invalid());
        }
        let without_default_port = match scheme {
            "http" => origin.strip_suffix(":80"),
            "https" => origin.strip_suffix(":443"),
            _ => None,
        };
        Ok(AllowedOrigin(without_default_port.unwrap_or(&origin).to_owned()))
    }
}

/// What the HTTP port accepts in addition to the node's own names and pages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Allowlist {
    /// The names of proxies and load balancers.
    pub hosts: Vec<AllowedHost>,
    /// Other web sites.
    pub origins: Vec<AllowedOrigin>,
}

impl Allowlist {
    /// Whether a request is addressed to an allowed host.
    pub(crate) fn allows_host(&self, request: &Request) -> bool {
        let authority = request.headers().get(header::HOST).and_then(|it| it.to_str().ok());
        let host = authority.and_then(|it| it.split(':').next()?.parse().ok());
        host.is_some_and(|host| self.hosts.contains(&host))
    }

    /// Returns a request's origin, if that origin is allowed and the request only reads.
    pub(crate) fn allowed_origin(&self, request: &Request) -> Option<HeaderValue> {
        let (origin, path) = (request.headers().get(header::ORIGIN)?, request.uri().path());
        let is_read =
            path.starts_with("/ofrep/") || is_api_path(path) && request.method().is_safe();
        let is_listed = self.origins.iter().any(|allowed| *origin == allowed.0);
        (is_read && is_listed).then(|| origin.clone())
    }

    /// Responds to the preflight requests of allowed origins, and lets them read the responses of `next`.
    pub(crate) fn with_cors(self: Arc<Self>, next: Handler) -> Handler {
        Handler::new(move |request| {
            let Some(origin) = self.allowed_origin(&request) else {
                return next.run(request);
            };
            let response = if request.method() == Method::OPTIONS {
                ready(preflight_response(&request)).boxed()
            } else {
                next.run(request)
            };
            let headers = [
                (header::ACCESS_CONTROL_ALLOW_ORIGIN, origin),
                (header::ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("*")),
                (header::VARY, HeaderValue::from_static("origin")),
            ];
            response.map(|response| (headers, response).into_response()).boxed()
        })
    }
}

/// Allows all request headers, but no methods beyond `GET`, `HEAD` and `POST`, which need no permission.
fn preflight_response(request: &Request) -> Response {
    let names = request.headers().get(header::ACCESS_CONTROL_REQUEST_HEADERS);
    let allowed = names.map(|names| [(header::ACCESS_CONTROL_ALLOW_HEADERS, names.clone())]);
    (StatusCode::NO_CONTENT, allowed, [(header::ACCESS_CONTROL_MAX_AGE, "600")]).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_normalized_and_patterns_are_rejected() {
        assert_eq!("KV.example.".parse(), Ok(AllowedHost("kv.example".to_owned())));
        assert_eq!(
            "https://App.example:443/".parse(),
            Ok(AllowedOrigin("https://app.example".to_owned()))
        );
        for invalid in ["", "*", "a:80", "https://*.example", "https://a/page", "https://"] {
            assert!(invalid.parse::<AllowedHost>().is_err(), "{invalid}");
            assert!(invalid.parse::<AllowedOrigin>().is_err(), "{invalid}");
        }
        assert!("null".parse::<AllowedOrigin>().is_err());
    }
}
