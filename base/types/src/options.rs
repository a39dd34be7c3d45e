//! Keyspace options and their validation.
//!
//! Not here: which levels a mode serves (see `served`), and where options are stored (the catalog).

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::duration::format_duration;
use crate::error::{FieldError, ParseError};
use crate::key::Partitioning;
use crate::limits::{
    HISTORY_DEFAULT, HISTORY_MAX, KEY_MAX_BYTES, KEYSPACE_NAME_MAX_BYTES, PARTITIONS_MAX,
    PREFIX_QUOTAS_MAX, REPLICATION_DEFAULT, REPLICATION_MAX, SCHEMA_MAX_BYTES, SCHEMAS_MAX,
    TTL_MAX, VALUE_MAX_BYTES_CAP, VALUE_MAX_BYTES_DEFAULT,
};

/// Implements formatting and parsing for an enum of unit variants.
macro_rules! words {
    ($name:ident, $what:literal, $($variant:ident = $text:literal),+) => {
        impl $name {
            /// All values, in the order of their declaration.
            pub const ALL: &'static [$name] = &[$($name::$variant),+];

            /// The word on the command line and on the wire.
            pub const fn as_str(self) -> &'static str {
                match self {
                    $($name::$variant => $text),+
                }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.as_str())
            }
        }

        impl FromStr for $name {
            type Err = ParseError;

            fn from_str(text: &str) -> Result<Self, ParseError> {
                Self::ALL
                    .iter()
                    .copied()
                    .find(|value| value.as_str() == text)
                    .ok_or_else(|| ParseError::new($what, text, [$($text),+].join(", ")))
            }
        }
    };
}

/// Which of the two paths a keyspace has. Fixed at its creation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// Consensus only: eventual requests are refused.
    Strong,
    /// Both paths on the same keys.
    #[default]
    Mixed,
    /// No consensus: linearizable requests are refused.
    Eventual,
}

words!(Mode, "mode", Strong = "strong", Mixed = "mixed", Eventual = "eventual");

/// Which clients a keyspace serves. Fixed at its creation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Api {
    /// Quorate's native API.
    #[default]
    Quorate,
    /// Only etcd's API: one range and one revision counter.
    Etcd,
}

words!(Api, "api", Quorate = "quorate", Etcd = "etcd");

/// Who may split the ranges of a keyspace. Can be changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Splitting {
    /// Only operators split ranges.
    #[default]
    ByHand,
    /// Operators can split ranges, and the cluster splits large ones automatically.
    Auto,
    /// Ranges are never split.
    Never,
}

words!(Splitting, "split", ByHand = "by-hand", Auto = "auto", Never = "never");

/// The failure domain that a keyspace can lose entirely without losing its majorities. Can be changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Survive {
    /// Any one zone.
    Zone,
    /// Any one region.
    Region,
}

words!(Survive, "survive", Zone = "zone", Region = "region");

impl Survive {
    /// The default replication factor, given the region of each node. To survive the loss of a region it is
    /// five (2 + 2 + 1) if the nodes allow it, so that one more node may fail while the region is down.
    pub fn replication<'a>(self, regions: impl IntoIterator<Item = &'a str>) -> u8 {
        let mut nodes: BTreeMap<&str, usize> = BTreeMap::new();
        for region in regions {
            *nodes.entry(region).or_default() += 1;
        }
        let replica_slots: usize = nodes.values().map(|count| (*count).min(2)).sum();
        match self {
            Survive::Region if replica_slots >= 5 => 5,
            Survive::Region | Survive::Zone => REPLICATION_DEFAULT,
        }
    }
}

/// What happens to values written concurrently. Fixed at the keyspace's creation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ConflictPolicy {
    /// All are kept until a write that saw them replaces them.
    #[default]
    Siblings,
    /// Reads show the one with the latest timestamp among the concurrent ones.
    LastWriteWins,
    /// Amounts are summed.
    Counter,
    /// Elements are joined; an add wins over a concurrent remove.
    Set,
    /// Fields are joined one by one.
    Map,
}

impl ConflictPolicy {
    /// Whether keys are counters, sets or maps, to which each write contributes one part.
    pub const fn is_typed(self) -> bool {
        match self {
            Self::Siblings | Self::LastWriteWins => false,
            Self::Counter | Self::Set | Self::Map => true,
        }
    }

    /// Whether a key can hold counters: it is one, or it is a map.
    pub const fn has_counters(self) -> bool {
        matches!(self, Self::Counter | Self::Map)
    }
}

words!(
    ConflictPolicy,
    "conflict policy",
    Siblings = "siblings",
    LastWriteWins = "last_write_wins",
    Counter = "counter",
    Set = "set",
    Map = "map"
);

/// The quota of the keys under a prefix. There is no quota if both limits are 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PrefixQuota {
    /// Most keys; 0 for no limit.
    pub max_keys: u64,
    /// Most bytes of keys and values; 0 for no limit.
    pub max_bytes: u64,
}

/// The options of a keyspace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct KeyspaceOptions {
    /// Whether it uses consensus, the eventual store, or both.
    pub mode: Mode,
    /// What happens to concurrent values.
    pub conflict: ConflictPolicy,
    /// How its keys are laid out over ranges.
    pub partitioning: Partitioning,
    /// The replication factor: primaries per range.
    pub replication: u8,
    /// How long superseded committed versions stay readable; zero disables history.
    #[serde(with = "crate::duration::as_text")]
    pub history: Duration,
    /// Time to live of values that are put without one.
    #[serde(with = "crate::duration::as_optional_text")]
    pub ttl_default: Option<Duration>,
    /// Longest user key, in bytes.
    pub key_max_bytes: u32,
    /// Largest value, in bytes.
    pub value_max_bytes: u32,
    /// Maximum total size of keys and values, in bytes; `None` for no limit.
    pub quota_bytes: Option<u64>,
    /// The JSON Schema that values must match, by key prefix.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub schemas: BTreeMap<String, String>,
    /// Quotas, by key prefix.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub quotas: BTreeMap<String, PrefixQuota>,
    /// Which clients it serves.
    pub api: Api,
}

impl Default for KeyspaceOptions {
    fn default() -> Self {
        Self {
            mode: Mode::default(),
            conflict: ConflictPolicy::default(),
            partitioning: Partitioning::default(),
            replication: REPLICATION_DEFAULT,
            history: HISTORY_DEFAULT,
            ttl_default: None,
            key_max_bytes: KEY_MAX_BYTES as u32,
            value_max_bytes: VALUE_MAX_BYTES_DEFAULT as u32,
            quota_bytes: None,
            schemas: BTreeMap::new(),
            quotas: BTreeMap::new(),
            api: Api::default(),
        }
    }
}

impl KeyspaceOptions {
    /// These options with the highest size limits, and without quotas, schemas and a default TTL. They
    /// apply to writes that another cluster has already accepted.
    #[must_use]
    pub fn without_write_rules(&self) -> Self {
        Self {
            ttl_default: None,
            key_max_bytes: KEY_MAX_BYTES as u32,
            value_max_bytes: VALUE_MAX_BYTES_CAP as u32,
            quota_bytes: None,
            schemas: BTreeMap::new(),
            quotas: BTreeMap::new(),
            ..*self
        }
    }

    /// Checks that every option is within its limits.
    ///
    /// # Errors
    ///
    /// [`FieldError`] with the first invalid option and its limits.
    pub fn validate(&self) -> Result<(), FieldError> {
        check_range(
            "partitioning",
            u64::from(match self.partitioning {
                Partitioning::Ordered => 1,
                Partitioning::Hash(buckets) => buckets,
            }),
            u64::from(PARTITIONS_MAX),
        )?;
        check_range("replication", u64::from(self.replication), u64::from(REPLICATION_MAX))?;
        check_range("key_max_bytes", u64::from(self.key_max_bytes), KEY_MAX_BYTES as u64)?;
        check_range(
            "value_max_bytes",
            u64::from(self.value_max_bytes),
            VALUE_MAX_BYTES_CAP as u64,
        )?;
        if let Some(quota) = self.quota_bytes {
            check_range("quota_bytes", quota, u64::MAX)?;
        }
        self.validate_schemas()?;
        self.validate_quotas()?;
        self.validate_api()?;
        self.validate_times()
    }

    /// Checks only the number and size of the schemas. The value validator checks their content.
    fn validate_schemas(&self) -> Result<(), FieldError> {
        if self.schemas.is_empty() {
            return Ok(());
        }
        let count = self.schemas.len();
        let longest = self.schemas.values().map(String::len).max().unwrap_or(0);
        let problem = if self.conflict.is_typed() {
            format!("schemas are not supported with conflict policy {}", self.conflict)
        } else if count > SCHEMAS_MAX {
            format!("{count} schemas exceed the limit of {SCHEMAS_MAX}")
        } else if longest > SCHEMA_MAX_BYTES {
            format!("a schema of {longest} bytes exceeds the limit of {SCHEMA_MAX_BYTES}")
        } else {
            return Ok(());
        };
        Err(FieldError::new("schemas", problem))
    }

    /// A single log must commit all the writes that a quota counts.
    fn validate_quotas(&self) -> Result<(), FieldError> {
        let problem = if self.quotas.is_empty() {
            return Ok(());
        } else if self.mode == Mode::Eventual {
            "prefix quotas are not supported in mode eventual, which has no log to count writes"
                .to_owned()
        } else if self.partitioning != Partitioning::Ordered {
            format!(
                "prefix quotas require ordered partitioning: {} spreads a prefix's keys over many independent ranges",
                self.partitioning
            )
        } else if self.quotas.keys().any(String::is_empty) {
            "the prefix is empty; use `quota_bytes` to limit the whole keyspace".to_owned()
        } else if self.quotas.len() > PREFIX_QUOTAS_MAX {
            format!("{} quotas exceed the limit of {PREFIX_QUOTAS_MAX}", self.quotas.len())
        } else {
            return Ok(());
        };
        Err(FieldError::new("quotas", problem))
    }

    /// etcd's clients count revisions over all keys, and read old ones until they are compacted.
    fn validate_api(&self) -> Result<(), FieldError> {
        let problem = match self.api {
            Api::Quorate => return Ok(()),
            Api::Etcd if self.mode != Mode::Strong => "etcd's API needs mode strong",
            Api::Etcd if self.partitioning != Partitioning::Ordered => {
                "etcd's API needs ordered partitioning: all keys share one revision counter"
            }
            Api::Etcd if self.history.is_zero() => {
                "etcd's API needs history: old revisions stay readable until they are compacted"
            }
            Api::Etcd if self.ttl_default.is_some() => {
                "etcd's API expires keys with leases; omit the ttl"
            }
            Api::Etcd if self.quota_bytes.is_some() => {
                "etcd's API does not support a keyspace quota; use prefix quotas instead"
            }
            Api::Etcd => return Ok(()),
        };
        Err(FieldError::new("api", problem))
    }

    fn validate_times(&self) -> Result<(), FieldError> {
        if self.history > HISTORY_MAX {
            let problem = format!(
                "{} is too long; at most {}, and 0 for no history",
                format_duration(self.history),
                format_duration(HISTORY_MAX)
            );
            return Err(FieldError::new("history", problem));
        }
        match self.ttl_default {
            Some(ttl) if ttl.is_zero() || ttl > TTL_MAX => {
                let problem = format!(
                    "{} is out of range; must be above 0 and at most {}",
                    format_duration(ttl),
                    format_duration(TTL_MAX)
                );
                Err(FieldError::new("ttl_default", problem))
            }
            Some(_) | None => Ok(()),
        }
    }
}

/// Checks that a number is in `1..=max`.
fn check_range(field: &'static str, value: u64, max: u64) -> Result<(), FieldError> {
    if (1..=max).contains(&value) {
        return Ok(());
    }
    Err(FieldError::new(field, format!("{value} is out of range; must be from 1 to {max}")))
}

/// Checks a keyspace name: 1 to 128 characters of `a-z 0-9 . _ -`, not starting with a dot.
///
/// # Errors
///
/// [`FieldError`] on `keyspace` that describes the problem.
pub fn validate_keyspace_name(name: &str) -> Result<(), FieldError> {
    let invalid_char = name.chars().find(|c| !matches!(c, 'a'..='z' | '0'..='9' | '.' | '_' | '-'));
    let problem = if name.is_empty() {
        "the name is empty".to_owned()
    } else if name.len() > KEYSPACE_NAME_MAX_BYTES {
        format!("the name is {} bytes long", name.len())
    } else if let Some(invalid_char) = invalid_char {
        format!("{invalid_char:?} is not allowed in a name")
    } else if name.starts_with('.') {
        "a name must not start with a dot".to_owned()
    } else {
        return Ok(());
    };
    Err(FieldError::new(
        "keyspace",
        format!("{problem}; allowed: 1 to {KEYSPACE_NAME_MAX_BYTES} of a-z 0-9 . _ -"),
    ))
}
