//! Closes the gaps that a split leaves in the clock of a successor.
//!
//! A write that only stand-ins had at the split is later delivered to the successor that has its key. The
//! other successor receives that *foreign* dot as a best-effort hint without a value (`replica::transfer`). If
//! that hint is lost, its clock keeps a gap, which keeps deleted keys from being collected, and sessions that
//! have seen the write would wait for it forever.
//!
//! So once no node has hints, the responsible primary checks that it knows every dot that was issued. If not,
//! it repairs with all other primaries and closes those dots, in a `mixed` range through the log. The
//! conditions are those of `retire_incarnations`.

use std::sync::Arc;
use std::time::Duration;

use quorate_proto::internal::{StartsAsked, StartsHeld};
use quorate_types::causal::{Actor, Clock, Dots};
use quorate_types::{NodeId, probe};

use crate::anti_entropy::merging::hinted_dots;
use crate::anti_entropy::retire_incarnations::DotCloser;
use crate::dependencies::RangePlacement;
use crate::error::EventualError;
use crate::replica::log_entry::Step;
use crate::replica::{Phase, Replica};

/// Time for writes in flight to arrive. It avoids a repair, which is expensive under load.
const ARRIVAL_WAIT: Duration = Duration::from_millis(200);

impl DotCloser {
    /// Closes the foreign dots of the ranges for which this node is responsible, once for each range.
    pub(crate) async fn close_foreign_dots(&self, round: u64) {
        for (replica, placement) in self.replicas.place(self.replicas.due(round)) {
            let range = replica.range;
            let is_due = !placement.ancestors.is_empty()
                && replica.phase(&placement) == Phase::Serving
                && placement.merge.is_none()
                && !self.without_gaps.lock().contains(&range)
                && self.is_responsible(&replica, &placement)
                && self.host.can_reach_all(placement.holders.members());
            if is_due && let Err(error) = self.close_issued_dots(&replica, &placement).await {
                tracing::debug!(%range, %error, "failed to close the dots of other ranges");
            }
        }
    }

    async fn close_issued_dots(
        &self,
        replica: &Arc<Replica>,
        placement: &RangePlacement,
    ) -> Result<(), EventualError> {
        let reports = self.query_incarnations(replica, placement, StartsAsked::default()).await?;
        if hinted_dots(&reports).next().is_some() {
            return Ok(());
        }
        let issued = possible_dots(&reports);
        let knows_all = || issued.dots().is_subset(&self.received_dots(replica));
        if !knows_all() {
            tokio::time::sleep(ARRIVAL_WAIT).await;
        }
        if !knows_all() {
            probe!("split: dots of other ranges closed");
            self.compare_with_all(replica, placement).await?;
            if replica.has_log() {
                self.close_through_log(replica, issued.dots()).await?;
            } else {
                let clock = issued.encode();
                replica.submit_step(&Step::Merge { clock })?.wait().await?;
            }
        }
        self.without_gaps.lock().insert(replica.range);
        Ok(())
    }
}

/// The dots that the nodes may have issued: those that they report, and all of their earlier incarnations.
fn possible_dots(reports: &[(NodeId, StartsHeld)]) -> Clock {
    let mut dots = Clock::default();
    for (node, report) in reports {
        let (disk, start) = (node.0, report.start);
        // Incarnations are numbered from 1.
        if start > 1 {
            dots.close(disk, start);
        }
        dots.merge_base(&Dots::up_to(Actor { disk, start }, report.count));
    }
    dots
}
