//! Origin checks for the console. The node sends no CORS headers, so pages of other origins cannot read its
//! responses. The remaining risk is DNS rebinding: a foreign page whose host name resolves to this node is
//! same-origin to the browser. The `Host` header gives such a page away.
//!
//! Unless TLS or authentication protects the data, the requested host must therefore be an IP address,
//! `localhost`, or the host name of a node in the catalog.

use std::net::IpAddr;

use axum::http::HeaderMap;
use axum::http::header::HOST;
use quorate_cluster::catalog::CatalogView;

/// The header in which a browser reports how the requesting page relates to this origin.
const FETCH_SITE_HEADER: &str = "sec-fetch-site";

/// Returns the reason to refuse a request, or `None` to accept it. `skip_host_check` skips the host check:
/// the caller has been authorized, or the node's TLS certificate covers the host name.
pub(crate) fn rejection_reason(
    headers: &HeaderMap,
    catalog: &CatalogView,
    skip_host_check: bool,
) -> Option<String> {
    let site = headers
        .get(FETCH_SITE_HEADER)
        .and_then(|site| site.to_str().ok());
    if site.is_some_and(|site| !["same-origin", "none"].contains(&site)) {
        return Some("console data is served only to the console page\n".to_owned());
    }
    if skip_host_check {
        return None;
    }
    let host = headers.get(HOST).and_then(|host| host.to_str().ok());
    let host = host_of(host.unwrap_or_default());
    if is_address(host) || is_node_host(host, catalog) {
        return None;
    }
    Some(format!(
        "unknown host `{host}`: open the console using the node's IP address, `localhost`, or its \
         advertised host name\n"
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
    let names = catalog
        .nodes()
        .iter()
        .flat_map(|node| [&node.endpoint, &node.http]);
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
            let rejection_reason = rejection_reason(&headers, &catalog, skip_host_check);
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
