//! How many replicas each range should have.
//!
//! A keyspace's replication factor is a goal. Each range approaches it by [moves](super::moves) that add or
//! remove one replica, so that consecutive majorities overlap (Raft's single-server changes, applied to the
//! eventual store). The next step waits for the new replica's fill, or the old one's handoff. No I/O.

use quorate_proto::internal as wire;
use quorate_types::limits::REPLICATION_DEFAULT;
use quorate_types::{KeyspaceOptions, RangeId, probe};

use crate::catalog::links::state_keyspace_name;
use crate::catalog::regions::{keyspace_of, survival_problem};
use crate::catalog::version::{REPLICATION_VERSION, require_version};
use crate::catalog::{
    CatalogError, CatalogView, KEYSPACE_DEFAULT, KeyspaceView, NodeView, keyspace_mut, next_epoch,
    with_keyspace,
};

#[cfg(test)]
mod tests;

/// Setting: whether a keyspace's replication factor grows with the cluster.
fn setting(keyspace: u32) -> String {
    format!("automatic-replication/{keyspace}")
}

/// Earlier releases did not record it, and only the default keyspace is known not to have chosen a number.
pub(crate) fn is_automatic(catalog: &wire::Catalog, keyspace: &wire::CatalogKeyspace) -> bool {
    let stored = catalog.settings.get(&setting(keyspace.id)).and_then(|it| it.parse().ok());
    stored.unwrap_or(keyspace.name == KEYSPACE_DEFAULT)
}

pub(crate) fn set_automatic(
    next: &mut wire::Catalog,
    name: &str,
    is_automatic: bool,
) -> Result<(), CatalogError> {
    let id = keyspace_mut(next, name)?.id;
    next.settings.insert(setting(id), is_automatic.to_string());
    Ok(())
}

pub(crate) fn forget_keyspace(next: &mut wire::Catalog, keyspace: u32) {
    next.settings.remove(&setting(keyspace));
}

/// Like [`with_keyspace`], for a keyspace whose replication factor grows with the cluster.
///
/// # Errors
/// As [`with_keyspace`].
pub fn with_growing_keyspace(
    base: &wire::Catalog,
    name: &str,
    options: &KeyspaceOptions,
) -> Result<wire::Catalog, CatalogError> {
    let mut next = with_keyspace(base, name, options)?;
    set_automatic(&mut next, name, true)?;
    Ok(next)
}

impl CatalogView {
    /// The nodes that can receive replicas.
    pub fn available_nodes(&self) -> impl Iterator<Item = &NodeView> {
        self.staying_nodes().filter(|node| !self.is_dead(node.id))
    }

    /// The nodes that are neither removed nor draining.
    pub fn staying_nodes(&self) -> impl Iterator<Item = &NodeView> {
        self.nodes().iter().filter(|node| !node.removed && !node.draining)
    }

    /// The number of replicas that a range, which may be the meta range, should have.
    pub fn wanted_replicas(&self, range: RangeId) -> usize {
        if range == RangeId::META {
            return self.wanted_meta_voters();
        }
        self.range(range).map_or(0, |(keyspace, _)| keyspace.options.replication.into())
    }

    /// The higher replication factor that the cluster's size now gives a keyspace, if any. It is never two,
    /// with which the failure of either node would stop the keyspace.
    pub fn grown_replication(&self, keyspace: &KeyspaceView) -> Option<u8> {
        let regions = self.available_nodes().map(|node| node.region.as_str());
        let wanted =
            keyspace.geography.survive.map_or(REPLICATION_DEFAULT, |it| it.replication(regions));
        let grows = keyspace.has_automatic_replication
            && wanted > keyspace.options.replication
            && self.available_nodes().count() >= usize::from(wanted)
            && self.cluster_version() >= REPLICATION_VERSION;
        grows.then_some(wanted)
    }
}

/// The next catalog, with each [`CatalogView::grown_replication`]. `None` if there is none.
pub fn with_replication_grown(view: &CatalogView) -> Option<wire::Catalog> {
    let mut next = None;
    for keyspace in view.keyspaces() {
        if let Some(replication) = view.grown_replication(keyspace) {
            set_replication(
                next.get_or_insert_with(|| next_epoch(view.wire())),
                keyspace,
                replication,
            );
        }
    }
    next
}

/// Sets the replication factor of a keyspace and of its link's state.
fn set_replication(next: &mut wire::Catalog, keyspace: &KeyspaceView, replication: u8) {
    let link_state = keyspace.link.as_ref().map(state_keyspace_name);
    for stored in &mut next.keyspaces {
        if stored.name == keyspace.name || link_state.as_ref() == Some(&stored.name) {
            stored.options.get_or_insert_default().replication = replication.into();
        }
    }
}

/// Checks and pins the replication factor that a client has given a keyspace in `next`.
pub(crate) fn choose_replication(
    base: &wire::Catalog,
    next: &mut wire::Catalog,
    name: &str,
) -> Result<(), CatalogError> {
    let before = keyspace_of(&CatalogView::new(base.clone())?, name)?.options.replication;
    let view = CatalogView::new(next.clone())?;
    let keyspace = keyspace_of(&view, name)?;
    let (requested, nodes) = (keyspace.options.replication, view.staying_nodes().count());
    if requested != before {
        require_version(base, REPLICATION_VERSION, "changes of the replication factor")?;
        if usize::from(requested) > nodes {
            return Err(CatalogError::TooFewNodes { requested, nodes });
        }
        if let Some(problem) = survival_problem(&view, keyspace) {
            return Err(CatalogError::Refused(format!("{problem}, or add --survive none")));
        }
        probe!("cluster: replication factor changed");
        set_replication(next, keyspace, requested);
    }
    set_automatic(next, name, false)
}
