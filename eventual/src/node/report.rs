//! Reports on a node's replicas, for status and tests, and forced repairs.
//!
//! Not here: the state itself (`replica`), and the work that the counters measure.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::internal::RepairedNow;
use quorate_storage::engine::RangeTable;
use quorate_types::causal::{Clock, Record, settle};
use quorate_types::memory::{Budget, BudgetUsage};
use quorate_types::{NodeId, RangeId, Timestamp};

use crate::anti_entropy::repair::RepairResult;
use crate::error::EventualError;
use crate::node::{Components, EventualNode};
use crate::replica::hints::Hints;
use crate::replica::tree::Sum;

/// The state of a node's replica of a range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RangeReport {
    /// Equal on primaries that have the same records and have received the same writes; `None` while the
    /// Merkle tree is being built.
    pub hash: Option<Sum>,
    /// Whether it is filled, and may therefore serve as a primary.
    pub filled: bool,
    /// Bytes of records: keys, values and dots.
    pub record_bytes: u64,
    /// Bytes of hints.
    pub hint_bytes: u64,
    /// The number of stored hints.
    pub hints: u64,
    /// The number of hints that an acknowledgement still relies on.
    pub counted_hints: u64,
    /// The number of incarnations with gaps in the clock. Each costs a few bytes until it is closed.
    pub gaps: u64,
    /// In a `mixed` range: rows that the committed state on this disk may not cover yet.
    pub overlay_rows: u64,
    /// How long the oldest overlay change has waited for absorption.
    pub overlay_age: Duration,
}

/// Counters of a node's background work since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackgroundWork {
    /// Hints delivered to primaries.
    pub hints_handed_over: u64,
    /// Keys that repair found to differ.
    pub keys_repaired: u64,
    /// Bytes of repair, both ways.
    pub repair_bytes: u64,
    /// How many times finished incarnations of a range were closed.
    pub incarnations_closed: u64,
}

impl EventualNode {
    /// Whether this node has an open replica of a range.
    pub fn has_replica(&self, range: RangeId) -> bool {
        self.parts.replicas.is_open(range)
    }

    /// The use of the store's memory budgets.
    pub fn memory_usage(&self) -> Vec<BudgetUsage> {
        let parts = &self.parts;
        let used = [
            (Budget::PeerWrites, parts.replicator.queued_bytes()),
            (Budget::WritesInTransit, parts.replicas.transit_budget.used_bytes()),
            (Budget::LargeKeys, parts.transport.buffered_bytes()),
            (Budget::HintIndex, parts.replicas.sum_hints(Hints::index_bytes) as usize),
            (Budget::RetryResults, parts.retries.result_bytes()),
            (Budget::RetryAttempts, parts.retries.attempts.bytes()),
        ];
        used.map(|(budget, bytes)| parts.host.options.memory.usage(budget, bytes)).into()
    }

    /// How many hints this node keeps, and their bytes.
    pub fn hints(&self) -> (u64, u64) {
        (self.parts.replicas.sum_hints(Hints::len), self.parts.replicas.hint_bytes())
    }

    /// The ranges for which this node keeps hints, including ranges that have ended.
    pub fn hinted_ranges(&self) -> Vec<RangeId> {
        let replicas = self.parts.replicas.including_ended().into_iter();
        replicas.filter(|it| !it.with_hints(Hints::is_empty)).map(|it| it.range).collect()
    }

    /// The primaries that have not received some hint stored on this node.
    pub fn hint_targets(&self) -> BTreeSet<NodeId> {
        self.parts.handoff.targets()
    }

    /// Reports on this node's replica of a range. Reads all its rows.
    ///
    /// # Errors
    /// [`EventualError`] if the node does not serve, or its engine fails.
    pub fn report(&self, range: RangeId) -> Result<RangeReport, EventualError> {
        // Check the placement first, so that reporting on an unknown range does not create a replica.
        let placement = self.parts.host.placement(range)?;
        let replica = self.parts.replicas.get(range)?;
        let (record_bytes, hint_bytes) = replica.stored_bytes()?;
        let primaries = &placement.holders.primaries;
        let (hints, counted) = replica.with_hints(|hints| (hints.len(), hints.counted(primaries)));
        Ok(RangeReport {
            hash: replica.hash(),
            filled: replica.is_filled(),
            record_bytes,
            hint_bytes,
            hints: hints as u64,
            counted_hints: counted as u64,
            gaps: replica.clock().gaps().count() as u64,
            overlay_rows: replica.overlay_rows() as u64,
            overlay_age: replica.overlay_age().unwrap_or_default(),
        })
    }

    /// The table of an `eventual` range and the row interval of its records, if this node has them. Opens no
    /// replica.
    pub fn records_table(&self, range: RangeId) -> Option<(RangeTable, (Bytes, Bytes))> {
        let replica = self.parts.replicas.get_if_open(range)?;
        (!replica.has_log()).then(|| replica.records_table())
    }

    /// The hash of this node's replica of a range; see [`RangeReport::hash`]. Reads no rows.
    ///
    /// # Errors
    /// [`EventualError`] if the node does not serve.
    pub fn hash(&self, range: RangeId) -> Result<Option<Sum>, EventualError> {
        Ok(self.parts.replicas.get(range)?.hash())
    }

    /// The dots of all writes of a range that this node has received as a primary.
    ///
    /// # Errors
    /// [`EventualError`] if the node does not serve.
    pub fn clock(&self, range: RangeId) -> Result<Clock, EventualError> {
        Ok(self.parts.replicas.get(range)?.clock())
    }

    /// This node's wall clock.
    pub fn now(&self) -> Timestamp {
        self.parts.host.peers.now()
    }

    /// The longest time since a changed local replica last completed a repair with another primary. `mixed`
    /// ranges are excluded, because their log keeps them equal.
    pub fn repair_lag(&self) -> Duration {
        self.parts.repairer.repair_lag()
    }

    /// Counters of this node's background work since it started.
    pub fn background_work(&self) -> BackgroundWork {
        let Components { handoff, repairer, closer, .. } = &*self.parts;
        BackgroundWork {
            hints_handed_over: handoff.hints_handed_over.load(Ordering::Relaxed),
            keys_repaired: repairer.keys_repaired.load(Ordering::Relaxed),
            repair_bytes: repairer.repair_bytes.load(Ordering::Relaxed),
            incarnations_closed: closer.incarnations_closed.load(Ordering::Relaxed),
        }
    }

    /// Repairs a range with another primary now.
    ///
    /// # Errors
    /// [`EventualError`]; keys repaired before the error stay repaired.
    pub async fn repair(
        &self,
        range: RangeId,
        peer: NodeId,
    ) -> Result<RepairResult, EventualError> {
        let replica = self.parts.replicas.get(range)?;
        self.parts.repairer.repair_with(&replica, peer).await
    }

    /// Repairs a range with all other reachable primaries. This node must be a primary of the range.
    ///
    /// # Errors
    /// [`EventualError`] if this node does not hold the range, or cannot compare yet.
    pub async fn repair_now(&self, range: RangeId) -> Result<RepairedNow, EventualError> {
        self.parts.repairer.repair_now(range).await
    }

    /// Checks the invariants of this node's replica: every record is settled or due, and matches the Merkle
    /// tree. Only an overlay has empty records, and it has counted its rows. Reads all its rows.
    ///
    /// # Errors
    /// A description of the first violated invariant.
    #[doc(hidden)]
    pub fn validate(&self, range: RangeId) -> Result<(), String> {
        let replica: Arc<_> = self.parts.replicas.get(range).map_err(|error| error.to_string())?;
        replica.validate(|clock, record: &Record| {
            if let Err(dot) = record.validate(clock) {
                tracing::error!(%dot, "a live value has an unknown dot");
                return Some("a live value has an unknown dot");
            }
            settle(clock, record).map(|_| "a record is neither settled nor due")
        })
    }
}
