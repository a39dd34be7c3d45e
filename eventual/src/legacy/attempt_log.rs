//! A durable record of the writes that this node has coordinated, by request ID and without their values. A node
//! that has stored a retry finds its duplicates here, even after a restart or a long partition.
//!
//! Each attempt is one WAL entry, which precedes its write and shares its sync. Every entry occupies memory, so
//! they are then packed into blocks in a second log group. Only 4 bytes per attempt remain in memory.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quorate_proto::internal::{WriteAttempt, WriteIdentity};
use quorate_storage::log::{GroupLog, LogError, LogId, NodeLog};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::error::EventualError;
use crate::replica::SyncHandle;
use crate::replica::rows::INCARNATION_GROUP;

/// The log groups of single attempts, and of blocks.
const RECENT_ATTEMPTS_GROUP: u64 = INCARNATION_GROUP | 2;
const PACKED_ATTEMPTS_GROUP: u64 = INCARNATION_GROUP | 3;

/// Attempts are kept until all nodes have been reachable for at least this long, and at most twice as long.
const RETENTION: Duration = Duration::from_secs(30);
/// Most bytes of blocks. The oldest are purged first.
const PACKED_MAX_BYTES: u64 = 128 << 20;
/// Most bytes of a block with several attempts.
const BLOCK_MAX_BYTES: usize = 32 << 10;
/// The term of all entries. The groups are not replicated.
const TERM: u64 = 1;

/// The attempts of all ranges.
pub(crate) struct AttemptLog {
    recent: GroupLog,
    packed: GroupLog,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The concatenated entries of `recent`, which become the next block.
    tail: Vec<u8>,
    tail_fingerprints: Vec<u32>,
    /// The index of each entry of `packed`, and the fingerprints of its attempts.
    blocks: VecDeque<(u64, Box<[u32]>)>,
    /// When the blocks up to an index expire, if all nodes stay reachable.
    next_expiry: Option<(Instant, u64)>,
}

impl AttemptLog {
    /// Opens the log, and passes each attempt to `on_attempt`, oldest first.
    ///
    /// # Errors
    /// [`EventualError`] if an entry is unreadable.
    pub(crate) fn open(
        log: &NodeLog,
        mut on_attempt: impl FnMut(&WriteAttempt),
    ) -> Result<AttemptLog, EventualError> {
        let [recent, packed] =
            [RECENT_ATTEMPTS_GROUP, PACKED_ATTEMPTS_GROUP].map(|id| log.group(id));
        let mut load = |entry: Bytes| -> Result<Box<[u32]>, EventualError> {
            let attempts = decode(entry)?;
            attempts.iter().for_each(&mut on_attempt);
            Ok(attempts.iter().map(fingerprint_of).collect())
        };
        let mut state = State::default();
        for index in packed.first_index().unwrap_or(u64::MAX)..=last_index(&packed) {
            let fingerprints = load(read(&packed, index)?)?;
            state.blocks.push_back((index, fingerprints));
        }
        for index in recent.first_index().unwrap_or(u64::MAX)..=last_index(&recent) {
            let entry = read(&recent, index)?;
            state.tail.extend_from_slice(&entry);
            state.tail_fingerprints.extend(load(entry)?);
        }
        Ok(AttemptLog { recent, packed, state: Mutex::new(state) })
    }

    /// Adds an attempt, or a later version of one. It reaches the disk before whatever the WAL receives next.
    /// Ignores an attempt that is too large for a WAL entry.
    pub(crate) fn append(&self, attempt: &WriteAttempt) {
        let payload = attempt.encode_length_delimited_to_vec();
        let entry_max = self.recent.node().options().entry_bytes_max();
        if payload.len() as u64 > entry_max {
            return;
        }
        let mut state = self.state.lock();
        if state.tail.len() + payload.len() > BLOCK_MAX_BYTES.min(entry_max as usize) {
            self.pack(&mut state);
        }
        state.tail.extend_from_slice(&payload);
        state.tail_fingerprints.push(fingerprint_of(attempt));
        self.recent.append_deferred(TERM, payload.into());
    }

    /// Writes all attempts to disk.
    pub(crate) fn sync(&self) -> SyncHandle {
        let (done, synced) = SyncHandle::pair();
        self.recent.append(Vec::new(), done);
        synced
    }

    /// The latest version of each attempt of a write.
    ///
    /// # Errors
    /// [`EventualError`] if a block is unreadable.
    pub(crate) fn find(
        &self,
        identity: WriteIdentity,
        key_hash: u64,
    ) -> Result<Vec<WriteAttempt>, EventualError> {
        let wanted = fingerprint(identity, key_hash);
        let (indexes, tail): (Vec<u64>, _) = {
            let state = self.state.lock();
            let blocks = state.blocks.iter().filter(|(_, it)| it.contains(&wanted));
            let is_in_tail = state.tail_fingerprints.contains(&wanted);
            (
                blocks.map(|(index, _)| *index).collect(),
                is_in_tail.then(|| Bytes::copy_from_slice(&state.tail)),
            )
        };
        let blocks = indexes.into_iter().map(|index| read(&self.packed, index));
        let mut found: Vec<WriteAttempt> = Vec::new();
        for block in blocks.chain(tail.map(Ok)) {
            for attempt in decode(block?)? {
                if (attempt.identity, attempt.key_hash) == (Some(identity), key_hash) {
                    found.retain(|earlier| earlier.values != attempt.values);
                    found.push(attempt);
                }
            }
        }
        Ok(found)
    }

    /// Purges the attempts that no node needs any more. Call it periodically.
    pub(crate) fn expire(&self, are_all_nodes_reachable: bool) {
        let (mut state, now) = (self.state.lock(), Instant::now());
        match state.next_expiry {
            _ if !are_all_nodes_reachable => state.next_expiry = None,
            Some((at, _)) if now < at => {}
            due => {
                self.purge(&mut state, due.map_or(0, |(_, index)| index));
                self.pack(&mut state);
                state.next_expiry = Some((now + RETENTION, last_index(&self.packed)));
            }
        }
    }

    /// Purges the oldest blocks until the others have at most `bytes_max` bytes.
    pub(crate) fn shrink_to(&self, bytes_max: u64) {
        self.shrink_locked(&mut self.state.lock(), bytes_max);
    }

    fn shrink_locked(&self, state: &mut State, bytes_max: u64) {
        let first = self.packed.first_within(u64::MAX, bytes_max);
        self.purge(state, first.saturating_sub(1));
    }

    /// Moves the recent attempts into a block. A crash in between leaves them in both groups, which is harmless.
    fn pack(&self, state: &mut State) {
        if state.tail.is_empty() {
            return;
        }
        let block = Bytes::copy_from_slice(&state.tail);
        self.packed.append_deferred(TERM, block);
        let fingerprints = state.tail_fingerprints.drain(..).collect();
        state.blocks.push_back((last_index(&self.packed), fingerprints));
        state.tail.clear();
        purge_group(&self.recent, last_index(&self.recent));
        self.shrink_locked(state, PACKED_MAX_BYTES);
    }

    /// Purges the blocks up to and including the index `last`.
    fn purge(&self, state: &mut State, last: u64) {
        let count = state.blocks.partition_point(|(index, _)| *index <= last);
        if count > 0 {
            state.blocks.drain(..count);
            purge_group(&self.packed, last);
        }
    }
}

fn fingerprint(identity: WriteIdentity, key_hash: u64) -> u32 {
    (identity.client ^ identity.sequence ^ key_hash) as u32
}

fn fingerprint_of(attempt: &WriteAttempt) -> u32 {
    fingerprint(attempt.identity.unwrap_or_default(), attempt.key_hash)
}

fn last_index(group: &GroupLog) -> u64 {
    group.last().map_or(0, |last| last.index)
}

fn purge_group(group: &GroupLog, index: u64) {
    group.purge(LogId { term: TERM, index }, Box::new(|_| {}));
}

/// The payload of an entry; empty if it was purged.
fn read(group: &GroupLog, index: u64) -> Result<Bytes, EventualError> {
    match group.read(index..index + 1, u64::MAX) {
        Ok(mut entries) => Ok(entries.pop().map(|it| it.payload).unwrap_or_default()),
        Err(LogError::Purged { .. }) => Ok(Bytes::new()),
        Err(error) => Err(EventualError::Log(Arc::new(error))),
    }
}

fn decode(mut payload: Bytes) -> Result<Vec<WriteAttempt>, EventualError> {
    let mut attempts = Vec::new();
    while !payload.is_empty() {
        let attempt = WriteAttempt::decode_length_delimited(&mut payload);
        attempts.push(attempt.map_err(|_| EventualError::CorruptRow("write attempt"))?);
    }
    Ok(attempts)
}

#[cfg(test)]
mod tests {
    use quorate_proto::internal::write_attempt::{LogEffect, Value};
    use quorate_storage::disk::SimDisk;
    use quorate_storage::log::{LogIdentity, LogOptions};

    use super::*;

    /// Enough for several blocks.
    const COUNT: u64 = 5_000;

    fn open(disk: &SimDisk) -> AttemptLog {
        let identity = LogIdentity { cluster: [1; 16], node: 1 };
        let options = LogOptions::small(256 << 10);
        let log = NodeLog::open(Arc::new(disk.clone()), "/log".as_ref(), identity, options);
        AttemptLog::open(&log.unwrap(), |_| {}).unwrap()
    }

    fn attempt(sequence: u64) -> WriteAttempt {
        WriteAttempt {
            identity: Some(WriteIdentity { client: 1, sequence, digest: 1 }),
            values: vec![Value { counter: sequence, ..Value::default() }],
            ..WriteAttempt::default()
        }
    }

    fn filled(disk: &SimDisk) -> AttemptLog {
        let log = open(disk);
        (1..=COUNT).for_each(|sequence| log.append(&attempt(sequence)));
        log
    }

    fn find(log: &AttemptLog, sequence: u64) -> Vec<WriteAttempt> {
        log.find(attempt(sequence).identity.unwrap(), 0).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn the_latest_version_of_an_attempt_survives_a_power_failure() {
        let disk = SimDisk::new();
        let log = filled(&disk);
        let mut discarded = attempt(1);
        discarded.set_log_effect(LogEffect::Discarded);
        log.append(&discarded);
        log.sync().wait().await.unwrap();
        let log = open(&disk.power_cut(1));
        assert_eq!(find(&log, 1), [discarded]);
        for sequence in [2, COUNT / 2, COUNT] {
            assert_eq!(find(&log, sequence), [attempt(sequence)]);
        }
        // The fingerprint is that of the second attempt.
        assert_eq!(find(&log, 2 + (1 << 32)), []);
    }

    #[tokio::test(start_paused = true)]
    async fn attempts_expire_only_after_all_nodes_have_had_time_to_ask() {
        let log = filled(&SimDisk::new());
        for are_all_reachable in [true, false, false, true] {
            log.expire(are_all_reachable);
            assert_eq!(find(&log, 1).len(), 1);
            tokio::time::sleep(RETENTION).await;
        }
        log.append(&attempt(COUNT + 1));
        log.expire(true);
        assert_eq!([1, COUNT, COUNT + 1].map(|it| find(&log, it).len()), [0, 0, 1]);
        assert_eq!(log.recent.first_index(), None);
        assert_eq!(log.packed.first_index(), Some(last_index(&log.packed)));
    }

    #[tokio::test(start_paused = true)]
    async fn the_oldest_attempts_are_purged_first() {
        let log = filled(&SimDisk::new());
        log.shrink_to(5 * BLOCK_MAX_BYTES as u64 / 2);
        assert_eq!([1, COUNT / 2, COUNT].map(|it| find(&log, it).len()), [0, 1, 1]);
    }
}
