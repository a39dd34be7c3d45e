//! Where the catalog's `settings` store the alarms of etcd keyspaces. `quorate-etcd` sets and enforces them.

use quorate_proto::internal::Catalog;

/// The prefix of the settings that store alarms.
pub const SETTINGS: &str = "etcd-alarm/";

/// Returns the settings prefix of one keyspace's alarms.
pub fn prefix_of(keyspace: u32) -> String {
    format!("{SETTINGS}{keyspace}/")
}

/// Removes the alarms of a dropped keyspace from a catalog.
pub fn without_alarms(mut catalog: Catalog, keyspace: u32) -> Catalog {
    let prefix = prefix_of(keyspace);
    catalog.settings.retain(|name, _| !name.starts_with(&prefix));
    catalog
}
