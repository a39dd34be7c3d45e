//! How a node with a new data directory enters a cluster. It bootstraps one with its peers, joins one, or, if
//! its ID is already known, is admitted as that ID's next disk. Until then it holds no replica, so it neither
//! votes nor serves.
//!
//! A cluster is bootstrapped only after **all** nodes on the command line have reported that they are new
//! too. With fewer, the new nodes could be the part of an existing cluster that has lost its disks. A node without
//! peers can only wait for such a cluster to contact it, and stops serving if that happens too late.

use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::catalog::{self, CatalogError, CatalogView};
use quorate_cluster::etcd_settings;
use quorate_cluster::replica_ids::{DISKS_MAX, disk_in, set_disk};
use quorate_proto::internal as wire;
use quorate_proto::internal::Disk;
use quorate_types::{NodeId, chain};
use tokio::time::Instant;

use crate::node::catalog_updater::{UPDATE_ATTEMPT_TIMEOUT, UPDATE_RETRY_PAUSE};
use crate::node::disks::{DiskFault, check_disk};
use crate::node::membership::MemberEvent;
use crate::node::{Inner, StartError};

/// A starting node logs what it is waiting for after this delay, and periodically from then on.
const LOG_AFTER: Duration = Duration::from_secs(1);
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// If some initial members are still missing after this long, a new node asks whether a cluster already
/// exists.
const FETCH_CATALOG_AFTER: Duration = Duration::from_secs(2);
/// A new node without peers listens for this long before it bootstraps. The members of a cluster that had its address dial
/// it at least that often.
pub(super) const FORMER_PEERS_WAIT: Duration = Duration::from_millis(1_500);

/// When a starting node next logs what it is waiting for.
pub(super) struct WaitLog(Instant);

impl WaitLog {
    pub(super) fn start() -> WaitLog {
        WaitLog(Instant::now() + LOG_AFTER)
    }

    /// Whether to log now. If so, schedules the next time.
    pub(super) fn take_turn(&mut self) -> bool {
        let is_due = Instant::now() >= self.0;
        if is_due {
            self.0 = Instant::now() + LOG_INTERVAL;
        }
        is_due
    }
}

/// How the catalog's record of a node relates to this disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Registration {
    /// This is the node's current disk.
    ThisDisk,
    /// The node is not listed, or has no recorded disk and holds no replicas.
    Unregistered,
    /// The ID belongs to another disk, or held replicas before disks were recorded.
    OtherDisk,
    /// The ID was permanently removed.
    Removed,
}

fn registration_in(catalog: &wire::Catalog, node: NodeId, own: &Disk) -> Registration {
    let listed = catalog.nodes.iter().find(|known| known.id == node.0);
    if listed.is_some_and(|known| known.removed) {
        return Registration::Removed;
    }
    match disk_in(catalog, node) {
        Some(disk) if (disk.id, disk.added) == (own.id, own.added) => Registration::ThisDisk,
        Some(_) => Registration::OtherDisk,
        None => {
            let has_replicas = catalog.meta_voters.contains(&node.0)
                || catalog.ranges.iter().any(|r| r.replicas.contains(&node.0));
            if has_replicas { Registration::OtherDisk } else { Registration::Unregistered }
        }
    }
}

/// Returns the next catalog, with the node and its disk registered. Fails if the ID belongs to another disk
/// or nothing would change.
fn with_member(
    base: &wire::Catalog,
    node: &wire::CatalogNode,
    own: &Disk,
    member: bool,
) -> Result<wire::Catalog, CatalogError> {
    let refused = |reason: &str| CatalogError::Refused(reason.to_string());
    if base.epoch == 0 {
        return Err(refused("there is no catalog yet"));
    }
    let id = NodeId(node.id);
    // A member from before disks were recorded already holds ranges.
    let has_disk_record = disk_in(base, id).is_some();
    match registration_in(base, id, own) {
        Registration::ThisDisk | Registration::Unregistered => {}
        Registration::OtherDisk if member && !has_disk_record => {}
        Registration::OtherDisk => {
            return Err(refused("the node ID is registered with another disk"));
        }
        Registration::Removed => return Err(refused("the node was removed")),
    }
    let is_listed = catalog::is_registered(base, node);
    let mut next = if is_listed {
        catalog::next_epoch(base)
    } else {
        catalog::with_node(base, node).ok_or_else(|| refused("nothing to register"))?
    };
    if !set_disk(&mut next, id, own) && is_listed {
        return Err(refused("nothing to register"));
    }
    Ok(next)
}

/// Returns the next catalog, in which a new disk replaces the node's previous one.
fn with_next_disk(
    base: &wire::Catalog,
    me: &wire::CatalogNode,
    own: &Disk,
) -> Option<wire::Catalog> {
    let node = NodeId(me.id);
    let before = disk_in(base, node);
    // The disk may already be registered if a response was lost.
    let is_registered = before.is_some_and(|disk| disk.id == own.id);
    let removed = base.nodes.iter().any(|n| n.id == node.0 && n.removed);
    if is_registered || removed {
        return None;
    }
    let added = before.map_or(0, |disk| disk.added) + 1;
    if added > DISKS_MAX {
        tracing::error!(%node, "this node ID has lost {DISKS_MAX} disks; start the node with a new --id");
        return None;
    }
    // The node may have come back at a different address.
    let mut next = catalog::with_node(base, me).unwrap_or_else(|| catalog::next_epoch(base));
    set_disk(&mut next, node, &Disk { added, ..*own });
    Some(next)
}

impl Inner {
    /// Drives bootstrapping or joining until this node belongs to a cluster.
    pub(crate) async fn bootstrap_or_join(self: &Arc<Self>) {
        let (mut log, mut news) = (WaitLog::start(), self.peers.news());
        let mut before = self.catalog.current();
        // A member that is barred while it starts must not join again: the catalog still lists its disk.
        while !self.membership.has_belonged() {
            let view = self.catalog.current();
            self.peers.update_addresses(&before, &view);
            before = view.clone();
            if let Err(error) = self.try_bootstrap_or_join(&view).await {
                tracing::error!(error = %chain(&error), "failed to join the cluster");
            }
            let is_listening =
                self.bootstraps_alone() && self.started_at.elapsed() < FORMER_PEERS_WAIT * 2;
            if !self.membership.is_member() && !is_listening && log.take_turn() {
                let problem = self.problem().unwrap_or_default();
                tracing::warn!("this node is not a cluster member yet: {problem}");
            }
            news.changed().await;
        }
    }

    async fn try_bootstrap_or_join(self: &Arc<Self>, view: &CatalogView) -> Result<(), StartError> {
        if view.epoch() == 0 {
            return if self.options.bootstrap.is_empty() {
                let waiting_for = "waiting for a response from the cluster given by --peer";
                self.wait_as_new(waiting_for);
                self.fetch_catalog().await;
                Ok(())
            } else {
                self.bootstrap_with_peers().await
            };
        }
        match registration_in(view.wire(), self.node, &self.disks.own()) {
            Registration::ThisDisk => self.become_member().await,
            Registration::Unregistered => {
                let reason = "registering with the cluster";
                self.wait_as_new(reason);
                if !self.register().await {
                    tokio::time::sleep(UPDATE_RETRY_PAUSE).await;
                }
                Ok(())
            }
            Registration::OtherDisk => {
                self.bar(DiskFault::Unrecognized);
                self.register_next_disk(view).await
            }
            Registration::Removed => Ok(()),
        }
    }

    /// Fetches the catalog for a joining node, which knows only peer addresses.
    async fn fetch_catalog(&self) {
        let deadline = Instant::now() + self.peers.scaled_timeout(UPDATE_ATTEMPT_TIMEOUT);
        // The first node contacted has no connection back yet. It dials this node and sends a heartbeat,
        // which may deliver the catalog before the response does.
        let mut known = self.catalog.subscribe();
        let catalog_received = async {
            // The sender lives as long as the node.
            let _ = known.wait_for(|catalog| catalog.epoch() > 0).await;
        };
        let fetched = tokio::select! {
            catalog = self.updater.fetch_latest_catalog(None, 0, deadline) => catalog,
            () = catalog_received => None,
        };
        if let Some(catalog) = fetched.filter(|catalog| catalog.epoch > 0) {
            self.catalog.adopt(catalog);
        }
    }

    /// Bootstraps a cluster if all initial members have reported that they are new.
    async fn bootstrap_with_peers(self: &Arc<Self>) -> Result<(), StartError> {
        let initial_members = self.options.bootstrap.iter();
        let others = initial_members.filter(|node| node.id != self.node.0);
        let mut disks = Vec::new();
        let mut missing = Vec::new();
        for other in others {
            match self.new_peer_disk(NodeId(other.id)) {
                Some(disk) => disks.push((NodeId(other.id), disk)),
                None => missing.push(format!("{} at {}", other.id, other.endpoint)),
            }
        }
        if !missing.is_empty() {
            let waiting_for = missing.join(", ");
            let reason = "bootstrapping requires a response from every node given by --peer";
            self.wait_as_new(&format!("waiting for node {waiting_for}: {reason}"));
            if self.started_at.elapsed() >= FETCH_CATALOG_AFTER {
                // An existing cluster may be looking for this node at a different address.
                let is_new = |it: &wire::CatalogNode| {
                    it.id == self.node.0 || self.new_peer_disk(NodeId(it.id)).is_some()
                };
                tokio::select! {
                    biased;
                    () = self.fetch_catalog() => {}
                    () = self.peers.until(|| self.options.bootstrap.iter().all(is_new)) => {}
                }
            }
            return Ok(());
        }
        if self.bootstraps_alone() && !self.may_bootstrap_alone() {
            return Ok(());
        }
        match disks.len() {
            0 => tracing::warn!(
                "no --peer given: bootstrapping a single-node cluster, with one copy of each key"
            ),
            others => {
                tracing::info!(others, "all initial members are new: bootstrapping the cluster")
            }
        }
        for (node, disk) in disks {
            self.disks.record_peer(node, disk);
        }
        self.save_peer_disks();
        self.save_disk(true).await?;
        self.membership.record(MemberEvent::Admitted);
        self.peers.announce();
        self.open_meta_if_member().await?;
        self.reconcile().await
    }

    /// Whether this node is new and is the only initial member.
    pub(crate) fn bootstraps_alone(&self) -> bool {
        let mut initial_members = self.options.bootstrap.iter();
        let is_me = initial_members.next().is_some_and(|node| node.id == self.node.0);
        is_me && initial_members.next().is_none() && self.catalog.borrow().epoch() == 0
    }

    /// Whether no cluster looks for this node. A cluster that has grown from it would, after it has lost its disk.
    fn may_bootstrap_alone(&self) -> bool {
        if let Some(member) = self.peers.calling_members().first() {
            self.wait_as_new(&format!(
                "node {member} of an existing cluster expects this node here, so it does not bootstrap another; \
                 restart it with --join --peer {member}=HOST:PORT to rejoin, or with another --cluster name"
            ));
            return false;
        }
        self.started_at.elapsed() >= FORMER_PEERS_WAIT
    }

    fn wait_as_new(&self, reason: &str) {
        let reason = match self.catalog.outdated_version() {
            Some(version) => format!(
                "its cluster is at version {version}, which this binary does not serve; it joins once all other \
                 nodes run this release, or have finished their upgrade to the previous one"
            ),
            None => reason.to_string(),
        };
        self.membership.record(MemberEvent::Waiting(reason));
    }

    /// The disk of a peer that is new, or that has bootstrapped the cluster together with this node.
    fn new_peer_disk(&self, peer: NodeId) -> Option<Disk> {
        let state = self.peers.state(peer)?;
        let own = self.disks.own();
        let knows_this = state.recorded_disk.is_some_and(|met| met.id == own.id);
        let is_new = !state.member || knows_this;
        let is_new = is_new && state.catalog_epoch == 0 && self.peers.is_alive(peer);
        is_new.then_some(state.disk)
    }

    /// Makes this node a member, once the catalog lists its disk.
    async fn become_member(self: &Arc<Self>) -> Result<(), StartError> {
        self.save_disk(true).await?;
        self.membership.record(MemberEvent::Admitted);
        self.peers.announce();
        tracing::info!(disk = self.disks.own().added, "joined the cluster");
        self.reconcile().await
    }

    /// Registers this disk as the next one for a node ID that the cluster knows with another disk. A majority
    /// of the meta range must commit this without this node, which then catches up like any new replica.
    async fn register_next_disk(self: &Arc<Self>, view: &CatalogView) -> Result<(), StartError> {
        let own = self.disks.own();
        if let Some(disk) = view.disk_of(self.node).filter(|disk| disk.id == own.id) {
            self.disks.set_added(disk.added);
            return self.become_member().await;
        }
        if self.lack_of_space_to_rejoin().is_some() {
            return Ok(());
        }
        let nothing = || CatalogError::Refused("the disk cannot be registered yet".to_string());
        let me = &self.options.node;
        let change = |base: &wire::Catalog| with_next_disk(base, me, &own).ok_or_else(nothing);
        if let Err(error) = self.updater.try_change(change).await {
            tracing::debug!(%error, "failed to register replacement disk");
            tokio::time::sleep(UPDATE_RETRY_PAUSE).await;
        }
        Ok(())
    }

    /// Registers this node's addresses and disk in the catalog if necessary. Returns whether they are
    /// registered.
    pub(crate) async fn register(&self) -> bool {
        let view = self.catalog.current();
        let (me, own, member) = (&self.options.node, self.disks.own(), self.membership.is_member());
        let etcd = self.options.etcd_endpoint.as_str();
        let change = |base: &wire::Catalog| {
            let has_new_etcd = member
                && etcd_settings::endpoint_of(base, self.node) != etcd
                && registration_in(base, self.node, &own) == Registration::ThisDisk;
            let next = with_member(base, me, &own, member);
            let mut next = if has_new_etcd {
                next.unwrap_or_else(|_| catalog::next_epoch(base))
            } else {
                next?
            };
            etcd_settings::set_endpoint(&mut next, self.node, etcd);
            Ok(next)
        };
        if view.epoch() == 0 || change(view.wire()).is_err() {
            return view.epoch() > 0;
        }
        let registered = self.updater.try_change(change).await;
        if let Err(error) = &registered {
            tracing::debug!(%error, "failed to register this node");
        }
        registered.is_ok()
    }

    /// Bars this node if the catalog's record of its disk does not match the actual disk.
    pub(crate) fn check_own_disk(&self, view: &CatalogView) {
        let own = self.disks.own();
        let fault = view.disk_of(self.node).and_then(|known| check_disk(&own, &known));
        if let Some(fault) = fault.filter(|_| self.membership.is_member()) {
            self.bar(fault);
        }
    }

    /// Warns about peers on the command line that do not match the catalog.
    pub(crate) fn warn_on_peer_mismatch(&self, view: &CatalogView) {
        let configured = self.options.bootstrap.iter();
        let configured = configured.map(|node| (NodeId(node.id), node.endpoint.clone()));
        let configured = configured.chain(self.options.join.iter().cloned());
        for (id, endpoint) in configured.filter(|(id, _)| *id != self.node) {
            match view.node(id) {
                Some(known) if known.removed => {
                    tracing::warn!("--peer lists node {id}, which was replaced");
                }
                Some(known) if known.endpoint != endpoint => tracing::warn!(
                    "--peer lists node {id} at {endpoint}, but its registered address is {}",
                    known.endpoint
                ),
                Some(_) => {}
                None => tracing::warn!(
                    "--peer lists node {id} at {endpoint}, which is not a cluster member"
                ),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(id: u64, added: u32) -> Disk {
        Disk { id, added, ..Disk::default() }
    }

    fn nodes(count: u64) -> Vec<wire::CatalogNode> {
        let node = |id| wire::CatalogNode { id, weight: 1, ..wire::CatalogNode::default() };
        (1..=count).map(node).collect()
    }

    /// Three nodes that hold ranges. The first two have registered their disks.
    fn catalog() -> wire::Catalog {
        let voters = [NodeId(1), NodeId(2), NodeId(3)];
        let mut catalog = catalog::first_catalog("c", nodes(3), &voters).unwrap();
        set_disk(&mut catalog, NodeId(1), &disk(11, 0));
        set_disk(&mut catalog, NodeId(2), &disk(12, 0));
        catalog
    }

    #[test]
    fn new_directory_with_a_known_id_is_not_accepted() {
        let base = catalog();
        assert_eq!(registration_in(&base, NodeId(1), &disk(11, 0)), Registration::ThisDisk);
        assert_eq!(registration_in(&base, NodeId(1), &disk(99, 0)), Registration::OtherDisk);
        assert_eq!(registration_in(&base, NodeId(3), &disk(99, 0)), Registration::OtherDisk);
        assert_eq!(registration_in(&base, NodeId(4), &disk(99, 0)), Registration::Unregistered);
        for id in [NodeId(1), NodeId(3)] {
            let me = &nodes(3)[id.0 as usize - 1];
            assert!(with_member(&base, me, &disk(99, 0), false).is_err());
        }
    }

    #[test]
    fn first_release_member_registers_its_disk_once() {
        let base = catalog();
        let me = &nodes(3)[2];
        let next = with_member(&base, me, &disk(13, 0), true).unwrap();
        assert_eq!(registration_in(&next, NodeId(3), &disk(13, 0)), Registration::ThisDisk);
        assert!(with_member(&next, me, &disk(13, 0), true).is_err());
        assert!(with_member(&next, me, &disk(14, 0), true).is_err());
    }

    #[test]
    fn next_disk_gets_an_unused_number() {
        let base = catalog();
        let (one, own) = (nodes(3)[0].clone(), disk(99, 0));
        let next = with_next_disk(&base, &one, &own).unwrap();
        assert_eq!(disk_in(&next, NodeId(1)), Some(disk(99, 1)));
        assert_eq!(with_next_disk(&next, &one, &own), None, "already registered");
        let next = with_next_disk(&next, &one, &disk(98, 0)).unwrap();
        assert_eq!(disk_in(&next, NodeId(1)), Some(disk(98, 2)));
        // This also works for a node that never registered a disk.
        let next = with_next_disk(&next, &nodes(3)[2], &own).unwrap();
        assert_eq!(disk_in(&next, NodeId(3)), Some(disk(99, 1)));
    }
}
