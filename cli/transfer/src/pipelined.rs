//! A cluster keyspace as an import destination, with all requests pipelined on one stream.

use std::time::Duration;

use bytes::Bytes;
use quorate_client::config::ConfigPrefix;
use quorate_client::{Client, ClientError, Pipeline, ReadOptions, WriteOptions};
use quorate_cluster::environment::{Clock, SystemClock};
use quorate_types::{ConflictPolicy, FieldError, KeyspaceOptions, Ladder, Mode, Timestamp};

use super::batch::BatchTarget;
use super::configurations::CONFIGURATIONS_MAX;
use super::content::{Content, Write};
use super::import::{BatchOutcomes, Store};
use super::rows::{EVENTUAL_LEVEL, content};

/// The minimum TTL that a put accepts.
const TTL_MIN: Duration = Duration::from_millis(1);

/// The consistency levels for reading and writing keys.
#[derive(Clone, Debug)]
pub struct Levels {
    /// Read options for keys with a single value.
    pub read: ReadOptions,
    /// Write options for keys with a single value.
    pub write: WriteOptions,
    /// Options for siblings and CRDTs, which must be merged across replicas.
    pub merged: (ReadOptions, WriteOptions),
    /// Whether these levels preserve concurrent values.
    pub keeps_concurrent: bool,
}

impl Default for Levels {
    /// Uses the keyspace's default levels, and an eventual quorum for merged content.
    fn default() -> Self {
        let ladder = Some(Ladder::from(EVENTUAL_LEVEL));
        let read = ReadOptions { ladder: ladder.clone(), ..ReadOptions::default() };
        let write = WriteOptions { ladder, ..WriteOptions::default() };
        Self {
            read: ReadOptions::default(),
            write: WriteOptions::default(),
            merged: (read, write),
            keeps_concurrent: true,
        }
    }
}

/// A keyspace that is written through one stream.
#[derive(Debug)]
pub struct PipelinedStore {
    pipeline: Pipeline,
    levels: Levels,
    /// The reason why the keyspace or level allows only one value per key, or `None` if it keeps siblings.
    single_value_reason: Option<String>,
    all_expire: bool,
    has_batches: bool,
    has_log: bool,
    may_have_siblings: bool,
}

impl PipelinedStore {
    /// Creates a store for the client's keyspace, whose options are `keyspace`.
    pub fn new(client: &Client, keyspace: &KeyspaceOptions, levels: Levels) -> Self {
        let name = client.keyspace_name();
        let single_value_reason = match (keyspace.mode, keyspace.conflict) {
            (Mode::Strong, _) => Some(format!("keyspace {name} has mode strong")),
            (_, ConflictPolicy::LastWriteWins) => {
                Some(format!("keyspace {name} has policy last_write_wins"))
            }
            _ if !levels.keeps_concurrent => {
                Some("--level is not `eventual:quorum` or another eventual level".to_owned())
            }
            _ => None,
        };
        let is_plain =
            matches!(keyspace.conflict, ConflictPolicy::Siblings | ConflictPolicy::LastWriteWins);
        Self {
            pipeline: client.pipeline(),
            has_batches: is_plain && levels.read.ladder.is_none(),
            has_log: keyspace.mode != Mode::Eventual,
            may_have_siblings: keyspace.mode != Mode::Strong
                && keyspace.conflict == ConflictPolicy::Siblings,
            levels,
            single_value_reason,
            all_expire: keyspace.ttl_default.is_some(),
        }
    }
}

impl Store for PipelinedStore {
    async fn get(&self, key: Bytes, wanted: &Content) -> Result<Option<Content>, ClientError> {
        if let (Content::Values(values), Some(reason)) = (wanted, &self.single_value_reason)
            && values.len() > 1
        {
            let problem = format!("{reason}, which allows only one value per key");
            return Err(FieldError::new("siblings", problem).into());
        }
        let options = if wanted.needs_merge() { &self.levels.merged.0 } else { &self.levels.read };
        let response = self.pipeline.get_with(key, options.clone()).await?;
        Ok(content(response))
    }

    async fn write(&self, key: Bytes, write: Write, wanted: &Content) -> Result<(), ClientError> {
        // The first value is written like any single value, so that the log shows it immediately.
        let is_first = matches!(write, Write::Put { as_sibling: false, .. });
        let options = if wanted.needs_merge() && !is_first {
            &self.levels.merged.1
        } else {
            &self.levels.write
        };
        // A write with an empty causal context replaces nothing.
        let context = |beside: bool| beside.then(Bytes::new);
        let ttl = |at: Timestamp| at.saturating_duration_since(self.now()).max(TTL_MIN);
        match write {
            Write::Put { stored: held, as_sibling: beside } => {
                let options = WriteOptions {
                    ttl: held.expires_at.map(ttl),
                    context: context(beside),
                    ..options.clone()
                };
                let put = self.pipeline.put_with(key, held.value, options);
                put.await.map(drop)
            }
            Write::Change { change, as_sibling: beside, expires_at } => {
                let options = WriteOptions {
                    ttl: expires_at.map(ttl),
                    context: context(beside),
                    ..options.clone()
                };
                self.pipeline.update(key, change, options).await.map(drop)
            }
            Write::Delete => {
                // A mixed keyspace deletes counters only in its log, which may lack amounts that the merged
                // read saw. Its context covers them.
                let read = self.pipeline.get_with(key.clone(), self.levels.merged.0.clone());
                let options = WriteOptions {
                    context: Some(read.await?.receipt.context),
                    ..WriteOptions::default()
                };
                self.pipeline.delete_with(key, options).await.map(drop)
            }
        }
    }

    fn has_batches(&self) -> bool {
        self.has_batches
    }

    async fn import_batch(
        &self,
        items: &[(&Bytes, &Content)],
        is_atomic: bool,
    ) -> Result<BatchOutcomes, ClientError> {
        if !self.has_batches {
            return Ok(vec![None; items.len()]);
        }
        let target = BatchTarget {
            client: &self.pipeline,
            write: &self.levels.write,
            may_have_siblings: self.may_have_siblings,
            all_expire: self.all_expire,
            is_atomic,
        };
        target.import(items).await
    }

    async fn configurations(&self) -> Vec<ConfigPrefix> {
        if !self.has_batches || !self.has_log {
            return Vec::new();
        }
        // An import needs no permission on the metadata. Its writes report other errors.
        self.pipeline.config_prefixes(CONFIGURATIONS_MAX).await.unwrap_or_default()
    }

    fn now(&self) -> Timestamp {
        SystemClock.now()
    }

    fn all_expire(&self) -> bool {
        self.all_expire
    }
}
