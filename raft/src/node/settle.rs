//! How a node with a new folder gets into a cluster: it founds one with its peers, joins one, or,
//! where its id is known already, gets in as the next disk of that id. Until then it holds no
//! replica, so it neither votes nor serves.
//!
//! A cluster is founded once **all** nodes that the command line names have answered that they are
//! new too: fewer could be what is left of a cluster whose other half has lost its disks.

use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::catalog::{self, CatalogError, CatalogView};
use quorate_cluster::regions::as_all_know;
use quorate_cluster::replica_ids::{DISKS_MAX, disk_in, set_disk};
use quorate_cluster::version::{DISKS_VERSION, version_of};
use quorate_proto::internal as wire;
use quorate_proto::internal::Disk;
use quorate_types::{NodeId, chain};
use tokio::time::Instant;

use crate::node::disks::{DiskFault, Standing, fault_of};
use crate::node::reconcile::UPDATE_ATTEMPT_TIMEOUT;
use crate::node::{Inner, StartError};

const LOOK_INTERVAL: Duration = Duration::from_millis(20);
/// What a new node waits for is told in its log after this, and then from time to time.
const TELL_AFTER: Duration = Duration::from_secs(1);
const TELL_INTERVAL: Duration = Duration::from_secs(10);
/// After so long without a word of all founders a new node asks whether they are a cluster.
const ASK_AFTER: Duration = Duration::from_secs(2);
const ASK_TIMEOUT: Duration = Duration::from_millis(500);
/// After a change of the catalog that was not made.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// What a catalog says of a node's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Known {
    /// It is the one that counts.
    This,
    /// The node is not there, or has never held anything.
    Nothing,
    /// The id belongs to another disk, or did when disks were not told yet.
    Other,
    /// The id was given up for ever.
    Removed,
}

fn known_in(catalog: &wire::Catalog, node: NodeId, own: &Disk) -> Known {
    let listed = catalog.nodes.iter().find(|known| known.id == node.0);
    if listed.is_some_and(|known| known.removed) {
        return Known::Removed;
    }
    match disk_in(catalog, node) {
        Some(disk) if (disk.id, disk.added) == (own.id, own.added) => Known::This,
        Some(_) => Known::Other,
        None => {
            let holds = catalog.meta_voters.contains(&node.0)
                || catalog.ranges.iter().any(|r| r.replicas.contains(&node.0));
            if holds { Known::Other } else { Known::Nothing }
        }
    }
}

/// The next catalog, where a node is registered with its disk. Refused where the id is another
/// disk's, or nothing changes.
fn with_member(
    base: &wire::Catalog,
    node: &wire::CatalogNode,
    own: &Disk,
    member: bool,
) -> Result<wire::Catalog, CatalogError> {
    let refused = |why: &str| CatalogError::Refused(why.to_string());
    if base.epoch == 0 {
        return Err(refused("there is no catalog yet"));
    }
    let node = &as_all_know(base, node);
    let id = NodeId(node.id);
    // A member from before disks were told holds ranges already.
    let is_told = disk_in(base, id).is_some();
    match known_in(base, id, own) {
        Known::This | Known::Nothing => {}
        Known::Other if member && !is_told => {}
        Known::Other => return Err(refused("the id belongs to another disk")),
        Known::Removed => return Err(refused("the node was removed")),
    }
    let is_listed = catalog::is_registered(base, node);
    let mut next = if is_listed {
        catalog::advance(base)
    } else {
        catalog::with_node(base, node).ok_or_else(|| refused("nothing to register"))?
    };
    if !set_disk(&mut next, id, own) && is_listed {
        return Err(refused("nothing to register"));
    }
    Ok(next)
}

/// The next catalog, where a new disk takes the place of the one that a node had.
fn with_next_disk(
    base: &wire::Catalog,
    me: &wire::CatalogNode,
    own: &Disk,
) -> Option<wire::Catalog> {
    let node = NodeId(me.id);
    let before = disk_in(base, node);
    // An answer may have been lost: it is there already.
    let is_there = before.is_some_and(|disk| disk.id == own.id);
    let removed = base.nodes.iter().any(|n| n.id == node.0 && n.removed);
    if is_there || removed || version_of(base) < DISKS_VERSION {
        return None;
    }
    let added = before.map_or(0, |disk| disk.added) + 1;
    if added > DISKS_MAX {
        tracing::error!(%node, "this id has lost {DISKS_MAX} disks: start the node with a new --id");
        return None;
    }
    // It may have come back elsewhere.
    let mut next = catalog::with_node(base, me).unwrap_or_else(|| catalog::advance(base));
    set_disk(&mut next, node, &Disk { added, ..*own });
    Some(next)
}

impl Inner {
    /// Waits until this node belongs to a cluster, and does what it can for it.
    pub(crate) async fn settle(self: &Arc<Self>) {
        let mut told = Instant::now();
        let mut pause = TELL_AFTER;
        let mut before = self.catalog.borrow().clone();
        while !self.is_member() {
            let view = self.catalog.borrow().clone();
            self.follow_peers(&before, &view);
            before = view.clone();
            if let Err(error) = self.settle_by(&view).await {
                tracing::error!(error = %chain(&error), "this node cannot take part");
            }
            if !self.is_member() && told.elapsed() >= pause {
                (told, pause) = (Instant::now(), TELL_INTERVAL);
                let trouble = self.trouble().unwrap_or_default();
                tracing::warn!("this node does not take part yet: {trouble}");
            }
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
    }

    async fn settle_by(self: &Arc<Self>, view: &CatalogView) -> Result<(), StartError> {
        if view.epoch() == 0 {
            return if self.options.bootstrap.is_empty() {
                let whom = "it waits for an answer of the cluster that --peer names";
                self.wait_as_new(whom);
                self.ask_for_catalog().await;
                Ok(())
            } else {
                self.found_with_peers().await
            };
        }
        match known_in(view.wire(), self.node, &self.disks.own()) {
            Known::This => self.enter().await,
            Known::Nothing => {
                let what = "it registers with the cluster of its peers";
                self.wait_as_new(what);
                if !self.register().await {
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                Ok(())
            }
            Known::Other => {
                self.bar(DiskFault::Other);
                self.take_next_disk(view).await
            }
            Known::Removed => Ok(()),
        }
    }

    /// A node that joins has nothing but addresses.
    async fn ask_for_catalog(&self) {
        let deadline = Instant::now() + self.time_for(UPDATE_ATTEMPT_TIMEOUT);
        // Who is asked first has no way back yet. It dials this node, and greets it: that may be sooner
        // than its answer.
        let mut known = self.catalog.subscribe();
        let greeted = async {
            // The sender lives as long as the node.
            let _ = known.wait_for(|catalog| catalog.epoch() > 0).await;
        };
        let answered = tokio::select! {
            catalog = self.newest_catalog(None, 0, deadline) => catalog,
            () = greeted => None,
        };
        if let Some(catalog) = answered.filter(|catalog| catalog.epoch > 0) {
            self.take_catalog(catalog);
        }
    }

    /// Founds a cluster if all its founders are new, and have heard that of each other.
    pub(crate) async fn found_with_peers(self: &Arc<Self>) -> Result<(), StartError> {
        let founders = self.options.bootstrap.iter();
        let others = founders.filter(|node| node.id != self.node.0);
        let mut disks = Vec::new();
        let mut missing = Vec::new();
        for other in others {
            match self.new_disk_of(NodeId(other.id)) {
                Some(disk) => disks.push((NodeId(other.id), disk)),
                None => missing.push(format!("{} at {}", other.id, other.endpoint)),
            }
        }
        if !missing.is_empty() {
            let whom = missing.join(", ");
            let what = "a cluster is founded once all nodes that --peer names have answered";
            self.wait_as_new(&format!("it waits for node {whom}: {what}"));
            if self.started_at.elapsed() >= ASK_AFTER {
                // Those who are a cluster already may look for this node at another address.
                let _ =
                    tokio::time::timeout(self.time_for(ASK_TIMEOUT), self.ask_for_catalog()).await;
            }
            return Ok(());
        }
        match disks.len() {
            0 => tracing::warn!(
                "no --peer is named: this node founds a cluster of its own, with one copy of each key"
            ),
            others => tracing::info!(others, "all founders are new: a cluster is founded"),
        }
        for (node, disk) in disks {
            self.disks.meet(node, disk);
        }
        self.save_met_disks();
        self.save_disk(true).await?;
        self.stand(Standing::Member);
        self.open_known_meta().await?;
        self.reconcile().await
    }

    /// Whether this node is new, and has no peers to wait for.
    pub(crate) fn founds_alone(&self) -> bool {
        let mut founders = self.options.bootstrap.iter();
        let is_me = founders.next().is_some_and(|node| node.id == self.node.0);
        is_me && founders.next().is_none() && self.catalog.borrow().epoch() == 0
    }

    fn wait_as_new(&self, what: &str) {
        let is_barred = matches!(*self.disks.standing.borrow(), Standing::Barred(_));
        if !is_barred {
            self.stand(Standing::New(what.to_string()));
        }
    }

    /// The disk of a peer that is new, or that has founded the cluster together with this one.
    fn new_disk_of(&self, peer: NodeId) -> Option<Disk> {
        let state = *self.inbound.peers.lock().get(&peer)?;
        let own = self.disks.own();
        let knows_this = state.met.is_some_and(|met| met.id == own.id);
        // The first release says nothing of its disk.
        let is_new = state.disk.id == 0 || !state.member || knows_this;
        let is_new = is_new && state.catalog_epoch == 0 && self.inbound.heard_lately(peer);
        is_new.then_some(state.disk)
    }

    /// The catalog has this disk: from now on the node takes part.
    async fn enter(self: &Arc<Self>) -> Result<(), StartError> {
        self.save_disk(true).await?;
        self.stand(Standing::Member);
        tracing::info!(disk = self.disks.own().added, "this node takes part");
        self.reconcile().await
    }

    /// The cluster knows this node's id by another disk. A majority of the others, in the catalog's
    /// range, decides that this one comes after it; it is filled then as any new replica is.
    async fn take_next_disk(self: &Arc<Self>, view: &CatalogView) -> Result<(), StartError> {
        let own = self.disks.own();
        if let Some(disk) = view.disk_of(self.node).filter(|disk| disk.id == own.id) {
            self.disks.set_added(disk.added);
            return self.enter().await;
        }
        let deadline = Instant::now() + self.time_for(UPDATE_ATTEMPT_TIMEOUT);
        let nothing = || CatalogError::Refused("it cannot get in yet".to_string());
        let me = &self.options.node;
        let change = |base: &wire::Catalog| with_next_disk(base, me, &own).ok_or_else(nothing);
        if let Err(error) = self.update_catalog(deadline, change).await {
            tracing::debug!(%error, "no majority takes this disk in");
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Ok(())
    }

    /// Tells the catalog where this node is, and which disk it has, if it does not know. Whether
    /// it knows.
    pub(crate) async fn register(&self) -> bool {
        let view = self.catalog.borrow().clone();
        let (me, own, member) = (&self.options.node, self.disks.own(), self.is_member());
        if view.epoch() == 0 || with_member(view.wire(), me, &own, member).is_err() {
            return view.epoch() > 0;
        }
        let deadline = Instant::now() + self.time_for(UPDATE_ATTEMPT_TIMEOUT);
        let change = |base: &wire::Catalog| with_member(base, me, &own, member);
        let registered = self.update_catalog(deadline, change).await;
        if let Err(error) = &registered {
            tracing::debug!(%error, "this node was not registered");
        }
        registered.is_ok()
    }

    /// Whether this node's folder is an old copy that a new one can take the place of: the others
    /// are there, and without it.
    pub(crate) async fn can_begin_anew(&self) -> bool {
        let standing = self.disks.standing.borrow().clone();
        let is_old = matches!(
            standing,
            Standing::Barred(DiskFault::OldCopy { .. } | DiskFault::GivenUp)
        );
        if !is_old || self.catalog.borrow().cluster_version() < DISKS_VERSION {
            return false;
        }
        let deadline = Instant::now() + self.time_for(UPDATE_ATTEMPT_TIMEOUT);
        self.newest_catalog(None, 0, deadline).await.is_some()
    }

    /// A member that finds another disk in its place must not go on.
    pub(crate) fn check_own_place(&self, view: &CatalogView) {
        let own = self.disks.own();
        let fault = view
            .disk_of(self.node)
            .and_then(|known| fault_of(&own, &known));
        if let Some(fault) = fault.filter(|_| self.is_member()) {
            self.bar(fault);
        }
    }

    /// Peers of the command line that the cluster does not have so.
    pub(crate) fn compare_peers(&self, view: &CatalogView) {
        let named = self.options.bootstrap.iter();
        let named = named.map(|node| (NodeId(node.id), node.endpoint.clone()));
        let named = named.chain(self.options.join.iter().cloned());
        for (id, endpoint) in named.filter(|(id, _)| *id != self.node) {
            match view.node(id) {
                Some(known) if known.removed => {
                    tracing::warn!("--peer names node {id}, which was replaced");
                }
                Some(known) if known.endpoint != endpoint => tracing::warn!(
                    "--peer names node {id} at {endpoint}; the cluster has it at {}",
                    known.endpoint
                ),
                Some(_) => {}
                None => tracing::warn!(
                    "--peer names node {id} at {endpoint}, which the cluster does not have"
                ),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(id: u64, added: u32) -> Disk {
        Disk {
            id,
            added,
            ..Disk::default()
        }
    }

    fn nodes(count: u64) -> Vec<wire::CatalogNode> {
        let node = |id| wire::CatalogNode {
            id,
            weight: 1,
            ..wire::CatalogNode::default()
        };
        (1..=count).map(node).collect()
    }

    /// Three nodes that hold ranges; the first two have told their disks.
    fn catalog() -> wire::Catalog {
        let voters = [NodeId(1), NodeId(2), NodeId(3)];
        let mut catalog = catalog::first_catalog("c", nodes(3), &voters).unwrap();
        set_disk(&mut catalog, NodeId(1), &disk(11, 0));
        set_disk(&mut catalog, NodeId(2), &disk(12, 0));
        catalog
    }

    #[test]
    fn a_new_folder_under_a_known_id_is_not_taken_for_the_old_one() {
        let base = catalog();
        assert_eq!(known_in(&base, NodeId(1), &disk(11, 0)), Known::This);
        assert_eq!(known_in(&base, NodeId(1), &disk(99, 0)), Known::Other);
        assert_eq!(known_in(&base, NodeId(3), &disk(99, 0)), Known::Other);
        assert_eq!(known_in(&base, NodeId(4), &disk(99, 0)), Known::Nothing);
        for id in [NodeId(1), NodeId(3)] {
            let me = &nodes(3)[id.0 as usize - 1];
            assert!(with_member(&base, me, &disk(99, 0), false).is_err());
        }
    }

    #[test]
    fn a_member_of_the_first_release_tells_its_disk_once() {
        let base = catalog();
        let me = &nodes(3)[2];
        let next = with_member(&base, me, &disk(13, 0), true).unwrap();
        assert_eq!(known_in(&next, NodeId(3), &disk(13, 0)), Known::This);
        assert!(with_member(&next, me, &disk(13, 0), true).is_err());
        assert!(with_member(&next, me, &disk(14, 0), true).is_err());
    }

    #[test]
    fn the_next_disk_has_a_number_that_was_never_given() {
        let base = catalog();
        let (one, own) = (nodes(3)[0].clone(), disk(99, 0));
        assert_eq!(with_next_disk(&base, &one, &own), None, "old nodes");
        let base =
            quorate_cluster::version::with_version_raised(&base, |_| Some(DISKS_VERSION)).unwrap();
        let next = with_next_disk(&base, &one, &own).unwrap();
        assert_eq!(disk_in(&next, NodeId(1)), Some(disk(99, 1)));
        assert_eq!(with_next_disk(&next, &one, &own), None, "it is there");
        let next = with_next_disk(&next, &one, &disk(98, 0)).unwrap();
        assert_eq!(disk_in(&next, NodeId(1)), Some(disk(98, 2)));
        // Of a node that has never told its disk too.
        let next = with_next_disk(&next, &nodes(3)[2], &own).unwrap();
        assert_eq!(disk_in(&next, NodeId(3)), Some(disk(99, 1)));
    }
}
