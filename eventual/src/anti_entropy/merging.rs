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
//! A link's dots are unique, but after a split both clocks cover them, so one range can cover a write that a
//! replica of the other still lacks. If there are any, the old dots include a marker that neither log knows.
//! Closing it repairs and absorbs both ranges.
//!
//! Not here: the counter (`registry::shared_counters`), and what the merged range inherits (`registry::inheritance`).

use std::sync::Arc;

use quorate_proto::internal::{StartsAsked, StartsHeld};
use quorate_types::causal::{Actor, Clock, Dot, Dots};
use quorate_types::{NodeId, RangeId};
use tokio::time::Instant;

use crate::anti_entropy::retire_incarnations::DotCloser;
use crate::dependencies::{Merge, RangePlacement};
use crate::error::EventualError;
use crate::replica::Replica;
use crate::timing::BACKGROUND_COMMIT_TIMEOUT;

/// The request that prepares a node for a merge.
fn merge_request(merge: &Merge) -> StartsAsked {
    StartsAsked { merge: merge.number, wants_dots: false }
}

impl DotCloser {
    /// Advances the preparation of each merging range that this node leads.
    pub(crate) async fn prepare_merges(&self) {
        for range in self.host.placements.merging() {
            if self.host.committed_state.leader(range) == Some(self.host.node)
                && let Err(error) = self.prepare_merge(range).await
            {
                tracing::debug!(%range, %error, "failed to prepare range merge");
            }
        }
    }

    async fn prepare_merge(&self, range: RangeId) -> Result<(), EventualError> {
        let (mut placement, replica) = (self.host.placement(range)?, self.replicas.get(range)?);
        // A shared counter leaves gaps, so do not start unless the preparation can finish.
        if !replica.permits(&placement).leads
            || !self.host.can_reach_all(placement.holders.members())
        {
            return Ok(());
        }
        if let Some(merge) = &placement.merge
            && merge.must_collect_old_dots
        {
            // A primary that has just failed still counts as reachable.
            self.compare_with_all(&replica, &placement).await?;
            let reports =
                self.query_incarnations(&replica, &placement, merge_request(merge)).await?;
            self.compare_with_all(&replica, &placement).await?;
            let mut dots = issued_dots(&reports);
            let received = self.received_dots(&replica);
            if received.actors().any(|(actor, _)| actor.is_link()) {
                dots.union(&Dots::up_to(Actor::MERGE, merge.number));
            }
            let deadline = Instant::now() + BACKGROUND_COMMIT_TIMEOUT;
            let catalog = &self.host.committed_state;
            let recorded = catalog.note_old_names(range, merge.number, &dots, deadline);
            recorded.await?;
            placement = self.host.placement(range)?;
        }
        match &placement.merge {
            Some(merge) => self.close_old_dots(&replica, &placement, merge).await,
            None => Ok(()),
        }
    }

    async fn close_old_dots(
        &self,
        replica: &Arc<Replica>,
        placement: &RangePlacement,
        merge: &Merge,
    ) -> Result<(), EventualError> {
        let dots = &merge.old_dots;
        let committed = self.host.committed_state.taken_in(replica.range);
        if committed.is_none_or(|(committed, _)| dots.is_subset(&committed)) {
            return Ok(());
        }
        let reports = self.query_incarnations(replica, placement, merge_request(merge)).await?;
        // All dots of a node that has left the cluster are old.
        let is_old =
            |dot: Dot| dots.contains(dot) || !placement.holders.is_member(NodeId(dot.actor.disk));
        if hinted_dots(&reports).any(is_old) {
            return Err(EventualError::Peer("hinted handoff is pending".to_owned()));
        }
        self.compare_with_all(replica, placement).await?;
        self.close_through_log(replica, dots).await
    }
}

/// All dots that the nodes report having issued.
fn issued_dots(reports: &[(NodeId, StartsHeld)]) -> Dots {
    let mut dots = Clock::default();
    for (node, reports) in reports {
        let (disk, start) = (node.0, reports.start);
        dots.close(disk, start);
        dots.merge_base(&Dots::up_to(Actor { disk, start }, reports.count));
    }
    dots.dots().clone()
}

/// The lowest hinted dot of each disk, from every node's response.
pub(crate) fn hinted_dots(reports: &[(NodeId, StartsHeld)]) -> impl Iterator<Item = Dot> {
    reports.iter().flat_map(|(_, reports)| &reports.hinted).map(|one| {
        let (disk, start) = (one.disk, one.start);
        Dot::new(Actor { disk, start }, one.count)
    })
}
