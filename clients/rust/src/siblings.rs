//! Keeps a write on the condition of a revision from replacing siblings that its caller may not have seen.
//!
//! One revision covers all values of a key, so the servers accept such a write. The client therefore reads the key
//! first. That is not a race: a new sibling changes the revision.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1;
use quorate_types::{Reason, Revision, boxed_future, stable_hash};
use tokio::time::Instant;
use tonic::Code;

use crate::attempts::CallOptions;
use crate::client::Client;
use crate::error::ClientError;
use crate::limits::SINGLE_VALUES_MAX;
use crate::options::{ReadOptions, WriteOptions};

/// The versions that recent gets found without siblings, so that a write after a get needs no second read. A
/// direct-mapped cache of 64-bit fingerprints.
pub(crate) struct SingleValues(Box<[AtomicU64]>);

impl SingleValues {
    pub(crate) fn new() -> Self {
        Self((0..SINGLE_VALUES_MAX).map(|_| AtomicU64::new(0)).collect())
    }

    /// Records the result of a get. Only the revisions of the log identify a version.
    pub(crate) fn record(&self, keyspace: &str, response: &v1::GetResponse) {
        let rung = response.receipt.as_ref().and_then(|receipt| receipt.level.as_ref());
        if let Some(entry) = &response.entry
            && response.siblings.is_empty()
            && rung.is_none_or(|rung| rung.level() != v1::Level::Eventual)
        {
            let (slot, fingerprint) = self.slot(keyspace, &entry.key, Revision(entry.revision));
            slot.store(fingerprint, Ordering::Relaxed);
        }
    }

    fn contains(&self, keyspace: &str, key: &[u8], revision: Revision) -> bool {
        let (slot, fingerprint) = self.slot(keyspace, key, revision);
        slot.load(Ordering::Relaxed) == fingerprint
    }

    fn slot(&self, keyspace: &str, key: &[u8], revision: Revision) -> (&AtomicU64, u64) {
        let hash = stable_hash(keyspace.as_bytes()).rotate_left(1) ^ stable_hash(key);
        (&self.0[hash as usize % SINGLE_VALUES_MAX], hash ^ revision.0)
    }
}

impl fmt::Debug for SingleValues {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("SingleValues").finish_non_exhaustive()
    }
}

impl Client {
    /// Checks the keys that a write replaces if they have these revisions, and returns the options for sending it in
    /// the remaining time.
    ///
    /// # Errors
    ///
    /// As [`get`](Self::get); reason `TOO_MANY_SIBLINGS` if a key has siblings at its revision.
    pub(crate) async fn refuse_siblings(
        &self,
        mut replaced: Vec<(Bytes, Revision)>,
        options: &WriteOptions,
    ) -> Result<CallOptions, ClientError> {
        let mut call = CallOptions::write(options);
        let known = &self.shared.single_values;
        replaced.retain(|(key, revision)| !known.contains(&self.keyspace, key, *revision));
        // The first attempt of a retried write has passed the check, and a failed read would hide its effect.
        if !replaced.is_empty() && !options.replace_siblings && options.request_id.is_none() {
            let timeout = options.timeout.unwrap_or(self.timeout());
            call.timeout = Some(self.read_replaced(replaced, timeout).await?);
        }
        Ok(call)
    }

    /// Returns the time that is left of `timeout`.
    #[boxed_future]
    async fn read_replaced(
        &self,
        replaced: Vec<(Bytes, Revision)>,
        timeout: Duration,
    ) -> Result<Duration, ClientError> {
        let (started, mut left) = (Instant::now(), timeout);
        for (key, revision) in replaced {
            let read = ReadOptions { timeout: Some(left), ..ReadOptions::default() };
            let got = self.get_with(key.clone(), read).await?;
            if !got.siblings.is_empty() && got.entry.is_some_and(|it| it.revision == revision) {
                let message = format!(
                    "failed to write {:?}: revision {revision} has {} concurrent values, and the write does not \
                     state that it replaces siblings; nothing was written",
                    String::from_utf8_lossy(&key),
                    got.siblings.len() + 1
                );
                let (code, reason) = (Code::FailedPrecondition, Reason::TooManySiblings);
                return Err(ClientError::refused(code, reason, &message));
            }
            left = timeout.saturating_sub(started.elapsed()).max(Duration::from_millis(1));
            // Only a `strong` keyspace, which has no siblings, returns no context.
            if got.receipt.context.is_empty() {
                break;
            }
        }
        Ok(left)
    }
}
