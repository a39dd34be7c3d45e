//! Operations and conditions of transactions and batches.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1;
use quorate_types::{FieldError, LeaseId, Revision};

/// One operation of a batch or transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Writes a key.
    Put {
        /// The key.
        key: Bytes,
        /// The value.
        value: Bytes,
        /// Time to live of the key. `None` uses the keyspace's default.
        ttl: Option<Duration>,
        /// The lease to attach the key to, if any. Transactions only.
        lease: Option<LeaseId>,
    },
    /// Removes a key.
    Delete {
        /// The key.
        key: Bytes,
    },
    /// Reads a key.
    Get {
        /// The key.
        key: Bytes,
    },
}

impl Operation {
    /// A put with the keyspace's default TTL and no lease.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self::Put { key: key.into(), value: value.into(), ttl: None, lease: None }
    }

    /// A delete of `key`.
    pub fn delete(key: impl Into<Bytes>) -> Self {
        Self::Delete { key: key.into() }
    }

    /// A get of `key`.
    pub fn get(key: impl Into<Bytes>) -> Self {
        Self::Get { key: key.into() }
    }

    pub(crate) fn into_wire(self) -> Result<v1::Operation, FieldError> {
        use v1::operation as wire;
        let operation = match self {
            Self::Put { key, value, ttl, lease } => wire::Operation::Put(wire::Put {
                key,
                value,
                ttl_ms: ttl_millis(ttl)?,
                lease: lease.map_or(0, |id| id.0),
            }),
            Self::Delete { key } => wire::Operation::Delete(wire::Delete { key }),
            Self::Get { key } => wire::Operation::Get(wire::Get { key }),
        };
        Ok(v1::Operation { operation: Some(operation) })
    }
}

/// On the wire 0 means "the keyspace's default".
pub(crate) fn ttl_millis(ttl: Option<Duration>) -> Result<u64, FieldError> {
    let Some(ttl) = ttl else {
        return Ok(0);
    };
    u64::try_from(ttl.as_millis())
        .ok()
        .filter(|millis| *millis > 0)
        .ok_or_else(|| FieldError::new("ttl_ms", format!("{ttl:?}; allowed: 1ms or more")))
}

pub(crate) fn operations_into_wire(
    operations: Vec<Operation>,
) -> Result<Vec<v1::Operation>, FieldError> {
    operations.into_iter().map(Operation::into_wire).collect()
}

/// The state that a key must have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expect {
    /// The key has exactly this revision. To replace its siblings, a write needs
    /// [`replace_siblings`](crate::WriteOptions::replace_siblings).
    Revision(Revision),
    /// The key has exactly this value.
    Value(Bytes),
    /// The key does not exist.
    Absent,
    /// The key exists, with any value.
    Present,
}

impl Expect {
    /// The key with the expected revision, if this is a condition on the revision.
    pub(crate) fn version_of(&self, key: &Bytes) -> Option<(Bytes, Revision)> {
        match self {
            Self::Revision(revision) => Some((key.clone(), *revision)),
            Self::Value(_) | Self::Absent | Self::Present => None,
        }
    }

    pub(crate) fn into_wire(self) -> v1::Expect {
        use v1::expect::State;
        v1::Expect {
            state: Some(match self {
                Self::Revision(revision) => State::Revision(revision.0),
                Self::Value(value) => State::Value(value),
                Self::Absent => State::Absent(true),
                Self::Present => State::Present(true),
            }),
        }
    }
}

/// A condition on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compare {
    /// The key.
    pub key: Bytes,
    /// The state that it must have.
    pub expect: Expect,
}

/// A transaction: checks conditions and runs one of two lists of operations, atomically. Its keys
/// may be in several ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Txn {
    /// The conditions. If all hold, `then` runs; if not, `otherwise` runs.
    pub compare: Vec<Compare>,
    /// Operations to run if all conditions hold.
    pub then: Vec<Operation>,
    /// Operations to run if any condition fails.
    pub otherwise: Vec<Operation>,
}

impl Txn {
    /// Adds a condition.
    #[must_use]
    pub fn compare(mut self, key: impl Into<Bytes>, expect: Expect) -> Self {
        self.compare.push(Compare { key: key.into(), expect });
        self
    }

    /// Adds an operation for when all conditions hold.
    #[must_use]
    pub fn then(mut self, operation: Operation) -> Self {
        self.then.push(operation);
        self
    }

    /// Adds an operation for when a condition does not hold.
    #[must_use]
    pub fn otherwise(mut self, operation: Operation) -> Self {
        self.otherwise.push(operation);
        self
    }

    /// The keys that `then` writes if they have the expected revisions, with these revisions.
    pub(crate) fn replaced_versions(&self) -> Vec<(Bytes, Revision)> {
        let mut versions: Vec<_> =
            self.compare.iter().filter_map(|it| it.expect.version_of(&it.key)).collect();
        if !versions.is_empty() {
            let written = self.then.iter().filter_map(|operation| match operation {
                Operation::Put { key, .. } | Operation::Delete { key } => Some(&key[..]),
                Operation::Get { .. } => None,
            });
            let written: BTreeSet<_> = written.collect();
            versions.retain(|(key, _)| written.contains(&key[..]));
        }
        versions
    }
}
