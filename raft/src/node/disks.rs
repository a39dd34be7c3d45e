//! Disk identity checks. A node whose data is lost or rolled back must not vote, because it may have
//! acknowledged entries that it no longer has.
//!
//! Each data directory gets a random ID when it is created. Heartbeats carry this ID and the WAL position,
//! and peers persist both. The node and its peers can therefore detect a directory that was replaced or
//! rolled back. The catalog records each node's current disk in its `settings`, which every release
//! preserves. See `bootstrap` for how a node bootstraps or joins a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_cluster::catalog::CatalogView;
use quorate_cluster::replica_ids::{init_cluster_id, replica_id, set_disk};
use quorate_cluster::version::CLUSTER_VERSION;
use quorate_proto::internal as wire;
use quorate_proto::internal::Disk;
use quorate_storage::log::Vote;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{NodeId, RangeId};
use tokio::sync::Notify;
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::consensus::log_store::{await_sync, sync_callback};
use crate::node::membership::MemberEvent;
use crate::node::{Inner, StartError, checksummed_file};

/// The log group that stores the disk ID, encoded as a vote: `term` is the ID, `node` is the number of
/// earlier disks of this node ID, and `committed` is set once the node belongs to a cluster.
pub(super) const DISK_GROUP: u64 = 1 << 63 | 1;
const PEER_DISKS_FILE: &str = "disks.met";
/// Maximum age of the persisted peer WAL positions while no disk changes.
const PROGRESS_AGE_MAX: Duration = Duration::from_secs(5);
/// A peer that looks like an old copy is rejected immediately, but logged only after this long. A killed
/// process's heartbeats may arrive after its successor's, and look like an old copy until the next heartbeat.
const LOG_AFTER: Duration = Duration::from_secs(1);
/// The same for a process that has never responded to this one. Its successor may be silent for longer.
const LOG_UNVERIFIED_AFTER: Duration = Duration::from_secs(15);

/// Why a node's data directory must not participate in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DiskFault {
    /// The directory is not the one that the cluster knows for this node.
    #[error("its data directory is new, or differs from the one registered for its ID")]
    Unrecognized,
    /// The node has since replaced this disk with another.
    #[error("its data directory is obsolete: the node has since registered another disk")]
    Superseded,
    /// The directory is an old copy that lacks acknowledged writes.
    #[error(
        "its data directory is an old copy: its log ends at batch {found}, but it had reached {reached}"
    )]
    OldCopy {
        /// The last batch of the log when the node started.
        found: u64,
        /// The last batch that the node had reported to its peers as durable.
        reached: u64,
    },
    /// The directory holds data of a different cluster than its peers.
    #[error("its data directory belongs to another cluster with the same name")]
    OtherCluster,
    /// The node has bootstrapped a cluster alone, at the address of another cluster's member with its ID.
    #[error(
        "it has bootstrapped a new cluster, but members of an existing one expect it at this address"
    )]
    Claimed,
    /// The cluster is connected to another process with this node's ID.
    #[error("another process with its ID is running, and the cluster uses that one")]
    Duplicate,
}

impl DiskFault {
    /// Whether the directory has outdated data of this cluster.
    pub(crate) fn is_old_copy(self) -> bool {
        matches!(self, DiskFault::OldCopy { .. } | DiskFault::Superseded)
    }
}

/// Compares a disk as its process found it (`reported`) with the earlier record of it (`recorded`).
pub(crate) fn check_disk(reported: &Disk, recorded: &Disk) -> Option<DiskFault> {
    // A stored record has no ID if the peer ran a release without disk IDs.
    if recorded.id == 0 || reported.added > recorded.added {
        return None;
    }
    if reported.added < recorded.added {
        return Some(DiskFault::Superseded);
    }
    if reported.id != recorded.id {
        return Some(DiskFault::Unrecognized);
    }
    let (found, reached) = (reported.reached, recorded.reached);
    // Within one incarnation, the startup position stays fixed while the recorded position advances.
    let is_behind = reported.started != recorded.started && found < reached;
    is_behind.then_some(DiskFault::OldCopy { found, reached })
}

/// This node's knowledge of its own disk and its peers' disks.
#[derive(Default)]
pub(crate) struct Disks {
    own: Mutex<Disk>,
    peer_disk: Mutex<PeerDisks>,
    /// Notified when a peer has a new disk or incarnation, which is persisted at once.
    replaced: Notify,
}

#[derive(Default)]
struct PeerDisks {
    disks: BTreeMap<NodeId, Disk>,
    /// Peers whose disks are barred.
    barred: BTreeMap<NodeId, Barred>,
    /// The addresses at which this node has the fault [`DiskFault::Claimed`].
    claimed_at: BTreeSet<String>,
    /// Whether `disks` or `claimed_at` differs from the persisted record.
    has_changed: bool,
}

/// Why a peer is barred.
struct Barred {
    fault: DiskFault,
    /// When the peer was barred, or `None` once that has been logged.
    unlogged_since: Option<Instant>,
}

impl Disks {
    /// This node's disk, as found at startup.
    pub(crate) fn own(&self) -> Disk {
        *self.own.lock()
    }

    /// Sets the number of earlier disks of this node ID, as recorded in the catalog.
    pub(crate) fn set_added(&self, added: u32) {
        self.own.lock().added = added;
    }

    /// The last known record of a peer's disk.
    pub(crate) fn peer_disk(&self, peer: NodeId) -> Option<Disk> {
        self.peer_disk.lock().disks.get(&peer).copied()
    }

    /// Why a peer's disk is barred, if it is.
    pub(crate) fn peer_fault(&self, peer: NodeId) -> Option<DiskFault> {
        self.peer_disk.lock().barred.get(&peer).map(|it| it.fault)
    }

    /// Bars a peer from participating.
    fn bar_peer(&self, peer: NodeId, fault: DiskFault) {
        let fresh = || Barred { fault, unlogged_since: Some(Instant::now()) };
        let mut peer_disks = self.peer_disk.lock();
        let barred = peer_disks.barred.entry(peer).or_insert_with(fresh);
        if barred.fault != fault {
            *barred = fresh();
        }
    }

    /// Logs once that a peer is barred, unless its heartbeats may only be late.
    fn log_barred(&self, peer: NodeId, is_verified: bool) {
        let mut peer_disks = self.peer_disk.lock();
        let Some(barred) = peer_disks.barred.get_mut(&peer) else { return };
        let fault = barred.fault;
        let may_be_late = matches!(fault, DiskFault::OldCopy { .. });
        let delay = if is_verified { LOG_AFTER } else { LOG_UNVERIFIED_AFTER };
        let is_due = |since: &mut Instant| !may_be_late || since.elapsed() >= delay;
        if barred.unlogged_since.take_if(is_due).is_some() {
            drop(peer_disks);
            tracing::error!(%peer, "peer is barred from the cluster: {fault}");
        }
    }

    /// Records a member's disk as its current one.
    pub(crate) fn record_peer(&self, peer: NodeId, disk: Disk) {
        let mut peer_disks = self.peer_disk.lock();
        let before = peer_disks.disks.insert(peer, disk);
        let same = |old: Disk| (old.id, old.started) == (disk.id, disk.started);
        peer_disks.has_changed |= before != Some(disk);
        if !before.is_some_and(same) {
            self.replaced.notify_one();
        }
    }

    /// Returns whether the disk that a peer reports is valid, and if so records it if `should_record`.
    fn check_peer(&self, peer: NodeId, reported: Disk, reached: u64, should_record: bool) -> bool {
        let known = self.peer_disk(peer);
        if let Some(fault) = known.and_then(|known| check_disk(&reported, &known)) {
            self.bar_peer(peer, fault);
            return false;
        }
        self.peer_disk.lock().barred.remove(&peer);
        if should_record {
            let before = known.filter(|known| known.started == reported.started);
            let reached = reached.max(before.map_or(0, |known| known.reached));
            self.record_peer(peer, Disk { reached, ..reported });
        }
        true
    }

    /// Returns the peer disk records if they have changed since the last call.
    fn take_if_changed(&self) -> Option<wire::MetDisks> {
        let mut peer_disks = self.peer_disk.lock();
        if !std::mem::take(&mut peer_disks.has_changed) {
            return None;
        }
        let disks = peer_disks.disks.iter().map(|(node, disk)| (node.0, *disk));
        let claimed_at = peer_disks.claimed_at.iter().cloned().collect();
        Some(wire::MetDisks { disks: disks.collect(), claimed_at })
    }
}

impl Inner {
    /// Loads or creates the disk ID, and loads the records of peer disks.
    pub(crate) async fn load_disks(&self) -> Result<(), StartError> {
        let found = self.log.stats().recovered_sequence;
        let known = self.log.group(DISK_GROUP).vote().filter(|v| v.term != 0);
        let is_new = known.is_none();
        // A directory with data but no ID predates disk IDs.
        let has_data = !self.log.groups().is_empty();
        let vote = known.unwrap_or_else(|| Vote {
            term: self.env.randomness.next().max(1),
            node: 0,
            committed: has_data,
        });
        *self.disks.own.lock() = Disk {
            id: vote.term,
            added: u32::try_from(vote.node).unwrap_or(u32::MAX),
            reached: found,
            started: self.peers.incarnation(),
        };
        if is_new {
            self.save_disk(vote.committed).await?;
        }
        if vote.committed {
            self.membership.record(MemberEvent::Admitted);
        }
        let path = self.options.dir.join(PEER_DISKS_FILE);
        let read = checksummed_file::read::<wire::MetDisks>(&*self.env.disk, &path);
        // If the file is corrupt, the next heartbeats restore most of its contents.
        if let Some(known) = read.map_err(StartError::PeerDisks)? {
            if known.claimed_at.contains(&self.options.node.endpoint) {
                self.membership.record(MemberEvent::CalledByOtherCluster);
            }
            let mut peer_disks = self.disks.peer_disk.lock();
            peer_disks.disks = known.disks.into_iter().map(|(id, d)| (NodeId(id), d)).collect();
            peer_disks.claimed_at.extend(known.claimed_at);
        }
        Ok(())
    }

    /// Persists the disk ID and whether the node belongs to a cluster. Returns after the sync.
    pub(crate) async fn save_disk(&self, member: bool) -> Result<(), StartError> {
        let own = self.disks.own();
        self.save_disk_vote(Vote { term: own.id, node: own.added.into(), committed: member }).await
    }

    /// Makes the next process find a directory that is new to the cluster.
    pub(crate) async fn save_new_disk_id(&self) -> Result<(), StartError> {
        let (id, added) = (self.env.randomness.next().max(1), self.disks.own().added);
        self.save_disk_vote(Vote { term: id, node: added.into(), committed: false }).await
    }

    async fn save_disk_vote(&self, vote: Vote) -> Result<(), StartError> {
        let (done, synced) = sync_callback();
        self.log.group(DISK_GROUP).save_vote(vote, done);
        await_sync(synced).await.map_err(|error| StartError::OwnDisk(error.to_string()))
    }

    /// The member ID of this node's replica of a range, according to `view`: the persisted catalog that the
    /// caller acts on, which may not be the latest.
    pub(crate) fn replica_id(&self, view: &CatalogView, range: RangeId) -> u64 {
        let move_number = view.move_number(range, self.node);
        replica_id(self.node, self.disks.own().added, move_number)
    }

    /// Builds this node's heartbeat for a peer.
    pub(crate) fn heartbeat_for(&self, peer: NodeId) -> wire::NodeBeat {
        let catalog = self.catalog.current();
        wire::NodeBeat {
            catalog_epoch: catalog.epoch(),
            unsaved_epochs: catalog.epoch().saturating_sub(self.catalog.saved_epoch()),
            version: CLUSTER_VERSION.0,
            disk: Some(self.disks.own()),
            reached: self.log.stats().synced_sequence,
            sync_micros: u64::try_from(self.log.last_sync_time().as_micros()).unwrap_or(u64::MAX),
            member: self.membership.is_member(),
            met: self.disks.peer_disk(peer),
            cluster: catalog.cluster_id(),
            leads: self.rebalancer.leader_count(),
            space: self.disk_space.report_for_peers(),
            ..self.peers.heartbeat_to(peer)
        }
    }

    /// Records the disks of the initial members in the first catalog.
    pub(crate) fn record_initial_disks(&self, first: &mut wire::Catalog) {
        let nodes: Vec<u64> = first.nodes.iter().map(|node| node.id).collect();
        for node in nodes.into_iter().map(NodeId) {
            let disk =
                if node == self.node { Some(self.disks.own()) } else { self.disks.peer_disk(node) };
            if let Some(disk) = disk {
                set_disk(first, node, &disk);
            }
        }
        init_cluster_id(first, self.env.randomness.next());
    }

    /// Processes the disk information in a peer's heartbeat, about both the peer and this node. A sender
    /// that is not verified may be a copy, whose disk has advanced separately from the original.
    pub(crate) fn check_heartbeat_disks(
        &self,
        from: NodeId,
        heartbeat: &wire::NodeBeat,
        is_verified: bool,
    ) {
        if is_planted(Bug::TrustAnyDisk) {
            return;
        }
        let is_valid = match heartbeat.disk {
            Some(reported) => self.disks.check_peer(
                from,
                reported,
                heartbeat.reached,
                heartbeat.member && is_verified,
            ),
            None => true,
        };
        if !is_valid {
            self.disks.log_barred(from, is_verified);
        }
        let own = self.disks.own();
        let fault = heartbeat.met.and_then(|peer_disks| check_disk(&own, &peer_disks));
        // Ignore reports from a peer whose own disk is invalid.
        if let Some(fault) = fault.filter(|_| is_valid && is_verified) {
            self.bar(fault);
        }
    }

    /// Stops serving at this address for good if a rejected heartbeat shows that this node has bootstrapped a cluster in
    /// place of the sender's: the sender is a member that knows another disk for this node, which has never had a peer.
    pub(crate) fn check_foreign_heartbeat(&self, heartbeat: &wire::NodeBeat) {
        let knows_other_disk = heartbeat.met.is_some_and(|met| met.id != self.disks.own().id);
        let is_alone = self.membership.is_member() && self.catalog.borrow().nodes().len() == 1;
        if heartbeat.member
            && knows_other_disk
            && is_alone
            && self.membership.record(MemberEvent::CalledByOtherCluster)
        {
            let mut peer_disks = self.disks.peer_disk.lock();
            peer_disks.claimed_at.insert(self.options.node.endpoint.clone());
            peer_disks.has_changed = true;
            drop(peer_disks);
            self.save_peer_disks();
        }
    }

    /// Periodically persists the records of peer disks.
    pub(crate) async fn persist_peer_disks_loop(self: std::sync::Arc<Self>) {
        loop {
            // Either outcome ends the wait.
            let _ = tokio::time::timeout(PROGRESS_AGE_MAX, self.disks.replaced.notified()).await;
            self.save_peer_disks();
        }
    }

    pub(crate) fn save_peer_disks(&self) {
        let Some(peer_disks) = self.disks.take_if_changed() else { return };
        let path = self.options.dir.join(PEER_DISKS_FILE);
        if let Err(error) = checksummed_file::write(&*self.env.disk, &path, &peer_disks) {
            tracing::warn!(%error, "failed to persist peer disk IDs");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RECORDED: Disk = Disk { id: 7, added: 1, reached: 100, started: 5 };

    #[test]
    fn directory_with_all_reported_writes_is_valid() {
        let again = |reached| Disk { reached, started: 6, ..RECORDED };
        assert_eq!(check_disk(&again(100), &RECORDED), None);
        assert_eq!(check_disk(&again(101), &RECORDED), None);
        // In the same incarnation, the startup position may be below the recorded one.
        let same_incarnation = Disk { reached: 3, ..RECORDED };
        assert_eq!(check_disk(&same_incarnation, &RECORDED), None);
    }

    #[test]
    fn old_copy_is_detected() {
        let old = Disk { reached: 99, started: 6, ..RECORDED };
        let (found, reached) = (99, 100);
        assert_eq!(check_disk(&old, &RECORDED), Some(DiskFault::OldCopy { found, reached }));
    }

    #[test]
    fn unknown_directory_is_rejected_but_next_disk_is_accepted() {
        let reported = |id, added| Disk { id, added, reached: 0, started: 6 };
        assert_eq!(check_disk(&reported(8, 1), &RECORDED), Some(DiskFault::Unrecognized));
        assert_eq!(check_disk(&reported(8, 0), &RECORDED), Some(DiskFault::Superseded));
        assert_eq!(check_disk(&reported(8, 2), &RECORDED), None);
        assert_eq!(check_disk(&RECORDED, &Disk::default()), None);
    }

    #[test]
    fn barred_peer_does_not_update_its_record() {
        let disks = Disks::default();
        let peer = NodeId(3);
        assert!(disks.check_peer(peer, RECORDED, 120, true));
        let old = Disk { reached: 110, started: 6, ..RECORDED };
        assert!(!disks.check_peer(peer, old, 500, true));
        assert_eq!(disks.peer_disk(peer).unwrap().reached, 120);
        assert!(disks.peer_fault(peer).is_some());
        let valid = Disk { reached: 120, ..old };
        assert!(disks.check_peer(peer, valid, 121, true));
        assert_eq!(disks.peer_fault(peer), None);
    }

    #[tokio::test(start_paused = true)]
    async fn late_heartbeats_of_a_killed_process_are_rejected_silently() {
        let (disks, peer) = (Disks::default(), NodeId(3));
        let is_logged = || disks.peer_disk.lock().barred[&peer].unlogged_since.is_none();
        let killed = Disk { reached: 10, started: 4, ..RECORDED };
        for _ in 0..3 {
            assert!(disks.check_peer(peer, RECORDED, 120, true));
            assert!(!disks.check_peer(peer, killed, 100, true));
            disks.log_barred(peer, true);
            assert!(disks.peer_fault(peer).is_some() && !is_logged());
            tokio::time::sleep(LOG_AFTER).await;
        }
        // They can be seconds apart, while its successor is cut off.
        disks.log_barred(peer, false);
        assert!(!is_logged());
        // If the heartbeats continue, they are not merely late: a running machine was rolled back.
        assert!(!disks.check_peer(peer, killed, 101, true));
        disks.log_barred(peer, true);
        assert!(is_logged());
    }
}
