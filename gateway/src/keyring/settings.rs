//! What the catalog's settings record about encryption keys, and which key becomes active. No I/O.

use std::collections::BTreeSet;

use quorate_cluster::catalog::KeyspaceView;
use quorate_proto::internal::Catalog;
use quorate_proto::v1::NodeSecretKeys;

/// Setting: the ID of the key that encrypts new secrets.
pub(super) const ACTIVE: &str = "secret-key";
/// Prefix of the settings that list the keys that a keyspace's current values may need.
const NEEDED: &str = "secret-keys-of/";
/// Maximum number of keys that are recorded for one keyspace at once.
pub const NEEDED_KEYS_MAX: usize = 2048;

/// The ID of the key that encrypts new secrets; empty if none has been chosen.
pub fn active_key(catalog: &Catalog) -> &str {
    catalog.settings.get(ACTIVE).map_or("", String::as_str)
}

fn needed_setting(keyspace: u32) -> String {
    format!("{NEEDED}{keyspace}")
}

/// The IDs of the keys that a keyspace's current values may need.
pub fn needed_keys(catalog: &Catalog, keyspace: &KeyspaceView) -> BTreeSet<String> {
    let list = catalog.settings.get(&needed_setting(keyspace.id.0));
    let ids = list.into_iter().flat_map(|list| list.split(','));
    ids.map(str::to_owned).collect()
}

/// Replaces a keyspace's [`needed_keys`], and forgets those of dropped keyspaces. Ignores malformed IDs.
pub fn set_needed_keys(catalog: &mut Catalog, keyspace: &KeyspaceView, ids: &[String]) {
    let is_valid = |id: &&str| {
        id.len() == 2 * quorate_types::sealed::KEY_ID_BYTES
            && id.bytes().all(|byte| byte.is_ascii_hexdigit())
    };
    let ids: BTreeSet<&str> =
        ids.iter().map(String::as_str).filter(is_valid).take(NEEDED_KEYS_MAX).collect();
    let others = catalog.keyspaces.iter().filter(|other| other.id != keyspace.id.0);
    let others: BTreeSet<String> = others.map(|other| needed_setting(other.id)).collect();
    catalog.settings.retain(|name, _| !name.starts_with(NEEDED) || others.contains(name));
    if !ids.is_empty() {
        catalog.settings.insert(needed_setting(keyspace.id.0), Vec::from_iter(ids).join(","));
    }
}

/// The key that should replace `active`, if any. The first choice needs a majority that has the key. A later
/// one needs all nodes to list the key first, so that no minority can change it, and every node can read it.
pub(super) fn next_active<'a>(active: &str, nodes: &'a [NodeSecretKeys]) -> Option<&'a String> {
    let firsts = || nodes.iter().filter_map(|node| node.loaded.first());
    let holders = |id: &String| nodes.iter().filter(|node| node.loaded.contains(id)).count();
    let votes = |id: &String| firsts().filter(|first| *first == id).count();
    let best = firsts().max_by_key(|id| (holders(id), votes(id)))?;
    let is_agreed = match active {
        "" => 2 * holders(best) > nodes.len(),
        _ => votes(best) == nodes.len(),
    };
    (is_agreed && best != active).then_some(best)
}
