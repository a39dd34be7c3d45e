//! Keeps the retries that `duplicates` has yet to check in the WAL, so that the check survives a restart.
//!
//! They are the entries of the node's own log group, which does not depend on splits or moves.

use std::sync::Arc;

use prost::Message;
use quorate_proto::internal::SavedRetry;
use quorate_storage::log::{GroupLog, LogEntry, LogId, NodeLog};

use crate::error::EventualError;
use crate::replica::SyncHandle;
use crate::replica::rows::INCARNATION_GROUP;

/// The term of all entries. The group is not replicated.
const TERM: u64 = 1;

/// A durable queue of retries. Its user bounds its size.
pub(super) struct RetryLog(GroupLog);

impl RetryLog {
    pub(super) fn open(log: &NodeLog) -> RetryLog {
        RetryLog(log.group(INCARNATION_GROUP))
    }

    /// The index that the next retry gets.
    pub(super) fn next_index(&self) -> u64 {
        self.0.last().map_or(1, |last| last.index + 1)
    }

    /// All retries with their indexes, oldest first.
    ///
    /// # Errors
    /// [`EventualError`] if an entry is unreadable.
    pub(super) fn read(&self) -> Result<Vec<(u64, SavedRetry)>, EventualError> {
        let Some(first) = self.0.first_index() else {
            return Ok(Vec::new());
        };
        let entries = self.0.read(first..self.next_index(), u64::MAX);
        let entries = entries.map_err(|error| EventualError::Log(Arc::new(error)))?;
        let decode = |entry: LogEntry| match SavedRetry::decode(entry.payload) {
            Ok(retry) => Ok((entry.index, retry)),
            Err(_) => Err(EventualError::CorruptRow("retry")),
        };
        entries.into_iter().map(decode).collect()
    }

    /// Appends a retry, and returns its sync.
    pub(super) fn append(&mut self, retry: &SavedRetry) -> SyncHandle {
        let entry = LogEntry {
            term: TERM,
            index: self.next_index(),
            payload: retry.encode_to_vec().into(),
        };
        let (done, synced) = SyncHandle::pair();
        self.0.append(vec![entry], done);
        synced
    }

    /// Removes the retries up to and including `index`. After a crash they may be checked again, which is harmless.
    pub(super) fn purge(&self, index: u64) {
        self.0.purge(LogId { term: TERM, index }, Box::new(|_| {}));
    }
}
