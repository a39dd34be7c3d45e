//! Browsing: lists the prefixes that have steps, and the changes of one step.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::TryStreamExt;
use quorate_types::config_keys::CONFIG_FOLDERS;

use super::error::ConfigError;
use super::layout::{ConfigPrefix, unescape};
use super::plan::Change;
use super::step::{Turn, Turns};
use super::store::{Config, linearizable};
use crate::client::Client;
use crate::options::ScanOptions;

/// The first key after all keys in a directory.
fn behind(folder: &str) -> Bytes {
    // `0` follows `/` in ASCII.
    format!("{}0", folder.trim_end_matches('/')).into()
}

impl Client {
    /// Lists up to `limit` prefixes to which configuration was applied. Takes one request per
    /// prefix.
    ///
    /// # Errors
    ///
    /// See [`ConfigError`]. Requires permission to read the whole keyspace.
    pub async fn config_prefixes(&self, limit: usize) -> Result<Vec<ConfigPrefix>, ConfigError> {
        let mut found = Vec::new();
        let mut start = Bytes::from_static(CONFIG_FOLDERS.as_bytes());
        for _ in 0..limit {
            let next = ScanOptions {
                start,
                end: behind(CONFIG_FOLDERS),
                keys_only: true,
                limit: 1,
                read: linearizable(),
                ..ScanOptions::default()
            };
            let Some(entry) = Box::pin(self.scan_all(next)).try_next().await? else {
                break;
            };
            let key = String::from_utf8_lossy(&entry.key[CONFIG_FOLDERS.len()..]);
            let name = key.split('/').next().unwrap_or_default();
            start = behind(&format!("{CONFIG_FOLDERS}{name}"));
            // The empty prefix is stored under a name that is not a valid escape sequence.
            let prefix = unescape(name).unwrap_or_default();
            found.extend(ConfigPrefix::new(&String::from_utf8_lossy(&prefix)));
        }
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
        let step = self.step_info(number).await?;
        let text = self.chunks(&step.changes).await?;
        let turns = Turns::decode(&text).ok_or_else(|| self.damaged(number))?;
        let mut changes = BTreeMap::new();
        for (key, Turn { before, after }) in turns.0.into_iter().take(limit) {
            let change = match (before, after) {
                (None, Some(after)) => Change::Add {
                    after: self.content(&after).await?,
                },
                (Some(before), None) => Change::Remove {
                    before: self.content(&before).await?,
                },
                (Some(before), Some(after)) => Change::Replace {
                    before: self.content(&before).await?,
                    after: self.content(&after).await?,
                },
                (None, None) => return Err(self.damaged(number)),
            };
            changes.insert(key, change);
        }
        Ok(changes)
    }
}
