//! Browsing: lists the prefixes that have steps, and the changes of one step.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use futures::TryStreamExt;
use quorate_types::config_keys::{CONFIG_FOLDERS, escape};
use quorate_types::{Ladder, prefix_end};

use super::error::ConfigError;
use super::layout::ConfigPrefix;
use super::plan::Change;
use super::step::{ChangeList, ContentChange};
use super::store::{Config, linearizable};
use crate::client::Client;
use crate::options::{ReadOptions, ScanOptions};

/// The number of keys that a listing reads before it skips the rest of a directory.
const KEYS_PER_SEEK: u32 = 256;

/// The first key after all keys in a directory.
fn dir_end(dir: &str) -> Bytes {
    // `0` follows `/` in ASCII.
    format!("{}0", dir.trim_end_matches('/')).into()
}

impl Client {
    /// Lists up to `limit` prefixes to which configuration was applied.
    ///
    /// # Errors
    ///
    /// See [`ConfigError`]. Requires permission to read the whole keyspace.
    pub async fn config_prefixes(&self, limit: usize) -> Result<Vec<ConfigPrefix>, ConfigError> {
        self.nested_prefixes("", limit, &linearizable()).await
    }

    /// Like [`config_prefixes`](Self::config_prefixes), for those that start with `parent`, read at `level`.
    ///
    /// # Errors
    ///
    /// See [`ConfigError`]. Requires permission to read the keys that start with `parent`.
    pub async fn config_prefixes_under(
        &self,
        parent: &str,
        limit: usize,
        level: Ladder,
    ) -> Result<Vec<ConfigPrefix>, ConfigError> {
        let read = ReadOptions { ladder: Some(level.clone()), ..ReadOptions::default() };
        let mut found = self.nested_prefixes(parent, limit, &read).await?;
        // The directory of `app/` is named `app`, and a key such as `/a/` is no valid prefix.
        if let Ok(config) = self.config(parent).map(|config| config.at_level(level))
            && !parent.is_empty()
            && config.prefix().as_str() == parent
            && config.head().await?.is_some()
        {
            found.insert(0, config.prefix().clone());
        }
        Ok(found)
    }

    /// Lists up to `limit` prefixes with metadata below `parent`. The empty parent includes itself.
    pub(super) async fn nested_prefixes(
        &self,
        parent: &str,
        limit: usize,
        read: &ReadOptions,
    ) -> Result<Vec<ConfigPrefix>, ConfigError> {
        let mut found = Vec::new();
        let mut start = Bytes::from(format!("{CONFIG_FOLDERS}{}", escape(parent.as_bytes())));
        let end = prefix_end(&start);
        while found.len() < limit {
            let next = ScanOptions {
                start,
                end: end.clone(),
                keys_only: true,
                limit: KEYS_PER_SEEK,
                read: read.clone(),
                ..ScanOptions::default()
            };
            let mut pages = Box::pin(self.scan_pages(next).map_ok(|page| page.entries));
            let mut entries = Vec::new();
            while entries.is_empty()
                && let Some(page) = pages.try_next().await?
            {
                entries = page;
            }
            let Some(last) = entries.last() else {
                break;
            };
            let path = String::from_utf8_lossy(&last.key[CONFIG_FOLDERS.len()..]);
            start =
                dir_end(&format!("{CONFIG_FOLDERS}{}", path.split('/').next().unwrap_or_default()));
            // The directories of single keys belong to no prefix.
            let owners = entries.iter().filter_map(|entry| ConfigPrefix::of_metadata(&entry.key));
            found.extend(owners.map(|(prefix, _)| prefix));
            found.dedup();
        }
        found.truncate(limit);
        found.sort();
        Ok(found)
    }
}

impl Config {
    /// Returns the first `limit` changes of a step, by key relative to the prefix.
    ///
    /// # Errors
    ///
    /// [`ConfigError::NoStep`]; see [`ConfigError`].
    pub async fn changes_of(
        &self,
        number: u64,
        limit: usize,
    ) -> Result<BTreeMap<Bytes, Change>, ConfigError> {
        Ok(self.changes_within(number, 0..limit).await?.0)
    }

    /// Returns the changes of a step at these positions in key order, and the number of all its changes.
    ///
    /// # Errors
    ///
    /// As [`changes_of`](Self::changes_of).
    pub async fn changes_within(
        &self,
        number: u64,
        positions: Range<usize>,
    ) -> Result<(BTreeMap<Bytes, Change>, usize), ConfigError> {
        let step = self.step_info(number).await?;
        let text = self.read_chunks(&step.changes).await?;
        let change_list = ChangeList::decode(&text).ok_or_else(|| self.corrupt(number))?;
        let (mut changes, total) = (BTreeMap::new(), change_list.0.len());
        let selected = change_list.0.into_iter().take(positions.end).skip(positions.start);
        for (key, ContentChange { before, after }) in selected {
            let change = match (before, after) {
                (None, Some(after)) => Change::Add { after: self.content(&after).await? },
                (Some(before), None) => Change::Remove { before: self.content(&before).await? },
                (Some(before), Some(after)) => Change::Replace {
                    before: self.content(&before).await?,
                    after: self.content(&after).await?,
                },
                (None, None) => return Err(self.corrupt(number)),
            };
            changes.insert(key, change);
        }
        Ok((changes, total))
    }
}
