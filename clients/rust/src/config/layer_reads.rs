//! Reads the layers of a configuration, also for a user who may not read the rest of its prefix.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::TryStreamExt;
use quorate_proto::v1;
use quorate_types::{Reason, prefix_end};

use super::error::ConfigError;
use super::store::{Config, check_read_size};
use crate::options::{ReadOptions, ScanOptions};

impl Config {
    /// Reads the values of these layers from one snapshot, by key relative to the prefix. Permission to read the
    /// layers is sufficient. If the caller may read the whole prefix, the result has its other keys too.
    ///
    /// # Errors
    ///
    /// See [`ConfigError`]. Without permission for the whole prefix, several layers need a keyspace with history.
    pub async fn read_layers(
        &self,
        layers: &[String],
    ) -> Result<BTreeMap<Bytes, Bytes>, ConfigError> {
        // A single scan is a snapshot even in a keyspace without history.
        match self.read_entries(false).await {
            Ok(entries) => Ok(entries.into_iter().map(|(key, it)| (key, it.value)).collect()),
            Err(ConfigError::Client(error))
                if !layers.is_empty() && error.reason() == Some(Reason::PermissionDenied) =>
            {
                self.read_each_layer(layers).await
            }
            Err(error) => Err(error),
        }
    }

    async fn read_each_layer(
        &self,
        layers: &[String],
    ) -> Result<BTreeMap<Bytes, Bytes>, ConfigError> {
        let mut dirs = BTreeSet::new();
        for layer in layers {
            dirs.insert(self.prefix.key(format!("{}/", layer.trim_end_matches('/')).as_bytes()));
        }
        let read = self.snapshot_of(&dirs).await?;
        let (mut values, mut bytes) = (BTreeMap::new(), 0);
        for dir in dirs {
            let scan = ScanOptions { read: read.clone(), ..ScanOptions::prefix(dir) };
            let mut entries = Box::pin(self.client.scan_all(scan));
            while let Some(entry) = entries.try_next().await? {
                bytes += entry.key.len() + entry.value.len();
                check_read_size(bytes)?;
                if let Some(key) = self.prefix.relative(&entry.key) {
                    values.insert(key, entry.value);
                }
            }
        }
        Ok(values)
    }

    /// The options with which scans of these key prefixes read one snapshot.
    async fn snapshot_of(&self, dirs: &BTreeSet<Bytes>) -> Result<ReadOptions, ConfigError> {
        let mut read = self.read_options();
        let mut others = Vec::new();
        for dir in dirs.iter().skip(1) {
            let keyspace = self.client.keyspace_name().to_owned();
            others.push(v1::KeyspaceInterval {
                keyspace,
                start: dir.clone(),
                end: prefix_end(dir),
            });
        }
        if let Some(first) = dirs.first().filter(|_| dirs.len() > 1) {
            let probe = ScanOptions {
                keys_only: true,
                limit: 1,
                read: read.clone(),
                ..ScanOptions::prefix(first.clone())
            };
            let page = self.client.scan_in_snapshot_with(probe, others).await?;
            read.at = (!page.at.is_none()).then_some(page.at);
        }
        Ok(read)
    }
}
