//! Operator requests after failures: recovering ranges that have lost their majority, and pausing rebuilds.

use quorate_cluster::catalog::{CatalogError, CatalogView, apply_batch};
use quorate_cluster::dead_nodes::with_rebuilds_paused;
use quorate_cluster::recovery::with_range_recovered;
use quorate_gateway::request::errors::GatewayError;
use quorate_proto::{internal as wire, v1};
use quorate_raft::LostRange;
use quorate_types::limits::CLOCK_OFFSET_MAX;
use quorate_types::{RangeId, Revision};
use tokio::time::Instant;

use crate::admin::Admin;
use crate::admin::partial_transactions::TransactionSurvey;

impl Admin<'_> {
    /// Lists the requested ranges that have no majority. With `confirm`, continues each from its best replica.
    ///
    /// # Errors
    ///
    /// `FIELD_INVALID` if a range does not exist, or the catalog has no majority.
    pub async fn recover_ranges(
        self,
        request: &v1::RecoverRangesRequest,
        deadline: Instant,
    ) -> Result<v1::RecoverRangesResponse, GatewayError> {
        // On the minority side of a partition, every range would look lost.
        let view = self.node().confirmed_catalog(deadline).await.ok_or_else(|| {
            let problem = "the catalog has no majority at this node; ask another node, or see `quorate salvage \
                           --help` if most nodes are lost";
            GatewayError::field("ranges", problem)
        })?;
        if let Some(range) = request.ranges.iter().find(|id| view.range(RangeId(**id)).is_none()) {
            let problem =
                format!("no keyspace has range {range}; list ranges with `quorate ranges`");
            return Err(GatewayError::field("ranges", problem));
        }
        let mut lost = self.node().find_lost_ranges(&view).await;
        lost.retain(|it| request.ranges.is_empty() || request.ranges.contains(&it.range.0));
        if request.confirm && lost.iter().any(|it| it.survivor.is_some()) {
            let change = |base: &wire::Catalog| {
                // The clocks of the lost replicas may have been ahead.
                let start = Revision(self.node().now().saturating_add(CLOCK_OFFSET_MAX).0);
                apply_batch(base, &lost, |next, it| recover(&view, next, it, start))
            };
            let recovered = self.change_topology(deadline, "ranges", change).await?;
            tracing::warn!(
                ranges = lost.len(),
                "an operator has recovered ranges without their majority"
            );
            self.node().await_catalog_everywhere(recovered.epoch(), deadline).await;
        }
        let surveyed = if request.confirm { &[] } else { &lost[..] };
        let mut transactions = TransactionSurvey::run(self.node(), &view, surveyed).await;
        let ranges = lost.iter().map(|it| to_wire(&view, it, &mut transactions));
        Ok(v1::RecoverRangesResponse { ranges: ranges.collect() })
    }

    /// Pauses or resumes the automatic rebuilding of replicas.
    ///
    /// # Errors
    ///
    /// `FIELD_INVALID` before the cluster has finished its upgrade.
    pub async fn pause_rebuilds(
        self,
        request: v1::PauseRebuildsRequest,
        deadline: Instant,
    ) -> Result<(), GatewayError> {
        let change = |base: &wire::Catalog| Ok(with_rebuilds_paused(base, !request.resume));
        self.change_topology(deadline, "resume", change).await.map(drop)
    }
}

/// The catalog after `base`, in which a range that was lost according to `surveyed` is recovered.
fn recover(
    surveyed: &CatalogView,
    base: &wire::Catalog,
    lost: &LostRange,
    history_start: Revision,
) -> Result<wire::Catalog, CatalogError> {
    // An earlier attempt may have recovered it, or the recovery of its sibling in a split.
    let is_recovered =
        CatalogView::new(base.clone())?.recovery(lost.range) != surveyed.recovery(lost.range);
    match lost.survivor.filter(|_| !is_recovered) {
        Some(survivor) => {
            let history_start = history_start.max(Revision(survivor.revision.0 + 1));
            with_range_recovered(base, lost.range, survivor, history_start)
        }
        None => Ok(base.clone()),
    }
}

fn to_wire(
    view: &CatalogView,
    lost: &LostRange,
    transactions: &mut TransactionSurvey,
) -> v1::LostRange {
    let keyspace = view.range(lost.range).map(|(keyspace, _)| keyspace);
    let mut described = v1::LostRange {
        range: lost.range.0,
        keyspace: keyspace.map(|it| it.name.clone()).unwrap_or_default(),
        is_old_copy: lost.survivor.is_some_and(|it| it.is_old_copy),
        missing: lost.missing.iter().map(|node| node.0).collect(),
        survivor: lost.survivor.map_or(0, |it| it.node.0),
        revision: lost.survivor.map_or(0, |it| it.revision.0),
        ..v1::LostRange::default()
    };
    if let Some(keyspace) = keyspace {
        let unique = keyspace.unique_indexes().map(|it| it.descriptor.name.clone());
        described.unique_indexes = unique.collect();
        transactions.describe(keyspace, &mut described);
    }
    described
}
