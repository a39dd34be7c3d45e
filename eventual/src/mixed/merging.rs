//! Prepares the eventual store for the merge of two `mixed` ranges.
//!
//! Each range has its own dot counters, so one dot may identify a different write in each. A combined clock
//! would then cover a write that has not arrived yet. So the dots are made unambiguous first:
//!
//! 1. The left range's leader asks every node. From then on, even after a restart, each node issues the dots
//!    of both ranges from one shared counter, and it reports the current value. All dots up to it are *old*.
//! 2. The catalog records the old dots once, because both ranges must close the same set.
//! 3. Each leader closes them in its log, as it closes incarnations (`retire_incarnations`).
//!
//! An old dot is then known in both logs, whichever write it identified, and a new dot identifies one write.
//! Writes continue throughout. No other dots are closed until the merge ends, because one range's gaps in the
//! shared counter are the neighbour's writes.
//!
//! Not here: the counter (`replica::count`), and what the merged range inherits (`held`).

use std::sync::Arc;
use std::time::Duration;

use quorate_proto::internal::StartsHeld;
use quorate_types::causal::{Actor, Clock, Dot, Dots};
use quorate_types::{NodeId, RangeId};
use tokio::time::Instant;

use crate::error::EventualError;
use crate::node::Inner;
use crate::replica::Replica;
use crate::seam::{Merge, RangePlacement};

/// Timeout for recording the old dots in the catalog.
const NOTE_TIMEOUT: Duration = Duration::from_secs(2);

impl Inner {
    /// Advances the preparation of each merging range that this node leads.
    pub(crate) async fn prepare_merges(&self) {
        for range in self.places.merging() {
            if self.committed_state.leader(range) == Some(self.node)
                && let Err(error) = self.prepare_merge(range).await
            {
                tracing::debug!(%range, %error, "failed to prepare range merge");
            }
        }
    }

    async fn prepare_merge(&self, range: RangeId) -> Result<(), EventualError> {
        let (mut place, replica) = (self.place(range)?, self.replica(range)?);
        let is_here = |node: &NodeId| *node == self.node || self.peers.reachable(*node);
        let holders = &place.holders;
        let mut nodes = holders.primaries.iter().chain(&holders.stand_ins);
        // A shared counter leaves gaps, so do not start unless the preparation can finish.
        if !replica.is_filled() || !nodes.all(is_here) {
            return Ok(());
        }
        if let Some(merge) = &place.merge
            && merge.is_to_ask
        {
            let held = self.ask_all(&replica, &place, merge.number).await?;
            let deadline = Instant::now() + NOTE_TIMEOUT;
            let catalog = &self.committed_state;
            let names = given_out(&held);
            let noted = catalog.note_old_names(range, merge.number, &names, deadline);
            noted.await?;
            place = self.place(range)?;
        }
        match &place.merge {
            Some(merge) => self.close_old_names(&replica, &place, merge).await,
            None => Ok(()),
        }
    }

    async fn close_old_names(
        &self,
        replica: &Arc<Replica>,
        place: &RangePlacement,
        merge: &Merge,
    ) -> Result<(), EventualError> {
        let names = &merge.old_names;
        let committed = self.committed_state.taken_in(replica.range);
        if committed.is_none_or(|(committed, _)| names.is_within(&committed)) {
            return Ok(());
        }
        let held = self.ask_all(replica, place, merge.number).await?;
        // All dots of a node that has left the cluster are old.
        let is_old =
            |dot: Dot| names.contains(dot) || !place.holders.is_present(NodeId(dot.actor.disk));
        if hinted(&held).any(is_old) {
            return Err(EventualError::Peer("hinted handoff is pending".to_owned()));
        }
        self.compare_with_all(replica, place).await?;
        self.close_by_log(replica, names).await
    }

    /// Makes a range and its neighbour share a counter until merge `number` ends. Returns the counter's
    /// value.
    pub(crate) fn count_together(
        &self,
        replica: &Replica,
        number: u64,
    ) -> Result<u64, EventualError> {
        let unknown = || EventualError::Peer("this node does not know the merge".to_owned());
        let neighbour = || {
            let place = self.places.place(replica.range)?;
            let merge = place.merge.as_ref()?;
            // The merge must be in the saved catalog, so that it survives a restart.
            (merge.number == number && self.places.has_saved(number)).then_some(merge.with)
        };
        let other = self.replica(neighbour().ok_or_else(unknown)?)?;
        let _one_at_a_time = self.opening.lock();
        neighbour().ok_or_else(unknown)?;
        self.count_with(replica, other.range);
        self.count_with(&other, replica.range);
        Ok(other.counter())
    }

    /// The caller must hold `opening`.
    pub(crate) fn count_with(&self, replica: &Replica, neighbour: RangeId) {
        let held = self.replicas.read().get(&neighbour).cloned();
        replica.count_with(neighbour, held.as_deref(), self.moved.counter(neighbour));
    }

    /// Gives a replica its own counter again if its merge was aborted.
    pub(crate) fn end_shared_count(&self, replica: &Replica) {
        if replica.counts_with().is_none() {
            return;
        }
        let _one_at_a_time = self.opening.lock();
        if let Some(place) = self.places.place(replica.range)
            && place.merge.as_ref().map(|merge| merge.with) != replica.counts_with()
        {
            replica.count_alone();
        }
    }
}

/// All dots that the nodes report having issued.
fn given_out(held: &[(NodeId, StartsHeld)]) -> Dots {
    let mut names = Clock::default();
    for (node, held) in held {
        let (disk, start) = (node.0, held.start);
        names.close(disk, start);
        names.merge_base(&Dots::up_to(Actor { disk, start }, held.count));
    }
    names.dots().clone()
}

/// The lowest hinted dot of each disk, from every node's response.
pub(crate) fn hinted(held: &[(NodeId, StartsHeld)]) -> impl Iterator<Item = Dot> {
    held.iter().flat_map(|(_, held)| &held.hinted).map(|one| {
        let (disk, start) = (one.disk, one.start);
        Dot::new(Actor { disk, start }, one.count)
    })
}
