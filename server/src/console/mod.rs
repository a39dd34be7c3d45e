//! The web console for operators, served on the HTTP port. Its files are embedded in the binary and load no
//! external resources.
//!
//! `files` serves the static page, which contains no cluster data. The page fetches its data from `data`,
//! with the caller's permissions. Configuration and flags are implemented in the client library, so for those
//! the console acts as a client of its own node (`request`).

mod changes;
mod configuration;
mod data;
mod files;
mod flags;
mod json;
mod keys;
mod outages;
mod paging;
mod partitions;
pub(crate) mod query;
mod ranges;
mod request;

use axum::Router;
use axum::http::HeaderValue;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, HeaderName, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
    X_FRAME_OPTIONS,
};
use axum::middleware::map_response;
use axum::response::Response;
use axum::routing::get;
use quorate_gateway::Gateway;

pub(crate) use self::data::PAGES as DATA_PAGES;
pub(crate) use self::files::PATHS as FILE_PATHS;
pub(crate) use self::partitions::with_partitions;

/// The content security policy: the page may load only its own files and call only its own node, and may not
/// be framed.
const CSP: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
const CROSS_ORIGIN_RESOURCE_POLICY: HeaderName =
    HeaderName::from_static("cross-origin-resource-policy");

/// Returns the console's routes.
pub(crate) fn router(gateway: Gateway) -> Router {
    let files = FILE_PATHS
        .iter()
        .fold(Router::new(), |router, path| router.route(path, get(files::serve_file)));
    let data = data::router(gateway);
    files.merge(data).layer(map_response(add_security_headers))
}

/// Adds security headers that restrict the browser to what the page needs.
async fn add_security_headers(mut response: Response) -> Response {
    let headers = response.headers_mut();
    let security_headers = [
        (CONTENT_SECURITY_POLICY, CSP),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (X_FRAME_OPTIONS, "DENY"),
        (REFERRER_POLICY, "no-referrer"),
        (CROSS_ORIGIN_RESOURCE_POLICY, "same-origin"),
    ];
    for (name, value) in security_headers {
        headers.insert(name, HeaderValue::from_static(value));
    }
    let cache_control = headers.entry(CACHE_CONTROL);
    cache_control.or_insert(HeaderValue::from_static("no-store"));
    response
}
