//! A probe is a level under measurement, with one stream of calls on each side.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Whether a stream reads or writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum OperationKind {
    Read,
    Write,
}

impl fmt::Display for OperationKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Read => "read",
            Self::Write => "write",
        })
    }
}

/// A read level's staleness guarantee. Violations are reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StalenessGuarantee {
    /// No guarantee.
    None,
    /// Reads see every acknowledged strong write.
    Fresh,
    /// Reads see every strong write acknowledged more than `age_ms` milliseconds earlier.
    Bounded { age_ms: u64 },
}

/// The store whose writes a read is compared with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoreKind {
    /// Writes that a majority commits.
    Strong,
    /// Writes that any node accepts.
    Eventual,
}

/// One level, for reading or for writing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Probe {
    pub(crate) act: OperationKind,
    /// The level in its text form.
    pub(crate) level: String,
    /// For reads: the staleness guarantee.
    pub(crate) guarantee: StalenessGuarantee,
    /// For writes: if set, reads use this stream's keys to measure staleness against this store.
    pub(crate) reference_store: Option<StoreKind>,
    /// Whether the level promises linearizability, whatever the store calls it.
    pub(crate) is_linearizable: bool,
    /// For writes: whether the level permits the loss of an acknowledged one.
    pub(crate) may_lose_writes: bool,
}

impl Probe {
    pub(crate) fn read(level: impl Into<String>, guarantee: StalenessGuarantee) -> Self {
        Self {
            act: OperationKind::Read,
            level: level.into(),
            guarantee,
            reference_store: None,
            is_linearizable: guarantee == StalenessGuarantee::Fresh,
            may_lose_writes: false,
        }
    }

    pub(crate) fn write(level: impl Into<String>, reference_store: Option<StoreKind>) -> Self {
        let level: String = level.into();
        Self {
            act: OperationKind::Write,
            is_linearizable: level == "linearizable",
            may_lose_writes: false,
            level,
            guarantee: StalenessGuarantee::None,
            reference_store,
        }
    }
}
