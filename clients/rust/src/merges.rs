//! Read, merge, write: replaces all values of a key with one that the caller computes from them.

use bytes::Bytes;
use quorate_types::Reason;
use tokio::time::Instant;
use tonic::Code;

use crate::client::Client;
use crate::environment;
use crate::error::ClientError;
use crate::limits::{BACKOFF_FIRST, BACKOFF_MAX};
use crate::merge_read::MergeRead;
use crate::options::WriteOptions;
use crate::response::{Entry, Written};

impl Client {
    /// Reads all values of a key and replaces them with the result of `merge`, at any level or ladder.
    /// `merge` receives no entries if the key does not exist, and several if writes were concurrent.
    ///
    /// At `linearizable`, the call is atomic. The write is a compare-and-set: after a
    /// conflict, the key is read and `merge` is called again, until the timeout. Each request also has that timeout.
    /// At other levels and with ladders, the write carries the causal context of the read (not that of `options`), so
    /// a value written meanwhile is kept as a sibling for the next merge.
    ///
    /// The level defaults to the keyspace's: `linearizable`, or `eventual:quorum` in an `eventual` keyspace. The result
    /// keeps the expiry and the lease of the merged values, as [`MergeRead`] describes.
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
    /// [`put_with`](Self::put_with); reason `COMPARE_FAILED` if conflicts lasted until the timeout, and
    /// `FIELD_INVALID` if the key has a lease and the level is or includes an eventual one.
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
            let read = self.read_for_merge(key.clone(), options).await?;
            let value: Bytes = merge(&values_of(&read))?.into();
            if !read.is_atomic() {
                return Ok(read.put(value).await?);
            }
            if let Some(written) = read.compare_and_set(value).await? {
                return Ok(written);
            }
            let pause = environment::jittered(backoff);
            if started.elapsed() + pause >= timeout {
                return Err(conflict().into());
            }
            tokio::time::sleep(pause).await;
            backoff = BACKOFF_MAX.min(backoff * 2);
            options = read.into_retry_options();
        }
    }

    /// Like [`try_read_modify_write`](Self::try_read_modify_write), for a `merge` that cannot fail.
    ///
    /// # Errors
    ///
    /// As [`try_read_modify_write`](Self::try_read_modify_write).
    pub async fn read_modify_write<V: Into<Bytes>>(
        &self,
        key: impl Into<Bytes>,
        options: WriteOptions,
        mut merge: impl FnMut(&[Entry]) -> V,
    ) -> Result<Written, ClientError> {
        self.try_read_modify_write(key, options, move |values| Ok(merge(values))).await
    }
}

fn values_of(read: &MergeRead<'_>) -> Vec<Entry> {
    read.got().values_by_dot().into_iter().cloned().collect()
}

fn conflict() -> ClientError {
    let message = "failed to merge: the key was changed after it was read; nothing was written";
    ClientError::refused(Code::FailedPrecondition, Reason::CompareFailed, message)
}
