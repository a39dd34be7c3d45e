//! Changes of the number of voters of the meta range.
//!
//! A cluster that is bootstrapped with five or more nodes has five meta voters. If a drain leaves too few
//! nodes for them, the drained node's voter is removed instead of moved. Voters are added again when nodes
//! return. Both changes are [moves](super::moves) with [`NO_NODE`] at one end.

use quorate_proto::internal as wire;
use quorate_types::{NodeId, RangeId};

use crate::catalog::moves::NO_NODE;
use crate::catalog::version::{SCALE_DOWN_VERSION, require_version};
use crate::catalog::{CatalogError, CatalogView, next_epoch};

/// Setting: the number of voters before the first was removed.
const SETTING_WANTED: &str = "meta-voters-wanted";
/// Voters are not removed below this number, which survives the loss of one node.
const VOTERS_MIN: usize = 3;

impl CatalogView {
    /// Whether the meta voter on `node` may be removed, because no other node could take it.
    pub fn can_remove_meta_voter(&self, node: NodeId) -> bool {
        let voters = self.replicas(RangeId::META);
        let others = self.nodes().iter().filter(|other| other.id != node);
        let staying = others.filter(|other| !other.removed && !other.draining);
        let staying: Vec<NodeId> = staying.map(|other| other.id).collect();
        self.cluster_version() >= SCALE_DOWN_VERSION
            // With fewer voters, one region could hold half of them.
            && !self.has_regions()
            && voters.contains(&node)
            && staying.len() >= VOTERS_MIN
            && staying.iter().all(|other| voters.contains(other))
    }

    /// Whether the meta range has fewer voters than it had before a drain.
    pub fn lacks_meta_voters(&self) -> bool {
        let wanted = self.wire().settings.get(SETTING_WANTED);
        let wanted = wanted.and_then(|wanted| wanted.parse::<usize>().ok());
        wanted.is_some_and(|wanted| self.replicas(RangeId::META).len() < wanted)
    }
}

/// The next catalog, which starts to remove the meta voter on `from` or to add one on `to`. The other
/// argument is [`NO_NODE`].
///
/// # Errors
/// [`CatalogError::Refused`] if the change is not needed, or another is in progress.
pub(crate) fn with_voter_change(
    base: &wire::Catalog,
    from: NodeId,
    to: NodeId,
) -> Result<wire::Catalog, CatalogError> {
    require_version(base, SCALE_DOWN_VERSION, "resizing the meta range")?;
    let view = CatalogView::new(base.clone())?;
    let is_needed = if to == NO_NODE {
        view.can_remove_meta_voter(from)
    } else {
        let is_open = view.node(to).is_some_and(|it| !it.removed && !it.draining);
        is_open && view.lacks_meta_voters() && view.replica_role(RangeId::META, to).is_none()
    };
    if !is_needed || view.moving().contains(&RangeId::META) {
        let reason = "the voters of the meta range cannot change now";
        return Err(CatalogError::Refused(reason.to_owned()));
    }
    let mut next = next_epoch(base);
    let wanted = next.settings.entry(SETTING_WANTED.to_owned());
    wanted.or_insert_with(|| base.meta_voters.len().to_string());
    let moves = next.meta_moves.get_or_insert_default();
    moves.count += 1;
    moves.current = Some(wire::RangeMove {
        number: moves.count,
        from: from.0,
        to: to.0,
        term: 0,
    });
    if to != NO_NODE {
        moves.brought.insert(to.0, moves.count);
    }
    Ok(next)
}
