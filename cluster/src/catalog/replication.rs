//! How many replicas each range should have.
//!
//! A keyspace's replication factor is a goal. Each range approaches it by [moves](super::moves) that add or
//! remove one replica, so that consecutive majorities overlap (Raft's single-server changes, applied to the
//! eventual store). The next step waits for the new replica's fill, or the old one's handoff. No I/O.
//!
//! etcd's clients see every node as a voter. An etcd keyspace without a chosen factor therefore follows the
//! members, as the meta range does: it has five replicas on five or more nodes, and three on fewer.

use quorate_proto::internal as wire;
use quorate_types::limits::REPLICATION_DEFAULT;
use quorate_types::{Api, KeyspaceOptions, RangeId, probe};

use crate::catalog::links::state_keyspace_name;
use crate::catalog::regions::{keyspace_of, survival_problem};
use crate::catalog::{
    CatalogError, CatalogView, KEYSPACE_DEFAULT, KeyspaceView, NodeView, keyspace_mut, next_epoch,
    with_keyspace,
};

#[cfg(test)]
mod tests;

/// The number of replicas that tolerates two failures.
const REPLICATION_MANY: u8 = 5;

/// Setting: present if a keyspace's replication factor follows the members.
fn members_setting(keyspace: u32) -> String {
    format!("replication-follows-members/{keyspace}")
}

/// Setting: whether a keyspace's replication factor grows with the cluster.
fn setting(keyspace: u32) -> String {
    format!("automatic-replication/{keyspace}")
}

/// Earlier releases did not record it, and only the default keyspace is known not to have chosen a number.
pub(crate) fn is_automatic(catalog: &wire::Catalog, keyspace: &wire::CatalogKeyspace) -> bool {
    let stored = catalog.settings.get(&setting(keyspace.id)).and_then(|it| it.parse().ok());
    stored.unwrap_or(keyspace.name == KEYSPACE_DEFAULT)
}

/// Records whether the factor of a new keyspace is automatic, or that a client has chosen one.
pub(crate) fn set_automatic(
    next: &mut wire::Catalog,
    name: &str,
    is_automatic: bool,
) -> Result<(), CatalogError> {
    let keyspace = keyspace_mut(next, name)?;
    let id = keyspace.id;
    let is_etcd = keyspace.options.as_ref().is_some_and(|it| it.api.parse() == Ok(Api::Etcd));
    next.settings.insert(setting(id), is_automatic.to_string());
    if is_automatic && is_etcd {
        next.settings.insert(members_setting(id), String::new());
    } else {
        next.settings.remove(&members_setting(id));
    }
    Ok(())
}

pub(crate) fn forget_keyspace(next: &mut wire::Catalog, keyspace: u32) {
    next.settings.remove(&setting(keyspace));
    next.settings.remove(&members_setting(keyspace));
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

    /// Whether a keyspace's replication factor follows the members. A survival goal takes precedence.
    fn follows_members(&self, keyspace: &KeyspaceView) -> bool {
        keyspace.geography.survive.is_none()
            && self.wire().settings.contains_key(&members_setting(keyspace.id.0))
    }

    /// The replication factor of a keyspace once the cluster has shrunk to `nodes`.
    pub fn replication_on(&self, keyspace: &KeyspaceView, nodes: usize) -> u8 {
        if nodes < usize::from(REPLICATION_MANY) && self.follows_members(keyspace) {
            return keyspace.options.replication.min(REPLICATION_DEFAULT);
        }
        keyspace.options.replication
    }

    /// The replication factor that a keyspace which follows the members has with the available nodes, if
    /// that is above the default.
    pub(crate) fn replication_for_members(&self, keyspace: &KeyspaceView) -> Option<u8> {
        let has_many_nodes = self.available_nodes().count() >= usize::from(REPLICATION_MANY);
        (has_many_nodes && self.follows_members(keyspace)).then_some(REPLICATION_MANY)
    }

    /// The higher replication factor that the cluster's size now gives a keyspace, if any. It is never two,
    /// with which the failure of either node would stop the keyspace.
    pub fn grown_replication(&self, keyspace: &KeyspaceView) -> Option<u8> {
        let regions = self.available_nodes().map(|node| node.region.as_str());
        let wanted = match keyspace.geography.survive {
            Some(survive) => survive.replication(regions),
            None => self.replication_for_members(keyspace).unwrap_or(REPLICATION_DEFAULT),
        };
        let grows = keyspace.has_automatic_replication
            && wanted > keyspace.options.replication
            && self.available_nodes().count() >= usize::from(wanted);
        grows.then_some(wanted)
    }
}

/// The next catalog, with the replication factors that the cluster's size now gives its keyspaces. `None` if
/// none changes.
pub fn with_replication_adjusted(view: &CatalogView) -> Option<wire::Catalog> {
    let (mut next, nodes) = (None, view.staying_nodes().count());
    for keyspace in view.keyspaces() {
        let grown = view.grown_replication(keyspace);
        let replication = grown.unwrap_or_else(|| view.replication_on(keyspace, nodes));
        if replication != keyspace.options.replication {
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
