//! Disk identity checks. A node whose data is lost or rolled back must not vote, because it may have
//! acknowledged entries that it no longer has.
//!
//! Each data directory gets a random ID when it is created. Heartbeats carry this ID and the WAL position,
//! and peers persist both. The node and its peers can therefore detect a directory that was replaced or
//! rolled back. The catalog records each node's current disk in its `settings`, which every release
//! preserves. See `settle` for how a node bootstraps or joins a cluster.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_cluster::catalog::CatalogView;
use quorate_cluster::replica_ids::{name_first, replica_id, set_disk};
use quorate_cluster::version::{CLUSTER_VERSION, ClusterVersion, DISKS_VERSION};
use quorate_proto::internal as wire;
use quorate_proto::internal::Disk;
use quorate_storage::log::Vote;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{NodeId, RangeId};
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use crate::node::{Inner, RaftNode, StartError, sealed_file};

/// The log group that stores the disk ID, encoded as a vote: `term` is the ID, `node` is the number of
/// earlier disks of this node ID, and `committed` is set once the node belongs to a cluster.
const DISK_GROUP: u64 = 1 << 63 | 1;
const MET_FILE: &str = "disks.met";
const KEEP_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between checks for an available majority.
const BEGIN_PAUSE: Duration = Duration::from_secs(1);
/// Maximum age of the persisted peer WAL positions while no disk changes.
const PROGRESS_AGE_MAX: Duration = Duration::from_secs(5);
/// A peer that looks like an old copy is rejected immediately, but logged only after this long. A killed
/// process's heartbeats may arrive after its successor's, and look like an old copy until the next heartbeat.
const TELL_AFTER: Duration = Duration::from_secs(1);

/// Why a node's data directory must not participate in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DiskFault {
    /// The directory is not the one that the cluster knows for this node.
    #[error("its data directory is new, or differs from the one registered for its ID")]
    Other,
    /// The node has since replaced this disk with another.
    #[error("its data directory is obsolete: the node has since registered another disk")]
    GivenUp,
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
}

/// Compares a disk as its process found it (`told`) with the earlier record of it (`met`).
pub(crate) fn fault_of(told: &Disk, met: &Disk) -> Option<DiskFault> {
    // Older releases report no disk ID and are not checked.
    if told.id == 0 || met.id == 0 || told.added > met.added {
        return None;
    }
    if told.added < met.added {
        return Some(DiskFault::GivenUp);
    }
    if told.id != met.id {
        return Some(DiskFault::Other);
    }
    let (found, reached) = (told.reached, met.reached);
    // Within one incarnation, the startup position stays fixed while the recorded position advances.
    let is_behind = told.started != met.started && found < reached;
    is_behind.then_some(DiskFault::OldCopy { found, reached })
}

/// Whether a node participates in its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Standing {
    /// It belongs to its cluster.
    Member,
    /// The node is new, and is waiting to join or bootstrap a cluster.
    New(String),
    /// The node's data directory is barred, for the given reason.
    Barred(DiskFault),
}

impl Standing {
    /// Explains why a node does not participate, and how to fix it.
    pub(crate) fn trouble(&self, node: NodeId, cluster: ClusterVersion) -> Option<String> {
        let fault = match self {
            Standing::Member => return None,
            Standing::New(what) => return Some(format!("node {node} is new: {what}")),
            Standing::Barred(fault) => fault,
        };
        let mends = match fault {
            DiskFault::Other if cluster >= DISKS_VERSION => {
                "it will rejoin and catch up once a majority of the other nodes is reachable".to_string()
            }
            DiskFault::Other => format!(
                "start a node with a new --id and --join, then run `quorate node replace {node}`"
            ),
            DiskFault::GivenUp | DiskFault::OldCopy { .. } => {
                "it will restart with an empty data directory once a majority of the other nodes is reachable".to_string()
            }
            DiskFault::OtherCluster => {
                "start it with the peers of its own cluster, or with an empty data directory".to_string()
            }
        };
        Some(format!(
            "node {node} neither votes nor serves: {fault}; {mends}"
        ))
    }
}

/// This node's knowledge of its own disk and its peers' disks.
pub(crate) struct Disks {
    own: Mutex<Disk>,
    is_member: AtomicBool,
    /// Whether the directory has ever belonged to a cluster, and so holds data.
    has_belonged: AtomicBool,
    /// Whether any peer is barred. This avoids locking in the common case that none is.
    any_barred: AtomicBool,
    pub(crate) standing: watch::Sender<Standing>,
    met: Mutex<Met>,
}

#[derive(Default)]
struct Met {
    disks: BTreeMap<NodeId, Disk>,
    /// Peers whose disks are barred.
    barred: BTreeMap<NodeId, Barred>,
    /// A peer's disk or incarnation differs from the persisted record.
    has_changed: bool,
    saved: Option<Instant>,
    has_progress: bool,
}

/// Why a peer is barred.
struct Barred {
    fault: DiskFault,
    /// When the peer was barred, or `None` once that has been logged.
    untold_since: Option<Instant>,
}

impl Disks {
    pub(crate) fn new() -> Disks {
        Disks {
            own: Mutex::default(),
            is_member: AtomicBool::new(false),
            has_belonged: AtomicBool::new(false),
            any_barred: AtomicBool::new(false),
            standing: watch::Sender::new(Standing::New("starting up".to_string())),
            met: Mutex::default(),
        }
    }

    /// This node's disk, as found at startup.
    pub(crate) fn own(&self) -> Disk {
        *self.own.lock()
    }

    /// Sets the number of earlier disks of this node ID, as recorded in the catalog.
    pub(crate) fn set_added(&self, added: u32) {
        self.own.lock().added = added;
    }

    /// The last known record of a peer's disk.
    pub(crate) fn met(&self, peer: NodeId) -> Option<Disk> {
        self.met.lock().disks.get(&peer).copied()
    }

    /// Why a peer's disk is barred, if it is.
    pub(crate) fn fault_of_peer(&self, peer: NodeId) -> Option<DiskFault> {
        if !self.any_barred.load(Ordering::Relaxed) {
            return None;
        }
        self.met.lock().barred.get(&peer).map(|it| it.fault)
    }

    /// Bars a peer from participating.
    fn bar_peer(&self, peer: NodeId, fault: DiskFault) {
        let anew = || Barred {
            fault,
            untold_since: Some(Instant::now()),
        };
        let mut met = self.met.lock();
        let barred = met.barred.entry(peer).or_insert_with(anew);
        if barred.fault != fault {
            *barred = anew();
        }
        self.any_barred.store(true, Ordering::Relaxed);
        let may_be_late = matches!(fault, DiskFault::OldCopy { .. });
        let is_due = |since: &mut Instant| !may_be_late || since.elapsed() >= TELL_AFTER;
        if barred.untold_since.take_if(is_due).is_some() {
            drop(met);
            tracing::error!(%peer, "peer is barred from the cluster: {fault}");
        }
    }

    /// The number of peers that belong to another cluster.
    fn foreign_peers(&self) -> usize {
        let met = self.met.lock();
        let foreign = |it: &&Barred| it.fault == DiskFault::OtherCluster;
        met.barred.values().filter(foreign).count()
    }

    /// Records a member's disk as its current one.
    pub(crate) fn meet(&self, peer: NodeId, disk: Disk) {
        let mut met = self.met.lock();
        let before = met.disks.insert(peer, disk);
        let same = |old: Disk| (old.id, old.started) == (disk.id, disk.started);
        met.has_changed |= !before.is_some_and(same);
        met.has_progress |= before != Some(disk);
    }

    /// Validates the disk that a peer reports, records it if it is valid, and returns whether it is.
    fn hear(&self, peer: NodeId, told: Disk, reached: u64, member: bool) -> bool {
        let known = self.met(peer);
        if let Some(fault) = known.and_then(|known| fault_of(&told, &known)) {
            self.bar_peer(peer, fault);
            return false;
        }
        {
            let mut met = self.met.lock();
            met.barred.remove(&peer);
            let any = !met.barred.is_empty();
            self.any_barred.store(any, Ordering::Relaxed);
        }
        if member && told.id != 0 {
            let before = known.filter(|known| known.started == told.started);
            let reached = reached.max(before.map_or(0, |known| known.reached));
            self.meet(peer, Disk { reached, ..told });
        }
        true
    }

    /// Returns the peer disk records if they are due to be persisted.
    fn due(&self) -> Option<wire::MetDisks> {
        let mut met = self.met.lock();
        let is_old = met.saved.is_none_or(|at| at.elapsed() >= PROGRESS_AGE_MAX);
        let is_due = met.has_changed || met.has_progress && is_old;
        if !is_due {
            return None;
        }
        (met.has_changed, met.has_progress) = (false, false);
        met.saved = Some(Instant::now());
        let disks = met.disks.iter().map(|(node, disk)| (node.0, *disk));
        Some(wire::MetDisks {
            disks: disks.collect(),
        })
    }
}

/// Whether two cluster IDs are both known and differ.
pub(crate) fn is_other_cluster(one: u64, other: u64) -> bool {
    one != 0 && other != 0 && one != other
}

impl Inner {
    /// Loads or creates the disk ID, and loads the records of peer disks.
    pub(crate) async fn know_disks(&self) -> Result<(), StartError> {
        let found = self.log.stats().found;
        let known = self.log.group(DISK_GROUP).vote().filter(|v| v.term != 0);
        let is_new = known.is_none();
        // A directory with data but no ID predates disk IDs.
        let has_data = !self.log.groups().is_empty();
        let vote = known.unwrap_or_else(|| Vote {
            term: self.seams.randomness.next().max(1),
            node: 0,
            committed: has_data,
        });
        *self.disks.own.lock() = Disk {
            id: vote.term,
            added: u32::try_from(vote.node).unwrap_or(u32::MAX),
            reached: found,
            started: self.started,
        };
        if is_new {
            self.save_disk(vote.committed).await?;
        }
        if vote.committed {
            self.stand(Standing::Member);
        }
        let path = self.options.dir.join(MET_FILE);
        let read = sealed_file::read::<wire::MetDisks>(&*self.seams.disk, &path);
        // If the file is corrupt, the next heartbeats restore most of its contents.
        if let Some(known) = read.map_err(StartError::MetDisks)? {
            let disks = known.disks.into_iter();
            self.disks.met.lock().disks = disks.map(|(id, d)| (NodeId(id), d)).collect();
        }
        Ok(())
    }

    /// Persists the disk ID and whether the node belongs to a cluster. Returns after the sync.
    pub(crate) async fn save_disk(&self, member: bool) -> Result<(), StartError> {
        let own = self.disks.own();
        let vote = Vote {
            term: own.id,
            node: u64::from(own.added),
            committed: member,
        };
        let (sender, synced) = oneshot::channel();
        let done = Box::new(move |result| {
            // The receiver waits below.
            let _ = sender.send(result);
        });
        self.log.group(DISK_GROUP).save_vote(vote, done);
        match synced.await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => Err(StartError::OwnDisk(error.to_string())),
            Err(_) => Err(StartError::OwnDisk("the log is closed".to_string())),
        }
    }

    /// Whether this node belongs to its cluster and may participate.
    pub(crate) fn is_member(&self) -> bool {
        self.disks.is_member.load(Ordering::Relaxed)
    }

    pub(crate) fn stand(&self, standing: Standing) {
        let is_member = standing == Standing::Member;
        let has_belonged = &self.disks.has_belonged;
        has_belonged.fetch_or(is_member, Ordering::Relaxed);
        self.disks.is_member.store(is_member, Ordering::Relaxed);
        self.disks.standing.send_if_modified(|known| {
            let changes = *known != standing;
            *known = standing;
            changes
        });
    }

    /// The member ID of this node's replica of a range, according to `view`: the persisted catalog that the
    /// caller acts on, which may not be the latest.
    pub(crate) fn replica_id(&self, view: &CatalogView, range: RangeId) -> u64 {
        let brought = view.brought(range, self.node);
        replica_id(self.node, self.disks.own().added, brought)
    }

    /// Builds this node's heartbeat for a peer.
    pub(crate) fn beat_for(&self, peer: NodeId) -> wire::NodeBeat {
        let catalog = self.catalog.borrow().clone();
        wire::NodeBeat {
            started: self.started,
            catalog_epoch: catalog.epoch(),
            version: CLUSTER_VERSION.0,
            disk: Some(self.disks.own()),
            reached: self.log.stats().reached,
            member: self.is_member(),
            met: self.disks.met(peer),
            cluster: catalog.cluster_id(),
            leads: self.leads.load(Ordering::Relaxed),
            unheard: self.unheard_peers(),
            is_disk_slow: self.is_disk_slow(self.node),
            ..self.stamp(peer)
        }
    }

    /// Records the disks of the initial members in the first catalog.
    pub(crate) fn name_founders(&self, first: &mut wire::Catalog) {
        let nodes: Vec<u64> = first.nodes.iter().map(|node| node.id).collect();
        for node in nodes.into_iter().map(NodeId) {
            let disk = if node == self.node {
                Some(self.disks.own())
            } else {
                self.disks.met(node)
            };
            if let Some(disk) = disk.filter(|disk| disk.id != 0) {
                set_disk(first, node, &disk);
            }
        }
        name_first(first, self.seams.randomness.next());
    }

    /// Processes the disk information in a peer's heartbeat, about both the peer and this node.
    pub(crate) fn take_disks(&self, from: NodeId, beat: &wire::NodeBeat) {
        if is_planted(Bug::TrustAnyDisk) {
            return;
        }
        let cluster = self.catalog.borrow().cluster_id();
        if is_other_cluster(cluster, beat.cluster) {
            self.disks.bar_peer(from, DiskFault::OtherCluster);
            let all = (self.peers().len() + 1).max(self.options.bootstrap.len());
            if self.disks.foreign_peers() * 2 > all {
                self.bar(DiskFault::OtherCluster);
            }
            return;
        }
        let is_sound = match beat.disk {
            Some(told) => self.disks.hear(from, told, beat.reached, beat.member),
            None => true,
        };
        let own = self.disks.own();
        let fault = beat.met.and_then(|met| fault_of(&own, &met));
        // Ignore reports from a peer whose own disk is invalid.
        if let Some(fault) = fault.filter(|_| is_sound) {
            self.bar(fault);
        }
    }

    /// Bars this node's data directory: its replicas stop voting and serving.
    pub(crate) fn bar(&self, fault: DiskFault) {
        let fault = match (fault, self.disks.has_belonged.load(Ordering::Relaxed)) {
            // The directory holds data that this cluster does not know.
            (DiskFault::Other, true) => DiskFault::OtherCluster,
            // The directory is merely new, so it cannot have been replaced.
            (DiskFault::GivenUp, false) => DiskFault::Other,
            (fault, _) => fault,
        };
        let standing = Standing::Barred(fault);
        if *self.disks.standing.borrow() == standing {
            return;
        }
        tracing::error!("this node neither votes nor serves: {fault}");
        self.stand(standing);
        for (range, group) in std::mem::take(&mut *self.groups.write()) {
            tokio::spawn(async move {
                if let Err(error) = group.raft.shutdown().await {
                    tracing::warn!(%range, %error, "failed to shut down barred replica");
                }
            });
        }
    }

    /// Periodically persists the records of peer disks.
    pub(crate) async fn keep_met_disks(self: std::sync::Arc<Self>) {
        loop {
            tokio::time::sleep(KEEP_INTERVAL).await;
            self.save_met_disks();
        }
    }

    pub(crate) fn save_met_disks(&self) {
        if let Some(met) = self.disks.due() {
            self.write_met(&self.options.dir.join(MET_FILE), &met);
        }
    }

    fn write_met(&self, path: &Path, met: &wire::MetDisks) {
        let written = sealed_file::write(&*self.seams.disk, path, met);
        if let Err(error) = written {
            tracing::warn!(%error, "failed to persist peer disk IDs");
        }
    }
}

impl RaftNode {
    /// Whether this node participates in its cluster, and if not, why.
    pub fn standing(&self) -> Standing {
        self.inner.disks.standing.borrow().clone()
    }

    /// Returns once this node's data directory has turned out to be an old copy and a majority of the others
    /// is available to refill it. The node should then stop and restart with an empty directory.
    pub async fn is_to_begin_anew(&self) {
        let mut standing = self.inner.disks.standing.subscribe();
        loop {
            let is_barred = |standing: &Standing| matches!(standing, Standing::Barred(_));
            // The sender lives as long as the node.
            let _ = standing.wait_for(is_barred).await;
            if self.inner.can_begin_anew().await {
                return;
            }
            tokio::time::sleep(BEGIN_PAUSE).await;
        }
    }

    /// How many disks this node had before its current one, or `None` if it does not participate.
    pub fn former_disks(&self) -> Option<u32> {
        let is_member = self.inner.is_member();
        is_member.then(|| self.inner.disks.own().added)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MET: Disk = Disk {
        id: 7,
        added: 1,
        reached: 100,
        started: 5,
    };

    #[test]
    fn a_folder_that_has_what_it_told_is_sound() {
        let again = |reached| Disk {
            reached,
            started: 6,
            ..MET
        };
        assert_eq!(fault_of(&again(100), &MET), None);
        assert_eq!(fault_of(&again(101), &MET), None);
        // In the same incarnation, the startup position may be below the recorded one.
        let same_life = Disk { reached: 3, ..MET };
        assert_eq!(fault_of(&same_life, &MET), None);
    }

    #[test]
    fn an_old_copy_is_found_out() {
        let old = Disk {
            reached: 99,
            started: 6,
            ..MET
        };
        let (found, reached) = (99, 100);
        assert_eq!(
            fault_of(&old, &MET),
            Some(DiskFault::OldCopy { found, reached })
        );
    }

    #[test]
    fn another_folder_is_found_out_and_the_next_disk_is_not() {
        let told = |id, added| Disk {
            id,
            added,
            reached: 0,
            started: 6,
        };
        assert_eq!(fault_of(&told(8, 1), &MET), Some(DiskFault::Other));
        assert_eq!(fault_of(&told(8, 0), &MET), Some(DiskFault::GivenUp));
        assert_eq!(fault_of(&told(8, 2), &MET), None);
        assert_eq!(fault_of(&Disk::default(), &MET), None);
    }

    #[test]
    fn who_was_found_out_is_not_met_again() {
        let disks = Disks::new();
        let peer = NodeId(3);
        assert!(disks.hear(peer, MET, 120, true));
        let old = Disk {
            reached: 110,
            started: 6,
            ..MET
        };
        assert!(!disks.hear(peer, old, 500, true));
        assert_eq!(disks.met(peer).unwrap().reached, 120);
        assert!(disks.fault_of_peer(peer).is_some());
        let sound = Disk {
            reached: 120,
            ..old
        };
        assert!(disks.hear(peer, sound, 121, true));
        assert_eq!(disks.fault_of_peer(peer), None);
    }

    #[tokio::test(start_paused = true)]
    async fn late_beats_of_a_killed_process_are_refused_and_accuse_nobody() {
        let (disks, peer) = (Disks::new(), NodeId(3));
        let is_told = || disks.met.lock().barred[&peer].untold_since.is_none();
        let killed = Disk {
            reached: 10,
            started: 4,
            ..MET
        };
        for _ in 0..3 {
            assert!(disks.hear(peer, MET, 120, true));
            assert!(!disks.hear(peer, killed, 100, true));
            assert!(disks.fault_of_peer(peer).is_some() && !is_told());
            tokio::time::sleep(TELL_AFTER).await;
        }
        // If the heartbeats continue, they are not merely late: a running machine was rolled back.
        assert!(!disks.hear(peer, killed, 101, true));
        assert!(is_told());
    }
}
