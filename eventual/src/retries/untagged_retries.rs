//! Removes the log groups in which cluster version 10 recorded the attempts of writes, whose values carry no tag.
//!
//! A retry that could not reach the coordinator of its first attempt was stored as a second value, and marked as
//! *unconfirmed*. Nothing links the two values, so one can outlive a delete of the other. The keys of these retries
//! are logged for the operator.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use quorate_storage::log::{GroupLog, NodeLog};
use quorate_types::{Partitioning, decode_key};

use crate::error::EventualError;
use crate::replica::SyncHandle;
use crate::replica::rows::INCARNATION_GROUP;

/// The log groups of single attempts, and of blocks. Each entry is a sequence of length-delimited [`Attempt`]s.
const GROUPS: [u64; 2] = [INCARNATION_GROUP | 2, INCARNATION_GROUP | 3];
/// Most keys that are logged. Further retries are only counted.
const LOGGED_KEYS_MAX: usize = 1_000;

/// The fields of a stored attempt that identify an unconfirmed retry.
#[derive(Message)]
struct Attempt {
    #[prost(uint64, tag = "3")]
    range: u64,
    /// Present if the attempt is an unconfirmed retry.
    #[prost(message, optional, tag = "9")]
    search: Option<Search>,
}

#[derive(Message)]
struct Search {
    #[prost(message, optional, tag = "1")]
    fetch: Option<quorate_proto::internal::Fetch>,
}

/// The unconfirmed retries of a node.
#[derive(Debug, Default, PartialEq, Eq)]
struct UnconfirmedRetries {
    /// Their encoded keys, each with the range that had it.
    keys: BTreeSet<(Bytes, u64)>,
    /// The number of retries whose keys exceed [`LOGGED_KEYS_MAX`].
    omitted: usize,
}

/// Logs the keys of the unconfirmed retries, and then removes both groups. After a crash in between, the next start
/// repeats this for the groups that are left.
///
/// # Errors
/// [`EventualError`] if the WAL fails or an entry is corrupt. No group is removed before both have been read.
pub(crate) async fn remove(log: &NodeLog) -> Result<(), EventualError> {
    let mut groups = log.groups();
    groups.retain(|id| GROUPS.contains(id));
    let mut retries = UnconfirmedRetries::default();
    for id in &groups {
        retries.read(&log.group(*id))?;
    }
    retries.log();
    for id in groups {
        let (done, synced) = SyncHandle::pair();
        log.remove_group(id, done);
        synced.wait().await?;
    }
    Ok(())
}

impl UnconfirmedRetries {
    /// Adds the retries of a group.
    fn read(&mut self, group: &GroupLog) -> Result<(), EventualError> {
        let last = group.last().map_or(0, |last| last.index);
        for index in group.first_index().unwrap_or(u64::MAX)..=last {
            let entries = group.read(index..index + 1, u64::MAX);
            for mut entry in entries.map_err(|error| EventualError::Log(Arc::new(error)))? {
                while !entry.payload.is_empty() {
                    let attempt = Attempt::decode_length_delimited(&mut entry.payload);
                    self.add(attempt.map_err(|_| EventualError::CorruptRow("write attempt"))?);
                }
            }
        }
        Ok(())
    }

    fn add(&mut self, attempt: Attempt) {
        let Some(fetch) = attempt.search.and_then(|search| search.fetch) else { return };
        // A slice would keep the whole entry in memory.
        let key = (Bytes::copy_from_slice(&fetch.key), attempt.range);
        if self.keys.len() < LOGGED_KEYS_MAX {
            self.keys.insert(key);
        } else if !self.keys.contains(&key) {
            self.omitted += 1;
        }
    }

    fn log(&self) {
        if self.keys.is_empty() {
            return;
        }
        tracing::warn!(
            keys = self.keys.len(),
            omitted_retries = self.omitted,
            "release 0.4.0 may have stored retried writes twice, so a deleted or replaced value may have \
             returned; read the following keys at eventual:all, and delete or write again those that are wrong \
             (in a hash-partitioned keyspace, the first two bytes are not part of the key)"
        );
        for (encoded, range) in &self.keys {
            let Some((keyspace, key)) = decode_key(&Partitioning::Ordered, encoded) else {
                continue;
            };
            tracing::warn!(
                keyspace_id = keyspace.0,
                range,
                key = %key.escape_ascii(),
                "a deleted or replaced value of this key may have returned"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::internal::Fetch;
    use quorate_storage::disk::SimDisk;
    use quorate_storage::log::{LogIdentity, LogOptions};

    use super::*;

    /// An attempt in range 7 as 0.4.0 encodes it: its identity, range and value.
    const CONFIRMED: &[u8] =
        b"\x15\x0a\x0b\x09\x01\0\0\0\0\0\0\0\x10\x02\x18\x07\x22\x04\x08\x01\x18\x05";
    /// The same with a search for the key `k` of keyspace 1 on nodes 2 and 3.
    const UNCONFIRMED: &[u8] =
        b"\x24\x0a\x0b\x09\x01\0\0\0\0\0\0\0\x10\x02\x18\x07\x22\x04\x08\x01\x18\x05\
                                 \x4a\x0d\x0a\x07\x0a\x05\0\0\0\x01k\x12\x02\x02\x03";
    /// A group that must stay.
    const JOURNAL: u64 = INCARNATION_GROUP | 4;

    fn open(disk: &SimDisk) -> NodeLog {
        let identity = LogIdentity { cluster: [1; 16], node: 1 };
        let options = LogOptions::small(256 << 10);
        NodeLog::open(Arc::new(disk.clone()), "/log".as_ref(), identity, options).unwrap()
    }

    async fn append(log: &NodeLog, group: u64, attempts: &[&[u8]]) {
        let (group, (done, synced)) = (log.group(group), SyncHandle::pair());
        group.append_deferred(1, attempts.concat().into());
        group.append(Vec::new(), done);
        synced.wait().await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn unconfirmed_retries_are_found_and_their_groups_removed_durably() {
        let disk = SimDisk::new();
        let log = open(&disk);
        append(&log, GROUPS[0], &[UNCONFIRMED]).await;
        append(&log, GROUPS[1], &[CONFIRMED]).await;
        append(&log, GROUPS[1], &[CONFIRMED, UNCONFIRMED, CONFIRMED]).await;
        append(&log, JOURNAL, &[b"other"]).await;
        for id in GROUPS {
            let mut retries = UnconfirmedRetries::default();
            retries.read(&log.group(id)).unwrap();
            let keys = [(Bytes::from_static(b"\0\0\0\x01k"), 7)].into();
            assert_eq!(retries, UnconfirmedRetries { keys, omitted: 0 });
        }
        remove(&log).await.unwrap();
        let log = open(&disk.power_cut(1));
        assert_eq!(log.groups(), [JOURNAL]);
        remove(&log).await.unwrap();
        assert_eq!(log.groups(), [JOURNAL]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_corrupt_entry_keeps_both_groups() {
        let log = open(&SimDisk::new());
        append(&log, GROUPS[0], &[UNCONFIRMED]).await;
        append(&log, GROUPS[1], &[&UNCONFIRMED[..10]]).await;
        assert!(matches!(remove(&log).await, Err(EventualError::CorruptRow(_))));
        assert_eq!(log.groups(), GROUPS);
    }

    #[test]
    fn keys_above_the_limit_are_counted() {
        let mut retries = UnconfirmedRetries::default();
        for number in (0..LOGGED_KEYS_MAX + 2).chain([0]) {
            let fetch = Fetch { key: number.to_string().into(), ..Fetch::default() };
            retries.add(Attempt { range: 1, search: Some(Search { fetch: Some(fetch) }) });
        }
        assert_eq!((retries.keys.len(), retries.omitted), (LOGGED_KEYS_MAX, 2));
    }
}
