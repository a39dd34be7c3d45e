//! Backup and restore support in the eventual store.

use futures::future::join_all;
use quorate_proto::internal::{Join, KeyState as WireState, eventual_request::Request};
use quorate_proto::v1::SavedRow;
use quorate_types::causal::{Dots, KeyState};
use quorate_types::{Actor, Copies, Dot, NodeId, RangeId};
use tokio::time::Instant;

use crate::anti_entropy::repair_requests::handle_join;
use crate::error::EventualError;
use crate::node::EventualNode;

/// Gives a row's values dots that follow from its position in the restore. Its context covers all earlier
/// dots, so rows may be loaded twice and in any order.
fn assign_restore_dots(row: SavedRow) -> WireState {
    let before = row.values_before;
    let dots = (1..).map(|count| Dot::new(Actor::RESTORE, before.saturating_add(count)));
    let live = dots.zip(row.values.into_iter().map(Into::into));
    WireState {
        key: row.key,
        state: KeyState::new(live, Dots::up_to(Actor::RESTORE, before)).encode(),
    }
}

impl EventualNode {
    /// The dots of a range that this node has received.
    ///
    /// # Errors
    /// If its replica cannot be opened.
    pub fn received_dots(&self, range: RangeId) -> Result<Dots, EventualError> {
        Ok(self.parts.replicas.get(range)?.clock().dots().clone())
    }

    /// Loads rows, by encoded key, into the primaries of an `eventual` range. Returns once all reachable
    /// primaries, and at least a majority, have them on disk.
    ///
    /// # Errors
    /// [`EventualError::TooFewResponses`]; the call is safe to retry.
    pub async fn load(
        &self,
        range: RangeId,
        rows: Vec<SavedRow>,
        deadline: Instant,
    ) -> Result<(), EventualError> {
        let placement = self.parts.host.placement(range)?;
        let join = &Join {
            states: rows.into_iter().map(assign_restore_dots).collect(),
            ..Join::default()
        };
        let send_to = |node: NodeId| async move {
            if node == self.parts.host.node {
                return handle_join(&*self.parts.replicas.get(range)?, join.clone()).await;
            }
            let remaining = deadline.saturating_duration_since(Instant::now());
            Ok(self
                .parts
                .transport
                .request(node, range, Request::Join(join.clone()), remaining)
                .await?)
        };
        let mut nodes = placement.holders.primaries.clone();
        nodes.retain(|node| self.parts.host.can_reach(*node));
        let required = placement.holders.required_copies(Copies::Quorum)?.max(nodes.len());
        let responded = join_all(nodes.into_iter().map(send_to)).await.iter().flatten().count();
        if responded < required {
            return Err(EventualError::TooFewResponses { range, required, responded });
        }
        Ok(())
    }
}
