//! The console's static files, embedded in the binary. They need no authentication, because they reveal
//! nothing about the cluster.

use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, ETAG, IF_NONE_MATCH};
use axum::http::{Extensions, HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse, Response};

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";
const SVG: &str = "image/svg+xml";

/// Embeds files from the `page` directory, each under its URL path.
macro_rules! files {
    ($($path:literal: $kind:expr, $file:literal;)*) => {
        /// The URL paths of the files.
        pub(crate) const PATHS: &[&str] = &[$($path),*];
        const FILES: &[(&str, &str, &str)] = &[$(($path, $kind, include_str!(concat!("page/", $file)))),*];
    };
}

files! {
    "/": HTML, "index.html";
    "/console/style.css": CSS, "style.css";
    "/console/icon.svg": SVG, "icon.svg";
    "/console/actions.js": SCRIPT, "actions.js";
    "/console/changes.js": SCRIPT, "changes.js";
    "/console/cluster.js": SCRIPT, "cluster.js";
    "/console/configuration.js": SCRIPT, "configuration.js";
    "/console/dom.js": SCRIPT, "dom.js";
    "/console/flags.js": SCRIPT, "flags.js";
    "/console/format.js": SCRIPT, "format.js";
    "/console/heat.js": SCRIPT, "heat.js";
    "/console/key.js": SCRIPT, "key.js";
    "/console/keys.js": SCRIPT, "keys.js";
    "/console/levels.js": SCRIPT, "levels.js";
    "/console/loader.js": SCRIPT, "loader.js";
    "/console/main.js": SCRIPT, "main.js";
    "/console/metrics.js": SCRIPT, "metrics.js";
    "/console/pager.js": SCRIPT, "pager.js";
    "/console/partitions.js": SCRIPT, "partitions.js";
    "/console/ranges.js": SCRIPT, "ranges.js";
    "/console/requests.js": SCRIPT, "requests.js";
    "/console/rollout.js": SCRIPT, "rollout.js";
    "/console/search.js": SCRIPT, "search.js";
    "/console/session.js": SCRIPT, "session.js";
    "/console/traffic.js": SCRIPT, "traffic.js";
    "/console/value.js": SCRIPT, "value.js";
    "/console/view.js": SCRIPT, "view.js";
}

/// Serves the file at a path, or `304 Not Modified` if the browser's ETag matches.
pub(super) async fn serve_file(uri: Uri, headers: HeaderMap, extensions: Extensions) -> Response {
    let file = FILES.iter().find(|(path, ..)| *path == uri.path());
    let Some((_, kind, text)) = file else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let text = super::partitions::replacement(uri.path(), &extensions).unwrap_or(*text);
    let tag = format!("\"{:08x}\"", crc32fast::hash(text.as_bytes()));
    let is_cached = headers.get(IF_NONE_MATCH).is_some_and(|etag| *etag == *tag);
    let cache_headers = [(ETAG, tag), (CACHE_CONTROL, "no-cache".to_owned())];
    if is_cached {
        return (StatusCode::NOT_MODIFIED, cache_headers).into_response();
    }
    (cache_headers, [(CONTENT_TYPE, *kind)], text).into_response()
}
