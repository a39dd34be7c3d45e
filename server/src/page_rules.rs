//! The permissions that each HTTP page needs. Those of gRPC calls are in `quorate_gateway::access::rules`.

use quorate_cluster::access::Permission;
use quorate_gateway::access::rules::Rule;

use crate::{api, console, monitoring};

/// The pages of the HTTP port, and their rules.
const PAGES: [(&str, Rule); 6] = [
    ("/healthz", Rule::Open),
    ("/readyz", Rule::Open),
    ("/metrics", Rule::User),
    (monitoring::RULES_PATH, Rule::User),
    (monitoring::DASHBOARD_PATH, Rule::User),
    ("/debug/ranges", Rule::Everything(Permission::Read)),
];

/// Returns all pages and their rules, including the console's.
fn pages() -> impl Iterator<Item = (&'static str, Rule)> {
    let files = console::FILE_PATHS.iter().map(|path| (*path, Rule::Open));
    PAGES.into_iter().chain(files).chain(console::DATA_PAGES).chain(api::PAGES)
}

/// Returns the rule for a page. An unknown path needs admin permission on everything.
pub(crate) fn page_rule(path: &str) -> Rule {
    let found = pages().find(|(page, _)| *page == path);
    match found {
        Some((_, rule)) => rule,
        // These paths contain keys, whose permissions the gateway checks.
        None if api::is_api_path(path) => Rule::Request,
        None => Rule::Everything(Permission::Admin),
    }
}

/// Returns every path that a node serves over plain HTTP, on its own port and on the etcd port. Paths of
/// etcd's JSON gateway come with the gRPC service and method that they map to.
pub fn http_paths() -> impl Iterator<Item = (String, Option<(&'static str, &'static str)>)> {
    let pages = pages().map(|(path, _)| (path.to_owned(), None));
    pages.chain(quorate_etcd::paths_served())
}
