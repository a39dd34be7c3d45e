//! Decides when the tombstones and expired winners of a `last_write_wins` range may be dropped: once no older write can
//! arrive. Cassandra waits for a fixed time instead.
//!
//! If no node holds a hint, and a primary then repairs with all others, it has every write that was acknowledged before it
//! asked. That time is its *horizon*. In a `mixed` range the leader absorbs those writes and commits the horizon. In an
//! `eventual` range each primary removes expired values only up to its own. A link holds the horizon back.

use std::sync::Arc;
use std::time::Duration;

use quorate_proto::internal::StartsAsked;
use quorate_types::limits::CLOCK_OFFSET_MAX;
use quorate_types::{ConflictPolicy, ExpiryClock, RangeId, probe};

use crate::anti_entropy::retire_incarnations::DotCloser;
use crate::dependencies::{Proposal, RangePlacement};
use crate::error::EventualError;
use crate::replica::Replica;

/// Pause between two attempts to advance the horizons.
pub(super) const HORIZON_INTERVAL: Duration = Duration::from_secs(3);
/// An `eventual` range keeps an expired value for at most this long, whatever its horizon.
const KEPT_MAX: Duration = Duration::from_secs(10 * 24 * 3_600);

impl DotCloser {
    /// The clock by which a range removes expired values, given the present one. A full disk keeps none.
    pub(crate) fn removal_clock(
        &self,
        range: RangeId,
        policy: ConflictPolicy,
        now: ExpiryClock,
    ) -> ExpiryClock {
        if policy != ConflictPolicy::LastWriteWins || !self.host.peers.has_disk_space(false) {
            return now;
        }
        let earliest = ExpiryClock { now: now.now.saturating_sub(KEPT_MAX), ..now };
        match self.horizons.lock().get(&range) {
            Some(horizon) if horizon.now > now.now => now,
            Some(horizon) if horizon.now > earliest.now => *horizon,
            Some(_) | None => earliest,
        }
    }

    /// Advances the horizon of each range that has something to drop.
    pub(super) async fn advance_horizons(&self, round: u64) {
        for (replica, placement) in self.replicas.place(self.replicas.due(round)) {
            if placement.policy == ConflictPolicy::LastWriteWins
                && replica.permits(&placement).leads
                && self.host.can_reach_all(placement.holders.members())
                && let Err(error) = self.advance_horizon(&replica, &placement).await
            {
                tracing::debug!(range = %replica.range, %error, "failed to drop tombstones");
            }
        }
    }

    async fn advance_horizon(
        &self,
        replica: &Arc<Replica>,
        placement: &RangePlacement,
    ) -> Result<(), EventualError> {
        let mut horizon = self.host.peers.expiry_clock();
        horizon.now = horizon.now.saturating_sub(CLOCK_OFFSET_MAX);
        if let Some(awaited) = self.host.placements.awaited_by_link(replica.range) {
            horizon.now = horizon.now.min(awaited);
        }
        let is_due = if replica.has_log() {
            let oldest = self.host.committed_state.oldest_tombstone(replica.range);
            oldest.is_some_and(|it| it < horizon.now) && self.is_responsible(replica, placement)
        } else {
            replica.has_expired(horizon.now)?
        };
        if !is_due || !self.host.peers.clock_is_sound() {
            return Ok(());
        }
        let reports = self.query_incarnations(replica, placement, StartsAsked::default()).await?;
        if reports.iter().any(|(_, report)| !report.hinted.is_empty()) {
            probe!("expiry: tombstones kept for pending hints");
            return Ok(());
        }
        self.compare_with_all(replica, placement).await?;
        if !replica.has_log() {
            self.horizons.lock().insert(replica.range, horizon);
            return Ok(());
        }
        self.absorb_all(replica).await?;
        self.commit_proposal(replica, Proposal::DropTombstones { before: horizon.now }).await
    }
}
