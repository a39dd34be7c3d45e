//! Copies or moves a key, or all keys with a prefix, in one transaction.
//!
//! A copy has the value, expiry and lease of its source. What a transaction cannot reproduce is refused. The
//! transaction compares the revision of every source, so it writes exactly what was read.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use quorate_types::limits::{MESSAGE_MAX_BYTES, TXN_OPERATIONS_MAX};
use quorate_types::{Ladder, LeaseId, Level, RESERVED_PREFIX, Revision};
use thiserror::Error;
use tokio::time::Instant;

use crate::client::Client;
use crate::error::ClientError;
use crate::operation::{Expect, Operation, Txn};
use crate::options::{ReadOptions, ScanOptions, WriteOptions};
use crate::response::{Entry, Got, Receipt};

/// Maximum number of keys in one copy or move. Each needs two conditions and up to two writes.
pub const COPY_KEYS_MAX: usize = TXN_OPERATIONS_MAX / 2;
/// Maximum bytes of one copy or move: the values, and each source and destination key twice.
pub const COPY_MAX_BYTES: usize = MESSAGE_MAX_BYTES - (4 << 20);
/// Maximum number of keys that are read concurrently.
const CONCURRENT_READS_MAX: usize = 32;
/// A copy whose sources keep changing fails after this many attempts.
const ATTEMPTS_MAX: usize = 3;

/// Options for [`Client::copy`].
#[derive(Clone, Copy, Debug, Default)]
pub struct CopyOptions {
    /// Treats the source and the destination as prefixes. Quorate's reserved keys are skipped.
    pub is_prefix: bool,
    /// Deletes the sources in the same transaction.
    pub moves: bool,
    /// Replaces destination keys that exist. Other keys under a destination prefix are always kept.
    pub overwrites: bool,
}

/// The result of [`Client::copy`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Copied {
    /// The number of keys that were written.
    pub keys: usize,
    /// Revision of the transaction.
    pub revision: Revision,
    /// How the transaction was served.
    pub receipt: Receipt,
}

/// Why a copy failed. Except with [`CopyError::Client`], nothing was changed.
#[derive(Debug, Error)]
#[allow(missing_docs, reason = "the messages describe the fields")]
pub enum CopyError {
    /// A request to the cluster failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The source key does not exist, or the source prefix has no keys.
    #[error("no key matches {}", quoted(from))]
    NotFound { from: Bytes },
    /// The source is also the destination.
    #[error("the source and the destination are the same")]
    Same,
    /// The source or a destination is one of Quorate's own keys.
    #[error("{} is reserved for Quorate's own keys", quoted(key))]
    Reserved { key: Bytes },
    /// A destination exists, and [`CopyOptions::overwrites`] is not set.
    #[error("{} already exists", quoted(key))]
    Exists { key: Bytes },
    /// A source has concurrent values.
    #[error("{} has siblings, which a transaction cannot write", quoted(key))]
    Siblings { key: Bytes },
    /// A source is a counter, set or map.
    #[error("{} is a counter, set or map, which a transaction cannot write", quoted(key))]
    Typed { key: Bytes },
    /// A source never expires, but every new key of the keyspace does.
    #[error("{} never expires, but its copy would get the keyspace's TTL", quoted(key))]
    DefaultTtl { key: Bytes },
    /// A secret would be stored unencrypted.
    #[error("{} is a secret, but {} is not marked as one", quoted(from), quoted(to))]
    Secret { from: Bytes, to: Bytes },
    /// The keys exceed [`COPY_KEYS_MAX`] or [`COPY_MAX_BYTES`].
    #[error("more than {limit} {what} do not fit in one transaction")]
    TooLarge { what: &'static str, limit: usize },
    /// The sources changed during every attempt.
    #[error("the source was changed concurrently")]
    Changed,
}

fn quoted(key: &[u8]) -> String {
    format!("{:?}", String::from_utf8_lossy(key))
}

/// A source as it was read, and its destination.
struct Source {
    entry: Entry,
    to: Bytes,
    lease: Option<LeaseId>,
    /// The remaining time to live, and when the read of it started.
    ttl: Option<(Duration, Instant)>,
}

impl Client {
    /// Copies or moves `from` to `to` within the keyspace, atomically and linearizably.
    ///
    /// # Errors
    ///
    /// See [`CopyError`]. If the effect of a request is unknown, either all keys were written or none.
    pub async fn copy(
        &self,
        from: impl Into<Bytes>,
        to: impl Into<Bytes>,
        options: CopyOptions,
    ) -> Result<Copied, CopyError> {
        let transfer = Transfer { client: self, from: from.into(), to: to.into(), options };
        if transfer.from == transfer.to {
            return Err(CopyError::Same);
        }
        check_not_reserved(&transfer.from)?;
        for _ in 1..ATTEMPTS_MAX {
            match transfer.attempt().await {
                Err(CopyError::Changed) => {}
                result => return result,
            }
        }
        transfer.attempt().await
    }
}

struct Transfer<'a> {
    client: &'a Client,
    from: Bytes,
    to: Bytes,
    options: CopyOptions,
}

impl Transfer<'_> {
    async fn attempt(&self) -> Result<Copied, CopyError> {
        let sources = self.read_sources().await?;
        self.check_keyspace(&sources).await?;
        let CopyOptions { moves, overwrites, .. } = self.options;
        let moved = sources.iter().filter(|_| moves).map(|source| &source.entry.key);
        let mut moved: BTreeSet<&Bytes> = moved.collect();
        let (mut txn, mut new_keys) = (Txn::default(), Vec::new());
        for Source { entry, to, lease, ttl } in &sources {
            txn = txn.compare(entry.key.clone(), Expect::Revision(entry.revision));
            // With nested prefixes, a destination can be a source that moves away.
            if !moved.remove(to) && !overwrites {
                txn = txn.compare(to.clone(), Expect::Absent);
                new_keys.push(to.clone());
            }
            // A TTL of zero would mean the keyspace's default.
            let ttl = ttl.map(|(ttl, read_at)| {
                ttl.saturating_sub(read_at.elapsed()).max(Duration::from_millis(1))
            });
            let (key, value, lease) = (to.clone(), entry.value.clone(), *lease);
            txn = txn.then(Operation::Put { key, value, ttl, lease });
        }
        txn.then.extend(moved.into_iter().cloned().map(Operation::delete));
        let options = WriteOptions {
            ladder: linearizable().ladder,
            // No source has siblings at the compared revision.
            replace_siblings: true,
            ..WriteOptions::default()
        };
        let done = self.client.txn(txn, options).await?;
        if done.succeeded {
            let (revision, receipt) = (done.revision, done.receipt);
            return Ok(Copied { keys: sources.len(), revision, receipt });
        }
        let lookups = stream::iter(new_keys).map(|key| self.client.get_with(key, linearizable()));
        let mut lookups = lookups.buffered(CONCURRENT_READS_MAX);
        while let Some(got) = lookups.try_next().await? {
            if let Some(Entry { key, .. }) = got.entry {
                return Err(CopyError::Exists { key });
            }
        }
        Err(CopyError::Changed)
    }

    async fn read_sources(&self) -> Result<Vec<Source>, CopyError> {
        let not_found = || CopyError::NotFound { from: self.from.clone() };
        if !self.options.is_prefix {
            return Ok(vec![self.read_source(self.from.clone()).await?.ok_or_else(not_found)?]);
        }
        let prefix = ScanOptions::prefix(self.from.clone());
        let scan = ScanOptions { keys_only: true, read: linearizable(), ..prefix };
        let (mut entries, mut listed) = (Box::pin(self.client.scan_all(scan)), Vec::new());
        while let Some(entry) = entries.try_next().await? {
            if !entry.key.starts_with(RESERVED_PREFIX.as_bytes()) {
                listed.push((entry.key, entry.revision));
            }
            if listed.len() > COPY_KEYS_MAX {
                return Err(CopyError::TooLarge { what: "keys", limit: COPY_KEYS_MAX });
            }
        }
        // Only a get has the lease and the cluster's time. It must find the version of the scan's snapshot.
        let reads = stream::iter(listed).map(|(key, revision)| async move {
            let source = self.read_source(key).await?;
            source.filter(|source| source.entry.revision == revision).ok_or(CopyError::Changed)
        });
        let (mut reads, mut sources, mut bytes) = (reads.buffered(CONCURRENT_READS_MAX), vec![], 0);
        while let Some(source) = reads.try_next().await? {
            bytes += source.entry.value.len() + 2 * (source.entry.key.len() + source.to.len());
            if bytes > COPY_MAX_BYTES {
                return Err(CopyError::TooLarge { what: "bytes", limit: COPY_MAX_BYTES });
            }
            sources.push(source);
        }
        if sources.is_empty() { Err(not_found()) } else { Ok(sources) }
    }

    async fn read_source(&self, key: Bytes) -> Result<Option<Source>, CopyError> {
        let to = Bytes::from([&self.to[..], &key[self.from.len()..]].concat());
        check_not_reserved(&to)?;
        let read_at = Instant::now();
        let response = self.client.run_get(key.clone(), &linearizable(), true).await?;
        let lease = (response.lease != 0).then_some(LeaseId(response.lease));
        let got = Got::from(response);
        if got.typed.is_some() {
            return Err(CopyError::Typed { key });
        }
        if !got.siblings.is_empty() {
            return Err(CopyError::Siblings { key });
        }
        let ttl = got.remaining_ttl(&got.entry).map(|ttl| (ttl, read_at));
        Ok(got.entry.map(|entry| Source { entry, to, lease, ttl }))
    }

    /// Refuses copies that the keyspace's marks or default TTL would treat differently from their sources.
    async fn check_keyspace(&self, sources: &[Source]) -> Result<(), CopyError> {
        let secrets = self.client.secrets().await?;
        let has_default_ttl = self.client.keyspace_options().await?.ttl_ms.unwrap_or(0) > 0;
        for Source { entry, to, lease, ttl } in sources {
            if secrets.covers(&entry.key) && !secrets.covers(to) {
                return Err(CopyError::Secret { from: entry.key.clone(), to: to.clone() });
            }
            if has_default_ttl && ttl.is_none() && lease.is_none() {
                return Err(CopyError::DefaultTtl { key: entry.key.clone() });
            }
        }
        Ok(())
    }
}

fn check_not_reserved(key: &Bytes) -> Result<(), CopyError> {
    if key.starts_with(RESERVED_PREFIX.as_bytes()) {
        return Err(CopyError::Reserved { key: key.clone() });
    }
    Ok(())
}

fn linearizable() -> ReadOptions {
    ReadOptions { ladder: Some(Ladder::from(Level::Linearizable)), ..ReadOptions::default() }
}
