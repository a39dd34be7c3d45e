//! Bringing keyspaces back: each is made without limits and history, filled in the order of its
//! revisions, and gets its options last. Until then it has a mark (see `mark`).
//!
//! What is written is written once more where a restore is run again: nothing depends on how far an
//! earlier one has come.

use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use quorate_client::{
    Change, Client, ClientError, KeyspaceChange, Operation, OperationDone, ReadOptions,
    WriteOptions,
};
use quorate_types::limits::{KEEP_ALIVES_MAX, KEY_MAX_BYTES, VALUE_MAX_BYTES_CAP};
use quorate_types::{
    ConflictPolicy, KeyspaceOptions, Ladder, LeaseId, Level, Mode, PrefixQuota, Reason, Revision,
    Splitting,
};

use super::data::{self, Keys, SavedKey, SavedLease};
use super::error::BackupError;
use super::manifest::{Manifest, SavedKeyspace};
use super::mark;
use super::plan::{Planned, Target};
use crate::transfer::{Content, Done, Levels, Observer, Pipelined, SkipKind, Store, bring, shown};

/// Keys that are written together. Those of one range get one revision, so keys with a lease, as locks
/// and candidates of elections have one, are written alone: their order counts.
const TOGETHER_KEYS_MAX: usize = 512;
/// The key whose values make it reach this is the last one of those that are written together.
const TOGETHER_BYTES_MAX: u64 = 1 << 20;
/// Keys that are merged, and leases that are granted, at a time.
const IN_FLIGHT_MAX: usize = 64;
/// Leases are renewed so often within the shortest of their times.
const RENEWALS: u32 = 3;
/// Ranges take up a keyspace's options within a second, unless something is wrong.
const HISTORY_END_MAX: Duration = Duration::from_secs(30);
/// Before they are asked again whether they have.
const HISTORY_LOOK_PAUSE: Duration = Duration::from_millis(50);

/// What became of a keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restored {
    /// Its name.
    pub name: String,
    /// Keys that it has from the backup.
    pub keys: u64,
    /// Keys whose time had come.
    pub expired: u64,
    /// Leases that were granted again, each for its whole time.
    pub leases: u64,
}

/// Restores what was planned, from the backup in `dir`. All its files must have been verified.
///
/// # Errors
///
/// See [`BackupError`]. What is done stays; the same restore goes on.
pub async fn restore(
    client: &Client,
    dir: &Path,
    manifest: &Manifest,
    planned: &[Planned],
    observer: &mut impl Observer,
) -> Result<Vec<Restored>, BackupError> {
    let folder = dir.join(&manifest.id);
    let mut restored = Vec::new();
    for planned in planned {
        let target = begin(client, manifest, planned).await?;
        let leases = match &planned.saved.leases {
            Some(file) => data::leases(&folder, file, observer)?,
            None => Vec::new(),
        };
        let keys = Keys::open(&folder, &planned.saved.keys, observer)?;
        target.grant(&leases).await?;
        let counts = tokio::select! {
            counts = target.fill(&keys, observer) => counts?,
            error = target.keep(&leases) => return Err(error),
        };
        target.end(planned).await?;
        restored.push(Restored {
            name: planned.name.clone(),
            leases: leases.len() as u64,
            ..counts
        });
    }
    Ok(restored)
}

/// Keys that are written together.
#[derive(Default)]
struct Together {
    keys: Vec<SavedKey>,
    bytes: u64,
}

impl Together {
    fn has_room_for(&self, key: &SavedKey) -> bool {
        let is_alone = |key: &SavedKey| key.lease.is_some();
        self.keys.is_empty()
            || (self.keys.len() < TOGETHER_KEYS_MAX
                && self.bytes < TOGETHER_BYTES_MAX
                && !is_alone(key)
                && !self.keys.last().is_some_and(is_alone))
    }

    fn add(&mut self, key: SavedKey) {
        self.bytes += key.content.size_bytes();
        self.keys.push(key);
    }
}

/// A keyspace that is being filled.
struct Filling<'a> {
    client: Client,
    store: Pipelined,
    saved: &'a SavedKeyspace,
    mark: Bytes,
}

/// The options of a keyspace while it is filled: any key that was there once has room, none gets a time
/// to live that it did not have, and no earlier revision can be read or watched from.
fn while_filled(saved: &KeyspaceOptions, replication: u8) -> KeyspaceOptions {
    KeyspaceOptions {
        replication,
        history: Duration::ZERO,
        ttl_default: None,
        key_max_bytes: KEY_MAX_BYTES as u32,
        value_max_bytes: VALUE_MAX_BYTES_CAP as u32,
        quota_bytes: None,
        schemas: Default::default(),
        quotas: Default::default(),
        ..saved.clone()
    }
}

/// What makes a keyspace's options these, where it has `present`.
fn change_to(wanted: &KeyspaceOptions, present: &KeyspaceOptions) -> KeyspaceChange {
    let dropped = present
        .schemas
        .keys()
        .map(|prefix| (prefix.clone(), String::new()));
    let schemas = wanted
        .schemas
        .iter()
        .map(|(prefix, schema)| (prefix.clone(), schema.clone()));
    let free = present
        .quotas
        .keys()
        .map(|prefix| (prefix.clone(), PrefixQuota::default()));
    let quotas = wanted
        .quotas
        .iter()
        .map(|(prefix, quota)| (prefix.clone(), *quota));
    KeyspaceChange {
        history: Some(wanted.history),
        ttl: Some(wanted.ttl_default.unwrap_or_default()),
        key_max_bytes: Some(wanted.key_max_bytes),
        value_max_bytes: Some(wanted.value_max_bytes),
        quota_bytes: Some(wanted.quota_bytes.unwrap_or(0)),
        schemas: dropped.chain(schemas).collect(),
        quotas: free.chain(quotas).collect(),
    }
}

async fn begin<'a>(
    client: &Client,
    manifest: &Manifest,
    planned: &'a Planned,
) -> Result<Filling<'a>, BackupError> {
    let (name, saved) = (&planned.name, &planned.saved);
    let failed = || BackupError::client(format!("make keyspace {name}"));
    let options = while_filled(&saved.options, planned.replication);
    let admin = client.admin();
    match (planned.target, &planned.present) {
        (Target::Empty | Target::Begun, Some(present)) => {
            let change = change_to(&options, present);
            admin.alter_keyspace(name, change).await.map_err(failed())?;
            if !saved.together.is_empty() {
                admin
                    .set_together(name, &saved.together)
                    .await
                    .map_err(failed())?;
            }
            if saved.split != Splitting::default() {
                let split = admin.set_splitting(name, saved.split);
                split.await.map_err(failed())?;
            }
        }
        (Target::New | Target::Empty | Target::Begun, _) => {
            let made = admin.create_keyspace_together(name, &options, saved.split, &saved.together);
            made.await.map_err(failed())?;
        }
    }
    let client = client.keyspace(name).map_err(failed())?;
    let store = Pipelined::new(&client, &options, Levels::default());
    let mark = mark::mark_of(manifest, saved);
    let marked = mark::set(&store, &options, mark.clone()).await;
    marked.map_err(failed())?;
    let filling = Filling {
        client,
        store,
        saved,
        mark,
    };
    if options.mode != Mode::Eventual {
        filling.fence().await?;
    }
    Ok(filling)
}

impl Filling<'_> {
    /// Grants the leases anew, each for its whole time.
    async fn grant(&self, leases: &[SavedLease]) -> Result<(), BackupError> {
        let granted = stream::iter(leases).map(|lease| self.grant_one(*lease));
        let granted = granted.buffer_unordered(IN_FLIGHT_MAX);
        let all = granted.try_for_each(|()| std::future::ready(Ok(())));
        all.await.map_err(BackupError::client("grant a lease"))
    }

    /// One that an earlier attempt has granted ends, with its keys: they are written again.
    async fn grant_one(&self, lease: SavedLease) -> Result<(), ClientError> {
        let (ttl, id) = (Duration::from_millis(lease.ttl_ms), lease.lease);
        match self.client.grant_lease(ttl, Some(id)).await {
            Err(error) if error.reason() == Some(Reason::AlreadyExists) => {
                self.client.revoke_lease(id).await?;
                self.client.grant_lease(ttl, Some(id)).await.map(drop)
            }
            granted => granted.map(drop),
        }
    }

    /// Keeps the leases alive until it is dropped, or that fails.
    async fn keep(&self, leases: &[SavedLease]) -> BackupError {
        let Some(shortest_ms) = leases.iter().map(|lease| lease.ttl_ms).min() else {
            return std::future::pending().await;
        };
        let ids: Vec<LeaseId> = leases.iter().map(|lease| lease.lease).collect();
        loop {
            tokio::time::sleep(Duration::from_millis(shortest_ms) / RENEWALS).await;
            for ids in ids.chunks(KEEP_ALIVES_MAX) {
                if let Err(error) = self.client.renew_leases(ids, None).await {
                    return BackupError::client("keep the leases alive")(error);
                }
            }
        }
    }

    /// Writes all keys, those with the lowest revisions first.
    async fn fill(
        &self,
        keys: &Keys,
        observer: &mut impl Observer,
    ) -> Result<Restored, BackupError> {
        let mut counts = Restored::default();
        let mut together = Together::default();
        for place in &keys.places {
            let mut key = keys.get(place)?;
            let Some(content) = key.content.living(self.store.now()) else {
                counts.expired += 1;
                observer.skipped(SkipKind::Expired, &shown(&key.key));
                continue;
            };
            key.content = content;
            counts.keys += 1;
            if !together.has_room_for(&key) {
                self.write(std::mem::take(&mut together), observer).await?;
            }
            together.add(key);
        }
        self.write(together, observer).await?;
        Ok(counts)
    }

    /// Writes keys together: those that the log can take as they are first.
    async fn write(
        &self,
        together: Together,
        observer: &mut impl Observer,
    ) -> Result<(), BackupError> {
        let Together { keys, bytes } = together;
        let count = keys.len() as u64;
        let has_log = self.saved.options.mode != Mode::Eventual;
        let (plain, merged): (Vec<_>, Vec<_>) = keys
            .into_iter()
            .partition(|key| has_log && !key.content.is_merged());
        let puts: Vec<Operation> = plain.into_iter().filter_map(|key| self.put(key)).collect();
        self.batch(puts).await?;
        for key in merged.iter().filter(|key| key.lease.is_some()) {
            let what = "its lease: it has concurrent values, and stays";
            observer.left_out(&shown(&key.key), what);
        }
        let brought = stream::iter(merged).map(|key| async move {
            let name = shown(&key.key);
            let done = bring(&self.store, key.key, key.content).await;
            done.map_err(|source| BackupError::Key { key: name, source })
        });
        let brought = brought.buffer_unordered(IN_FLIGHT_MAX);
        let all = brought.try_for_each(|_: Done| std::future::ready(Ok(())));
        all.await?;
        observer.advanced(count, bytes);
        Ok(())
    }

    /// None: the key has no value, or its time has come just now.
    fn put(&self, key: SavedKey) -> Option<Operation> {
        let Content::Values(values) = key.content else {
            return None;
        };
        let held = values.into_iter().next()?;
        let now = self.store.now();
        let ttl = held.expires_at.map(|at| at.saturating_duration_since(now));
        (ttl != Some(Duration::ZERO)).then_some(Operation::Put {
            key: key.key,
            value: held.value,
            ttl: ttl.map(|ttl| ttl.max(Duration::from_millis(1))),
            lease: key.lease,
        })
    }

    /// Has the log do operations, and checks that its revisions are later than those of the backup.
    async fn batch(&self, operations: Vec<Operation>) -> Result<(), BackupError> {
        if operations.is_empty() {
            return Ok(());
        }
        let names: Vec<Bytes> = operations.iter().map(|it| key_of(it).clone()).collect();
        let done = self.client.batch(operations).await;
        let done = done.map_err(BackupError::client("write keys"))?;
        for (key, result) in names.iter().zip(done.results) {
            let OperationDone { revision, .. } = result.map_err(|source| BackupError::Key {
                key: shown(key),
                source,
            })?;
            self.is_later(revision)?;
        }
        Ok(())
    }

    /// Revisions never go back: whoever has one of the backup's must not find other data under it.
    fn is_later(&self, revision: Revision) -> Result<(), BackupError> {
        if revision > self.saved.revision {
            return Ok(());
        }
        Err(BackupError::ClockBehind {
            there: revision.0,
            saved: self.saved.revision.0,
        })
    }

    /// Writes to each range, also to those that get no key, and waits until each has taken up that it keeps
    /// no history: then nothing before can be read any more, or watched from, and that stays so when the
    /// history begins.
    async fn fence(&self) -> Result<(), BackupError> {
        let options = &self.saved.options;
        let keys = one_in_each_bucket(options);
        if !mark::is_typed(options) {
            let puts = keys.iter().map(|key| Operation::put(key.clone(), ""));
            self.batch(puts.collect()).await?;
        } else {
            for key in &keys {
                let change = match options.conflict {
                    ConflictPolicy::Counter => Change::Increment(1),
                    ConflictPolicy::Set => Change::Add(vec![Bytes::from_static(b"x")]),
                    _ => {
                        let (name, value) = (Bytes::from_static(b"x"), Change::Put(Bytes::new()));
                        Change::Fields(vec![(name, value)])
                    }
                };
                let log = WriteOptions {
                    ladder: Some(Ladder::from(Level::Linearizable)),
                    ..WriteOptions::default()
                };
                let done = self.client.update(key.clone(), change, log).await;
                let done = done.map_err(BackupError::client("write to each range"))?;
                self.is_later(done.receipt.revision)?;
            }
        }
        let deletes = keys.iter().cloned().map(Operation::delete);
        let done = self.client.batch(deletes.collect()).await;
        done.map_err(BackupError::client("write to each range"))?;
        let begun = Instant::now();
        let log = ReadOptions {
            ladder: Some(Ladder::from(Level::Linearizable)),
            ..ReadOptions::default()
        };
        for key in keys {
            loop {
                let history = self.client.history_with(key.clone(), 1, log.clone()).await;
                let history = history.map_err(BackupError::client("look at the history"))?;
                if history.floor > self.saved.revision {
                    break;
                }
                if begun.elapsed() >= HISTORY_END_MAX {
                    let name = self.client.keyspace_name().to_owned();
                    return Err(BackupError::HistoryKept { name });
                }
                tokio::time::sleep(HISTORY_LOOK_PAUSE).await;
            }
        }
        Ok(())
    }

    /// All keys are there: the keyspace gets its options, and is whole.
    async fn end(&self, planned: &Planned) -> Result<(), BackupError> {
        let options = &self.saved.options;
        let failed = || BackupError::client(format!("complete keyspace {}", planned.name));
        let present = while_filled(options, planned.replication);
        let admin = self.client.admin();
        let altered = admin.alter_keyspace(&planned.name, change_to(options, &present));
        altered.await.map_err(failed())?;
        let cleared = mark::clear(&self.client, options, self.mark.clone()).await;
        cleared.map_err(failed())
    }
}

fn key_of(operation: &Operation) -> &Bytes {
    match operation {
        Operation::Put { key, .. } | Operation::Delete { key } | Operation::Get { key } => key,
    }
}

/// Keys of Quorate's own, one for each range that a new keyspace begins with.
fn one_in_each_bucket(options: &KeyspaceOptions) -> Vec<Bytes> {
    let mut keys = vec![None; usize::from(options.partitioning.buckets())];
    let mut left = keys.len();
    for number in 0.. {
        if left == 0 {
            break;
        }
        let key = Bytes::from(format!(".quorate/restore/fence/{number}"));
        let bucket = options.partitioning.bucket_of(&key).unwrap_or(0);
        let place = &mut keys[usize::from(bucket)];
        if place.is_none() {
            *place = Some(key);
            left -= 1;
        }
    }
    keys.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use quorate_types::Partitioning;

    use super::*;

    #[test]
    fn each_bucket_gets_a_key() {
        for partitioning in [Partitioning::Ordered, Partitioning::Hash(100)] {
            let options = KeyspaceOptions {
                partitioning,
                ..KeyspaceOptions::default()
            };
            let keys = one_in_each_bucket(&options);
            let buckets = keys.iter().map(|key| partitioning.bucket_of(key));
            let buckets: BTreeSet<_> = buckets.collect();
            assert_eq!(buckets.len(), usize::from(partitioning.buckets()));
            assert_eq!(keys.len(), buckets.len());
        }
    }
}
