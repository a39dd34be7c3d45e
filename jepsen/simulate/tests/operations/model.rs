//! The model of a keyspace: its options, indexes and contents.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_proto::v1;
use quorate_types::{LeaseId, Timestamp};

/// The tolerance when comparing times.
pub const TIME_TOLERANCE: Duration = Duration::from_secs(1);

/// A key, and the element of a set or the field of a map. The second part is empty for other types.
pub type Address = (String, String);

pub type Contents = BTreeMap<Address, Cell>;

/// Every option of a keyspace, as text.
pub type Options = BTreeMap<&'static str, String>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cell {
    pub value: String,
    pub expiry: Expiry,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    Never,
    /// The TTL ends between these times, because the write took some time.
    Between(Timestamp, Timestamp),
    /// The key has a lease that is never renewed, and that lasts at least `until`. `owner` is the cluster
    /// that can revoke it, with its ID there.
    Lease {
        until: Timestamp,
        owner: Option<(usize, LeaseId)>,
    },
}

impl Cell {
    /// Whether the cell cannot have expired by `now`.
    pub fn is_live(&self, now: Timestamp) -> bool {
        match self.expiry {
            Expiry::Never => true,

            Expiry::Between(until, _) | Expiry::Lease { until, .. } => {
                now.saturating_add(TIME_TOLERANCE) < until
            }
        }
    }
}

#[derive(Clone, Debug, Default)]
pub struct Keyspace {
    pub options: Options,
    /// Whether each index is unique, by name.
    pub indexes: BTreeMap<String, bool>,
    pub contents: Contents,
    /// The keyspace was linked to one with the same contents, so a value can be its own sibling.
    pub may_have_equal_siblings: bool,
    /// The keyspace is a backup of a read-only copy, whose unique indexes accept the source's duplicates.
    pub may_have_duplicates: bool,
}

impl Keyspace {
    pub fn option(&self, name: &str) -> &str {
        &self.options[name]
    }

    pub fn is_strong(&self) -> bool {
        self.option("mode") == "strong"
    }

    /// Whether values are counters, sets or maps.
    pub fn is_typed(&self) -> bool {
        matches!(self.option("conflict"), "counter" | "set" | "map")
    }

    pub fn default_ttl(&self) -> Option<Duration> {
        let millis = self.option("ttl_ms").parse().unwrap();
        (millis > 0).then(|| Duration::from_millis(millis))
    }

    /// Whether an option can reject a write of this test.
    pub fn is_restricted(&self) -> bool {
        self.option("value_max_bytes").parse::<u32>().unwrap() < 100
            || !self.option("quotas").is_empty()
            || !self.option("schemas").is_empty()
    }

    pub fn has_leases(&self) -> bool {
        self.contents.values().any(|cell| matches!(cell.expiry, Expiry::Lease { .. }))
    }

    /// Whether a key can be touched now, and certainly exists. The model has no key with both a lease and a TTL.
    pub fn is_touchable(&self, key: &str, now: Timestamp) -> bool {
        let cell = self.contents.get(&(key.to_owned(), String::new()));
        self.option("mode") != "eventual"
            && !self.is_typed()
            && cell.is_some_and(|it| it.is_live(now) && !matches!(it.expiry, Expiry::Lease { .. }))
    }

    /// Stops the test from revoking the keyspace's leases, which then expire.
    pub fn forget_lease_ids(&mut self) {
        for cell in self.contents.values_mut() {
            if let Expiry::Lease { owner, .. } = &mut cell.expiry {
                *owner = None;
            }
        }
    }

    /// Separates the keyspace in `cluster` from its link. Keys with a lease may then be deleted at any time.
    /// They must not stay forever.
    pub fn orphan_leases(&mut self, cluster: usize) {
        for cell in self.contents.values_mut() {
            cell.expiry = match cell.expiry {
                Expiry::Lease { owner: Some((owner, _)), .. } if owner == cluster => cell.expiry,
                Expiry::Lease { .. } => Expiry::Lease { until: Timestamp::ZERO, owner: None },

                other => other,
            };
        }
    }
}

/// The options that a cluster reports for a keyspace.
pub fn options_of(keyspace: &v1::Keyspace) -> Options {
    let options = keyspace.options.clone().unwrap_or_default();
    let geography = keyspace.geography.clone().unwrap_or_default();
    let quotas = options.quotas.iter();
    let quotas = quotas.map(|quota| format!("{}={}", quota.prefix, quota.max_keys));
    let schemas = options.schemas.iter().map(|schema| schema.schema.as_str());
    Options::from([
        ("mode", options.mode.clone()),
        ("conflict", options.conflict.clone()),
        ("partitioning", options.partitioning.clone()),
        ("replication", options.replication.to_string()),
        ("history_ms", options.history_ms().to_string()),
        ("ttl_ms", options.ttl_ms().to_string()),
        ("key_max_bytes", options.key_max_bytes().to_string()),
        ("value_max_bytes", options.value_max_bytes().to_string()),
        ("quota_bytes", options.quota_bytes().to_string()),
        ("quotas", quotas.collect()),
        ("schemas", schemas.collect()),
        ("split", keyspace.split.clone()),
        ("together", keyspace.together.clone()),
        ("evict_above_bytes", keyspace.evict_above_bytes.to_string()),
        ("survive", geography.survive().to_owned()),
        ("leaders", geography.leaders().to_owned()),
        ("lease_reads_ms", geography.lease_reads_ms().to_string()),
    ])
}
