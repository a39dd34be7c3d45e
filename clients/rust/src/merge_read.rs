//! A read of all values of a key, and the writes that replace them and keep their lifetime. `merges` repeats the two.

use bytes::Bytes;
use quorate_types::{Ack, Effect, Ladder, LeaseId, Level, Reason, Rung};

use crate::client::Client;
use crate::error::ClientError;
use crate::operation::Expect;
use crate::options::{ReadOptions, WriteOptions};
use crate::response::{CasOutcome, Deleted, Entry, Got, Written};
use crate::writes::Expiry;

/// The values of a key, read in order to replace them. See [`Client::read_for_merge`].
///
/// The new value expires with the last of the values that it is made from, never if one of them is permanent, and with
/// the lease of any of them. The TTL of the options replaces that expiry, and their lease that lease. If the key is touched
/// after the read, the new value has the expiry of that touch.
#[derive(Debug)]
pub struct MergeRead<'a> {
    client: &'a Client,
    key: Bytes,
    got: Got,
    /// The lease of the value that the log wrote.
    lease: Option<LeaseId>,
    /// The caller's options.
    options: WriteOptions,
}

impl Client {
    /// Reads a key at the level of the write that will replace its values: that of `options`, or else the keyspace's
    /// default.
    ///
    /// # Errors
    ///
    /// As [`get_with`](Self::get_with).
    pub async fn read_for_merge(
        &self,
        key: impl Into<Bytes>,
        options: WriteOptions,
    ) -> Result<MergeRead<'_>, ClientError> {
        let key = key.into();
        let response = self.run_get(key.clone(), &read_options(&options), true).await?;
        let lease = (response.lease != 0).then_some(LeaseId(response.lease));
        Ok(MergeRead { client: self, key, got: response.into(), lease, options })
    }
}

impl MergeRead<'_> {
    /// The result of the read.
    pub fn got(&self) -> &Got {
        &self.got
    }

    /// Replaces the values that were read with `value`. A value that was written since remains as a sibling.
    ///
    /// # Errors
    ///
    /// As [`Client::put_with`], with reason `FIELD_INVALID` in a `strong` keyspace, or if the level cannot keep the
    /// lease; `LEASE_NOT_FOUND` if the lease has ended.
    pub async fn put(&self, value: impl Into<Bytes>) -> Result<Written, ClientError> {
        self.put_from(value.into(), &self.got.values_by_dot()).await
    }

    /// Like [`put`](Self::put), for one of the values that were read, which keeps its own lifetime.
    ///
    /// # Errors
    ///
    /// As [`put`](Self::put).
    pub async fn keep(&self, picked: &Entry) -> Result<Written, ClientError> {
        self.put_from(picked.value.clone(), &[picked]).await
    }

    /// Deletes the values that were read.
    ///
    /// # Errors
    ///
    /// As [`Client::delete_with`].
    pub async fn delete(&self) -> Result<Deleted, ClientError> {
        let context = Some(self.got.receipt.context.clone());
        self.client
            .delete_with(self.key.clone(), WriteOptions { context, ..self.options.clone() })
            .await
    }

    /// Replaces the values with `value`, unless the key has changed since the read, which must be linearizable.
    /// Returns `None` if it has, or if its lease has ended; nothing was written then.
    ///
    /// # Errors
    ///
    /// As [`Client::compare_and_set`].
    pub async fn compare_and_set(
        &self,
        value: impl Into<Bytes>,
    ) -> Result<Option<Written>, ClientError> {
        self.compare_and_set_from(value.into(), &self.got.values_by_dot()).await
    }

    /// Like [`compare_and_set`](Self::compare_and_set), for one of the values that were read, which keeps its own lifetime.
    ///
    /// # Errors
    ///
    /// As [`Client::compare_and_set`].
    pub async fn compare_and_keep(&self, picked: &Entry) -> Result<Option<Written>, ClientError> {
        self.compare_and_set_from(picked.value.clone(), &[picked]).await
    }

    async fn compare_and_set_from(
        &self,
        value: Bytes,
        sources: &[&Entry],
    ) -> Result<Option<Written>, ClientError> {
        let (key, entry) = (self.key.clone(), self.got.entry.as_ref());
        let expect = entry.map_or(Expect::Absent, |entry| Expect::Revision(entry.revision));
        let (mut options, expiry) = self.lifetime_of(sources);
        options.replace_siblings = true;
        match self.client.run_compare_and_set(key, expect, value, options, expiry).await {
            Ok(CasOutcome::Done(written)) => Ok(Some(written)),
            Ok(CasOutcome::Refused { .. }) => Ok(None),
            // The lease has ended in another range, and its value is about to be removed.
            Err(error)
                if error.reason() == Some(Reason::LeaseNotFound)
                    && error.effect() == Effect::None
                    && self.options.lease.is_none() =>
            {
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Whether a value that was read has an expiry or a lease.
    pub(crate) fn has_lifetime(&self) -> bool {
        let mut values = self.got.entry.iter().chain(&self.got.siblings);
        self.lease.is_some() || values.any(|value| value.expires_at.is_some())
    }

    /// Whether the merge is a compare-and-set: the level is `linearizable`, without a weaker one to fall back to.
    pub fn is_atomic(&self) -> bool {
        let receipt = &self.got.receipt;
        let mut rungs = self.options.ladder.iter().flat_map(Ladder::rungs);
        // Only a `strong` keyspace returns no context.
        !matches!(receipt.level, Some(Level::Eventual { .. }))
            && (receipt.context.is_empty() || rungs.all(|rung| rung.level == Level::Linearizable))
    }

    /// The options for another attempt. The refused write has used up the caller's request ID.
    pub(crate) fn into_retry_options(self) -> WriteOptions {
        WriteOptions { request_id: None, ..self.options }
    }

    async fn put_from(&self, value: Bytes, sources: &[&Entry]) -> Result<Written, ClientError> {
        let (mut options, expiry) = self.lifetime_of(sources);
        options.context = Some(self.got.receipt.context.clone());
        self.client.run_put(self.key.clone(), value, options, expiry).await
    }

    /// The options and the expiry of a write whose value is made from `sources`.
    fn lifetime_of(&self, sources: &[&Entry]) -> (WriteOptions, Expiry) {
        let mut options = self.options.clone();
        let is_from_log = |value: &&Entry| value.is_from_log();
        let own = self.lease.filter(|id| *id != LeaseId::LINKED && sources.iter().any(is_from_log));
        let linked = sources.iter().find_map(|value| LeaseId::linked_to(&value.dot));
        options.lease = options.lease.or(own).or(linked);
        if options.ttl.is_some() || sources.is_empty() {
            return (options, Expiry::Ttl);
        }
        let expiries: Option<Vec<_>> = sources.iter().map(|value| value.expires_at).collect();
        (options, Expiry::At(expiries.and_then(|all| all.into_iter().max())))
    }
}

fn read_options(write: &WriteOptions) -> ReadOptions {
    ReadOptions {
        ladder: write.ladder.as_ref().map(read_ladder),
        at: None,
        token: write.token.clone(),
        best_available: write.best_available,
        fence: write.fence,
        timeout: write.timeout,
    }
}

/// The same levels for a read, without `ack`, which only writes have.
fn read_ladder(write: &Ladder) -> Ladder {
    let rungs = write.rungs().iter().map(|rung| Rung {
        level: match rung.level {
            Level::Eventual { copies, strict, .. } => {
                Level::Eventual { copies, strict, ack: Ack::Disk }
            }
            level @ (Level::Linearizable | Level::Bounded(_) | Level::Session | Level::Stale) => {
                level
            }
        },
        budget: rung.budget,
    });
    Ladder(rungs.collect())
}
