//! Lets a replica skip a split that it cannot reach through the log.
//!
//! A range that has ended sends no snapshots. The catalog drops it only once a majority has started the
//! successors, and that majority may need a replica that is waiting for such a snapshot. The replica therefore
//! deletes its copy of the parent early, and opens empty successors, which vote and receive snapshots.
//!
//! This is safe because a message from a successor proves that the parent's `End` entry is committed, and a
//! replica whose log lacks that entry was not part of the majority that stores it. The decision is persisted
//! first, so that a restart never reopens the parent without its vote.
//!
//! A deposed leader, or one of its followers, may have an `End` entry that was never committed. It does not count if
//! another replica has purged its index, because a range that has ended purges no entries. Nor does it count if it
//! follows an entry that differs from the last one purged there, which was committed (Raft's Log Matching property).
//! In every other case the logs meet at the purge point, so the leader can overwrite the entry without a snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use openraft::EntryPayload;
use quorate_proto::internal::StatusRequest;
use quorate_proto::internal::command::Operation;
use quorate_storage::log::LogId;
use quorate_types::{RangeId, boxed_future, chain, probe};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::consensus::types::decode_entry;
use crate::group::Group;
use crate::node::{Inner, StartError, checksummed_file};

const FILE: &str = "splits.skipped";
/// How long the parent's log must receive no entry while a successor is sending messages.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum size of one read of the parent's log.
const READ_MAX_BYTES: u64 = 1 << 20;

/// The contents of [`FILE`].
#[derive(prost::Message)]
struct SkippedFile {
    #[prost(uint64, repeated, tag = "1")]
    parents: Vec<u64>,
}

/// The last observed state of a parent's log.
#[derive(Clone, Copy, Debug)]
struct ParentProgress {
    last: Option<LogId>,
    /// When to search the log for an `End` entry. `None` once it is found: a search reads all unapplied entries.
    search_at: Option<Instant>,
}

/// The splits that have happened on other nodes but not on this one.
#[derive(Debug, Default)]
pub(crate) struct MissedSplits {
    progress: Mutex<BTreeMap<RangeId, ParentProgress>>,
    /// The parents whose replicas this node has given up.
    skipped: Mutex<BTreeSet<RangeId>>,
}

impl MissedSplits {
    /// Whether this node has given up its replica of `parent`.
    pub(crate) fn is_skipped(&self, parent: RangeId) -> bool {
        self.skipped.lock().contains(&parent)
    }

    /// Records the last entry of a parent's log. Returns true, at most once per [`PROGRESS_TIMEOUT`], if the log
    /// has not changed for that long and may lack the `End` entry.
    fn is_stuck(&self, parent: RangeId, last: Option<LogId>) -> bool {
        let now = Instant::now();
        let search_at = Some(now + PROGRESS_TIMEOUT);
        let fresh = ParentProgress { last, search_at };
        let mut progress = self.progress.lock();
        let known = progress.entry(parent).or_insert(fresh);
        let is_stuck = known.last == last && known.search_at.is_some_and(|at| now >= at);
        if is_stuck || known.last != last {
            *known = fresh;
        }
        is_stuck
    }

    /// Records that the parent's log has a committed `End` entry, for as long as the log does not change.
    fn record_end_entry(&self, parent: RangeId) {
        if let Some(known) = self.progress.lock().get_mut(&parent) {
            known.search_at = None;
        }
    }
}

impl Inner {
    /// Loads the skipped parents. Must run before any replica opens.
    pub(crate) fn load_skipped_splits(&self) -> Result<(), StartError> {
        let path = self.options.dir.join(FILE);
        let file = checksummed_file::read::<SkippedFile>(&*self.env.disk, &path);
        let parents = file.map_err(StartError::SkippedSplits)?.unwrap_or_default();
        for parent in parents.parents {
            self.record_skipped(RangeId(parent));
        }
        Ok(())
    }

    fn record_skipped(&self, parent: RangeId) {
        self.missed_splits.skipped.lock().insert(parent);
        self.catalog.record_ended(parent);
    }

    /// Whether a skipped parent's replica is gone, so that its successors may open empty.
    pub(crate) fn has_dropped_skipped(&self, parent: RangeId) -> bool {
        self.missed_splits.is_skipped(parent)
            && self.groups.get(parent).is_none()
            && matches!(self.engine.has_range(parent.0), Ok(false))
    }

    /// Handles a Raft message for a `successor` that is not open on this node.
    #[boxed_future]
    pub(crate) async fn skip_split_if_stuck(&self, successor: RangeId) {
        let view = self.catalog.current();
        let parents = view.range(successor).map(|(_, it)| &it.lineage.parents[..]);
        // A merge holds the logs of its two parents, so every replica can reach their ends.
        let (Some(&[parent]), Some(this)) = (parents, self.this()) else {
            return;
        };
        let progress = &self.missed_splits.progress;
        progress.lock().retain(|it, _| view.range(*it).is_some());
        if self.missed_splits.is_skipped(parent) {
            return;
        }
        let last = self.log.group(parent.0).last();
        if !self.missed_splits.is_stuck(parent, last) {
            return;
        }
        if let Err(error) = this.skip_split(parent).await {
            tracing::warn!(range = %parent, error = %chain(&error), "failed to skip a missed split");
        }
    }

    async fn skip_split(self: &Arc<Self>, parent: RangeId) -> Result<(), StartError> {
        // This saves the catalog that lists the successors.
        self.reconcile().await?;
        let purged = self.purged_elsewhere(parent).await;
        let opening = self.opening.lock().await;
        let Some(group) = self.groups.get(parent) else {
            return Ok(());
        };
        if let Some(index) = self.find_end_entry(&group, purged)? {
            let committed = group.metrics().local_committed;
            if committed.is_some_and(|it| it.index >= index) {
                self.missed_splits.record_end_entry(parent);
            }
            return Ok(());
        }
        // A running replica could still acknowledge the entry.
        self.close_replica(&group).await;
        if self.find_end_entry(&group, purged)?.is_none() {
            probe!("split: missed and skipped");
            tracing::info!(range = %parent, "missed a split; catching up from the successor ranges");
            let saved = self.save_skipped(parent).await;
            saved.map_err(StartError::SkippedSplits)?;
            self.record_skipped(parent);
            self.drop_data(parent).await;
        }
        drop(opening);
        self.reconcile().await
    }

    /// The last entry that one of the other reachable replicas of `range` has purged from its log.
    async fn purged_elsewhere(&self, range: RangeId) -> Option<LogId> {
        let view = self.catalog.current();
        let keyspace = view.range(range).map(|(it, _)| it.name.clone()).unwrap_or_default();
        let request = StatusRequest { keyspace, ..StatusRequest::default() };
        let peers = view.replicas(range).iter().filter(|it| self.peers.is_connected_to(**it));
        let reports =
            join_all(peers.map(|it| self.peers.request_status(*it, request.clone()))).await;
        let replicas = reports.into_iter().flatten().flat_map(|it| it.replicas);
        let replicas = replicas.filter(|it| it.range == range.0);
        let purged = replicas.map(|it| LogId { term: it.purged_term, index: it.purged });
        purged.max_by_key(|id| (id.index, id.term))
    }

    /// The index of a replica's first `End` entry that may be committed, given the last entry that was `purged`
    /// elsewhere, or its applied index if it has ended.
    fn find_end_entry(
        &self,
        group: &Group,
        purged: Option<LogId>,
    ) -> Result<Option<u64>, StartError> {
        let (range, log) = (group.range, self.log.group(group.range.0));
        let failed = |source| StartError::Restore { range, source };
        let applied = group.applied();
        let differs = |id: LogId| log.log_id(id.index).is_some_and(|own| own != id);
        if !applied.has_ended && purged.is_some_and(differs) {
            probe!("split: a replica's log diverges before the purge point of an ended range");
            return Ok(None);
        }
        let purged = purged.map_or(0, |id| id.index);
        let mut next = log.first_index().unwrap_or(0).max(applied.index.max(purged) + 1);
        let end = log.last().map_or(0, |id| id.index + 1);
        while next < end && !applied.has_ended {
            let entries = log.read(next..end, READ_MAX_BYTES);
            let entries = entries.map_err(|error| failed(io::Error::other(error)))?;
            next += entries.len().max(1) as u64;
            for entry in entries {
                let index = entry.index;
                let entry = decode_entry(entry.term, entry.index, entry.payload).map_err(failed)?;
                if let EntryPayload::Normal(command) = entry.payload
                    && let Ok(command) = command.decode()
                    && matches!(command.operation, Some(Operation::End(_)))
                {
                    return Ok(Some(index));
                }
            }
        }
        Ok(applied.has_ended.then_some(applied.index))
    }

    /// Persists `parent` and the earlier skipped parents that the catalog still lists.
    async fn save_skipped(&self, parent: RangeId) -> io::Result<()> {
        let view = self.catalog.current();
        let mut parents = self.missed_splits.skipped.lock().clone();
        // The catalog on disk may still list a parent that a newer one has dropped.
        let is_saved = self.catalog.saved_epoch() >= view.epoch();
        parents.retain(|it| !is_saved || view.range(*it).is_some());
        parents.insert(parent);
        let file = SkippedFile { parents: parents.into_iter().map(|it| it.0).collect() };
        let (disk, path) = (self.env.disk.clone(), self.options.dir.join(FILE));
        let write = move || checksummed_file::write(&*disk, &path, &file);
        checksummed_file::write_in_background(&*self.env.disk, "skipped-splits", write).await
    }
}
