//! What a node remembers about the attempts of recent writes.
//!
//! A value carries the tag of its write wherever it goes: to replicas, in hints, in repair and in the log. Each node
//! records the tags that it sees, so no particular node has to be up. It uses them to recognize a retry (`retries`),
//! and to remove the copy of a retried write whose other copy was replaced (`replica::duplicates`).

mod journal;
mod table;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_storage::log::NodeLog;
use quorate_types::causal::{Attempt, Dot, Dots, KeyState, WriteTag};
use quorate_types::memory::MemoryLimit;
use quorate_types::planted::{Bug, is_planted};
use tracing_mutex::parkinglot::Mutex;

pub(crate) use self::journal::COPIES_MAX;
use self::journal::Journal;
use self::table::AttemptTable;
pub(crate) use self::table::{KnownAttempt, RETENTION};
use crate::dependencies::CommittedState;
use crate::error::EventualError;

/// The attempts of all ranges. A tag is a hash of the key, so its dots are valid wherever the key is.
pub(crate) struct Attempts {
    table: Mutex<AttemptTable>,
    journal: Journal,
    logs: Arc<dyn CommittedState>,
}

impl Attempts {
    /// Knows no attempts, whatever the WAL has.
    pub(crate) fn empty(log: &NodeLog, logs: Arc<dyn CommittedState>) -> Attempts {
        Attempts { table: Mutex::default(), journal: Journal::open(log), logs }
    }

    /// Reads the attempts from the WAL.
    pub(crate) fn open(
        log: &NodeLog,
        logs: Arc<dyn CommittedState>,
        memory: MemoryLimit,
    ) -> Result<Attempts, EventualError> {
        let (journal, mut table) = (Journal::open(log), AttemptTable::new(memory));
        journal.read(|index, attempts| {
            table.saved_index = index - 1;
            attempts.into_iter().for_each(|(tag, attempt)| table.record(None, tag, attempt));
            table.unsaved.clear();
        })?;
        table.saved_index = journal.last_index();
        Ok(Attempts { table: Mutex::new(table), journal, logs })
    }

    /// Records an attempt that has taken effect.
    pub(crate) fn record(&self, key: &[u8], tag: WriteTag, attempt: KnownAttempt) {
        self.table.lock().record(Some(key), tag, attempt);
    }

    /// Records the attempts of values that have arrived, whether or not they are live here.
    pub(crate) fn record_values(
        &self,
        key: &[u8],
        values: impl Iterator<Item = (Dot, Option<Attempt>)>,
    ) {
        for (dot, attempt) in values.filter_map(|(dot, attempt)| Some((dot, attempt?))) {
            self.record(key, attempt.tag, KnownAttempt::of_value(dot, attempt.is_retry()));
        }
    }

    /// Records the attempts that this node's Raft logs have applied.
    fn read_logs(&self) {
        // Held throughout, so that no lookup misses an attempt in between.
        let mut table = self.table.lock();
        for logged in self.logs.take_attempts() {
            let known = KnownAttempt {
                copies: if logged.is_linearizable { COPIES_MAX } else { 0 },
                ..KnownAttempt::of_value(logged.dot, logged.attempt.is_retry())
            };
            table.record(Some(&logged.key), logged.attempt.tag, known);
        }
    }

    /// The known attempts of a write.
    pub(crate) fn find(&self, tag: WriteTag) -> Vec<KnownAttempt> {
        self.read_logs();
        self.table.lock().find(tag)
    }

    /// Whether an attempt of this age may have been dropped for lack of memory.
    pub(crate) fn has_dropped_within(&self, age: Duration) -> bool {
        self.table.lock().has_dropped_within(age)
    }

    /// The estimated memory of the table.
    pub(crate) fn bytes(&self) -> usize {
        self.table.lock().bytes()
    }

    /// Whether a retry of the write has taken effect.
    pub(crate) fn has_stored_retry(&self, tag: WriteTag) -> bool {
        self.read_logs();
        self.table.lock().has_stored_retry(tag)
    }

    /// Records that a write is being retried, this long after its first attempt.
    pub(crate) fn record_retry(&self, tag: WriteTag, age: Duration) {
        self.table.lock().record_retry(tag, age);
    }

    /// Whether the client has moved on from the attempt of this age. A first attempt has the age zero.
    pub(crate) fn is_overtaken(&self, tag: WriteTag, age: Duration) -> bool {
        self.table.lock().is_overtaken(tag, age)
    }

    /// Whether a key may have a live value of a write with several attempts.
    pub(crate) fn is_suspect(&self, key: &[u8]) -> bool {
        self.table.lock().suspects.contains(key) && !is_planted(Bug::DuplicatesKept)
    }

    /// Up to `count` such keys after `after`.
    pub(crate) fn suspects(&self, after: &[u8], count: usize) -> Vec<Bytes> {
        let table = self.table.lock();
        table.suspects.iter().skip_while(|key| &key[..] <= after).take(count).cloned().collect()
    }

    /// The values of a key of which another attempt is dead.
    pub(crate) fn outdated(&self, state: &KeyState) -> Dots {
        self.table.lock().outdated(state).0
    }

    /// Stops suspecting a key, unless its `state` has a value with several attempts.
    pub(crate) fn clear_suspect(&self, key: &[u8], state: &KeyState) {
        let mut table = self.table.lock();
        if !table.outdated(state).1 {
            table.suspects.remove(key);
        }
    }

    /// Saves new attempts if `may_save`, and forgets old ones if all nodes are reachable. Call it periodically.
    pub(crate) fn maintain(&self, may_save: bool, are_all_reachable: bool) {
        self.read_logs();
        let mut table = self.table.lock();
        if are_all_reachable {
            table.expire();
            table.shrink();
        } else {
            table.outage_at = Some(tokio::time::Instant::now());
        }
        let (unsaved, obsolete) = (std::mem::take(&mut table.unsaved), table.obsolete_index());
        drop(table);
        if may_save {
            self.journal.append(&unsaved);
        }
        self.journal.purge(obsolete);
        self.table.lock().saved_index = self.journal.last_index();
    }

    /// Frees the disk space of the journal. The attempts stay in memory.
    pub(crate) fn purge_journal(&self) {
        self.journal.purge(self.journal.last_index());
    }
}
