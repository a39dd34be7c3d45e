//! Reads a whole prefix, and decides whether the result may replace a copy from another keyspace.
//!
//! A cluster or keyspace that replaces a lost one starts empty. That must not be taken for a deletion.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use quorate_types::config_keys::config_dir;
use quorate_types::{Level, RESERVED_PREFIX, Reason, Revision, boxed_future};

use super::{CACHED_MAX_BYTES, CachedError, CachedState, Snapshot};
use crate::client::Client;
use crate::error::ClientError;
use crate::options::{ReadOptions, ScanOptions};
use crate::response::ScanPage;

/// All pages of one scan.
pub(super) struct PrefixScan {
    pub state: CachedState,
    pub revision: Revision,
    /// The keyspace's incarnation.
    pub incarnation: u64,
    is_restored: bool,
}

fn is_user_key(key: &Bytes) -> bool {
    !key.starts_with(RESERVED_PREFIX.as_bytes())
}

impl PrefixScan {
    #[boxed_future]
    pub(super) async fn read(
        client: &Client,
        options: ScanOptions,
    ) -> Result<PrefixScan, CachedError> {
        let (mut options, mut entries, mut bytes) = (options, BTreeMap::new(), 0);
        loop {
            let response = client.scan_response(options.clone(), Vec::new()).await?;
            let (incarnation, is_restored) = (response.keyspace_incarnation, response.is_restored);
            let page = ScanPage::from(response);
            for entry in page.entries {
                bytes += entry.bytes();
                if bytes > CACHED_MAX_BYTES {
                    return Err(CachedError::TooLarge);
                }
                entries.insert(entry.key.clone(), entry);
            }
            if page.next_page_token.is_empty() {
                // A lagging replica may have applied only a part of the restore.
                let is_current =
                    page.at.is_none() || page.receipt.level == Some(Level::Linearizable);
                return Ok(PrefixScan {
                    state: CachedState { entries, receipt: page.receipt },
                    revision: page.at,
                    incarnation,
                    is_restored: is_restored && is_current,
                });
            }
            options.page_token = page.next_page_token;
        }
    }

    /// Whether the keyspace is not known to be the one that `copy` was read from.
    pub(super) fn is_from_other_keyspace(&self, copy: &Snapshot) -> bool {
        self.incarnation != copy.incarnation
    }

    /// Whether another keyspace has no key under the prefix, although `copy` has some.
    pub(super) fn is_empty_replacement(&self, copy: &Snapshot) -> bool {
        self.is_from_other_keyspace(copy)
            && copy.entries.keys().any(is_user_key)
            && !self.state.entries.keys().any(is_user_key)
    }

    /// Whether another keyspace lacks a key of `copy`, and neither a restore nor a step explains that.
    pub(super) async fn is_partial_replacement(
        &self,
        copy: &Snapshot,
        client: &Client,
    ) -> Result<bool, ClientError> {
        if !self.is_from_other_keyspace(copy) || copy.incarnation == 0 || self.is_restored {
            return Ok(false);
        }
        let mut has_steps = HashMap::new();
        'keys: for key in copy.entries.keys() {
            if !is_user_key(key) || self.state.entries.contains_key(key) {
                continue;
            }
            for end in (0..key.len()).rev() {
                if end > 0 && key[end] != b'/' {
                    continue;
                }
                let stem = key.slice(..end);
                let has_step = match has_steps.get(&stem).copied() {
                    Some(known) => known,
                    None => self.includes_step(&stem, client).await?,
                };
                has_steps.insert(stem, has_step);
                if has_step {
                    continue 'keys;
                }
            }
            return Ok(true);
        }
        Ok(false)
    }

    /// Whether the bundle `stem` has a step, and the scan is not older than it.
    async fn includes_step(&self, stem: &[u8], client: &Client) -> Result<bool, ClientError> {
        let head = format!("{}head", config_dir(stem));
        match client.get_with(head, ReadOptions::default()).await {
            Ok(got) => Ok(got.entry.is_some_and(|head| head.revision <= self.revision)),
            Err(error) if error.reason() == Some(Reason::PermissionDenied) => Ok(false),
            Err(error) => Err(error),
        }
    }
}
