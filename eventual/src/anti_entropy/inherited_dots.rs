//! Bounds the writes that a range has inherited. The catalog records only a range's recent ancestors, so an old
//! session token may name writes of an unrelated range. The session must not wait for those.

use quorate_proto::internal::StartsAsked;
use quorate_types::causal::Dots;
use quorate_types::{NodeId, RangeId};

use crate::anti_entropy::retire_incarnations::DotCloser;
use crate::error::EventualError;

/// A hint can be delivered between the responses of its primary and its holder. The next round then finds it.
const ROUNDS: usize = 2;

impl DotCloser {
    /// A superset of the dots that a range has inherited or will inherit, all of which it receives eventually.
    /// `None` until [`DotCloser::learn_inherited_dots`] has succeeded.
    pub(crate) fn inherited_dots(&self, range: RangeId) -> Option<Dots> {
        self.inherited_dots.lock().get(&range).cloned()
    }

    /// Asks all nodes for the dots that they have in a range, unless that was done before.
    ///
    /// # Errors
    /// [`EventualError`] if a node is unreachable, or has not passed on the writes of an ancestor yet.
    pub(crate) async fn learn_inherited_dots(&self, range: RangeId) -> Result<(), EventualError> {
        if self.inherited_dots.lock().contains_key(&range) {
            return Ok(());
        }
        let placement = self.host.placement(range)?;
        let mut members = placement.holders.members();
        let is_unreachable = |node: &&NodeId| !self.host.can_reach(**node);
        if let Some(node) = members.find(is_unreachable) {
            return Err(EventualError::Peer(format!("{node} is unreachable")));
        }
        let replica = self.replicas.get(range)?;
        let request = StartsAsked { merge: 0, wants_dots: true };
        let mut dots = Dots::new();
        for _ in 0..ROUNDS {
            for (_, report) in self.query_incarnations(&replica, &placement, request).await? {
                dots.union(&Dots::from_bytes(&report.dots.unwrap_or_default())?);
            }
        }
        self.inherited_dots.lock().insert(range, dots);
        Ok(())
    }
}
