//! Reads configuration and the history of its steps, and plans new steps.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use quorate_types::{Ladder, Level, Partitioning, Revision, boxed_future};

use super::commit::StepLabel;
use super::error::{ConfigError, is_key_missing};
use super::layout::{ConfigPrefix, content_hash, hash_from_name};
use super::plan::{ExtraKeys, Plan};
use super::step::{Manifest, StepInfo, StepKind};
use super::{CONFIG_HISTORY_MIN, CONFIG_HISTORY_USUAL, CONFIG_KEYS_MAX, CONFIG_READ_MAX_BYTES};
use crate::client::Client;
use crate::error::ClientError;
use crate::operation::Txn;
use crate::options::{ReadOptions, ScanOptions};
use crate::response::Receipt;

/// Maximum number of contents fetched concurrently.
pub(super) const CONCURRENT_FETCHES_MAX: usize = 32;
/// Maximum number of keys listed in a [`ConfigError::Moved`].
const CONFLICTS_LISTED_MAX: usize = 16;

/// The configuration under one prefix.
#[derive(Clone, Debug)]
pub struct Config {
    pub(super) client: Client,
    pub(super) prefix: ConfigPrefix,
    pub(super) keep_steps: u64,
    pub(super) ladder: Ladder,
}

/// A value and the revision that wrote it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct StoredValue {
    pub value: Bytes,
    pub revision: Revision,
    /// Whether a plan writes the key even if its value is equal, to remove a TTL, a lease or siblings.
    pub needs_rewrite: bool,
}

/// The last step at the time a plan was computed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Head {
    pub revision: Revision,
    pub step: StepInfo,
    /// Empty if `is_lost`.
    pub manifest: Manifest,
    /// Whether the key that encrypted the manifest is missing.
    pub is_lost: bool,
}

/// A snapshot of everything under a prefix.
#[derive(Clone, Debug)]
pub struct ConfigState {
    pub(super) prefix: ConfigPrefix,
    pub(super) entries: BTreeMap<Bytes, StoredValue>,
    pub(super) head: Option<Head>,
    /// The entries whose encryption key is missing. Their values are empty, and a plan must replace them.
    pub(super) unreadable: BTreeMap<Bytes, ClientError>,
}

impl ConfigState {
    /// Iterates over keys, relative to the prefix, and their values.
    pub fn values(&self) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        self.entries.iter().map(|(key, stored)| (key, &stored.value))
    }

    /// The revision of a key's last write.
    pub fn revision_of(&self, key: &Bytes) -> Option<Revision> {
        self.entries.get(key).map(|stored| stored.revision)
    }

    /// The last step, or `None` if nothing was ever applied to this prefix.
    pub fn last_step(&self) -> Option<&StepInfo> {
        self.head.as_ref().map(|head| &head.step)
    }
}

/// The result of a committed step.
#[derive(Clone, Debug)]
pub struct Stepped {
    /// The step's stored record.
    pub step: StepInfo,
    /// Revision of the step's transaction.
    pub revision: Revision,
    /// How the request was served.
    pub receipt: Receipt,
}

impl Client {
    /// Returns the configuration under a prefix. The keyspace must not be hash-partitioned into
    /// several ranges ([`ConfigError::Spread`]). An `ordered` keyspace works even after it has
    /// split.
    ///
    /// # Errors
    ///
    /// [`ConfigError::Invalid`]: the prefix is not valid.
    pub fn config(&self, prefix: &str) -> Result<Config, ConfigError> {
        Ok(Config {
            client: self.clone(),
            prefix: ConfigPrefix::new(prefix)?,
            keep_steps: CONFIG_HISTORY_USUAL,
            ladder: Level::Linearizable.into(),
        })
    }
}

impl Config {
    /// Sets how many steps to keep, including the next one: at least [`CONFIG_HISTORY_MIN`], by
    /// default [`CONFIG_HISTORY_USUAL`]. Each new step deletes older ones.
    #[must_use]
    pub fn keep_history(self, steps: u64) -> Self {
        Self { keep_steps: steps.max(CONFIG_HISTORY_MIN), ..self }
    }

    /// Sets the levels of reads; by default they are linearizable. A step is always written linearizably, and is
    /// rejected if its plan was made from outdated values.
    #[must_use]
    pub fn at_level(self, ladder: Ladder) -> Self {
        Self { ladder, ..self }
    }

    pub(super) fn read_options(&self) -> ReadOptions {
        ReadOptions { ladder: Some(self.ladder.clone()), ..ReadOptions::default() }
    }

    /// The configuration's prefix.
    pub fn prefix(&self) -> &ConfigPrefix {
        &self.prefix
    }

    /// Reads the whole configuration.
    ///
    /// # Errors
    ///
    /// See [`ConfigError`].
    pub async fn read(&self) -> Result<ConfigState, ConfigError> {
        self.read_state(false).await
    }

    async fn read_state(&self, keys_only: bool) -> Result<ConfigState, ConfigError> {
        // Read the head first, so that the step's compares detect any later change.
        let head = self.head().await?;
        Ok(ConfigState {
            prefix: self.prefix.clone(),
            entries: self.read_entries(keys_only).await?,
            head,
            unreadable: BTreeMap::new(),
        })
    }

    pub(super) async fn read_entries(
        &self,
        keys_only: bool,
    ) -> Result<BTreeMap<Bytes, StoredValue>, ConfigError> {
        let mut scan = ScanOptions::prefix(self.prefix.as_str().to_owned());
        scan.read = self.read_options();
        scan.keys_only = keys_only;
        let mut pages = Box::pin(self.client.scan_pages(scan));
        let mut entries = BTreeMap::new();
        let mut bytes = 0;
        while let Some(page) = pages.try_next().await? {
            for entry in page.entries {
                let Some(key) = self.prefix.relative(&entry.key) else {
                    continue;
                };
                bytes += entry.key.len() + entry.value.len();
                check_read_size(bytes)?;
                let needs_rewrite =
                    entry.expires_at.is_some() || entry.lease.is_some() || entry.siblings > 0;
                let (value, revision) = (entry.value, entry.revision);
                entries.insert(key, StoredValue { value, revision, needs_rewrite });
            }
        }
        Ok(entries)
    }

    /// Like [`read`](Self::read), but tolerates secrets whose encryption key is missing.
    async fn read_replaceable(&self) -> Result<ConfigState, ConfigError> {
        let mut state = match self.read().await {
            Err(error) if error.is_key_missing() => self.read_state(true).await?,
            other => return other,
        };
        let mut bytes = 0;
        for (key, stored) in &mut state.entries {
            match self.client.get_with(self.prefix.key(key), self.read_options()).await {
                Ok(got) => stored.value = got.entry.map(|it| it.value).unwrap_or_default(),
                Err(error) if is_key_missing(&error) => {
                    drop(state.unreadable.insert(key.clone(), error))
                }
                Err(error) => return Err(error.into()),
            }
            bytes += stored.value.len();
            check_read_size(bytes)?;
        }
        Ok(state)
    }

    /// Computes the changes that applying `bundle` would make. Its keys are relative to the prefix.
    /// Existing keys that are not in the bundle are kept, or deleted with `prune`.
    ///
    /// # Errors
    ///
    /// See [`ConfigError`].
    pub async fn plan(
        &self,
        bundle: BTreeMap<Bytes, Bytes>,
        prune: bool,
    ) -> Result<Plan, ConfigError> {
        // Check before reading: this limit does not depend on the current state.
        if bundle.len() > CONFIG_KEYS_MAX {
            return Err(ConfigError::TooLarge {
                what: "keys",
                found: bundle.len(),
                limit: CONFIG_KEYS_MAX,
            });
        }
        let extra_keys = if prune { ExtraKeys::Prune } else { ExtraKeys::Keep };
        let plan = Plan::new(self.read_replaceable().await?, bundle, &extra_keys)?;
        Ok(plan.with_secrets(self.client.secrets().await?))
    }

    /// Applies a plan as one atomic step, provided that its inputs have not changed.
    ///
    /// # Errors
    ///
    /// [`ConfigError::Moved`] if they have; see [`ConfigError`]. If the effect is unknown, the step
    /// was applied either completely or not at all.
    pub async fn apply(
        &self,
        plan: &Plan,
        author: &str,
        message: &str,
    ) -> Result<Stepped, ConfigError> {
        self.step(plan, StepLabel::apply(author, message), Txn::default()).await
    }

    /// Like [`apply`](Self::apply), for a plan from [`plan_back`](Self::plan_back).
    ///
    /// # Errors
    ///
    /// As [`apply`](Self::apply).
    pub async fn roll_back(
        &self,
        plan: &Plan,
        to: Option<u64>,
        author: &str,
        message: &str,
    ) -> Result<Stepped, ConfigError> {
        let label = StepLabel { kind: StepKind::Rollback, restored: to, author, message };
        self.step(plan, label, Txn::default()).await
    }

    /// Lists up to `limit` steps, newest first. A limit of 0 lists all.
    ///
    /// # Errors
    ///
    /// See [`ConfigError`].
    pub async fn steps(&self, limit: usize) -> Result<Vec<StepInfo>, ConfigError> {
        let scan = ScanOptions {
            reverse: true,
            keys_only: true,
            limit: u32::try_from(limit).unwrap_or(0).min(1000),
            read: self.read_options(),
            ..ScanOptions::prefix(self.prefix.steps_prefix())
        };
        let limit = if limit == 0 { usize::MAX } else { limit };
        let mut entries = Box::pin(self.client.scan_all(scan));
        let mut lookups = Vec::new();
        while let Some(entry) = entries.try_next().await? {
            lookups.push(self.authenticated_step(entry.key));
            if lookups.len() == limit {
                break;
            }
        }
        let steps = stream::iter(lookups).buffered(CONCURRENT_FETCHES_MAX);
        let steps: Vec<Option<StepInfo>> = steps.try_collect().await?;
        Ok(steps.into_iter().flatten().collect())
    }

    /// Reads a step with the author that the cluster recorded for its key, because a client can put any name
    /// in the record. Returns `None` if the step was deleted.
    #[boxed_future]
    async fn authenticated_step(&self, key: Bytes) -> Result<Option<StepInfo>, ConfigError> {
        let found = self.client.history_with_authors(key.clone(), 1, self.read_options()).await?;
        let Some(entry) = found.history.entries.first().filter(|version| !version.deleted) else {
            return Ok(None);
        };
        let mut step = parse_step(&entry.entry.value, &key)?;
        step.revision = Some(entry.entry.revision);
        if let Some(Some(user)) = found.authors.into_iter().next()
            && user != step.author
        {
            step.stated_author = Some(std::mem::replace(&mut step.author, user));
        }
        Ok(Some(step))
    }

    /// All values under the prefix as they were after a step.
    ///
    /// # Errors
    ///
    /// [`ConfigError::NoStep`]; see [`ConfigError`].
    pub async fn at_step(&self, number: u64) -> Result<BTreeMap<Bytes, Bytes>, ConfigError> {
        let state = self.read().await?;
        let step = self.step_info(number).await?;
        let manifest = self.manifest(&step).await?;
        let names = manifest.0.into_iter().map(|(key, line)| (key, line.name));
        self.contents(names.collect(), &state).await
    }

    /// Returns the document stored with a step ([`Plan::with_document`]); for a rollback, that of
    /// the restored state. `None` if the step had no document or an older client made it.
    ///
    /// # Errors
    ///
    /// See [`ConfigError`].
    pub async fn document(&self, step: &StepInfo) -> Result<Option<Bytes>, ConfigError> {
        match self.read_chunks(&step.document).await {
            Ok(text) => Ok((!text.is_empty()).then(|| text.into())),
            // The document only records the values' layout; they are usable without it.
            Err(ConfigError::Damaged { .. }) => Ok(None),
            Err(error) if error.is_key_missing() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Rejects unsupported partitioning before anything is stored. Only the first step needs this
    /// check.
    pub(super) async fn check_layout(&self) -> Result<(), ConfigError> {
        let name = self.client.keyspace_name();
        let keyspace = self.client.admin().keyspace(name).await?;
        let options = keyspace.and_then(|it| it.options).unwrap_or_default();
        // If the keyspace does not exist, the writes that follow report that.
        let layout: Partitioning = options.partitioning.parse().unwrap_or_default();
        if layout.buckets() > 1 {
            return Err(ConfigError::Spread {
                keyspace: name.to_owned(),
                partitioning: layout.to_string(),
            });
        }
        Ok(())
    }

    /// Reads again to find out, as far as possible, which keys changed since the plan.
    pub(super) async fn conflict_error(&self, plan: &Plan) -> ConfigError {
        if self.prefix.is_single_key() {
            return ConfigError::Moved { moved: vec![self.prefix.to_string()] };
        }
        let Ok(now) = self.read().await else {
            return ConfigError::Moved { moved: vec!["a key of the bundle".to_owned()] };
        };
        let head = |state: &ConfigState| state.head.as_ref().map(|head| head.revision);
        let steps = match now.last_step() {
            _ if head(&now) == head(&plan.base) => None,
            Some(last) => {
                Some(match self.authenticated_step(self.prefix.step_key(last.number)).await {
                    Ok(Some(step)) => {
                        format!("step {} by {} was applied", step.number, step.author)
                    }
                    Ok(None) | Err(_) => format!("step {} was applied", last.number),
                })
            }
            None => Some("the history of steps was deleted".to_owned()),
        };
        let keys =
            plan.observed_revisions().filter(|(key, revision)| now.revision_of(key) != *revision);
        let keys = keys.map(|(key, _)| String::from_utf8_lossy(&self.prefix.key(key)).into_owned());
        ConfigError::Moved {
            moved: steps.into_iter().chain(keys).take(CONFLICTS_LISTED_MAX).collect(),
        }
    }

    pub(super) async fn head(&self) -> Result<Option<Head>, ConfigError> {
        let got = self.client.get_with(self.prefix.head_key(), self.read_options());
        let Some(entry) = got.await?.entry else {
            return Ok(None);
        };
        let number = std::str::from_utf8(&entry.value).ok();
        let number = number.and_then(|text| text.parse().ok());
        let step = self.step_info(number.ok_or_else(|| self.corrupt(0))?).await?;
        let (manifest, is_lost) = match self.manifest(&step).await {
            Err(error) if error.is_key_missing() => (Manifest::default(), true),
            manifest => (manifest?, false),
        };
        Ok(Some(Head { is_lost, revision: entry.revision, step, manifest }))
    }

    pub(super) async fn step_info(&self, number: u64) -> Result<StepInfo, ConfigError> {
        let key = self.prefix.step_key(number);
        match self.client.get_with(key.clone(), self.read_options()).await?.entry {
            Some(entry) => parse_step(&entry.value, &key),
            None => Err(self.step_not_found(number, None)),
        }
    }

    pub(super) async fn manifest(&self, step: &StepInfo) -> Result<Manifest, ConfigError> {
        let text = self.read_chunks(&step.manifest).await?;
        Manifest::decode(&text).ok_or_else(|| self.corrupt(step.number))
    }

    pub(super) async fn read_chunks(&self, hashes: &[String]) -> Result<String, ConfigError> {
        let mut text = Vec::new();
        for hash in hashes {
            text.extend_from_slice(&self.content(hash).await?);
        }
        String::from_utf8(text).map_err(|error| ConfigError::Damaged {
            what: self.prefix.to_string(),
            problem: error.to_string(),
        })
    }

    /// Fetches values by content name, except those that equal the key's current value.
    pub(super) async fn contents(
        &self,
        names: BTreeMap<Bytes, String>,
        now: &ConfigState,
    ) -> Result<BTreeMap<Bytes, Bytes>, ConfigError> {
        let values = names.into_iter().map(|(key, name)| async move {
            match now.entries.get(&key) {
                Some(stored) if content_hash(&stored.value) == hash_from_name(&name) => {
                    Ok((key, stored.value.clone()))
                }
                Some(_) | None => self.content(&name).await.map(|value| (key, value)),
            }
        });
        let values = stream::iter(values).buffer_unordered(CONCURRENT_FETCHES_MAX);
        values.try_collect().await
    }

    pub(super) async fn content(&self, name: &str) -> Result<Bytes, ConfigError> {
        let corrupt = |problem: &str| ConfigError::Damaged {
            what: format!("content {name}"),
            problem: problem.to_owned(),
        };
        let got = self.client.get_with(self.prefix.content_key(name), self.read_options());
        let entry = got.await?.entry.ok_or_else(|| corrupt("not found"))?;
        let hash = hash_from_name(name);
        if !hash.is_empty() && content_hash(&entry.value) != hash {
            return Err(corrupt("hash mismatch"));
        }
        Ok(entry.value)
    }

    pub(super) fn step_not_found(&self, number: u64, last: Option<u64>) -> ConfigError {
        ConfigError::NoStep {
            number,
            prefix: self.prefix.to_string(),
            there: match last {
                Some(last) => format!("the steps are 1 to {last}"),
                None => {
                    "it is no longer retained, or nothing was applied to this prefix".to_owned()
                }
            },
        }
    }

    pub(super) fn corrupt(&self, number: u64) -> ConfigError {
        ConfigError::Damaged {
            what: format!("step {number} of {:?}", self.prefix.as_str()),
            problem: "failed to decode it".to_owned(),
        }
    }
}

pub(super) fn check_read_size(bytes: usize) -> Result<(), ConfigError> {
    if bytes > CONFIG_READ_MAX_BYTES {
        return Err(ConfigError::TooLarge {
            what: "bytes under the prefix",
            found: bytes,
            limit: CONFIG_READ_MAX_BYTES,
        });
    }
    Ok(())
}

pub(super) fn parse_step(value: &[u8], key: &Bytes) -> Result<StepInfo, ConfigError> {
    serde_json::from_slice(value).map_err(|error| ConfigError::Damaged {
        what: String::from_utf8_lossy(key).into_owned(),
        problem: error.to_string(),
    })
}

pub(super) fn linearizable() -> ReadOptions {
    ReadOptions { ladder: Some(Ladder::from(Level::Linearizable)), ..ReadOptions::default() }
}
