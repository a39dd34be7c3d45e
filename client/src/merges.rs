//! Read, merge, write: replaces all values of a key with one that the caller computes from them.

use bytes::Bytes;
use quorate_types::{Ack, Copies, Ladder, Level, Reason, Rung};
use tokio::time::Instant;
use tonic::Code;

use crate::client::Client;
use crate::environment;
use crate::error::ClientError;
use crate::limits::{BACKOFF_FIRST, BACKOFF_MAX};
use crate::operation::Expect;
use crate::options::{ReadOptions, WriteOptions};
use crate::response::{CasOutcome, Entry, Written};

const DEFAULT_LEVEL: Level =
    Level::Eventual { copies: Copies::Quorum, strict: false, ack: Ack::Disk };

/// The result of the read, and the write that it calls for.
struct PendingMerge {
    values: Vec<Entry>,
    options: WriteOptions,
    /// The condition of the write, in a `strong` keyspace.
    expect: Option<Expect>,
}

impl Client {
    /// Reads all values of a key and replaces them with the result of `merge`, at any level or ladder.
    /// `merge` receives no entries if the key does not exist, and several if writes were concurrent.
    ///
    /// The write carries the causal context of the read (not that of `options`), so a value written
    /// meanwhile is kept as a sibling for the next merge. In a `strong` keyspace the write is a
    /// compare-and-set: after a conflict, the key is read and `merge` is called again, until the timeout.
    /// Each request also has that timeout.
    ///
    /// The default level is `eventual:quorum`. It is `linearizable` in a `strong` keyspace, and with a lease
    /// or a fence. Unless `options` has a TTL, the result expires with the last of the merged values.
    ///
    /// ```no_run
    /// use quorate_client::{Client, WriteOptions};
    ///
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// // A high score: the greatest of all values, and 42.
    /// let highest = |scores: &[quorate_client::Entry]| {
    ///     let mut highest = 42_u64;
    ///     for score in scores {
    ///         highest = highest.max(str::from_utf8(&score.value)?.parse()?);
    ///     }
    ///     Ok::<_, Box<dyn std::error::Error>>(highest.to_string())
    /// };
    /// client.try_read_modify_write("score", WriteOptions::default(), highest).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// The error of `merge`, after which nothing is written. Otherwise as [`get_with`](Self::get_with) and
    /// [`put_with`](Self::put_with); reason `COMPARE_FAILED` if conflicts lasted until the timeout.
    pub async fn try_read_modify_write<V: Into<Bytes>, E: From<ClientError>>(
        &self,
        key: impl Into<Bytes>,
        mut options: WriteOptions,
        mut merge: impl FnMut(&[Entry]) -> Result<V, E>,
    ) -> Result<Written, E> {
        let (key, started) = (key.into(), Instant::now());
        let timeout = options.timeout.unwrap_or(self.timeout());
        let mut backoff = BACKOFF_FIRST;
        loop {
            let pending = self.read_for_merge(&key, &mut options).await?;
            let value = merge(&pending.values)?.into();
            if let Some(written) = self.write_merged(&key, value, pending).await? {
                return Ok(written);
            }
            let pause = environment::jittered(backoff);
            if started.elapsed() + pause >= timeout {
                return Err(conflict().into());
            }
            tokio::time::sleep(pause).await;
            backoff = BACKOFF_MAX.min(backoff * 2);
            // The refused write has used up the caller's request ID.
            options.request_id = None;
        }
    }

    /// Like [`try_read_modify_write`](Self::try_read_modify_write), for a `merge` that cannot fail and is
    /// called only once.
    ///
    /// # Errors
    ///
    /// As [`get_with`](Self::get_with) and [`put_with`](Self::put_with). In a `strong` keyspace, reason
    /// `COMPARE_FAILED` after the first conflict; nothing was written.
    pub async fn read_modify_write<V: Into<Bytes>>(
        &self,
        key: impl Into<Bytes>,
        mut options: WriteOptions,
        merge: impl FnOnce(&[Entry]) -> V,
    ) -> Result<Written, ClientError> {
        let key = key.into();
        let pending = self.read_for_merge(&key, &mut options).await?;
        let value = merge(&pending.values).into();
        self.write_merged(&key, value, pending).await?.ok_or_else(conflict)
    }

    /// Reads the key. If `options` has no ladder, sets the one that the keyspace serves.
    async fn read_for_merge(
        &self,
        key: &Bytes,
        options: &mut WriteOptions,
    ) -> Result<PendingMerge, ClientError> {
        let tries_default = options.ladder.is_none() && options.lease.is_none() && !options.fence;
        let level = if tries_default { DEFAULT_LEVEL } else { Level::Linearizable };
        options.ladder.get_or_insert_with(|| level.into());
        let got = match self.get_with(key.clone(), read_options(options)).await {
            Err(error) if tries_default && error.reason() == Some(Reason::LevelNotServed) => {
                options.ladder = Some(Level::Linearizable.into());
                self.get_with(key.clone(), read_options(options)).await?
            }
            got => got?,
        };
        let values: Vec<Entry> = got.values_by_dot().into_iter().cloned().collect();
        let ttl = options.ttl.or_else(|| got.remaining_ttl(&values));
        // Other keyspaces return a context at every level, even for a missing key.
        let is_strong = got.receipt.context.is_empty()
            && !matches!(got.receipt.level, Some(Level::Eventual { .. }));
        let expect = got.entry.map_or(Expect::Absent, |entry| Expect::Revision(entry.revision));
        Ok(PendingMerge {
            values,
            options: WriteOptions { context: Some(got.receipt.context), ttl, ..options.clone() },
            expect: is_strong.then_some(expect),
        })
    }

    /// Returns `None` after a conflict.
    async fn write_merged(
        &self,
        key: &Bytes,
        value: Bytes,
        pending: PendingMerge,
    ) -> Result<Option<Written>, ClientError> {
        let Some(expect) = pending.expect else {
            return self.put_with(key.clone(), value, pending.options).await.map(Some);
        };
        Ok(match self.compare_and_set(key.clone(), expect, value, pending.options).await? {
            CasOutcome::Done(written) => Some(written),
            CasOutcome::Refused { .. } => None,
        })
    }
}

fn conflict() -> ClientError {
    let message = "failed to merge: the key was changed after it was read; nothing was written";
    ClientError::refused(Code::FailedPrecondition, Reason::CompareFailed, message)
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

/// The same levels for a read, without the write-only settings `strict` and `ack`.
fn read_ladder(write: &Ladder) -> Ladder {
    let rungs = write.rungs().iter().map(|rung| Rung {
        level: match rung.level {
            Level::Eventual { copies, .. } => {
                Level::Eventual { copies, strict: false, ack: Ack::Disk }
            }
            level @ (Level::Linearizable | Level::Bounded(_) | Level::Session | Level::Stale) => {
                level
            }
        },
        budget: rung.budget,
    });
    Ladder(rungs.collect())
}
