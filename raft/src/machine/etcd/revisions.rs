//! The revision counter of an etcd keyspace. Each entry that changes a key gets the next gapless etcd
//! revision, which maps to the entry's log revision until it is compacted.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use prost::Message;
use quorate_proto::internal::EtcdRecord;
use quorate_types::Revision;

use super::EtcdRefusal;

/// Metadata key of the counter's record.
const RECORD: &[u8] = b"E";
/// Metadata key prefix of the stored pages.
const PAGE_PREFIX: u8 = b'H';
/// Revisions per stored page. Each flush rewrites the last page.
const PAGE_REVISIONS: i64 = 128;

/// Maps etcd revisions to log revisions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Revisions {
    compacted: i64,
    /// The etcd revision of the first element of `log_revisions`.
    first: i64,
    /// Log revisions in increasing order. Never empty.
    log_revisions: VecDeque<u64>,
    dirty_pages: BTreeSet<i64>,
    is_dirty: bool,
}

impl Default for Revisions {
    /// An empty store has revision 1, as in etcd.
    fn default() -> Self {
        Revisions {
            compacted: 0,
            first: 1,
            log_revisions: VecDeque::from([0]),
            dirty_pages: BTreeSet::from([0]),
            is_dirty: true,
        }
    }
}

impl Revisions {
    /// Creates a counter that starts at `first`, with no earlier history.
    pub(in crate::machine) fn from(first: i64, log_revision: Revision) -> Revisions {
        Revisions {
            compacted: first,
            first,
            log_revisions: VecDeque::from([log_revision.0]),
            dirty_pages: BTreeSet::from([page_of(first)]),
            is_dirty: true,
        }
    }

    /// Continues at `first`, and forgets all earlier revisions.
    pub(super) fn restart_at(&mut self, first: i64, log_revision: Revision) {
        let mut dirty_pages = std::mem::take(&mut self.dirty_pages);
        dirty_pages.extend(page_of(self.first)..=page_of(self.current()));
        *self = Revisions::from(first, log_revision);
        self.dirty_pages.append(&mut dirty_pages);
    }

    /// The log revision of the oldest retained etcd revision.
    pub(super) fn oldest_log_revision(&self) -> Revision {
        Revision(self.log_revisions.front().copied().unwrap_or_default())
    }

    /// The current etcd revision.
    pub fn current(&self) -> i64 {
        self.first + self.log_revisions.len() as i64 - 1
    }

    /// The oldest readable revision, or 0 if nothing was compacted.
    pub fn compacted(&self) -> i64 {
        self.compacted
    }

    /// The log revision at which the current etcd revision can be read.
    pub fn log_revision(&self) -> Revision {
        Revision(self.log_revisions.back().copied().unwrap_or_default())
    }

    /// The log revision at which an etcd revision can be read.
    ///
    /// # Errors
    ///
    /// [`EtcdRefusal::Compacted`], [`EtcdRefusal::Future`].
    pub fn to_log_revision(&self, requested: i64) -> Result<Revision, EtcdRefusal> {
        let current = self.current();
        if requested > current {
            return Err(EtcdRefusal::Future { requested, current });
        }
        let compacted = self.compacted;
        let index = usize::try_from(requested.saturating_sub(self.first));
        let found = index.ok().and_then(|at| self.log_revisions.get(at));
        match found {
            Some(log_revision) if requested >= compacted => Ok(Revision(*log_revision)),
            Some(_) | None => Err(EtcdRefusal::Compacted { requested, compacted }),
        }
    }

    /// The log revision at which a range within a transaction reads, or `None` for the current state. As in
    /// etcd, a negative revision is the current state only until the first compaction.
    ///
    /// # Errors
    ///
    /// As [`Revisions::to_log_revision`].
    pub fn for_range_in_txn(&self, requested: i64) -> Result<Option<Revision>, EtcdRefusal> {
        if requested == 0 || requested < 0 && self.compacted == 0 {
            return Ok(None);
        }
        self.to_log_revision(requested).map(Some)
    }

    /// The etcd revision at a log revision, or the oldest retained one if `log_revision` is earlier.
    pub fn to_etcd_revision(&self, log_revision: Revision) -> i64 {
        let known = self.log_revisions.partition_point(|at| *at <= log_revision.0) as i64;
        self.first + (known - 1).max(0)
    }

    /// The etcd revision at a log revision, or `None` if that has been compacted.
    pub fn to_retained_revision(&self, log_revision: Revision) -> Option<i64> {
        let is_retained = self.log_revisions.front().is_some_and(|first| *first <= log_revision.0);
        is_retained.then(|| self.to_etcd_revision(log_revision))
    }

    /// Assigns the next etcd revision to an entry that changed keys. Repeated calls for an entry have no
    /// effect.
    pub(super) fn advance(&mut self, log_revision: Revision) {
        if self.log_revision() == log_revision {
            return;
        }
        self.log_revisions.push_back(log_revision.0);
        self.mark_dirty(self.current());
    }

    fn mark_dirty(&mut self, revision: i64) {
        self.dirty_pages.insert(page_of(revision));
        self.is_dirty = true;
    }

    /// Drops the revisions before `requested`. Returns its log revision.
    pub(super) fn compact(&mut self, requested: i64) -> Result<Revision, EtcdRefusal> {
        let compacted = self.compacted;
        if requested <= compacted {
            return Err(EtcdRefusal::Compacted { requested, compacted });
        }
        let log_revision = self.to_log_revision(requested)?;
        while self.first < requested {
            self.dirty_pages.insert(page_of(self.first));
            self.log_revisions.pop_front();
            self.first += 1;
        }
        self.compacted = requested;
        self.is_dirty = true;
        Ok(log_revision)
    }

    /// Returns the metadata records that changed since the last call.
    pub(in crate::machine) fn take_meta(&mut self) -> Vec<(Bytes, Option<Bytes>)> {
        let mut records = Vec::new();
        if !std::mem::take(&mut self.is_dirty) {
            return records;
        }
        let record = EtcdRecord { revision: self.current(), compacted: self.compacted };
        let record = record.encode_to_vec().into();
        records.push((Bytes::from_static(RECORD), Some(record)));
        for page in std::mem::take(&mut self.dirty_pages) {
            let name = [&[PAGE_PREFIX], &page.to_be_bytes()[..]].concat();
            records.push((name.into(), self.page(page)));
        }
        records
    }

    fn page(&self, page: i64) -> Option<Bytes> {
        let from = (page * PAGE_REVISIONS).max(self.first);
        let to = ((page + 1) * PAGE_REVISIONS).min(self.current() + 1);
        let index = |revision: i64| usize::try_from(revision - self.first).unwrap_or(0);
        if from >= to {
            return None;
        }
        let log_revisions = self.log_revisions.range(index(from)..index(to));
        let mut bytes = from.to_le_bytes().to_vec();
        bytes.extend(log_revisions.flat_map(|log_revision| log_revision.to_le_bytes()));
        Some(bytes.into())
    }

    pub(super) fn is_meta_key(name: &[u8]) -> bool {
        name == RECORD || name.first() == Some(&PAGE_PREFIX)
    }

    /// Restores a metadata record. Records must arrive in key order. Returns `None` if the record is corrupt.
    pub(super) fn restore(&mut self, name: &[u8], value: &Bytes) -> Option<()> {
        if name == RECORD {
            let record = EtcdRecord::decode(value.clone()).ok()?;
            self.compacted = record.compacted;
            self.log_revisions.clear();
            self.dirty_pages.clear();
            self.is_dirty = false;
            return Some(());
        }
        let (from, log_revisions) = value.split_first_chunk::<8>()?;
        let from = i64::from_le_bytes(*from);
        if self.log_revisions.is_empty() {
            self.first = from;
        }
        let is_next = from == self.first + self.log_revisions.len() as i64;
        let (log_revisions, []) = log_revisions.as_chunks::<8>() else {
            return None;
        };
        let log_revisions =
            log_revisions.iter().map(|log_revision| u64::from_le_bytes(*log_revision));
        self.log_revisions.extend(log_revisions);
        is_next.then_some(())
    }

    /// Checks the invariants.
    pub(in crate::machine) fn validate(&self) -> Result<(), String> {
        let pairs = self.log_revisions.iter().zip(self.log_revisions.iter().skip(1));
        if self.log_revisions.is_empty() || !pairs.into_iter().all(|(left, right)| left < right) {
            return Err("etcd revisions are not strictly increasing".to_owned());
        }
        if self.compacted > self.first.max(self.compacted) || self.compacted > self.current() {
            return Err(format!(
                "compacted revision {} is invalid at revision {}",
                self.compacted,
                self.current()
            ));
        }
        Ok(())
    }
}

fn page_of(revision: i64) -> i64 {
    revision.div_euclid(PAGE_REVISIONS)
}
