//! A node's copy of the catalog, in memory and on disk. The meta range is authoritative; `catalog_updater`
//! changes the catalog there.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use quorate_cluster::catalog::{CATALOG_KEY, CatalogView};
use quorate_cluster::version::{CLUSTER_VERSION, version_of};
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
    saved_epoch: Mutex<u64>,
}

impl CatalogStore {
    /// An empty catalog, whose copy is kept in `dir`.
    pub(crate) fn new(disk: Arc<dyn Disk>, dir: &Path) -> CatalogStore {
        CatalogStore {
            disk,
            path: dir.join(COPY_FILE),
            view: watch::Sender::default(),
            ended: Mutex::default(),
            saved_epoch: Mutex::default(),
        }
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
        *self.saved_epoch.lock()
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

    /// Adopts a catalog if it is newer than the current one.
    pub(crate) fn adopt(&self, catalog: wire::Catalog) {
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
        let read = checksummed_file::read::<wire::Catalog>(&*self.disk, &self.path);
        if let Some(copy) = read.map_err(StartError::CatalogCopy)? {
            let found = version_of(&copy);
            if found > CLUSTER_VERSION {
                return Err(StartError::NewerVersion { found });
            }
            // This is only a copy. The meta range is authoritative.
            *self.saved_epoch.lock() = copy.epoch;
            self.adopt(copy);
        }
        Ok(())
    }

    /// Persists and returns the current catalog. After a crash, a node must not act on an older catalog than
    /// it did before.
    pub(crate) async fn persist(self: &Arc<Self>) -> Result<Arc<CatalogView>, StartError> {
        let view = self.current();
        let saved = self.save_copy(&view).await;
        saved.map_err(StartError::CatalogCopy)?;
        Ok(view)
    }

    async fn save_copy(self: &Arc<Self>, view: &Arc<CatalogView>) -> io::Result<()> {
        if *self.saved_epoch.lock() >= view.epoch() {
            return Ok(());
        }
        let (store, view) = (self.clone(), view.clone());
        let write = move || {
            let mut saved = store.saved_epoch.lock();
            if *saved < view.epoch() {
                checksummed_file::write(&*store.disk, &store.path, view.wire())?;
                *saved = view.epoch();
            }
            Ok(())
        };
        checksummed_file::write_in_background(&*self.disk, "catalog-copy", write).await
    }
}

/// Whether two cluster IDs are both known and differ.
pub(crate) fn is_other_cluster(one: u64, other: u64) -> bool {
    one != 0 && other != 0 && one != other
}
