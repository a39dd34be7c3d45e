//! openraft's log storage, implemented on the node log (WAL) of `quorate-storage`. Writes are issued in
//! request order and acknowledged once synced. There is no policy here.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::Stream;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend};
use quorate_storage::engine::Position;
use quorate_storage::log::{Done, GroupLog, LogEntry, LogError};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::probe;
use tokio::sync::oneshot;
use tracing_mutex::parkinglot::Mutex;

use crate::consensus::pace;
use crate::consensus::types::{
    self, CommandBytes, Consensus, Entry, LogId, Vote, log_id_from_disk, log_id_to_disk,
    vote_from_disk, vote_to_disk,
};

/// Maximum bytes of entries loaded by one read for replication or apply.
const READ_BYTES_MAX: u64 = 4 << 20;
/// Maximum size of a command that waits in memory to be applied. openraft reads up to 1,024 entries ahead.
const READ_AHEAD_COMMAND_BYTES_MAX: usize = 8 << 10;

/// One group's Raft log, as an openraft log store.
#[derive(Clone, Debug)]
pub struct LogStore {
    log: GroupLog,
    /// The term of the latest vote, updated before the vote is persisted.
    pub(crate) voted_term: Arc<AtomicU64>,
    /// The replica's member ID, to recognize its own election.
    pub(crate) member: u64,
    /// For a planted bug: the first entry removed by the last truncation.
    truncated: Arc<Mutex<Option<Entry>>>,
}

impl LogStore {
    /// Wraps one group of a node log.
    pub fn new(log: GroupLog) -> LogStore {
        LogStore {
            voted_term: Arc::new(AtomicU64::new(log.vote().map_or(0, |vote| vote.term))),
            log,
            member: 0,
            truncated: Arc::default(),
        }
    }

    /// Planted bug: replaces a new entry's payload with that of the truncated entry at its index.
    fn reuse_truncated_payload(&self, entries: &mut [LogEntry]) {
        let mut truncated = self.truncated.lock();
        let Some(old) = truncated.as_ref() else {
            return;
        };
        let is_at = |entry: &&mut LogEntry| entry.index == old.log_id.index;
        if let Some(entry) = entries.iter_mut().find(is_at) {
            entry.payload = types::encode_payload(old);
            *truncated = None;
        }
    }

    fn bounds(&self, range: impl RangeBounds<u64>) -> (u64, u64) {
        let start = match range.start_bound() {
            Bound::Included(i) => *i,
            Bound::Excluded(i) => i + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(i) => i + 1,
            Bound::Excluded(i) => *i,
            Bound::Unbounded => self.log.last().map_or(0, |l| l.index + 1),
        };
        // openraft expects entries that are missing or purged to be omitted.
        (start.max(self.log.first_index().unwrap_or(end)), end)
    }

    /// Reads entries in `start..end`: at least one if any exists, and at most about [`READ_BYTES_MAX`] bytes.
    fn read_batch(&self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        let entries = self.log.read(start..end, READ_BYTES_MAX);
        decode(entries.map_err(io::Error::other)?)
    }

    /// The entries in `start..end`, which are read as the iterator advances.
    pub(crate) fn chunks(&self, start: u64, end: u64) -> Chunks {
        Chunks { store: self.clone(), next: start, end, ready: Vec::new().into_iter() }
    }

    /// Checks that there is no gap between the range's table and the start of its log.
    ///
    /// # Errors
    /// Entries that the table lacks were purged from the log, which means that engine files are lost.
    pub(crate) fn check_no_gap(&self, table: Option<Position>) -> Result<(), io::Error> {
        let durable_index = table.map_or(0, |position| position.index);
        match self.log.purged().filter(|purged| purged.index > durable_index) {
            Some(purged) => Err(io::Error::other(format!(
                "the log is purged up to entry {}, but the engine only has entries up to {durable_index}",
                purged.index
            ))),
            None => Ok(()),
        }
    }
}

fn decode(entries: Vec<LogEntry>) -> Result<Vec<Entry>, io::Error> {
    entries.into_iter().map(|e| types::decode_entry(e.term, e.index, e.payload)).collect()
}

/// A callback that hands the result of a sync to an awaiting task.
pub(crate) fn sync_callback() -> (Done, oneshot::Receiver<Result<(), Arc<LogError>>>) {
    let (sender, receiver) = oneshot::channel();
    let done: Done = Box::new(move |result| {
        // The receiver is gone if the group is stopping.
        let _ = sender.send(result);
    });
    (done, receiver)
}

pub(crate) async fn await_sync(
    receiver: oneshot::Receiver<Result<(), Arc<LogError>>>,
) -> Result<(), io::Error> {
    match receiver.await {
        Ok(result) => result.map_err(io::Error::other),
        Err(_) => Err(io::Error::other("the node log was closed")),
    }
}

/// Waits until all earlier writes to the log are durable.
pub(crate) async fn wait_synced(log: &GroupLog) -> Result<(), io::Error> {
    let (done, receiver) = sync_callback();
    log.append(Vec::new(), done);
    await_sync(receiver).await
}

impl RaftLogReader<Consensus> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let (mut start, end) = self.bounds(range);
        let mut all = Vec::new();
        while start < end {
            let batch = self.read_batch(start, end)?;
            let Some(last) = batch.last() else { break };
            start = last.log_id.index + 1;
            all.extend(batch);
        }
        Ok(all)
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        match self.log.read(start..end, READ_BYTES_MAX) {
            Ok(entries) => decode(entries),
            // Replication keeps reading briefly after the leader is deposed, and the log may be purged by
            // then. An error would stop the replica, whereas an empty result is retried.
            Err(LogError::Purged { .. }) => Ok(Vec::new()),
            Err(error) => Err(io::Error::other(error)),
        }
    }

    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = self.bounds(range);
        let chunks = self.chunks(start, end);
        // openraft collects the whole stream before it applies any of it, so a backlog must stay in the log.
        let mut bytes = 0;
        futures::stream::iter(chunks.map(move |mut entry| {
            if let Ok(Entry { payload: EntryPayload::Normal(command), .. }) = &mut entry {
                bytes += command.len() as u64;
                if command.len() > READ_AHEAD_COMMAND_BYTES_MAX || bytes > READ_BYTES_MAX {
                    *command = CommandBytes::DEFERRED;
                }
            }
            entry
        }))
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        // openraft restores the lease of a committed vote.
        let keeps_lease = !is_planted(Bug::LeaseReads);
        let stored = self.log.vote().map(vote_from_disk);
        Ok(stored.map(|vote| Vote { committed: vote.committed && keeps_lease, ..vote }))
    }
}

/// Iterates over an index range, reading a few megabytes at a time.
pub(crate) struct Chunks {
    store: LogStore,
    next: u64,
    end: u64,
    ready: std::vec::IntoIter<Entry>,
}

impl Iterator for Chunks {
    type Item = Result<Entry, io::Error>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.ready.len() == 0 && self.next < self.end {
            match self.store.read_batch(self.next, self.end) {
                Ok(batch) => self.ready = batch.into_iter(),
                Err(error) => {
                    self.next = self.end;
                    return Some(Err(error));
                }
            }
        }
        let entry = self.ready.next()?;
        self.next = entry.log_id.index + 1;
        Some(Ok(entry))
    }
}

impl RaftLogStorage<Consensus> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> Result<LogState<Consensus>, io::Error> {
        let last_purged_log_id = self.log.purged().map(log_id_from_disk);
        let last_log_id = self.log.last().map(log_id_from_disk);
        Ok(LogState { last_purged_log_id, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        self.voted_term.fetch_max(vote_to_disk(vote).term, Ordering::Release);
        pace::current().with_election(|it| it.record_vote(vote_to_disk(vote), self.member));
        if is_planted(Bug::ForgetVotes) {
            return Ok(());
        }
        let (done, receiver) = sync_callback();
        self.log.save_vote(vote_to_disk(vote), done);
        await_sync(receiver).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.log.save_committed(committed.as_ref().map(log_id_to_disk));
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.log.committed().map(log_id_from_disk))
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<Consensus>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut entries: Vec<LogEntry> = entries
            .into_iter()
            .map(|entry| LogEntry {
                term: types::log_id_term(&entry.log_id),
                index: entry.log_id.index,
                payload: types::encode_payload(&entry),
            })
            .collect();
        if is_planted(Bug::ReuseTruncated) {
            self.reuse_truncated_payload(&mut entries);
        }
        let done: Done =
            Box::new(move |result| callback.io_completed(result.map_err(io::Error::other)));
        self.log.append(entries, done);
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        if is_planted(Bug::ReuseTruncated) {
            let next = last.map_or(0, |id| id.index + 1);
            *self.truncated.lock() = self.read_batch(next, next + 1)?.pop();
        }
        let next = last.map_or(0, |id| id.index + 1);
        if let Some(committed) = self.log.committed().filter(|id| id.index >= next) {
            return Err(io::Error::other(format!(
                "cannot truncate the log from index {next}: entries up to {} are committed",
                committed.index
            )));
        }
        if self.log.last().is_some_and(|id| id.index >= next) {
            probe!("raft: conflicting entries truncated");
        }
        let (done, receiver) = sync_callback();
        self.log.truncate_after(last.map(|id| id.index), done);
        await_sync(receiver).await
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        // Not awaited: a lost purge is repeated later.
        self.log.purge(log_id_to_disk(&upto), Box::new(|_| {}));
        Ok(())
    }
}
