//! The workload's keyspaces and keys, and the encoding of its values.

use quorate_types::{ConflictPolicy, Mode};

/// The directories of the keys that workers contend for.
pub(crate) const DIRECTORIES: [&str; 3] = ["b", "c", "d"];
/// Keys that are written only once. After a split, their ranges are idle.
pub(crate) const CONSTANT_KEYS: [&str; 2] = ["a/constant", "z/constant"];
/// The keys at which ranges are split and merged.
pub(crate) const BOUNDARIES: [&str; 4] = ["b", "c", "d", "z"];
/// The fields of each map.
pub(crate) const FIELDS: [&str; 2] = ["x", "y"];
/// The index on the values of [`Keyspace::Values`].
pub(crate) const INDEX: &str = "by-value";
/// Increment number `n` of a counter adds 4 to the power of `n`, so a sum shows how often each has counted.
pub(crate) const INCREMENTS_PER_COUNTER: i64 = 30;

/// A keyspace of the workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Keyspace {
    /// Plain values in mode `mixed`. Every run has it.
    Values,
    /// Plain values in mode `eventual`.
    Eventual,
    /// Counters.
    Counters,
    /// Sets.
    Sets,
    /// Maps.
    Maps,
}

impl Keyspace {
    /// The keyspaces that a run may have in addition to [`Keyspace::Values`].
    pub const OPTIONAL: [Self; 4] = [Self::Eventual, Self::Counters, Self::Sets, Self::Maps];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            // The lab's nemeses target the keyspace of this name.
            Self::Values => "lab",
            Self::Eventual => "eventual",
            Self::Counters => "counters",
            Self::Sets => "sets",
            Self::Maps => "maps",
        }
    }

    pub(crate) const fn mode(self) -> Mode {
        match self {
            Self::Eventual => Mode::Eventual,
            _ => Mode::Mixed,
        }
    }

    pub(crate) const fn conflict(self) -> ConflictPolicy {
        match self {
            Self::Values | Self::Eventual => ConflictPolicy::Siblings,
            Self::Counters => ConflictPolicy::Counter,
            Self::Sets => ConflictPolicy::Set,
            Self::Maps => ConflictPolicy::Map,
        }
    }

    /// A key's name in the history.
    pub(crate) fn qualify(self, key: &str) -> String {
        format!("{}/{key}", self.name())
    }
}

/// Parses a value. A corrupt one becomes a number that is never written.
pub(crate) fn decode(value: &[u8]) -> i64 {
    String::from_utf8_lossy(value).parse().unwrap_or(-1)
}

/// The numbers of the increments in a sum, each as often as it has counted.
pub(crate) fn increments_in(sum: i64) -> Vec<i64> {
    (0..32).flat_map(|number: i64| (0..(sum >> (2 * number)) & 3).map(move |_| number)).collect()
}
