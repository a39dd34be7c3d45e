//! The console: pages for operators in a browser, on the HTTP port. The files are inside the program and need
//! nothing from elsewhere.
//!
//! `files` serves the page itself, which says nothing of the cluster. What it shows it asks of `data`, with the
//! rights of whoever asks. `origin` refuses pages of others. Configuration and flags are the client
//! library's business, so for those the console is a client of its own node (`question`).

mod configuration;
mod data;
mod files;
mod flags;
mod keys;
pub(crate) mod origin;
mod query;
mod question;
mod ranges;
mod shown;

use axum::Router;
use axum::http::HeaderValue;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, HeaderName, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
    X_FRAME_OPTIONS,
};
use axum::middleware::map_response;
use axum::response::Response;
use axum::routing::get;

use crate::gateway::Gateway;

pub(crate) use self::data::PAGES as DATA_PAGES;
pub(crate) use self::files::PATHS as FILE_PATHS;

/// The page may load its own files, ask its own node, and nothing else; no page may frame it.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
const CROSS_ORIGIN_RESOURCE_POLICY: HeaderName =
    HeaderName::from_static("cross-origin-resource-policy");

/// The console of one node.
pub(crate) fn router(gateway: Gateway) -> Router {
    let files = FILE_PATHS.iter().fold(Router::new(), |router, path| {
        router.route(path, get(files::show))
    });
    let data = data::router(gateway);
    files.merge(data).layer(map_response(guarded))
}

/// Adds what keeps a browser from doing more than the page needs.
async fn guarded(mut answer: Response) -> Response {
    let headers = answer.headers_mut();
    let always = [
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (X_FRAME_OPTIONS, "DENY"),
        (REFERRER_POLICY, "no-referrer"),
        (CROSS_ORIGIN_RESOURCE_POLICY, "same-origin"),
    ];
    for (name, value) in always {
        headers.insert(name, HeaderValue::from_static(value));
    }
    let unless_said = headers.entry(CACHE_CONTROL);
    unless_said.or_insert(HeaderValue::from_static("no-store"));
    answer
}
