//! Whether a replica may store a write. Only hints have a space limit.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_types::RangeId;
use quorate_types::memory::Budget;

use crate::error::EventualError;
use crate::registry::Replicas;
use crate::replica::hints::Hints;
use crate::replica::{Permits, Replica};

/// A size of one replica's hints.
type Measure = fn(&Hints) -> usize;

impl Replicas {
    /// Returns the replica that stores a peer's writes of a range, and what it may do with them.
    pub(crate) fn write_target(
        &self,
        range: RangeId,
    ) -> Result<(Arc<Replica>, Permits), EventualError> {
        let placement = self.host.placement(range)?;
        let replica = self.get(range)?;
        let permits = replica.permits(&placement);
        if !permits.stores_rows {
            self.check_hint_capacity(&replica)?;
        }
        Ok((replica, permits))
    }

    /// The limits on the hints of all replicas: on disk, and of their index in memory.
    fn hint_limits(&self) -> [(Measure, u64); 2] {
        let options = &self.host.options;
        let index_max_bytes = options.memory.bytes(Budget::HintIndex) as u64;
        [(Hints::bytes, options.hints_max_bytes), (Hints::index_bytes, index_max_bytes)]
    }

    /// Rejects new hints once their space is used up.
    pub(crate) fn check_hint_capacity(&self, replica: &Replica) -> Result<(), EventualError> {
        for (measure, limit_bytes) in self.hint_limits() {
            // Summing over all replicas is too slow for every write.
            let may_be_full = replica.with_hints(measure) as u64 * 2 > limit_bytes
                || self.were_hints_full.load(Ordering::Relaxed);
            if may_be_full && self.sum_hints(measure) > limit_bytes {
                metrics::counter!("quorate_hints_declined_total").increment(1);
                return Err(EventualError::HintsFull { limit_bytes });
            }
        }
        Ok(())
    }

    /// Measures the hints of all replicas for [`Replicas::check_hint_capacity`], and returns their bytes.
    pub(crate) fn refresh_hint_bytes(&self) -> u64 {
        let mut limits = self.hint_limits().into_iter();
        let is_full = limits.any(|(measure, limit_bytes)| self.sum_hints(measure) > limit_bytes);
        self.were_hints_full.store(is_full, Ordering::Relaxed);
        self.hint_bytes()
    }

    /// The total size of this node's hints, in bytes.
    pub(crate) fn hint_bytes(&self) -> u64 {
        self.sum_hints(Hints::bytes)
    }

    /// Adds up a measure of the hints of all replicas. Copies for a split do not count twice.
    pub(crate) fn sum_hints(&self, measure: Measure) -> u64 {
        let replicas = self.open.read();
        let originals = replicas.values().filter(|it| !it.is_idle() && !it.is_copy());
        originals.map(|it| it.with_hints(measure) as u64).sum()
    }
}
