//! What the catalog's `settings` store for the etcd API: each node's client address, and which keyspaces are compacted
//! automatically.

use quorate_proto::internal::Catalog;
use quorate_types::NodeId;

fn endpoint_setting(node: NodeId) -> String {
    format!("etcd-endpoint/{node}")
}

/// Setting: present if the keyspace is compacted automatically. Earlier releases stored a history for every etcd
/// keyspace and ignored it, so the history alone must not delete anything.
fn compaction_setting(keyspace: u32) -> String {
    format!("etcd-compaction/{keyspace}")
}

/// The `HOST:PORT` of a node's etcd API, or an empty string if it has none.
pub fn endpoint_of(catalog: &Catalog, node: NodeId) -> &str {
    catalog.settings.get(&endpoint_setting(node)).map_or("", String::as_str)
}

/// Records the address of a node's etcd API.
pub fn set_endpoint(next: &mut Catalog, node: NodeId, endpoint: &str) {
    match endpoint {
        "" => next.settings.remove(&endpoint_setting(node)),
        _ => next.settings.insert(endpoint_setting(node), endpoint.to_owned()),
    };
}

/// Whether the revisions of a keyspace are compacted once they are older than its history.
pub fn compacts_automatically(catalog: &Catalog, keyspace: u32) -> bool {
    catalog.settings.contains_key(&compaction_setting(keyspace))
}

/// Enables or disables the automatic compaction of a keyspace.
pub fn set_compaction(next: &mut Catalog, keyspace: u32, is_enabled: bool) {
    if is_enabled {
        next.settings.insert(compaction_setting(keyspace), String::new());
    } else {
        next.settings.remove(&compaction_setting(keyspace));
    }
}
