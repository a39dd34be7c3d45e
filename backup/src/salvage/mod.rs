//! Recovers the surviving data of a cluster that has permanently lost its majority into a new cluster.
//!
//! For each key, salvage uses the replica that would have won an election: the one with the most up-to-date
//! log. It then merges in the eventual values from all data directories, including hints.

mod folder;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use quorate_client::Admin;
use quorate_cluster::catalog::{CatalogView, KeyspaceView, RangeView};
use quorate_cluster::version::CLUSTER_VERSION;
use quorate_proto::saved::saved_values;
use quorate_proto::v1::{ReadRowsRequest, RowCursor, SavedRow};
use quorate_raft::PageWanted;
use quorate_raft::machine::transactions::Verdict;
use quorate_raft::remains::Remains;
use quorate_types::{
    KeyInterval, Mode, NodeId, RangeId, Revision, key_at, keyspace_interval, position_of,
};

use self::folder::Folder;
use crate::cluster::patiently;
use crate::filling::{Filling, add_users, fit};
use crate::{BackupError, Observer};

/// The possible data loss in one range.
#[derive(Clone, Debug)]
pub struct Loss {
    /// The name of the range's keyspace.
    pub keyspace: String,
    /// The range's ID in the lost cluster.
    pub range: RangeId,
    /// The range's user keys: inclusive start and exclusive end. An empty bound is unbounded.
    pub keys: (Bytes, Bytes),
    /// Number of surviving replicas.
    pub left: usize,
    /// Number of replicas that the range had.
    pub replicas: usize,
    /// Linearizable writes after this revision may be lost. `None` if no acknowledged one is lost.
    pub writes_after: Option<Revision>,
    /// The lost nodes. Eventual writes that reached only these nodes may be lost.
    pub eventual_of: Vec<NodeId>,
}

/// The surviving data directories of a lost cluster.
pub struct Salvage {
    folders: Vec<Folder>,
    catalog: CatalogView,
    /// Sorted newest first: the first replica that covers a key is authoritative for it.
    replicas: Vec<(KeyInterval, NodeId, Remains)>,
}

impl Salvage {
    /// Copies the data directories into `work` and replays their logs there.
    ///
    /// # Errors
    /// A directory is in use, corrupt, from another cluster, or from a newer version.
    pub async fn open(
        dirs: &[PathBuf],
        work: &Path,
        observer: &dyn Observer,
    ) -> Result<Salvage, BackupError> {
        let (mut folders, mut replicas, mut catalog) =
            (Vec::<Folder>::new(), Vec::new(), CatalogView::default());
        for (number, dir) in dirs.iter().enumerate() {
            let shown = dir.display();
            observer.remark(&format!("reading {shown}"));
            let folder = Folder::open(dir, &work.join(number.to_string())).await?;
            let own = CatalogView::new(folder.catalog.clone())
                .map_err(|error| BackupError::damaged(&shown, error))?;
            if own.epoch() == 0
                || number > 0
                    && (own.cluster_id(), &own.wire().cluster)
                        != (catalog.cluster_id(), &catalog.wire().cluster)
            {
                return Err(BackupError::refused(
                    format!("{shown} belongs to no cluster or to a different one"),
                    "omit this directory",
                ));
            }
            if own.cluster_version() > CLUSTER_VERSION {
                return Err(BackupError::refused(
                    format!("{shown} has cluster version {}", own.cluster_version()),
                    "use a newer version of quorate",
                ));
            }
            for replica in folder
                .replicas()
                .await
                .map_err(BackupError::outside(format!("use {shown}")))?
            {
                let (start, end) = replica.table().interval();
                replicas.push((KeyInterval::new(start, end), folder.node, replica));
            }
            catalog = std::cmp::max_by_key(catalog, own, CatalogView::epoch);
            folders.push(folder);
        }
        // A range has a higher ID than the ranges that held its keys before a split or merge.
        replicas.sort_by_key(|(_, _, one)| {
            std::cmp::Reverse((one.table().id(), one.applied().term, one.applied().index))
        });
        let mut salvage = Salvage {
            folders,
            catalog,
            replicas,
        };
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
        voters.iter().filter(|node| !self.has(**node)).count() > voters.len() / 2
    }

    fn has(&self, node: NodeId) -> bool {
        self.folders.iter().any(|folder| folder.node == node)
    }

    fn replica_of(&self, key: &[u8]) -> Option<&Remains> {
        self.replicas
            .iter()
            .find(|(keys, ..)| keys.contains(key))
            .map(|(.., replica)| replica)
    }

    fn finish_transactions(&mut self) -> Result<(), BackupError> {
        for at in 0..self.replicas.len() {
            for (attempt, home) in self.replicas[at].2.reserved() {
                let verdict = self
                    .replica_of(&home)
                    .map_or(Verdict::Over, |home| home.verdict(attempt));
                self.replicas[at]
                    .2
                    .finish(attempt, verdict)
                    .map_err(BackupError::outside("finish a transaction"))?;
            }
        }
        Ok(())
    }

    /// Divides an interval into pieces, each with its authoritative replica. The directories may have seen
    /// different splits.
    fn pieces(&self, whole: &KeyInterval) -> Vec<(KeyInterval, Option<&Remains>)> {
        let borders = self
            .replicas
            .iter()
            .flat_map(|(keys, ..)| [&keys.start, &keys.end]);
        let borders: BTreeSet<&Bytes> = borders
            .filter(|key| whole.contains(key))
            .chain([&whole.start, &whole.end])
            .collect();
        let pieces = borders.iter().zip(borders.iter().skip(1));
        pieces
            .map(|(start, end)| {
                (
                    KeyInterval::new((*start).clone(), (*end).clone()),
                    self.replica_of(start),
                )
            })
            .collect()
    }

    /// The possible data loss in each range.
    pub fn losses(&self) -> Vec<Loss> {
        let keyspaces = self.catalog.keyspaces().iter();
        keyspaces
            .flat_map(|keyspace| {
                keyspace
                    .ranges
                    .iter()
                    .map(|range| self.loss(keyspace, range))
            })
            .collect()
    }

    fn loss(&self, keyspace: &KeyspaceView, range: &RangeView) -> Loss {
        let mode = keyspace.options.mode;
        let is_left = |node: &&NodeId| match mode {
            Mode::Eventual => self.has(**node),
            Mode::Strong | Mode::Mixed => self
                .replicas
                .iter()
                .any(|(keys, of, _)| of == *node && keys.overlaps(&range.interval)),
        };
        let (left, replicas) = (
            range.replicas.iter().filter(is_left).count(),
            range.replicas.len(),
        );
        // If replicas are moving or may have moved, it is unknown which nodes formed a majority.
        let is_unsure = replicas - left > replicas / 2
            || range.moves.current.is_some()
            || self.may_lack_keyspaces();
        let known = self
            .pieces(&range.interval)
            .into_iter()
            .map(|(_, replica)| replica.map_or(Revision::ZERO, |one| one.applied().closed));
        let lost = self
            .catalog
            .nodes()
            .iter()
            .filter(|node| mode != Mode::Strong && !node.removed && !self.has(node.id));
        let user_key =
            |key: &Bytes| key.slice(keyspace.options.partitioning.prefix_bytes().min(key.len())..);
        Loss {
            keyspace: keyspace.name.clone(),
            range: range.id,
            keys: (
                user_key(&range.interval.start),
                user_key(&range.interval.end),
            ),
            left,
            replicas,
            writes_after: known.min().filter(|_| is_unsure && mode != Mode::Eventual),
            eventual_of: lost.map(|node| node.id).collect(),
        }
    }

    /// Loads all data into a new cluster, and the users last. Access control is enabled there if the lost
    /// cluster had it enabled.
    ///
    /// # Errors
    /// A copy cannot be read, or a request to the cluster fails.
    pub async fn fill(&self, admin: &Admin, observer: &dyn Observer) -> Result<(), BackupError> {
        let cluster =
            patiently("reach the new cluster", || admin.survey(Default::default())).await?;
        let catalog = self.catalog.saved();
        for keyspace in self.catalog.keyspaces() {
            if keyspace.is_being_filled() {
                observer.remark(&format!(
                    "skipping keyspace {}: it was being restored",
                    keyspace.name
                ));
                continue;
            }
            let mut saved = keyspace.saved();
            saved.origin = "salvage".to_owned();
            fit(&mut saved, cluster.nodes, observer);
            let mut filling = Filling::begin(admin, &saved, &catalog.authors, observer).await?;
            let as_of = self.fill_committed(keyspace, &mut filling).await?;
            filling.skip_lost_revisions(as_of, cluster.now);
            for range in keyspace
                .ranges
                .iter()
                .filter(|_| keyspace.options.mode != Mode::Strong)
            {
                self.fill_eventual(keyspace, range, cluster.now.max(as_of + 1), &mut filling)
                    .await?;
            }
            filling.finish().await?;
        }
        add_users(admin, &catalog, catalog.checks_rights)
            .await
            .map(drop)
    }

    /// Loads a keyspace's committed data. Returns the highest revision found.
    async fn fill_committed(
        &self,
        keyspace: &KeyspaceView,
        filling: &mut Filling<'_>,
    ) -> Result<u64, BackupError> {
        let mut as_of = 0;
        for (mut keys, replica) in self.pieces(&keyspace_interval(keyspace.id)) {
            let Some(replica) = replica else { continue };
            as_of = as_of.max(replica.applied().revision.0);
            let from = Some(RowCursor {
                position: position_of(&keys.start),
                ..RowCursor::default()
            });
            let (piece, mut request) = (
                keys.clone(),
                ReadRowsRequest {
                    from,
                    through: u64::MAX,
                    ..ReadRowsRequest::default()
                },
            );
            while let Some(from) = &request.from {
                keys.start = key_at(keyspace.id, &from.position);
                let page = replica.page(PageWanted {
                    request: &request,
                    keys: &keys,
                    partitioning: keyspace.options.partitioning,
                });
                let mut page = page.await.map_err(|error| {
                    BackupError::damaged(format!("keyspace {}", keyspace.name), error)
                })?;
                page.leases.retain(|lease| {
                    piece.contains(
                        &keyspace
                            .route(&quorate_types::LeaseId(lease.id).home_key())
                            .1,
                    )
                });
                request.from = page.next.take();
                filling.add_page(page).await?;
            }
        }
        Ok(as_of)
    }

    /// Adds a version at `revision` to each key for which the eventual stores have changes that the log
    /// lacks.
    async fn fill_eventual(
        &self,
        keyspace: &KeyspaceView,
        range: &RangeView,
        revision: u64,
        filling: &mut Filling<'_>,
    ) -> Result<(), BackupError> {
        let failed = || {
            BackupError::outside(format!(
                "read the eventual values of keyspace {}",
                keyspace.name
            ))
        };
        let related = keyspace
            .aside
            .iter()
            .filter(|one| one.interval.overlaps(&range.interval))
            .map(|one| one.id);
        let ids: BTreeSet<RangeId> = related
            .chain(range.lineage.before.iter().copied())
            .chain([range.id])
            .collect();
        let mut stores = Vec::new();
        for (folder, id) in self
            .folders
            .iter()
            .flat_map(|folder| ids.iter().map(move |id| (folder, *id)))
        {
            stores.extend(
                folder
                    .eventual(id, keyspace.options.mode == Mode::Mixed)
                    .map_err(failed())?,
            );
        }
        for (place, store) in stores.iter().enumerate() {
            let mut next = Some(range.interval.start.clone());
            while let Some(from) = next {
                let keys;
                (keys, next) = store.keys(&from).map_err(failed())?;
                for key in keys.into_iter().filter(|key| range.interval.contains(key)) {
                    let committed = self
                        .replica_of(&key)
                        .map(|replica| replica.state(&key))
                        .transpose();
                    let (committed, lease) = committed
                        .map_err(BackupError::outside("read a key"))?
                        .unwrap_or_default();
                    let (mut known, mut is_done) = (committed.clone(), false);
                    for (other, store) in stores.iter().enumerate() {
                        is_done |=
                            store.join_into(&key, &mut known).map_err(failed())? && other < place;
                    }
                    if !is_done && known.live().ne(committed.live()) {
                        let key = key.slice(keyspace.options.partitioning.prefix_bytes()..);
                        let values = saved_values(known.live());
                        filling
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
        for folder in self.folders {
            folder.log.close().await;
            // Errors do not matter: the copy is discarded.
            let _ = folder.engine.close().await;
        }
    }
}
