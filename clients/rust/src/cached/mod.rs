//! Reads that work while no server responds: a last-known-good copy of a prefix, kept in memory and
//! optionally on disk, serves as the last rung of a ladder.
//!
//! A copy is always a snapshot at one revision. Each successful server read replaces it as a whole,
//! and so does the background task that rereads the prefix whenever a watch reports a change. Its
//! age is the time since it was last known to match the servers. The receipt of a read from the
//! copy reports that age.
//!
//! Levels are implemented by the servers, and retries in `attempts`.

pub(crate) mod file;
mod follow;
mod ladder;
mod scan;
mod snapshot;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_types::{Ladder, Level, NodeId, RangeId, Reason, Revision, Timestamp};
use thiserror::Error;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::client::Client;
use crate::environment;
use crate::error::ClientError;
use crate::options::{ReadOptions, ScanOptions};
use crate::response::{Entry, Micros, Receipt, Role};

pub use ladder::CachedLadder;
use scan::PrefixScan;
pub(crate) use snapshot::Snapshot;

/// Maximum total size of the keys and values in one copy, in bytes.
pub const CACHED_MAX_BYTES: usize = 64 << 20;

/// Why a server's response did not replace the copy.
pub(crate) const REPLACED: &str = "the cluster or keyspace was replaced, and lacks this configuration; \
    run `quorate backup restore`, or `quorate config apply` without stages";

/// Which keys to copy, and where to store the copy.
#[derive(Clone, Debug, Default)]
pub struct CachedOptions {
    /// The key prefix to copy. If empty, the whole keyspace.
    pub prefix: Bytes,
    /// Directory for the copy's file, created if missing. If `None`, the copy is kept in memory
    /// only.
    pub folder: Option<PathBuf>,
}

/// Why neither a server nor the copy could serve a read.
#[derive(Debug, Error)]
pub enum CachedError {
    /// The request failed with an error that the copy must not hide, such as a permanent rejection.
    #[error(transparent)]
    Refused(#[from] ClientError),
    /// No server responded in time, and the copy is missing, too old, or not allowed by the ladder.
    #[error("no server responded, and {copy}")]
    Unanswered {
        /// The error of the request to the servers.
        #[source]
        source: ClientError,
        /// Why the copy was not used.
        copy: String,
    },
    /// The ladder allows only the copy, which is missing or too old.
    #[error("{copy}")]
    NoCopy {
        /// Why the copy was not used.
        copy: String,
    },
    /// The data under the prefix exceeds [`CACHED_MAX_BYTES`].
    #[error("more than {CACHED_MAX_BYTES} bytes under the prefix")]
    TooLarge,
    /// An I/O error on the copy's file or directory.
    #[error("cannot {doing} {}", path.display())]
    File {
        /// The operation that failed.
        doing: &'static str,
        /// The affected path.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: std::io::Error,
    },
}

/// One snapshot of a prefix, from a server or from the copy.
#[derive(Clone, Debug)]
pub struct CachedState {
    /// The entries, by full key.
    pub entries: BTreeMap<Bytes, Entry>,
    /// How the read was served. [`Receipt::cached_age`] is set if it came from the copy.
    pub receipt: Receipt,
}

/// A prefix and its local copy. Dropping it stops background updates.
#[derive(Debug)]
pub struct Cached {
    inner: Arc<Inner>,
    follower: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct Inner {
    client: Client,
    prefix: Bytes,
    /// The copy's file.
    path: Option<PathBuf>,
    /// Held while the file is written, so that an older copy cannot replace a newer one.
    file_lock: tokio::sync::Mutex<()>,
    copy: Mutex<Option<Arc<Snapshot>>>,
    /// Publishes the copy's revision when its contents change.
    changed: watch::Sender<Revision>,
    /// See [`Cached::use_for_instance`].
    is_for_instance: AtomicBool,
}

/// A server's response.
struct Fetched {
    state: CachedState,
    /// It is from a replacement keyspace that is not ready yet, so the copy was kept.
    is_incomplete: bool,
}

impl Client {
    /// Opens a local copy of a prefix, loading its file if one exists. Contacts no server. A
    /// corrupt file is ignored.
    ///
    /// # Errors
    ///
    /// [`CachedError::File`] if the directory cannot be created or the file cannot be read.
    pub async fn cached(&self, options: CachedOptions) -> Result<Cached, CachedError> {
        let keyspace = self.keyspace_name().to_owned();
        let (path, copy) = match options.folder {
            Some(dir) => {
                file::open(dir, self.endpoints(), keyspace, options.prefix.clone()).await?
            }
            None => (None, None),
        };
        let (changed, _) = watch::channel(copy.as_ref().map_or(Revision::ZERO, |it| it.revision));
        let inner = Inner {
            client: self.clone(),
            prefix: options.prefix,
            path,
            file_lock: tokio::sync::Mutex::new(()),
            copy: Mutex::new(copy.map(Arc::new)),
            changed,
            is_for_instance: AtomicBool::new(false),
        };
        Ok(Cached { inner: Arc::new(inner), follower: None })
    }
}

impl Cached {
    pub(crate) fn client(&self) -> &Client {
        &self.inner.client
    }

    pub(crate) fn prefix(&self) -> &Bytes {
        &self.inner.prefix
    }

    /// The copy's file.
    pub(crate) fn path(&self) -> Option<PathBuf> {
        self.inner.path.clone()
    }

    pub(crate) fn snapshot(&self) -> Option<Arc<Snapshot>> {
        self.inner.copy.lock().clone()
    }

    /// Applies the rules for configuration instances: reads do not write the file, because the values may
    /// not work; a replacement keyspace must be complete; and the copy also covers its absence.
    pub(crate) fn use_for_instance(&self) {
        self.inner.is_for_instance.store(true, Ordering::Relaxed);
    }

    /// Updates the copy from the ladder's servers, if any. Returns false for [`REPLACED`].
    pub(crate) async fn update(&self, ladder: &CachedLadder) -> Result<bool, CachedError> {
        let Some(served) = &ladder.served else {
            return Ok(true);
        };
        Ok(!self.inner.fetch(Some(served), ladder.budget()).await?.is_incomplete)
    }

    /// Reads the prefix from servers at the ladder's levels, or else from the copy if it is recent
    /// enough. A server's response replaces the copy, unless the cluster or keyspace was replaced and has
    /// no key under the prefix yet.
    ///
    /// # Errors
    ///
    /// See [`CachedError`]. A permanent error, such as a missing keyspace, is returned even if a
    /// copy exists.
    pub async fn read(&self, ladder: &CachedLadder) -> Result<CachedState, CachedError> {
        Ok(self.read_with_refusal(ladder).await?.0)
    }

    /// Like [`read`](Self::read). If the copy was used although a server responded, also returns the reason.
    pub(crate) async fn read_with_refusal(
        &self,
        ladder: &CachedLadder,
    ) -> Result<(CachedState, Option<String>), CachedError> {
        let from_copy = |failed: Option<String>, has_responded: bool| {
            let state = self.inner.read_from_copy(ladder, Vec::from_iter(failed.clone()));
            state.map(|state| (state, failed.filter(|_| has_responded)))
        };
        let Some(served) = &ladder.served else {
            return from_copy(None, false).map_err(|copy| CachedError::NoCopy { copy });
        };
        let is_for_instance = self.inner.is_for_instance();
        match self.inner.fetch(Some(served), ladder.budget()).await {
            Ok(fetched)
                if fetched.is_incomplete && (is_for_instance || ladder.max_age.is_some()) =>
            {
                from_copy(Some(REPLACED.to_owned()), true).map_err(|copy| CachedError::NoCopy {
                    copy: format!("{REPLACED}, or delete the local copy; {copy}"),
                })
            }
            Ok(fetched) => Ok((fetched.state, None)),
            Err(CachedError::Refused(source)) if source.is_retryable() => {
                from_copy(Some(source.to_string()), false)
                    .map_err(|copy| CachedError::Unanswered { source, copy })
            }
            // A replacement cluster lacks keyspaces, users and keys for secrets until it is restored.
            Err(CachedError::Refused(source))
                if is_for_instance
                    && !matches!(
                        source.reason(),
                        Some(Reason::PermissionDenied | Reason::FieldInvalid)
                    ) =>
            {
                from_copy(Some(source.to_string()), true).map_err(|_| source.into())
            }
            Err(error) => Err(error),
        }
    }

    /// Reads one key of the prefix, like [`read`](Self::read). The entry is `None` if the key does
    /// not exist.
    ///
    /// # Errors
    ///
    /// As [`read`](Self::read).
    pub async fn get(
        &self,
        key: &[u8],
        ladder: &CachedLadder,
    ) -> Result<(Option<Entry>, Receipt), CachedError> {
        let mut state = self.read(ladder).await?;
        Ok((state.entries.remove(key), state.receipt))
    }

    /// Starts a background task that keeps the copy up to date.
    pub fn follow(&mut self) {
        if self.follower.is_none() {
            self.follower = Some(tokio::spawn(follow::run(Arc::clone(&self.inner))));
        }
    }

    /// Returns a channel that receives the copy's revision whenever its contents change.
    pub fn changes(&self) -> watch::Receiver<Revision> {
        self.inner.changed.subscribe()
    }

    /// Returns the copy's revision, or `None` if there is no copy.
    pub fn revision(&self) -> Option<Revision> {
        self.inner.copy.lock().as_ref().map(|copy| copy.revision)
    }

    /// Returns the copy's keys and values, regardless of its age.
    pub fn values(&self) -> Vec<(Bytes, Bytes)> {
        let Some(copy) = self.inner.copy.lock().clone() else {
            return Vec::new();
        };
        let entries = copy.entries.iter();
        entries.map(|(key, (value, _))| (key.clone(), value.clone())).collect()
    }

    /// Returns the copy's age, or `None` if there is no copy or the clock has gone backwards.
    pub fn age(&self) -> Option<Duration> {
        self.inner.copy.lock().as_ref().and_then(|copy| age(copy))
    }
}

impl Drop for Cached {
    fn drop(&mut self) {
        if let Some(follower) = &self.follower {
            follower.abort();
        }
    }
}

/// The latest time at which a read's result is known to have been current.
fn valid_at(requested_at: Timestamp, staleness: Duration) -> Timestamp {
    let micros = u64::try_from(staleness.as_micros()).unwrap_or(u64::MAX);
    Timestamp(requested_at.0.saturating_sub(micros))
}

/// Returns `None` if the copy's timestamp is in the future.
fn age(copy: &Snapshot) -> Option<Duration> {
    let micros = environment::wall_clock().0.checked_sub(copy.true_at.0)?;
    Some(Duration::from_micros(micros))
}

impl Inner {
    fn is_for_instance(&self) -> bool {
        self.is_for_instance.load(Ordering::Relaxed)
    }

    /// Options to scan the whole prefix with `ladder`, or at the keyspace's default level.
    fn scan(&self, ladder: Option<&Ladder>, budget: Option<Duration>) -> ScanOptions {
        ScanOptions {
            read: ReadOptions {
                ladder: ladder.cloned(),
                timeout: budget.map(|budget| budget.min(self.client.timeout())),
                ..ReadOptions::default()
            },
            ..ScanOptions::prefix(self.prefix.clone())
        }
    }

    /// Whether the copy still matches the servers. Compares revisions, which differ whenever values
    /// do.
    async fn revalidate(&self) -> Result<bool, CachedError> {
        let Some(copy) = self.copy.lock().clone() else {
            return Ok(false);
        };
        let scan = ScanOptions { keys_only: true, ..self.scan(None, None) };
        let requested_at = environment::wall_clock();
        let found = PrefixScan::read(&self.client, scan).await?;
        let is_same = |entry: &Entry| {
            copy.entries.get(&entry.key).is_some_and(|(_, revision)| *revision == entry.revision)
        };
        let CachedState { entries, receipt } = &found.state;
        if found.is_from_other_keyspace(&copy)
            || entries.len() != copy.entries.len()
            || !entries.values().all(is_same)
        {
            return Ok(false);
        }
        let staleness = receipt.staleness.unwrap_or_default();
        let mut refreshed = (*copy).clone();
        refreshed.true_at = refreshed.true_at.max(valid_at(requested_at, staleness));
        let refreshed = Arc::new(refreshed);
        {
            let mut current = self.copy.lock();
            if current.as_ref().is_none_or(|current| !Arc::ptr_eq(current, &copy)) {
                // A concurrent read has already replaced the copy.
                return Ok(true);
            }
            *current = Some(refreshed);
        }
        self.store().await?;
        Ok(true)
    }

    /// Reads the prefix from servers and updates the copy.
    async fn fetch(
        &self,
        ladder: Option<&Ladder>,
        budget: Option<Duration>,
    ) -> Result<Fetched, CachedError> {
        let previous = self.copy.lock().clone();
        let requested_at = environment::wall_clock();
        let found = PrefixScan::read(&self.client, self.scan(ladder, budget)).await?;
        let mut is_incomplete = false;
        if let Some(copy) = &previous {
            is_incomplete = found.is_empty_replacement(copy)
                || (self.is_for_instance()
                    && found.is_partial_replacement(copy, &self.client).await?);
        }
        if !is_incomplete {
            let receipt = &found.state.receipt;
            let valid_at = valid_at(requested_at, receipt.staleness.unwrap_or_default());
            // Revisions can go backwards if another cluster takes over the endpoints.
            let superseded = previous
                .filter(|_| receipt.level == Some(Level::Linearizable))
                .map(|copy| copy.revision);
            self.update_copy(&found, superseded, valid_at).await?;
        }
        Ok(Fetched { state: found.state, is_incomplete })
    }

    /// Replaces the copy with `found`, unless that is older. A copy at `superseded` is always replaced.
    async fn update_copy(
        &self,
        found: &PrefixScan,
        superseded: Option<Revision>,
        valid_at: Timestamp,
    ) -> Result<(), CachedError> {
        let revision = found.revision;
        let stored = found.state.entries.iter().map(|(key, entry)| {
            let stored = (entry.flat_value(), entry.revision);
            (key.clone(), stored)
        });
        let copy = Arc::new(Snapshot {
            keyspace: self.client.keyspace_name().to_owned(),
            incarnation: found.incarnation,
            prefix: self.prefix.clone(),
            revision,
            true_at: valid_at,
            entries: stored.collect(),
        });
        let differs = {
            let mut current = self.copy.lock();
            if current
                .as_ref()
                .is_some_and(|old| old.revision > revision && Some(old.revision) != superseded)
            {
                return Ok(());
            }
            let old = current.replace(Arc::clone(&copy));
            old.is_none_or(|old| old.entries != copy.entries)
        };
        if differs {
            self.changed.send_replace(revision);
        }
        self.store().await
    }

    /// Writes the copy's file, if one is configured.
    async fn store(&self) -> Result<(), CachedError> {
        let _guard = self.file_lock.lock().await;
        let copy = self.copy.lock().clone();
        match self.path.clone().zip(copy) {
            Some((path, copy)) if !self.is_for_instance() => file::write(path, copy).await,
            Some(_) | None => Ok(()),
        }
    }

    /// Serves a read from the copy, or returns the reason why it cannot.
    fn read_from_copy(
        &self,
        ladder: &CachedLadder,
        failed: Vec<String>,
    ) -> Result<CachedState, String> {
        let Some(max_age) = ladder.max_age else {
            return Err(
                "the local copy is not allowed: the ladder has no `cached:AGE` rung".to_owned()
            );
        };
        let Some(copy) = self.copy.lock().clone() else {
            return Err("there is no local copy".to_owned());
        };
        let Some(age) = age(&copy) else {
            return Err(
                "the local copy's timestamp is in the future: this machine's clock went backwards"
                    .to_owned(),
            );
        };
        if age > max_age {
            return Err(format!("the local copy is {age:.1?} old, which exceeds {max_age:?}"));
        }
        let entries = copy.entries.iter().map(|(key, (value, revision))| {
            let entry = Entry {
                key: key.clone(),
                value: value.clone(),
                revision: *revision,
                expires_at: None,
                dot: String::new(),
                siblings: 0,
                typed: None,
                lease: None,
            };
            (key.clone(), entry)
        });
        Ok(CachedState {
            entries: entries.collect(),
            receipt: receipt(copy.revision, age, ladder.cached_rung(), failed),
        })
    }
}

fn receipt(revision: Revision, age: Duration, rung: u32, failed: Vec<String>) -> Receipt {
    Receipt {
        level: None,
        rung,
        node: NodeId(0),
        role: Role::Unspecified,
        replicas: Vec::new(),
        stand_ins: Vec::new(),
        revision,
        context: Bytes::new(),
        staleness: Some(age),
        visible_after: None,
        tentative: false,
        siblings: 0,
        replaced_unseen: 0,
        replayed: false,
        micros: Micros::default(),
        range: RangeId(0),
        session_token: Bytes::new(),
        failed,
        session_missing: String::new(),
        cached_age: Some(age),
        region: String::new(),
        distance: Duration::ZERO,
        by_lease: false,
        fallback: String::new(),
    }
}
