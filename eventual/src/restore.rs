//! Backup and restore support in the eventual store.

use futures::future::join_all;
use quorate_proto::internal::{Join, KeyState as WireState, eventual_request::Request};
use quorate_proto::v1::SavedRow;
use quorate_types::causal::{Dots, KeyState};
use quorate_types::{Actor, Copies, Dot, NodeId, RangeId};
use tokio::time::Instant;

use crate::error::EventualError;
use crate::node::{EventualNode, take_join};

/// Gives a row's values dots that follow from its position in the restore. Its context covers all earlier
/// dots, so rows may be loaded twice and in any order.
fn named(row: SavedRow) -> WireState {
    let before = row.values_before;
    let names = (1..).map(|count| Dot::new(Actor::RESTORE, before.saturating_add(count)));
    let live = names.zip(row.values.into_iter().map(Into::into));
    WireState {
        key: row.key,
        state: KeyState::of(live, Dots::up_to(Actor::RESTORE, before)).encode(),
    }
}

impl EventualNode {
    /// The dots of a range that this node has received.
    ///
    /// # Errors
    /// If its replica cannot be opened.
    pub fn taken_in(&self, range: RangeId) -> Result<Dots, EventualError> {
        Ok(self.inner.replica(range)?.clock().dots().clone())
    }

    /// Loads rows, by encoded key, into the primaries of an `eventual` range. Returns once all reachable
    /// primaries, and at least a majority, have them on disk.
    ///
    /// # Errors
    /// [`EventualError::TooFewAnswers`]; the call is safe to retry.
    pub async fn load(
        &self,
        range: RangeId,
        rows: Vec<SavedRow>,
        deadline: Instant,
    ) -> Result<(), EventualError> {
        let inner = &self.inner;
        let place = inner.place(range)?;
        let join = &Join {
            states: rows.into_iter().map(named).collect(),
            ..Join::default()
        };
        let give = |node: NodeId| async move {
            if node == inner.node {
                return take_join(&*inner.replica(range)?, join.clone()).await;
            }
            let left = deadline.saturating_duration_since(Instant::now());
            Ok(inner
                .ask(node, range, Request::Join(join.clone()), left)
                .await?)
        };
        let mut nodes = place.holders.primaries.clone();
        nodes.retain(|node| *node == inner.node || inner.peers.reachable(*node));
        let wanted = place.holders.wanted(Copies::Quorum)?.max(nodes.len());
        let answered = join_all(nodes.into_iter().map(give))
            .await
            .iter()
            .flatten()
            .count();
        if answered < wanted {
            return Err(EventualError::TooFewAnswers {
                range,
                wanted,
                answered,
            });
        }
        Ok(())
    }
}
