//! Opens a lost node's data directory. It works on a copy, because opening a log or an engine writes to it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::error::Error;
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::rc::Rc;

use prost::Message;
use quorate_cluster::catalog::{CATALOG_KEY, CatalogView};
use quorate_eventual::{EventualError, SalvagedRange as EventualRemains};
use quorate_proto::internal::Catalog;
use quorate_raft::salvage::{SalvagedReplica, catalog_copy};
use quorate_storage::disk::RealDisk;
use quorate_storage::engine::{Engine, EngineOptions};
use quorate_storage::log::{LogOptions, NodeLog, inspect};
use quorate_types::{KeyspaceId, NodeId, RangeId, keyspace_interval};

use crate::BackupError;

type BoxError = Box<dyn Error + Send + Sync>;

const COPY_CHUNK_BYTES: usize = 64 << 10;

/// Copies a file and leaves holes for its zeros. An engine file can be much longer than its data.
fn copy_sparse(from: &Path, to: &Path) -> io::Result<()> {
    let (from, to) = (File::open(from)?, File::create(to)?);
    let len = from.metadata()?.len();
    let (mut buffer, zeros) = (vec![0; COPY_CHUNK_BYTES], vec![0; COPY_CHUNK_BYTES]);
    for offset in (0..len).step_by(COPY_CHUNK_BYTES) {
        let chunk = &mut buffer[..(len - offset).min(COPY_CHUNK_BYTES as u64) as usize];
        from.read_exact_at(chunk, offset)?;
        if !zeros.starts_with(chunk) {
            to.write_all_at(chunk, offset)?;
        }
    }
    to.set_len(len)
}

/// The on-disk state of one node.
pub(super) struct DataDir {
    pub(super) node: NodeId,
    pub(super) log: NodeLog,
    pub(super) engine: Engine,
    /// The newest catalog that the node knew.
    pub(super) catalog: Catalog,
    /// Eventual stores by range. Each is opened once, even if it holds the keys of several successor ranges.
    eventual: RefCell<BTreeMap<RangeId, Option<Rc<EventualRemains>>>>,
}

impl DataDir {
    /// Copies the directory `dir` to `copy` and opens the copy.
    pub(super) async fn open(dir: &Path, copy: &Path) -> Result<DataDir, BackupError> {
        let dir_name = dir.display();
        if !dir.join("log").is_dir() {
            return Err(BackupError::refused(
                format!("{dir_name} is not a node's data directory: it has no log"),
                "specify the directories that were passed to `quorate server --dir`",
            ));
        }
        // The lock is held during the copy.
        let lock = File::open(dir.join("LOCK"));
        if let Ok(Err(TryLockError::WouldBlock)) = lock.as_ref().map(File::try_lock_shared) {
            return Err(BackupError::refused(
                format!("{dir_name} is in use by a running node"),
                "stop all remaining nodes first",
            ));
        }
        Self::open_copy(dir, copy).await.map_err(BackupError::external(format!("use {dir_name}")))
    }

    async fn open_copy(dir: &Path, copy: &Path) -> Result<DataDir, BoxError> {
        for part in ["log", "engine"] {
            fs::create_dir_all(copy.join(part))?;
            for entry in fs::read_dir(dir.join(part))? {
                let entry = entry?;
                copy_sparse(&entry.path(), &copy.join(part).join(entry.file_name()))?;
            }
        }
        let (disk, logs) = (RealDisk::shared(), copy.join("log"));
        let identity = inspect(&disk, &logs)?.identity.ok_or("the log has no readable segment")?;
        let node = NodeId(identity.node);
        let log = NodeLog::open(disk.clone(), &logs, identity, LogOptions::default())?;
        let engine = Engine::open(disk.clone(), &copy.join("engine"), EngineOptions::default())?;
        let mut catalog = catalog_copy(&*disk, dir)?.unwrap_or_default();
        let keys = keyspace_interval(KeyspaceId(0));
        let table = engine.open_range(RangeId::META.0, (keys.start, keys.end))?;
        if let Some(meta) = SalvagedReplica::replay(table, &log.group(RangeId::META.0)).await?
            && let Some(stored) = meta.table().get(CATALOG_KEY)?
        {
            catalog = std::cmp::max_by_key(catalog, Catalog::decode(stored.value)?, |candidate| {
                candidate.epoch
            });
        }
        Ok(DataDir { node, log, engine, catalog, eventual: RefCell::default() })
    }

    /// Opens the node's eventual store for a range, if it has one.
    pub(super) fn eventual(
        &self,
        range: RangeId,
        has_log: bool,
    ) -> Result<Option<Rc<EventualRemains>>, EventualError> {
        if let Some(open) = self.eventual.borrow().get(&range) {
            return Ok(open.clone());
        }
        let opened = EventualRemains::open(range, has_log, &self.log, &self.engine)?.map(Rc::new);
        self.eventual.borrow_mut().insert(range, opened.clone());
        Ok(opened)
    }

    /// The node's replicas that hold user keys, each replayed to the end of its log.
    pub(super) async fn replicas(&self) -> Result<Vec<SalvagedReplica>, BoxError> {
        let catalog_view = CatalogView::new(self.catalog.clone())?;
        let mut intervals = BTreeMap::new();
        // A replica that was never flushed exists only in the log.
        for id in
            self.log.groups().into_iter().filter(|id| self.log.group(*id).first_index() == Some(0))
        {
            intervals.extend(catalog_view.range(RangeId(id)).map(|(_, range)| {
                (id, (range.interval.start.clone(), range.interval.end.clone()))
            }));
        }
        let user_keys = keyspace_interval(KeyspaceId(1)).start
            ..keyspace_interval(KeyspaceId(self.catalog.next_keyspace)).start;
        for (id, meta) in self.engine.ranges()? {
            if meta.has_ended {
                intervals.remove(&id);
            } else if user_keys.contains(&meta.interval.0) {
                intervals.insert(id, meta.interval);
            }
        }
        let mut replicas = Vec::new();
        for (id, interval) in intervals {
            replicas.extend(
                SalvagedReplica::replay(self.engine.open_range(id, interval)?, &self.log.group(id))
                    .await?,
            );
        }
        Ok(replicas)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[tokio::test]
    async fn copy_of_an_engine_file_keeps_its_holes() {
        const LENGTH_BYTES: u64 = 16 << 20;
        let temp = tempfile::tempdir().unwrap();
        let (dir, copy) = (temp.path().join("node"), temp.path().join("copy"));
        for part in ["log", "engine"] {
            fs::create_dir_all(dir.join(part)).unwrap();
        }
        let file = File::create(dir.join("engine/file")).unwrap();
        file.write_all_at(b"data", LENGTH_BYTES / 2).unwrap();
        file.set_len(LENGTH_BYTES).unwrap();

        // The empty log is rejected after the copy, so no engine changes the copied file.
        assert!(DataDir::open(&dir, &copy).await.is_err());
        let [original, copied] = [dir, copy].map(|root| root.join("engine/file"));
        assert!(fs::read(original).unwrap() == fs::read(&copied).unwrap());
        let allocated_bytes = fs::metadata(copied).unwrap().blocks() * 512;
        assert!(allocated_bytes < LENGTH_BYTES / 4, "{allocated_bytes}");
    }
}
