//! Garbage collection of history: which old steps and contents a new step deletes.
//!
//! A step references only contents that it stored itself or that are in the previous step's
//! manifest. So if the next step does not reference one of its contents, no later step does.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::TryStreamExt;

use super::error::ConfigError;
use super::step::{ChangeList, Manifest, StepInfo};
use super::store::{Config, linearizable, parse_step};
use crate::operation::{Operation, Txn};
use crate::options::{ScanOptions, WriteOptions};

/// Maximum number of old steps that one step deletes.
pub(super) const STEPS_DROPPED_MAX: usize = 16;
/// Maximum number of deletes per batch.
const DELETES_BATCH_MAX: usize = 1000;

/// The contents that a step references. `None` if its records are corrupt.
type ContentRefs = Option<BTreeSet<String>>;

impl Config {
    /// The keys to delete with step `number`: old steps first, then the contents that only they
    /// reference.
    pub(super) async fn keys_to_collect(&self, number: u64) -> Result<Vec<Bytes>, ConfigError> {
        let last = number.saturating_sub(self.keep_steps);
        if last == 0 {
            return Ok(Vec::new());
        }
        let steps = self.oldest_steps(STEPS_DROPPED_MAX + 1).await?;
        let (mut records, mut contents) = (Vec::new(), Vec::new());
        let mut next: Option<ContentRefs> = None;
        for pair in steps.windows(2) {
            let [step, following] = pair else { break };
            if step.number > last {
                break;
            }
            let names = match next.take() {
                Some(names) => names,
                None => self.load_content_refs(step).await?,
            };
            let kept = self.load_content_refs(following).await?;
            records.push(self.prefix.step_key(step.number));
            // The references of a corrupt step are unknown, so keep the contents.
            if let (Some(names), Some(kept)) = (&names, &kept) {
                let unreferenced = names.difference(kept);
                contents.extend(unreferenced.map(|name| self.prefix.content_key(name)));
            }
            next = Some(kept);
        }
        records.extend(contents);
        Ok(records)
    }

    /// Deletes all steps that are no longer retained as of step `number`, ahead of its transaction, to free
    /// space for its contents.
    pub(super) async fn drop_expired_steps(&self, number: u64) -> Result<(), ConfigError> {
        loop {
            let mut keys = self.keys_to_collect(number).await?;
            if keys.is_empty() {
                return Ok(());
            }
            // The steps come first, and are deleted atomically, so no step outlives its contents.
            let later = keys.split_off(keys.len().min(DELETES_BATCH_MAX));
            let deletes = keys.into_iter().map(Operation::delete);
            let options = WriteOptions { ladder: linearizable().ladder, ..WriteOptions::default() };
            self.client.txn(deletes.fold(Txn::default(), Txn::then), options).await?;
            self.delete_contents(later).await;
        }
    }

    async fn oldest_steps(&self, limit: usize) -> Result<Vec<StepInfo>, ConfigError> {
        let scan = ScanOptions {
            limit: u32::try_from(limit).unwrap_or(u32::MAX),
            read: linearizable(),
            ..ScanOptions::prefix(self.prefix.steps_prefix())
        };
        let mut entries = Box::pin(self.client.scan_all(scan));
        let mut steps = Vec::new();
        while steps.len() < limit
            && let Some(entry) = entries.try_next().await?
        {
            steps.push(parse_step(&entry.value, &entry.key)?);
        }
        Ok(steps)
    }

    async fn load_content_refs(&self, step: &StepInfo) -> Result<ContentRefs, ConfigError> {
        let texts = async {
            let manifest = self.manifest(step).await?;
            Ok((manifest, self.read_chunks(&step.changes).await?))
        };
        let (manifest, change_list) = match texts.await {
            Ok(texts) => texts,
            Err(ConfigError::Damaged { .. }) => return Ok(None),
            Err(error) if error.is_key_missing() => return Ok(None),
            Err(error) => return Err(error),
        };
        let Some(change_list) = ChangeList::decode(&change_list) else {
            return Ok(None);
        };
        Ok(Some(content_refs(step, manifest, change_list)))
    }

    /// Deletes unreferenced contents. On failure they are leaked permanently, which is harmless: nothing
    /// reads them.
    pub(super) async fn delete_contents(&self, keys: Vec<Bytes>) {
        for batch in keys.chunks(DELETES_BATCH_MAX) {
            let deletes = batch.iter().cloned().map(Operation::delete).collect();
            let options = WriteOptions { ladder: linearizable().ladder, ..WriteOptions::default() };
            if self.client.batch_with(deletes, options).await.is_err() {
                return;
            }
        }
    }
}

fn content_refs(step: &StepInfo, manifest: Manifest, change_list: ChangeList) -> BTreeSet<String> {
    let values = manifest.0.into_values().map(|line| line.name);
    let changed = change_list.0.into_values();
    let changed = changed.flat_map(|change| [change.before, change.after]).flatten();
    let metadata = step.manifest.iter().chain(&step.changes);
    let metadata = metadata.chain(&step.document).cloned();
    values.chain(changed).chain(metadata).collect()
}
