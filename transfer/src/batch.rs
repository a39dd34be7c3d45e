//! Imports small plain values in two requests per batch, instead of two per key: one reads, one writes.

use bytes::Bytes;
use quorate_client::{Client, ClientError, Operation, WriteOptions};

use super::content::{Content, StoredValue};
use super::import::{BatchOutcomes, KeyOutcome};

/// Maximum size of the keys and values in one batch.
const BATCH_MAX_BYTES: usize = 512 << 10;

/// A keyspace of plain values that is written through its log.
pub(super) struct BatchTarget<'a> {
    pub client: &'a Client,
    pub write: &'a WriteOptions,
    /// A batch does not return siblings, so a key with another value must then be compared individually.
    pub may_have_siblings: bool,
    /// Whether the keyspace has a default TTL.
    pub all_expire: bool,
}

impl BatchTarget<'_> {
    /// Implements [`Store::import_batch`](super::Store::import_batch).
    pub async fn import(&self, items: &[(&Bytes, &Content)]) -> Result<BatchOutcomes, ClientError> {
        let mut outcomes = vec![None; items.len()];
        let (mut plain, mut size_bytes) = (Vec::new(), 0);
        for (at, (key, content)) in items.iter().enumerate() {
            if let Content::Values(values) = content
                && let [
                    StoredValue {
                        value,
                        expires_at: None,
                    },
                ] = &values[..]
                && size_bytes + key.len() + value.len() <= BATCH_MAX_BYTES
            {
                size_bytes += key.len() + value.len();
                plain.push((at, *key, value));
            }
        }
        if plain.is_empty() {
            return Ok(outcomes);
        }
        let gets = plain
            .iter()
            .map(|(_, key, _)| Operation::get((*key).clone()));
        let present = self.client.batch(gets.collect()).await?.results;
        let (mut puts, mut written) = (Vec::new(), Vec::new());
        for ((at, key, value), present) in plain.into_iter().zip(present) {
            let size_bytes = value.len() as u64;
            match present.map(|done| done.entry) {
                Ok(Some(entry))
                    if entry.value == value && (self.all_expire || entry.expires_at.is_none()) =>
                {
                    outcomes[at] = Some(KeyOutcome::Unchanged(size_bytes));
                }
                Ok(entry) if entry.is_none() || !self.may_have_siblings => {
                    puts.push(Operation::put(key.clone(), value.clone()));
                    written.push((at, KeyOutcome::Written(size_bytes)));
                }
                Ok(_) | Err(_) => {}
            }
        }
        if !puts.is_empty() {
            let done = self.client.batch_with(puts, self.write.clone()).await?;
            for ((at, outcome), result) in written.into_iter().zip(done.results) {
                outcomes[at] = result.ok().map(|_| outcome);
            }
        }
        Ok(outcomes)
    }
}
