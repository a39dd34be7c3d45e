//! Recovers the surviving data of a cluster that has permanently lost its majority into a new cluster.
//!
//! For each key, salvage uses the replica that would have won an election: the one with the most up-to-date
//! log. It then merges in the eventual values from all data directories, including hints.

mod ancestry;
mod data_dir;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use quorate_client::Admin;
use quorate_cluster::catalog::{CatalogView, KeyspaceView, RangeView};
use quorate_cluster::version::CLUSTER_VERSION;
use quorate_proto::saved::saved_values;
use quorate_proto::v1::{ReadRowsRequest, RowCursor, SavedRow};
use quorate_raft::PageQuery;
use quorate_raft::machine::transactions::Verdict;
use quorate_raft::salvage::SalvagedReplica;
use quorate_types::{
    KeyInterval, KeyspaceId, Mode, NodeId, RangeId, Revision, key_at, keyspace_interval,
    position_of,
};

use self::ancestry::ranges_holding;
use self::data_dir::DataDir;
use crate::cluster::with_retries;
use crate::loader::{Loader, add_users, await_indexes, cap_replication};
use crate::revision_lead::required_revision;
use crate::{BackupError, Observer};

/// How long lost nodes are assumed to have continued, if the clock cannot show it: one day.
const LOST_TIME_MAX_MICROSECONDS: u64 = 86_400_000_000;

/// The possible data loss in one range.
#[derive(Clone, Debug)]
pub struct RangeLoss {
    /// The name of the range's keyspace.
    pub keyspace: String,
    /// The range's ID in the lost cluster.
    pub range: RangeId,
    /// The range's user keys: inclusive start and exclusive end. An empty bound is unbounded.
    pub keys: (Bytes, Bytes),
    /// Number of surviving replicas.
    pub surviving: usize,
    /// Number of replicas that the range had.
    pub replicas: usize,
    /// Linearizable writes after this revision may be lost. `None` if no acknowledged one is lost.
    pub writes_after: Option<Revision>,
    /// The lost nodes. Eventual writes that reached only these nodes may be lost.
    pub lost_nodes: Vec<NodeId>,
}

/// The surviving data directories of a lost cluster.
pub struct Salvage {
    dirs: Vec<DataDir>,
    catalog: CatalogView,
    /// The catalog of each directory, which is older if its node was down.
    dir_catalogs: Vec<CatalogView>,
    /// Sorted newest first: the first replica that covers a key is authoritative for it.
    replicas: Vec<(KeyInterval, NodeId, SalvagedReplica)>,
}

impl Salvage {
    /// Copies the data directories into `work_dir` and replays their logs there.
    ///
    /// # Errors
    /// A directory is in use, corrupt, from another cluster, or from a newer version.
    pub async fn open(
        dirs: &[PathBuf],
        work_dir: &Path,
        observer: &dyn Observer,
    ) -> Result<Salvage, BackupError> {
        let (mut folders, mut replicas, mut catalog) =
            (Vec::<DataDir>::new(), Vec::new(), CatalogView::default());
        let mut dir_catalogs = Vec::new();
        for (number, dir) in dirs.iter().enumerate() {
            let dir_name = dir.display();
            observer.on_message(&format!("reading {dir_name}"));
            let dir = DataDir::open(dir, &work_dir.join(number.to_string())).await?;
            let dir_catalog = CatalogView::new(dir.catalog.clone())
                .map_err(|error| BackupError::corrupt(&dir_name, error))?;
            if dir_catalog.epoch() == 0
                || number > 0
                    && (dir_catalog.cluster_id(), &dir_catalog.wire().cluster)
                        != (catalog.cluster_id(), &catalog.wire().cluster)
            {
                return Err(BackupError::refused(
                    format!("{dir_name} belongs to no cluster or to a different one"),
                    "omit this directory",
                ));
            }
            if dir_catalog.cluster_version() > CLUSTER_VERSION {
                return Err(BackupError::refused(
                    format!("{dir_name} has cluster version {}", dir_catalog.cluster_version()),
                    "use a newer version of quorate",
                ));
            }
            for replica in
                dir.replicas().await.map_err(BackupError::external(format!("use {dir_name}")))?
            {
                let (start, end) = replica.table().interval();
                replicas.push((KeyInterval::new(start, end), dir.node, replica));
            }
            dir_catalogs.push(dir_catalog.clone());
            catalog = std::cmp::max_by_key(catalog, dir_catalog, CatalogView::epoch);
            folders.push(dir);
        }
        // A range has a higher ID than the ranges that held its keys before a split or merge.
        replicas.sort_by_key(|(_, _, item)| {
            std::cmp::Reverse((item.table().id(), item.applied().term, item.applied().index))
        });
        let mut salvage = Salvage { dirs: folders, catalog, dir_catalogs, replicas };
        salvage.finish_transactions()?;
        Ok(salvage)
    }

    /// The newest catalog that was found.
    pub fn catalog(&self) -> &CatalogView {
        &self.catalog
    }

    /// Whether the cluster may have had a newer catalog, because most meta range replicas are lost.
    pub fn may_lack_keyspaces(&self) -> bool {
        let voters = self.catalog.replicas(RangeId::META);
        voters.iter().filter(|node| !self.has_node(**node)).count() > voters.len() / 2
    }

    fn has_node(&self, node: NodeId) -> bool {
        self.dirs.iter().any(|dir| dir.node == node)
    }

    fn authoritative_replica(&self, key: &[u8]) -> Option<&SalvagedReplica> {
        self.replicas.iter().find(|(keys, ..)| keys.contains(key)).map(|(.., replica)| replica)
    }

    fn finish_transactions(&mut self) -> Result<(), BackupError> {
        for index in 0..self.replicas.len() {
            for (attempt, home) in self.replicas[index].2.reserved() {
                let verdict = self
                    .authoritative_replica(&home)
                    .map_or(Verdict::Closed, |home| home.verdict(attempt));
                self.replicas[index]
                    .2
                    .finish(attempt, verdict)
                    .map_err(BackupError::external("finish a transaction"))?;
            }
        }
        Ok(())
    }

    /// Divides an interval into pieces, each with its authoritative replica. The directories may have seen
    /// different splits.
    fn pieces(&self, interval: &KeyInterval) -> Vec<(KeyInterval, Option<&SalvagedReplica>)> {
        let boundaries = self.replicas.iter().flat_map(|(keys, ..)| [&keys.start, &keys.end]);
        let boundaries: BTreeSet<&Bytes> = boundaries
            .filter(|key| interval.contains(key))
            .chain([&interval.start, &interval.end])
            .collect();
        let pieces = boundaries.iter().zip(boundaries.iter().skip(1));
        pieces
            .map(|(start, end)| {
                (
                    KeyInterval::new((*start).clone(), (*end).clone()),
                    self.authoritative_replica(start),
                )
            })
            .collect()
    }

    /// The possible data loss in each range.
    pub fn losses(&self) -> Vec<RangeLoss> {
        let keyspaces = self.catalog.keyspaces().iter();
        keyspaces
            .flat_map(|keyspace| keyspace.ranges.iter().map(|range| self.loss(keyspace, range)))
            .collect()
    }

    fn loss(&self, keyspace: &KeyspaceView, range: &RangeView) -> RangeLoss {
        let mode = keyspace.options.mode;
        let has_survived = |node: &&NodeId| match mode {
            Mode::Eventual => self.has_node(**node),
            Mode::Strong | Mode::Mixed => self
                .replicas
                .iter()
                .any(|(keys, owner, _)| owner == *node && keys.overlaps(&range.interval)),
        };
        let (surviving, replicas) =
            (range.replicas.iter().filter(has_survived).count(), range.replicas.len());
        // If replicas are moving or may have moved, it is unknown which nodes formed a majority.
        let is_unsure = replicas - surviving > replicas / 2
            || range.moves.current.is_some()
            || self.may_lack_keyspaces();
        let closed_revisions = self
            .pieces(&range.interval)
            .into_iter()
            .map(|(_, replica)| replica.map_or(Revision::ZERO, |item| item.applied().closed));
        let lost = self
            .catalog
            .nodes()
            .iter()
            .filter(|node| mode != Mode::Strong && !node.removed && !self.has_node(node.id));
        let user_key =
            |key: &Bytes| key.slice(keyspace.options.partitioning.prefix_bytes().min(key.len())..);
        RangeLoss {
            keyspace: keyspace.name.clone(),
            range: range.id,
            keys: (user_key(&range.interval.start), user_key(&range.interval.end)),
            surviving,
            replicas,
            writes_after: closed_revisions.min().filter(|_| is_unsure && mode != Mode::Eventual),
            lost_nodes: lost.map(|node| node.id).collect(),
        }
    }

    /// Loads all data into a new cluster, and the users last. Access control is enabled there if the lost
    /// cluster had it enabled.
    ///
    /// # Errors
    /// A copy cannot be read, or a request to the cluster fails.
    pub async fn load(&self, admin: &Admin, observer: &dyn Observer) -> Result<(), BackupError> {
        let cluster =
            with_retries("reach the new cluster", || admin.survey(Default::default())).await?;
        let required = required_revision(&cluster, self.newest_revision(), 0, observer);
        let catalog = self.catalog.saved();
        for keyspace in self.catalog.keyspaces() {
            if keyspace.is_being_restored() {
                observer.on_message(&format!(
                    "skipping keyspace {}: it was being restored",
                    keyspace.name
                ));
                continue;
            }
            let mut saved = keyspace.saved();
            saved.origin = "salvage".to_owned();
            cap_replication(&mut saved, cluster.nodes, observer);
            let mut loader =
                Loader::begin(admin, &saved, &catalog.authors, required, observer).await?;
            let as_of = self.load_committed(keyspace, &mut loader).await?;
            // With revisions in the future, the clock does not show for how long the lost nodes continued.
            let lost_until = cluster.now.max(required.saturating_add(LOST_TIME_MAX_MICROSECONDS));
            loader.skip_lost_revisions(as_of, lost_until);
            let losses =
                keyspace.ranges.iter().filter_map(|it| self.loss(keyspace, it).writes_after);
            loader.end_request.complete_through = losses.min().map_or(0, |after| after.0.max(1));
            for range in keyspace.ranges.iter().filter(|_| keyspace.options.mode != Mode::Strong) {
                self.load_eventual(
                    keyspace,
                    range,
                    cluster.now.max(required).max(as_of + 1),
                    &mut loader,
                )
                .await?;
            }
            loader.finish().await?;
            await_indexes(admin, &saved, observer).await?;
        }
        add_users(admin, &catalog, catalog.checks_rights).await.map(drop)
    }

    /// The highest revision of the catalog and all keyspaces.
    fn newest_revision(&self) -> u64 {
        let ids = self.catalog.keyspaces().iter().map(|keyspace| keyspace.id);
        let pieces = ids.chain([KeyspaceId(0)]).flat_map(|id| self.pieces(&keyspace_interval(id)));
        let revisions = pieces.filter_map(|(_, replica)| Some(replica?.applied().revision.0));
        revisions.max().unwrap_or(0)
    }

    /// Loads a keyspace's committed data. Returns the highest revision found.
    async fn load_committed(
        &self,
        keyspace: &KeyspaceView,
        loader: &mut Loader<'_>,
    ) -> Result<u64, BackupError> {
        let mut as_of = 0;
        for (mut keys, replica) in self.pieces(&keyspace_interval(keyspace.id)) {
            let Some(replica) = replica else { continue };
            as_of = as_of.max(replica.applied().revision.0);
            let from =
                Some(RowCursor { position: position_of(&keys.start), ..RowCursor::default() });
            let (piece, mut request) = (
                keys.clone(),
                ReadRowsRequest { from, through: u64::MAX, ..ReadRowsRequest::default() },
            );
            while let Some(from) = &request.from {
                keys.start = key_at(keyspace.id, &from.position);
                let page = replica.page(PageQuery {
                    request: &request,
                    keys: &keys,
                    partitioning: keyspace.options.partitioning,
                });
                let mut page = page.await.map_err(|error| {
                    BackupError::corrupt(format!("keyspace {}", keyspace.name), error)
                })?;
                page.leases.retain(|lease| {
                    piece.contains(&keyspace.route(&quorate_types::LeaseId(lease.id).home_key()).1)
                });
                request.from = page.next.take();
                loader.add_page(page).await?;
            }
        }
        Ok(as_of)
    }

    /// Adds a version at `revision` to each key for which the eventual stores have changes that the log
    /// lacks.
    async fn load_eventual(
        &self,
        keyspace: &KeyspaceView,
        range: &RangeView,
        revision: u64,
        loader: &mut Loader<'_>,
    ) -> Result<(), BackupError> {
        let read_error = || {
            BackupError::external(format!("read the eventual values of keyspace {}", keyspace.name))
        };
        let ids = ranges_holding(self.dir_catalogs.iter(), &range.interval);
        let mut stores = Vec::new();
        for (dir, id) in self.dirs.iter().flat_map(|dir| ids.iter().map(move |id| (dir, *id))) {
            stores.extend(
                dir.eventual(id, keyspace.options.mode == Mode::Mixed).map_err(read_error())?,
            );
        }
        for (index, store) in stores.iter().enumerate() {
            let mut next = Some(range.interval.start.clone());
            while let Some(from) = next {
                let keys;
                (keys, next) = store.keys(&from).map_err(read_error())?;
                for key in keys.into_iter().filter(|key| range.interval.contains(key)) {
                    let committed = self
                        .authoritative_replica(&key)
                        .map(|replica| replica.state(&key))
                        .transpose();
                    let (committed, lease) =
                        committed.map_err(BackupError::external("read a key"))?.unwrap_or_default();
                    let (mut known_state, mut is_done) = (committed.clone(), false);
                    for (other, store) in stores.iter().enumerate() {
                        is_done |= store.join_into(&key, &mut known_state).map_err(read_error())?
                            && other < index;
                    }
                    if !is_done && known_state.live().ne(committed.live()) {
                        let key = key.slice(keyspace.options.partitioning.prefix_bytes()..);
                        let values = saved_values(known_state.live());
                        loader
                            .add(SavedRow {
                                key,
                                revision,
                                values,
                                lease: lease.map_or(0, |id| id.0),
                                ..SavedRow::default()
                            })
                            .await?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Closes the logs and engines, after which the copies can be deleted.
    pub async fn close(self) {
        for dir in self.dirs {
            dir.log.close().await;
            // Errors do not matter: the copy is discarded.
            let _ = dir.engine.close().await;
        }
    }
}
