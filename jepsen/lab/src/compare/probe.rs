//! A probe is a level under measurement, with one stream of calls on each side.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Whether a stream reads or writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Act {
    Read,
    Write,
}

impl fmt::Display for Act {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Read => "read",
            Self::Write => "write",
        })
    }
}

/// A read level's staleness guarantee. Violations are reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AgePromise {
    /// No guarantee.
    None,
    /// Reads see every acknowledged strong write.
    Fresh,
    /// Reads see every strong write acknowledged more than `age_ms` milliseconds earlier.
    Bounded { age_ms: u64 },
}

/// The store whose writes a read is compared with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Plane {
    /// Writes that a majority commits.
    Strong,
    /// Writes that any node accepts.
    Eventual,
}

/// One level, for reading or for writing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Probe {
    pub(crate) act: Act,
    /// The level in its text form.
    pub(crate) level: String,
    /// For reads: the staleness guarantee.
    pub(crate) promise: AgePromise,
    /// For writes: if set, reads use this stream's keys to measure staleness against this store.
    pub(crate) shows: Option<Plane>,
}

impl Probe {
    pub(crate) fn read(level: impl Into<String>, promise: AgePromise) -> Self {
        Self {
            act: Act::Read,
            level: level.into(),
            promise,
            shows: None,
        }
    }

    pub(crate) fn write(level: impl Into<String>, shows: Option<Plane>) -> Self {
        Self {
            act: Act::Write,
            level: level.into(),
            promise: AgePromise::None,
            shows,
        }
    }
}
