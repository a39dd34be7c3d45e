//! The steps of a single key, such as a flag: each change has an author and a message, and can be rolled back.
//!
//! They are those of a bundle with one key, whose name is empty, in a directory of their own. Changes of different
//! keys therefore do not conflict, and a permission on the key is enough.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use quorate_types::limits::HISTORY_ENTRIES_MAX;
use quorate_types::{Ladder, Revision, boxed_future};

use super::commit::StepLabel;
use super::error::ConfigError;
use super::layout::ConfigPrefix;
use super::plan::{Change, ExtraKeys, Plan};
use super::step::{StepInfo, StepKind};
use super::store::{CONCURRENT_FETCHES_MAX, Config, ConfigState, Head, StoredValue, linearizable};
use crate::client::Client;
use crate::merge_read::MergeRead;
use crate::operation::Txn;
use crate::options::WriteOptions;
use crate::response::Receipt;

/// A key whose changes are recorded as steps. See [`Client::key_steps`].
#[derive(Clone, Debug)]
pub struct KeySteps {
    config: Config,
}

/// The result of a change.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct KeyChanged {
    /// The number of the new step. `None` if the key already had the value.
    pub step: Option<u64>,
    /// The revision of the key's last write; 0 if it neither exists nor was deleted now.
    pub revision: Revision,
    /// How the request was served.
    pub receipt: Receipt,
}

/// One value that a key has had.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct KeyVersion {
    /// `None` if the key was deleted.
    pub value: Option<Bytes>,
    /// The number under which [`KeySteps::earlier`] finds the value; 0 for the one before the first step. `None` for
    /// any other value that was written without a step.
    pub number: Option<u64>,
    /// The step that wrote it, if one did.
    pub step: Option<StepInfo>,
    /// The revision of the write, if it is still known.
    pub revision: Option<Revision>,
    /// The author, if one is known.
    pub author: Option<String>,
}

/// A value to return to. See [`KeySteps::earlier`].
#[derive(Clone, Debug)]
pub struct EarlierValue {
    /// `None` if the key did not exist.
    pub value: Option<Bytes>,
    restored: Option<u64>,
}

impl Client {
    /// Returns the steps of a key in a `strong` or `mixed` keyspace. The last 1,000 are kept.
    ///
    /// # Errors
    ///
    /// [`ConfigError::Invalid`]: the key is empty, has more than 1,024 bytes, or ends with a slash.
    pub fn key_steps(&self, key: &str) -> Result<KeySteps, ConfigError> {
        Ok(KeySteps {
            config: Config { prefix: ConfigPrefix::single_key(key)?, ..self.config("")? },
        })
    }
}

impl KeySteps {
    /// Sets the level at which [`history`](Self::history) reads.
    #[must_use]
    pub fn at_level(self, ladder: Ladder) -> Self {
        Self { config: self.config.at_level(ladder) }
    }

    /// Reads the key linearizably, in order to change it.
    ///
    /// # Errors
    ///
    /// [`ConfigError::Client`].
    pub async fn read(&self) -> Result<MergeRead<'_>, ConfigError> {
        let options = WriteOptions { ladder: linearizable().ladder, ..WriteOptions::default() };
        Ok(self.config.client.read_for_merge(self.config.prefix.key(b""), options).await?)
    }

    /// Replaces the values that were read, or deletes them, as a step. The key keeps its expiry and its lease.
    ///
    /// # Errors
    ///
    /// [`ConfigError::Moved`] if the key has changed since the read; see [`ConfigError`].
    pub async fn write(
        &self,
        read: &MergeRead<'_>,
        value: Option<Bytes>,
        author: &str,
        message: &str,
    ) -> Result<KeyChanged, ConfigError> {
        self.change(read, value, StepLabel::apply(author, message)).await
    }

    /// Like [`write`](Self::write), for a value from [`earlier`](Self::earlier).
    ///
    /// # Errors
    ///
    /// As [`write`](Self::write).
    pub async fn roll_back(
        &self,
        read: &MergeRead<'_>,
        to: EarlierValue,
        author: &str,
        message: &str,
    ) -> Result<KeyChanged, ConfigError> {
        let label = StepLabel { kind: StepKind::Rollback, restored: to.restored, author, message };
        self.change(read, to.value, label).await
    }

    /// The value after step `number`, or with 0 before the first one. Without a number, the value before the last
    /// change, whether or not that was a step.
    ///
    /// # Errors
    ///
    /// [`ConfigError::NoStep`]; see [`ConfigError`].
    pub async fn earlier(
        &self,
        read: &MergeRead<'_>,
        number: Option<u64>,
    ) -> Result<EarlierValue, ConfigError> {
        let missing = |last| self.config.step_not_found(number.unwrap_or(1), last);
        let last = self.config.head().await?.ok_or_else(|| missing(None))?.step.number;
        if number.is_some_and(|number| number > last) {
            return Err(missing(Some(last)));
        }
        let (before, after) = self.values_of(number.unwrap_or(last).max(1)).await?;
        let is_current = after.as_ref() == read.got().entry.as_ref().map(|entry| &entry.value);
        Ok(match number {
            Some(0) => EarlierValue { value: before, restored: number },
            None if is_current => EarlierValue { value: before, restored: None },
            Some(_) | None => EarlierValue { value: after, restored: number.or(Some(last)) },
        })
    }

    /// Lists up to `limit` values, newest first; 0 lists all. Values that were written without a step are included
    /// for as long as the keyspace keeps them.
    ///
    /// # Errors
    ///
    /// See [`ConfigError`].
    #[boxed_future]
    pub async fn history(&self, limit: usize) -> Result<Vec<KeyVersion>, ConfigError> {
        let config = &self.config;
        let steps = config.steps(limit).await?;
        let lookups: Vec<_> = steps.iter().map(|step| self.values_of(step.number)).collect();
        let values: Vec<_> =
            stream::iter(lookups).buffered(CONCURRENT_FETCHES_MAX).try_collect().await?;
        let has_first = steps.last().is_some_and(|step| step.number == 1);
        let original = values.last().filter(|_| has_first).and_then(|(before, _)| before.clone());
        let stepped = steps.into_iter().zip(values).map(|(step, (_, value))| KeyVersion {
            value,
            number: Some(step.number),
            revision: step.revision,
            author: Some(step.author.clone()),
            step: Some(step),
        });
        let mut versions: Vec<_> = stepped.collect();
        let first_revision = versions.last().and_then(|version| version.revision);

        // Each step has also written a version of the key.
        let count = u32::try_from(limit.min(HISTORY_ENTRIES_MAX)).unwrap_or(0);
        let key = config.prefix.key(b"");
        let found = config.client.history_with_authors(key, count, config.read_options()).await?;
        let written = found.history.entries.into_iter().zip(found.authors);
        versions.extend(written.map(|(version, author)| KeyVersion {
            value: (!version.deleted).then_some(version.entry.value),
            number: None,
            step: None,
            revision: Some(version.entry.revision),
            author,
        }));
        versions.sort_by_key(|version| Reverse(version.revision));
        versions.dedup_by(|older, newer| {
            older.step.is_none() && newer.step.is_some() && older.value == newer.value
        });
        if let Some(value) = original {
            let value = Some(value);
            match versions.iter_mut().find(|version| version.revision < first_revision) {
                Some(version) if version.value == value => version.number = Some(0),
                Some(_) | None => versions.push(KeyVersion {
                    value,
                    number: Some(0),
                    step: None,
                    revision: None,
                    author: None,
                }),
            }
        }
        versions.truncate(if limit == 0 { usize::MAX } else { limit });
        Ok(versions)
    }

    /// The values before and after a step.
    async fn values_of(&self, number: u64) -> Result<(Option<Bytes>, Option<Bytes>), ConfigError> {
        let change = self.config.changes_of(number, 1).await?.into_values().next();
        let change = change.ok_or_else(|| self.config.corrupt(number))?;
        Ok((change.before().cloned(), change.after().cloned()))
    }

    async fn change(
        &self,
        read: &MergeRead<'_>,
        value: Option<Bytes>,
        label: StepLabel<'_>,
    ) -> Result<KeyChanged, ConfigError> {
        let got = read.got();
        let current = got.entry.as_ref();
        if current.map(|entry| &entry.value) == value.as_ref() && got.siblings.is_empty() {
            let revision = current.map_or(Revision(0), |entry| entry.revision);
            return Ok(KeyChanged { step: None, revision, receipt: got.receipt.clone() });
        }
        let mut plan = self.plan(read, value.clone(), self.config.head().await?)?;
        // A transaction cannot keep an expiry, so such a key is written first, and its step after it.
        let mut written = None;
        if let Some(value) = value.filter(|_| read.has_lifetime()) {
            let moved = || ConfigError::Moved { moved: vec![self.config.prefix.to_string()] };
            written = Some(read.compare_and_set(value).await?.ok_or_else(moved)?);
            plan.is_written = true;
        }
        let stepped = self.config.step(&plan, label, Txn::default()).await?;
        let (revision, receipt) = match written {
            Some(written) => (written.revision, written.receipt),
            None => (stepped.revision, stepped.receipt),
        };
        Ok(KeyChanged { step: Some(stepped.step.number), revision, receipt })
    }

    fn plan(
        &self,
        read: &MergeRead<'_>,
        value: Option<Bytes>,
        head: Option<Head>,
    ) -> Result<Plan, ConfigError> {
        let stored = read.got().entry.iter().map(|entry| {
            let (value, revision) = (entry.value.clone(), entry.revision);
            (Bytes::new(), StoredValue { value, revision, needs_rewrite: false })
        });
        let state = ConfigState {
            prefix: self.config.prefix.clone(),
            entries: stored.collect(),
            head,
            unreadable: BTreeMap::new(),
        };
        let bundle = value.iter().map(|value| (Bytes::new(), value.clone())).collect();
        let mut plan = Plan::new(state, bundle, &ExtraKeys::Prune)?;
        // Keeping one of several siblings is a change too.
        if let Some((name, after)) = plan.unchanged.pop_first().zip(value) {
            plan.changes.insert(name, Change::Replace { before: after.clone(), after });
        }
        Ok(plan)
    }
}
