//! What backups and restores need of the eventual store.

use futures::future::join_all;
use quorate_proto::internal::{Join, KeyState as WireState, eventual_request::Request};
use quorate_proto::v1::SavedRow;
use quorate_types::causal::{Dots, KeyState};
use quorate_types::{Actor, Copies, Dot, NodeId, RangeId};
use tokio::time::Instant;

use crate::error::EventualError;
use crate::node::{EventualNode, take_join};

/// A row's values under names that follow from its place in the restore. It replaces all before it, so
/// rows may come twice, and in any order.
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
    /// The writes of a range that this node has taken in.
    ///
    /// # Errors
    /// Its replica does not open.
    pub fn taken_in(&self, range: RangeId) -> Result<Dots, EventualError> {
        Ok(self.inner.replica(range)?.clock().dots().clone())
    }

    /// Gives rows, by their encoded keys, to the primaries of a range without a log. Returns once all
    /// in reach, and at least a majority, have them on disk.
    ///
    /// # Errors
    /// [`EventualError::TooFewAnswers`]: it may be repeated.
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
