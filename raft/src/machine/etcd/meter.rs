//! Bounds on what one change of an etcd keyspace reads and returns.
//!
//! An entry that carries [`EtcdLimits`] is refused as a whole when it exceeds them. All replicas must
//! reach the same verdict, so the charges here, in `txn` and in [`super::RangeResponseBuilder`] are part of the
//! log format: changing one needs a new cluster version.
//!
//! An entry without limits is always applied, as by the versions that do not know them. Only its
//! response is dropped, and the reads that would only have contributed to it are skipped.

use quorate_proto::etcd::mvccpb::KeyValue;
use quorate_proto::internal::EtcdLimits;

use super::EtcdRefusal;
use crate::machine::{ByteBudget, Results};

/// The limits that a gateway puts into new entries. They also cap the responses of entries without limits.
pub const ETCD_LIMITS: EtcdLimits = EtcdLimits { read_bytes: 256 << 20, response_bytes: 64 << 20 };
/// Charged for each row that is read, in addition to its key and value.
const READ_ROW_BYTES: usize = 256;
/// Charged for each scan of the store.
const READ_SCAN_BYTES: usize = 4096;
/// Charged for each row of a response, in addition to its key and value.
const RESPONSE_ROW_BYTES: usize = 64;

/// One of the two limits of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EtcdLimit {
    /// Bytes that compares, ranges and puts read.
    Read,
    /// Bytes of returned rows, and of the values that puts with `ignore_value` copy.
    Response,
}

/// The bytes charged for a row in a response.
pub fn response_bytes(row: &KeyValue) -> usize {
    RESPONSE_ROW_BYTES + row.key.len() + row.value.len()
}

/// Tracks the bytes that one change has used.
#[derive(Clone, Copy, Debug)]
pub(super) struct Meter {
    limits: EtcdLimits,
    /// Whether the entry carries the limits.
    is_binding: bool,
    read: ByteBudget,
    pub(super) response: ByteBudget,
}

impl Meter {
    pub(super) fn new(carried: Option<EtcdLimits>, results: Results) -> Meter {
        let limits = carried.unwrap_or(ETCD_LIMITS);
        // Whether the change is refused depends on the results, so every replica computes them.
        let results = carried.map_or(results, |_| Results::Wanted);
        let budget = |bytes: u64| {
            ByteBudget::for_results(results, usize::try_from(bytes).unwrap_or(usize::MAX))
        };
        Meter {
            limits,
            is_binding: carried.is_some(),
            read: budget(limits.read_bytes),
            response: budget(limits.response_bytes),
        }
    }

    pub(super) fn charge_scan(&mut self) {
        self.read.charge(READ_SCAN_BYTES);
    }

    pub(super) fn charge_read(&mut self, row: &KeyValue) {
        let bytes = READ_ROW_BYTES + row.key.len() + row.value.len();
        self.read.charge(bytes);
    }

    /// Whether the response is dropped, so that nothing more needs to be read for it.
    pub(super) fn is_exceeded(&self) -> bool {
        self.read.is_exceeded() || self.response.is_exceeded()
    }

    /// Whether the change is refused, so that nothing more needs to be read at all.
    pub(super) fn refuses(&self) -> bool {
        self.is_binding && self.is_exceeded()
    }

    /// Fails if the change is refused.
    pub(super) fn check(&self) -> Result<(), EtcdRefusal> {
        let refusal = self.exceeded(false).filter(|_| self.is_binding);
        refusal.map_or(Ok(()), Err)
    }

    /// The limit that was exceeded, if any. `is_applied` means that the change has written keys anyway.
    pub(super) fn exceeded(&self, is_applied: bool) -> Option<EtcdRefusal> {
        let (limit, limit_bytes) = if self.response.is_exceeded() {
            (EtcdLimit::Response, self.limits.response_bytes)
        } else if self.read.is_exceeded() {
            (EtcdLimit::Read, self.limits.read_bytes)
        } else {
            return None;
        };
        Some(EtcdRefusal::OverLimit { limit, limit_bytes, is_applied })
    }
}
