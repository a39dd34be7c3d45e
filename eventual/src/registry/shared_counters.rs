//! Makes the replicas of two ranges that are about to merge issue their dots from one counter.
//!
//! Not here: the other steps of the merge (`anti_entropy::merging`).

use quorate_types::{RangeId, invariant};

use crate::error::EventualError;
use crate::registry::Replicas;
use crate::replica::Replica;

impl Replicas {
    /// Makes a range and its neighbour share a counter until merge `number` ends. Returns the counter's
    /// value.
    pub(crate) fn share_counter_for_merge(
        &self,
        replica: &Replica,
        number: u64,
    ) -> Result<u64, EventualError> {
        let unknown = || EventualError::Peer("this node does not know the merge".to_owned());
        let neighbour = || {
            let placement = self.host.placements.place(replica.range)?;
            let merge = placement.merge.as_ref()?;
            // The merge must be in the saved catalog, so that it survives a restart.
            (merge.number == number && self.host.placements.has_saved(number))
                .then_some(merge.neighbour)
        };
        let other = self.get(neighbour().ok_or_else(unknown)?)?;
        let _guard = self.opening.lock();
        neighbour().ok_or_else(unknown)?;
        self.share_counter(replica, other.range);
        self.share_counter(&other, replica.range);
        invariant!(
            replica.counter_shared_with() == Some(other.range)
                && other.counter_shared_with() == Some(replica.range),
            "each dot identifies one write: both ranges of a merge must share the counter"
        );
        Ok(other.counter())
    }

    /// The caller must hold `opening`.
    pub(super) fn share_counter(&self, replica: &Replica, neighbour: RangeId) {
        let open_replica = self.get_if_open(neighbour);
        replica.share_counter(
            neighbour,
            open_replica.as_deref(),
            self.departures.counter(neighbour),
        );
    }

    /// Gives a replica its own counter again if its merge was aborted.
    pub(crate) fn unshare_counter(&self, replica: &Replica) {
        if replica.counter_shared_with().is_none() {
            return;
        }
        let _guard = self.opening.lock();
        if let Some(placement) = self.host.placements.place(replica.range)
            && placement.merge.as_ref().map(|merge| merge.neighbour)
                != replica.counter_shared_with()
        {
            replica.unshare_counter();
        }
    }
}
