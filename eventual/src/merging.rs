//! What the eventual store does before two `mixed` ranges are joined.
//!
//! Each range has counted its writes by itself, so a name may mean a write in either, and one clock for
//! both would claim a write that has yet to arrive. So names are made fit for one clock first:
//!
//! 1. The left range's leader asks every node. Each draws the names of both ranges from one count from
//!    then on, also after a restart, and says how far that is. All names up to there are the *old* ones.
//! 2. The catalog notes them, once: both ranges have to close the same.
//! 3. Each leader closes them in its log as starts are closed (`retire_incarnations`).
//!
//! Then an old name is known in both logs whatever it meant, and a new one means one write. Nobody stops
//! writing for it. Until the end no other names are closed: of the count, the neighbour has the gaps.
//!
//! Not here: the count (`replica::count`), and what the joined range takes over (`held`).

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

/// The catalog has so long to note the old names.
const NOTE_TIMEOUT: Duration = Duration::from_secs(2);

impl Inner {
    /// Takes the next step in each range that is led here and is to be joined.
    pub(crate) async fn prepare_merges(&self) {
        for range in self.places.merging() {
            if self.committed_state.leader(range) == Some(self.node)
                && let Err(error) = self.prepare_merge(range).await
            {
                tracing::debug!(%range, %error, "old names stay open for now");
            }
        }
    }

    async fn prepare_merge(&self, range: RangeId) -> Result<(), EventualError> {
        let (mut place, replica) = (self.place(range)?, self.replica(range)?);
        let is_here = |node: &NodeId| *node == self.node || self.peers.reachable(*node);
        let holders = &place.holders;
        let mut nodes = holders.primaries.iter().chain(&holders.stand_ins);
        // Counting together leaves gaps: not in vain.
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
        // Of a node that has left, all are old.
        let is_old =
            |dot: Dot| names.contains(dot) || !place.holders.is_present(NodeId(dot.actor.disk));
        if hinted(&held).any(is_old) {
            return Err(EventualError::Peer("hints are on their way".to_owned()));
        }
        self.compare_with_all(replica, place).await?;
        self.close_by_log(replica, names).await
    }

    /// Has a range and its neighbour count together until the merge of this number is over, and says how
    /// far they are.
    pub(crate) fn count_together(
        &self,
        replica: &Replica,
        number: u64,
    ) -> Result<u64, EventualError> {
        let unknown = || EventualError::Peer("the merge is not known here".to_owned());
        let neighbour = || {
            let place = self.places.place(replica.range)?;
            let merge = place.merge.as_ref()?;
            // The next start has to know of it, too.
            (merge.number == number && self.places.has_saved(number)).then_some(merge.with)
        };
        let other = self.replica(neighbour().ok_or_else(unknown)?)?;
        let _one_at_a_time = self.opening.lock();
        neighbour().ok_or_else(unknown)?;
        self.count_with(replica, other.range);
        self.count_with(&other, replica.range);
        Ok(other.counter())
    }

    /// For who holds `opening`.
    pub(crate) fn count_with(&self, replica: &Replica, neighbour: RangeId) {
        let held = self.replicas.read().get(&neighbour).cloned();
        replica.count_with(neighbour, held.as_deref(), self.moved.counter(neighbour));
    }

    /// Has a replica count by itself again if its merge was given up.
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

/// All names that nodes have given out, by their word.
fn given_out(held: &[(NodeId, StartsHeld)]) -> Dots {
    let mut names = Clock::default();
    for (node, held) in held {
        let (disk, start) = (node.0, held.start);
        names.close(disk, start);
        names.merge_base(&Dots::up_to(Actor { disk, start }, held.count));
    }
    names.dots().clone()
}

/// The lowest name of each disk of which a node keeps a hint.
pub(crate) fn hinted(held: &[(NodeId, StartsHeld)]) -> impl Iterator<Item = Dot> {
    held.iter().flat_map(|(_, held)| &held.hinted).map(|one| {
        let (disk, start) = (one.disk, one.start);
        Dot::new(Actor { disk, start }, one.count)
    })
}
