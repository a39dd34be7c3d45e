//! Imports small plain values in two requests per batch, instead of two per key: one reads, one writes.

use std::time::Duration;

use bytes::Bytes;
use quorate_client::{Client, ClientError, Operation, Txn, WriteOptions};

use super::content::{Content, StoredValue};
use super::import::{BatchOutcomes, KeyOutcome};

/// Maximum size of the keys and values in one batch.
const BATCH_MAX_BYTES: usize = 512 << 10;
/// Number of keys in the first batch, and on a busy cluster, where larger batches would time out.
pub(super) const BATCH_INITIAL_KEYS: usize = 256;
/// Maximum number of keys in a batch.
const BATCH_MAX_KEYS: usize = 2048;
/// Batches grow while they complete within this time.
const BATCH_TARGET_TIME: Duration = Duration::from_millis(200);

/// The key limit of the next batch, after one of `keys` keys and `size_bytes` bytes took `elapsed`.
pub(super) fn next_batch_keys(keys: usize, size_bytes: usize, elapsed: Duration) -> usize {
    let by_time = if elapsed < BATCH_TARGET_TIME { keys * 2 } else { keys / 2 };
    // Aim for half of the limit, because keys beyond it are imported individually.
    let by_size = BATCH_MAX_BYTES / 2 * keys / size_bytes.max(1);
    by_time.min(by_size).clamp(BATCH_INITIAL_KEYS, BATCH_MAX_KEYS)
}

/// A keyspace of plain values.
pub(super) struct BatchTarget<'a> {
    pub client: &'a Client,
    pub write: &'a WriteOptions,
    /// A batch does not return siblings, so a key with another value must then be compared individually.
    pub may_have_siblings: bool,
    /// Whether the keyspace has a default TTL.
    pub all_expire: bool,
    /// Whether the writes form one transaction. The caller limits their size.
    pub is_atomic: bool,
}

impl BatchTarget<'_> {
    /// Implements [`Store::import_batch`](super::Store::import_batch).
    pub async fn import(&self, items: &[(&Bytes, &Content)]) -> Result<BatchOutcomes, ClientError> {
        let mut outcomes = vec![None; items.len()];
        let (mut plain, mut size_bytes) = (Vec::new(), 0);
        for (at, (key, content)) in items.iter().enumerate() {
            if let Content::Values(values) = content
                && let [StoredValue { value, expires_at: None }] = &values[..]
                && (self.is_atomic || size_bytes + key.len() + value.len() <= BATCH_MAX_BYTES)
            {
                size_bytes += key.len() + value.len();
                plain.push((at, *key, value));
            }
        }
        if plain.is_empty() {
            return Ok(outcomes);
        }
        let mut present = Vec::new();
        for chunk in plain.chunks(BATCH_MAX_KEYS) {
            let gets = chunk.iter().map(|(_, key, _)| Operation::get((*key).clone()));
            present.extend(self.client.batch(gets.collect()).await?.results);
        }
        let (mut puts, mut written) = (Vec::new(), Vec::new());
        for ((at, key, value), present) in plain.into_iter().zip(present) {
            let size_bytes = value.len() as u64;
            match present.map(|done| done.entry) {
                Ok(Some(entry))
                    if entry.value == value && (self.all_expire || entry.expires_at.is_none()) =>
                {
                    outcomes[at] = Some(KeyOutcome::Unchanged(size_bytes));
                }
                found
                    if self.is_atomic
                        || found
                            .as_ref()
                            .is_ok_and(|it| it.is_none() || !self.may_have_siblings) =>
                {
                    puts.push(Operation::put(key.clone(), value.clone()));
                    written.push((at, KeyOutcome::Written(size_bytes)));
                }
                Ok(_) | Err(_) => {}
            }
        }
        if puts.is_empty() {
            return Ok(outcomes);
        }
        if self.is_atomic {
            self.client
                .txn(puts.into_iter().fold(Txn::default(), Txn::then), self.write.clone())
                .await?;
            for (at, outcome) in written {
                outcomes[at] = Some(outcome);
            }
        } else {
            let done = self.client.batch_with(puts, self.write.clone()).await?;
            for ((at, outcome), result) in written.into_iter().zip(done.results) {
                outcomes[at] = result.ok().map(|_| outcome);
            }
        }
        Ok(outcomes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_grow_only_while_they_are_fast_and_small() {
        let (fast, slow) = (Duration::from_millis(10), Duration::from_secs(1));
        assert_eq!(next_batch_keys(256, 10_000, fast), 512);
        assert_eq!(next_batch_keys(2048, 80_000, fast), 2048);
        assert_eq!(next_batch_keys(2048, 80_000, slow), 1024);
        assert_eq!(next_batch_keys(256, 10_000, slow), 256);
        assert_eq!(next_batch_keys(512, 256 << 10, fast), 512);
        assert_eq!(next_batch_keys(0, 0, fast), 256);
    }
}
