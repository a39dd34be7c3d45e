//! Has both clusters of a bidirectional link keep the evidence of deletes until the link has passed them on.
//!
//! Only the history tells whether a value with an expiry was deleted (`amendments`), so it is kept while the link has
//! such a value. Under last-write-wins, a delete must also outlast the older writes that are still to arrive. Any other
//! delete is evident from the clocks alone.

use std::time::Duration;

use futures::future::try_join;
use quorate_cluster::catalog::{KeyspaceView, next_epoch};
use quorate_cluster::link_retention::with_link_retention;
use quorate_gateway::{Gateway, GatewayError};
use quorate_proto::internal::Catalog;
use quorate_proto::v1::link_step_request::{Retention, Step, Write};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{ConflictPolicy, KeyspaceOptions};
use tokio::time::Instant;

use super::LinkError;
use super::leased_copies::supports_leases;
use super::side::Sides;
use super::state::LinkState;

/// The interval at which a link reports its progress to both clusters.
const ADVANCE_INTERVAL: Duration = Duration::from_secs(60);

/// What a worker has asked both clusters to keep.
pub(super) struct Evidence {
    /// Whether the keyspace's values can be touched.
    has_touches: bool,
    has_tombstones: bool,
    /// Whether a value with an expiry was seen since the last comparison ended.
    has_seen_expiry: bool,
    /// Whether the history is needed. `None` until the worker has seen an expiry, or all keys.
    needs_history: Option<bool>,
    /// The last `needs_history` that was sent, and when.
    sent: Option<(bool, Instant)>,
}

impl Evidence {
    pub(super) fn new(options: &KeyspaceOptions) -> Evidence {
        let is_disabled =
            is_planted(Bug::LinkTakesExpiryForDelete) || is_planted(Bug::LinkKeepsNoHistory);
        Evidence {
            has_touches: supports_leases(options) && !is_disabled,
            has_tombstones: options.conflict == ConflictPolicy::LastWriteWins,
            has_seen_expiry: false,
            needs_history: None,
            sent: None,
        }
    }

    /// Records that a value with an expiry has a pair, or is about to get one.
    pub(super) const fn record_expiry(&mut self) {
        self.has_seen_expiry = true;
        self.needs_history = Some(self.has_touches);
    }

    /// Records that a comparison has visited all pairs.
    pub(super) fn record_comparison(&mut self) {
        self.needs_history = Some(std::mem::take(&mut self.has_seen_expiry) && self.has_touches);
    }

    /// Sends the link's needs if they have changed, and its progress if that is due.
    pub(super) async fn report(
        &mut self,
        [local, remote]: &Sides,
        state: &LinkState,
    ) -> Result<(), LinkError> {
        let Some(history) = self.needs_history else { return Ok(()) };
        let is_due =
            |at: Instant| (history || self.has_tombstones) && at.elapsed() >= ADVANCE_INTERVAL;
        let is_relevant = self.has_touches || self.has_tombstones;
        if !is_relevant || self.sent.is_some_and(|(sent, at)| sent == history && !is_due(at)) {
            return Ok(());
        }
        let lag_ms = state.lag().map(|lag| lag.as_millis() as u64);
        let retention = Some(Retention { lag_ms, history });
        let step = || Step::Write(Write { changes: Vec::new(), retention });
        try_join(local.step(step()), remote.step(step())).await?;
        self.sent = Some((history, Instant::now()));
        Ok(())
    }
}

/// Serves the `retention` of a step.
pub(super) async fn retain(
    gateway: &Gateway,
    keyspace: &KeyspaceView,
    wanted: Retention,
    deadline: Instant,
) -> Result<(), GatewayError> {
    let now = gateway.node().wall_clock();
    let next = |base: &Catalog| with_link_retention(base, keyspace.id.0, wanted, now);
    if next(gateway.node().catalog().wire()).is_some() {
        let change = |base: &Catalog| Ok(next(base).unwrap_or_else(|| next_epoch(base)));
        gateway.boxed().change_catalog(deadline, &keyspace.name, &change).await?;
    }
    Ok(())
}
