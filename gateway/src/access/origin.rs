//! Checks that stop web pages from using a node through their visitors' browsers.
//!
//! Without CORS headers, pages of other origins cannot read the node's responses. They can still send a
//! `POST` (cross-site request forgery), which `Sec-Fetch-Site` or `Origin` gives away. With DNS rebinding, a
//! foreign page whose host name resolves to this node is same-origin to the browser. Unless TLS or
//! authentication protects the data, a browser must therefore address the node by an IP address, `localhost`,
//! or the host name of a node in the catalog. The HTTP port exempts the hosts and origins that are configured.

use std::net::IpAddr;

use axum::http::header::{CONTENT_TYPE, HOST, ORIGIN};
use axum::http::{HeaderMap, Method, Request, Version};
use quorate_cluster::catalog::CatalogView;
use quorate_raft::RaftNode;
use quorate_tls::Caller;

/// The header in which a browser reports how the requesting page relates to this origin. Browsers omit it
/// without TLS, except on loopback.
const FETCH_SITE_HEADER: &str = "sec-fetch-site";
const CROSS_SITE_REASON: &str = "requests from pages of other web sites are not served";

/// Returns the reason to refuse a request for the console's data, or `None` to accept it. `skip_host_check`
/// skips the host check: the caller has been authorized, or the node's TLS certificate covers the host name.
pub fn console_rejection_reason(
    headers: &HeaderMap,
    catalog: &CatalogView,
    skip_host_check: bool,
) -> Option<String> {
    if header(headers, FETCH_SITE_HEADER).is_some_and(is_other_site) {
        return Some("console data is served only to the console page".to_owned());
    }
    if skip_host_check {
        return None;
    }
    unknown_host_reason(header(headers, HOST.as_str()).unwrap_or_default(), catalog)
}

/// Returns the reason to refuse a gRPC call or a call of etcd's JSON API, or `None` to accept it.
///
/// Browsers send `Origin` with every `POST`. Other clients do not, and may use any host name, such as that of
/// a load balancer.
pub fn api_rejection_reason<B>(node: &RaftNode, request: &Request<B>) -> Option<String> {
    let headers = request.headers();
    let (origin, site) = (header(headers, ORIGIN.as_str()), header(headers, FETCH_SITE_HEADER));
    if (origin.is_none() && site.is_none()) || request.method() == Method::GET {
        return None;
    }
    let authority = request.uri().authority().map(|authority| authority.as_str());
    let host = authority.or(header(headers, HOST.as_str())).unwrap_or_default();
    // Across sites, this content type needs a CORS preflight, which only a gRPC-Web proxy can have granted.
    let is_grpc = header(headers, CONTENT_TYPE.as_str())
        .is_some_and(|kind| kind.starts_with("application/grpc"));
    if is_cross_site(headers, host) && !is_grpc {
        return Some(CROSS_SITE_REASON.to_owned());
    }
    let catalog = node.catalog();
    // Browsers use HTTP/2 only with TLS.
    let is_guarded = request.version() == Version::HTTP_2
        || request.extensions().get::<Caller>().is_some_and(|caller| caller.is_secure)
        || catalog.access().is_enabled();
    if is_guarded {
        return None;
    }
    unknown_host_reason(host, &catalog)
}

/// Returns the reason to refuse a request to the HTTP API, or `None` to accept it. `skip_host_check`: TLS
/// or authentication protects the data, or the operator has allowed the host.
///
/// A rebound page's `GET` has no header that tells it from another client's, so all reads need a known host.
pub fn http_api_rejection_reason<B>(
    request: &Request<B>,
    catalog: &CatalogView,
    skip_host_check: bool,
) -> Option<String> {
    let headers = request.headers();
    let host = header(headers, HOST.as_str()).unwrap_or_default();
    if is_cross_site(headers, host) {
        return Some(format!(
            "{CROSS_SITE_REASON}; `quorate server --http-allowed-origins` lets a site read"
        ));
    }
    let may_be_browser = request.method().is_safe() || headers.contains_key(ORIGIN);
    if skip_host_check || !may_be_browser {
        return None;
    }
    unknown_host_reason(host, catalog).as_deref().map(with_remedies)
}

/// Returns the reason to refuse a request for metrics or a debug page that neither TLS nor authentication protects, or
/// `None` to accept it. Links from other sites are served, because their pages cannot read the response.
pub fn diagnostics_rejection_reason<B>(node: &RaftNode, request: &Request<B>) -> Option<String> {
    let authority = request.uri().authority().map(|authority| authority.as_str());
    // Browsers always name a host.
    let host = authority.or(header(request.headers(), HOST.as_str()))?;
    // A node that is still joining is not in its catalog.
    if host_of(host).eq_ignore_ascii_case(host_of(node.advertised_endpoint())) {
        return None;
    }
    unknown_host_reason(host, &node.catalog()).as_deref().map(with_remedies)
}

fn with_remedies(reason: &str) -> String {
    format!(
        "{reason}; other clients can send `Host: localhost`. To allow the name, start the node with \
         --http-allowed-hosts, or use TLS or access control"
    )
}

/// Whether a browser sent the request for a page that is not from `host`.
fn is_cross_site(headers: &HeaderMap, host: &str) -> bool {
    match header(headers, FETCH_SITE_HEADER) {
        Some(site) => is_other_site(site),
        None => header(headers, ORIGIN.as_str()).is_some_and(|origin| {
            let page = origin.split_once("://");
            !page.is_some_and(|(_, page_host)| page_host.eq_ignore_ascii_case(host))
        }),
    }
}

/// Returns a header's value, which is empty if it is not text.
fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}

fn is_other_site(fetch_site: &str) -> bool {
    !["same-origin", "none"].contains(&fetch_site)
}

fn unknown_host_reason(authority: &str, catalog: &CatalogView) -> Option<String> {
    let host = host_of(authority);
    if is_address(host) || is_node_host(host, catalog) {
        return None;
    }
    Some(format!(
        "unknown host `{host}`: in a browser, use the node's IP address, `localhost`, or its advertised host name"
    ))
}

/// Returns the host part of `HOST:PORT` or `HOST`.
fn host_of(text: &str) -> &str {
    match text.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        Some(_) | None => text,
    }
}

fn is_address(host: &str) -> bool {
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    host.eq_ignore_ascii_case("localhost") || bare.parse::<IpAddr>().is_ok()
}

fn is_node_host(host: &str, catalog: &CatalogView) -> bool {
    let names = catalog.nodes().iter().flat_map(|node| [&node.endpoint, &node.http]);
    let mut names = names.map(|address| host_of(address));
    names.any(|name| !name.is_empty() && name.eq_ignore_ascii_case(host))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_host_is_rejected_unless_authorized() {
        let catalog = CatalogView::default();
        let check = |host: &str, site: Option<&str>, skip_host_check, expected| {
            let mut headers = HeaderMap::new();
            headers.insert(HOST, host.parse().unwrap());
            if let Some(site) = site {
                headers.insert(FETCH_SITE_HEADER, site.parse().unwrap());
            }
            let rejection_reason = console_rejection_reason(&headers, &catalog, skip_host_check);
            assert_eq!(
                rejection_reason.is_some(),
                expected,
                "{host}, {site:?}: {rejection_reason:?}"
            );
        };
        check("127.0.0.1:7451", None, false, false);
        check("[::1]:7451", Some("same-origin"), false, false);
        check("localhost", Some("none"), false, false);
        check("rebound.example:7451", Some("same-origin"), false, true);
        check("node-1.example:7451", None, true, false);
        check("127.0.0.1:7451", Some("cross-site"), false, true);
        check("127.0.0.1:7451", Some("same-site"), true, true);
    }
}
