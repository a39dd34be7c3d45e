//! A node's copy of the catalog, in memory and on disk. The meta range is authoritative; `catalog_updater`
//! changes the catalog there.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use prost::Message;
use quorate_cluster::catalog::{CATALOG_KEY, CatalogView};
use quorate_cluster::version::{CLUSTER_VERSION, ClusterVersion, OLDEST_VERSION, version_of};
use quorate_proto::internal as wire;
use quorate_storage::disk::Disk;
use quorate_types::RangeId;
use tokio::sync::watch;
use tracing_mutex::parkinglot::Mutex;

use crate::consensus::state_machine::ChangeHook;
use crate::node::{StartError, checksummed_file};

pub(crate) const COPY_FILE: &str = "catalog.copy";

/// The latest catalog known to a node. Its epoch never decreases.
pub(crate) struct CatalogStore {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    view: watch::Sender<Arc<CatalogView>>,
    /// Ranges that have ended, which the catalog may not reflect yet.
    ended: Mutex<BTreeSet<RangeId>>,
    /// The epoch of the copy on disk.
    saved_epoch: AtomicU64,
    /// Held while the copy is written.
    saving: Mutex<()>,
    /// Whether catalogs below [`OLDEST_VERSION`] are adopted, which only a migration needs.
    is_migrating: bool,
    /// The version of the last catalog that was too old to be adopted.
    outdated_version: Mutex<Option<ClusterVersion>>,
}

impl CatalogStore {
    /// An empty catalog, whose copy is kept in `dir`.
    pub(crate) fn new(disk: Arc<dyn Disk>, dir: &Path, is_migrating: bool) -> CatalogStore {
        CatalogStore {
            disk,
            path: dir.join(COPY_FILE),
            view: watch::Sender::default(),
            ended: Mutex::default(),
            saved_epoch: AtomicU64::default(),
            saving: Mutex::default(),
            is_migrating,
            outdated_version: Mutex::default(),
        }
    }

    /// Whether this node runs only to migrate its directory.
    pub(crate) fn is_migrating(&self) -> bool {
        self.is_migrating
    }

    /// The cluster's version, if this node has no catalog because those that it has received are too old.
    pub(crate) fn outdated_version(&self) -> Option<ClusterVersion> {
        let version = *self.outdated_version.lock();
        version.filter(|_| self.borrow().epoch() == 0)
    }

    pub(crate) fn current(&self) -> Arc<CatalogView> {
        self.view.borrow().clone()
    }

    /// The current catalog, for a short read: changes wait until the guard is dropped.
    pub(crate) fn borrow(&self) -> watch::Ref<'_, Arc<CatalogView>> {
        self.view.borrow()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<CatalogView>> {
        self.view.subscribe()
    }

    /// The epoch of the copy on disk.
    pub(crate) fn saved_epoch(&self) -> u64 {
        self.saved_epoch.load(Ordering::Acquire)
    }

    /// Returns a hook that reloads the catalog whenever the meta range's keys change.
    pub(crate) fn change_hook(self: &Arc<Self>) -> ChangeHook {
        let weak = Arc::downgrade(self);
        Arc::new(move |table| {
            let Some(store) = weak.upgrade() else { return };
            match table.get(CATALOG_KEY) {
                Ok(Some(version)) => store.adopt_encoded(version.value),
                Ok(None) => {}
                Err(error) => tracing::error!(%error, "failed to read the catalog"),
            }
        })
    }

    fn adopt_encoded(&self, bytes: Bytes) {
        match wire::Catalog::decode(bytes) {
            Ok(catalog) => self.adopt(catalog),
            Err(error) => tracing::error!(%error, "ignoring invalid catalog"),
        }
    }

    /// Adopts a catalog if it is newer than the current one, and of a version at which this node can run.
    pub(crate) fn adopt(&self, catalog: wire::Catalog) {
        let version = version_of(&catalog);
        if catalog.epoch > 0 && version < OLDEST_VERSION && !self.is_migrating {
            *self.outdated_version.lock() = Some(version);
            return;
        }
        let is_newer = catalog.epoch > self.view.borrow().epoch();
        let view = {
            let mut ended = self.ended.lock();
            let is_listed =
                |range: &RangeId| catalog.ranges.iter().any(|known| known.id == range.0);
            // An older catalog may not have the range yet.
            ended.retain(|range| !is_newer || is_listed(range));
            CatalogView::with_ended(catalog, &ended)
        };
        match view {
            Ok(view) => self.publish(view),
            Err(error) => tracing::error!(%error, "ignoring invalid catalog"),
        }
    }

    fn publish(&self, view: CatalogView) {
        self.view.send_if_modified(|known| {
            if is_other_cluster(known.cluster_id(), view.cluster_id()) {
                tracing::error!("ignoring catalog of another cluster with the same name");
                return false;
            }
            let newer = view.epoch() > known.epoch();
            if newer {
                *known = Arc::new(view);
            }
            newer
        });
    }

    /// Records that a range has ended, so that its successors serve its keys.
    pub(crate) fn record_ended(&self, range: RangeId) {
        let mut ended = self.ended.lock();
        if !ended.insert(range) {
            return;
        }
        let ended = ended.clone();
        self.view.send_if_modified(|known| {
            if known.range(range).is_none() {
                return false;
            }
            match CatalogView::with_ended(known.wire().clone(), &ended) {
                Ok(view) => *known = Arc::new(view),
                Err(error) => tracing::error!(%error, "ignoring invalid catalog"),
            }
            true
        });
    }

    /// Loads the last catalog that this node knew, so that it can route requests and open its groups without
    /// the meta range.
    pub(crate) fn load_copy(&self) -> Result<(), StartError> {
        if let Some(copy) = read_copy(&*self.disk, &self.path)? {
            // This is only a copy. The meta range is authoritative.
            self.saved_epoch.store(copy.epoch, Ordering::Release);
            self.adopt(copy);
        }
        Ok(())
    }

    /// Persists and returns the current catalog. After a crash, a node must not act on an older catalog than
    /// it did before.
    pub(crate) async fn persist(self: &Arc<Self>) -> Result<Arc<CatalogView>, StartError> {
        let current = self.current();
        if self.saved_epoch() >= current.epoch() {
            return Ok(current);
        }
        let (store, view) = (self.clone(), current.clone());
        let write = move || {
            let _saving = store.saving.lock();
            if store.saved_epoch() < view.epoch() {
                checksummed_file::write(&*store.disk, &store.path, view.wire())?;
                store.saved_epoch.store(view.epoch(), Ordering::Release);
            }
            Ok(())
        };
        let saved = checksummed_file::write_in_background(&*self.disk, "catalog-copy", write).await;
        saved.map(|()| current).map_err(StartError::CatalogCopy)
    }
}

/// Reads a catalog copy. `None` if it is missing or corrupt.
///
/// # Errors
/// The file is unreadable, or has a version that this binary does not know.
pub(crate) fn read_copy(disk: &dyn Disk, path: &Path) -> Result<Option<wire::Catalog>, StartError> {
    let copy = checksummed_file::read(disk, path).map_err(StartError::CatalogCopy)?;
    match copy.as_ref().map(version_of) {
        Some(found) if found > CLUSTER_VERSION => Err(StartError::NewerVersion { found }),
        Some(_) | None => Ok(copy),
    }
}

/// Whether two cluster IDs are both known and differ.
pub(crate) fn is_other_cluster(one: u64, other: u64) -> bool {
    one != 0 && other != 0 && one != other
}
