//! Secrets: key prefixes whose values the nodes encrypt, and that tools mask.
//!
//! Reads and writes of secrets need nothing from this module. It manages the marks, which are stored among the
//! keyspace's schemas under a reserved prefix, and rewrites values after a mark or an encryption key changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use quorate_proto::v1;
use quorate_types::config_keys::{holds_history_value, overlapping_directories};
use quorate_types::limits::KEY_MAX_BYTES;
use quorate_types::{FieldError, LeaseId, Level, RESERVED_PREFIX, Reason, boxed_future};

use crate::{
    CasOutcome, Client, ClientError, Entry, Expect, KeyspaceChange, ReadOptions, ScanOptions,
    WriteOptions, environment,
};

/// Precedes the marked prefix in the name of a mark.
pub const MARK_PREFIX: &str = ".quorate/secret/";
/// The text that is shown in place of a secret.
pub const MASK: &str = "(secret)";
/// From this cluster version on all nodes encrypt secrets.
const SECRETS_VERSION: u32 = 9;

/// The prefixes of a keyspace that are marked secret.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Secrets(Vec<String>);

impl Secrets {
    /// The marked prefixes, in order.
    pub fn prefixes(&self) -> &[String] {
        &self.0
    }

    /// Whether a key's value should be masked: it is a secret, or configuration history that may contain one.
    pub fn covers(&self, key: &[u8]) -> bool {
        self.0
            .iter()
            .any(|mark| key.starts_with(mark.as_bytes()) || holds_history_value(key))
    }

    /// Whether any key with this prefix is secret.
    pub fn overlaps(&self, prefix: &str) -> bool {
        self.0
            .iter()
            .any(|mark| mark.starts_with(prefix) || prefix.starts_with(mark))
    }

    /// Replaces `value` with [`MASK`] if [`Secrets::covers`] its key.
    pub fn mask(&self, key: &[u8], value: &mut Bytes) {
        if self.covers(key) {
            *value = MASK.into();
        }
    }
}

/// The result of [`Client::rewrite_secrets`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RewriteReport {
    /// The number of values that were written again.
    pub rewritten: u64,
    /// The keys that were left unchanged, because they have siblings, were written concurrently, or would
    /// start to expire with the keyspace's default TTL.
    pub skipped: Vec<Bytes>,
}

impl Client {
    /// Returns the secret prefixes that overlap the caller's permissions.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn secrets(&self) -> Result<Secrets, ClientError> {
        let options = self.keyspace_options().await?;
        let marks = options
            .schemas
            .iter()
            .filter_map(|schema| schema.prefix.strip_prefix(MARK_PREFIX));
        Ok(Secrets(marks.map(str::to_owned).collect()))
    }

    #[boxed_future]
    async fn keyspace_options(&self) -> Result<v1::KeyspaceOptions, ClientError> {
        let keyspace = self.admin().keyspace(self.keyspace_name()).await?;
        Ok(keyspace
            .and_then(|keyspace| keyspace.options)
            .unwrap_or_default())
    }

    /// Sets whether later writes of the keys that start with `prefix` are encrypted. Needs admin permission on
    /// the prefix. [`Client::rewrite_secrets`] converts the existing values.
    ///
    /// # Errors
    ///
    /// The prefix is reserved or too long, the node has no encryption key, or the keyspace cannot have secrets.
    pub async fn set_secret(&self, prefix: &str, is_secret: bool) -> Result<(), ClientError> {
        if prefix.starts_with(RESERVED_PREFIX) || prefix.len() > KEY_MAX_BYTES {
            let problem = format!(
                "must have at most {KEY_MAX_BYTES} bytes, and not start with {RESERVED_PREFIX}"
            );
            return Err(FieldError::new("prefix", problem).into());
        }
        // An older node would accept the mark as a schema, and encrypt nothing.
        if is_secret && self.admin().status().await?.cluster_version < SECRETS_VERSION {
            let problem = "older nodes cannot encrypt them; upgrade all nodes, then run `quorate upgrade finish`";
            return Err(FieldError::new("secrets", problem).into());
        }
        let schema = if is_secret { "{}" } else { "" };
        let change = KeyspaceChange {
            schemas: vec![(format!("{MARK_PREFIX}{prefix}"), schema.to_owned())],
            ..KeyspaceChange::default()
        };
        self.admin()
            .alter_keyspace(self.keyspace_name(), change)
            .await
            .map(drop)
    }

    /// Writes the values under these prefixes, and their configuration histories, again, so that the current
    /// marks and encryption key apply. Keys keep their leases and expiry, and get new revisions. Needs read and
    /// write permission on the whole keyspace.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]. Some values may have been rewritten; it is safe to call again.
    pub async fn rewrite_secrets(&self, prefixes: &[String]) -> Result<RewriteReport, ClientError> {
        let has_default_ttl = self.keyspace_options().await?.ttl_ms() > 0;
        let mut report = RewriteReport::default();
        for prefix in BTreeSet::from_iter(prefixes.iter().flat_map(|prefix| with_histories(prefix)))
        {
            let scan = ScanOptions {
                read: linearizable(),
                keys_only: true,
                ..ScanOptions::prefix(prefix)
            };
            let mut pages = Box::pin(self.scan_pages(scan));
            while let Some(mut page) = pages.try_next().await? {
                page.entries.retain(|entry| {
                    !entry.key.starts_with(RESERVED_PREFIX.as_bytes())
                        || holds_history_value(&entry.key)
                });
                if page.entries.is_empty() {
                    continue;
                }
                // Listed after the scan: a key whose lease changes later also changes its revision.
                let mut leases = BTreeMap::new();
                for lease in self.leases().await? {
                    leases.extend(lease.keys.into_iter().map(|key| (key, lease.id)));
                }
                for entry in page.entries {
                    if self
                        .rewrite(&entry, leases.get(&entry.key).copied(), has_default_ttl)
                        .await?
                    {
                        report.rewritten += 1;
                    } else {
                        report.skipped.push(entry.key);
                    }
                }
            }
        }
        Ok(report)
    }

    /// Writes a key's value again, unless it has changed since it was listed. Returns whether it did.
    async fn rewrite(
        &self,
        listed: &Entry,
        lease: Option<LeaseId>,
        has_default_ttl: bool,
    ) -> Result<bool, ClientError> {
        let got = self.get_with(listed.key.clone(), linearizable()).await?;
        let Some(entry) = got.entry.filter(|_| got.siblings.is_empty()) else {
            return Ok(false);
        };
        if has_default_ttl
            && entry.expires_at.is_none()
            && lease.is_none()
            && !holds_history_value(&entry.key)
        {
            return Ok(false);
        }
        let now = environment::wall_clock();
        let remaining = entry
            .expires_at
            .map(|at| Duration::from_micros(at.0.saturating_sub(now.0)));
        let options = WriteOptions {
            ttl: remaining.map(|ttl| ttl.max(Duration::from_millis(1))),
            lease,
            ..WriteOptions::default()
        };
        match self
            .compare_and_set(
                entry.key,
                Expect::Revision(listed.revision),
                entry.value,
                options,
            )
            .await
        {
            Err(error) if error.reason() == Some(Reason::LeaseNotFound) => Ok(false),
            outcome => Ok(matches!(outcome?, CasOutcome::Done(_))),
        }
    }
}

fn linearizable() -> ReadOptions {
    ReadOptions {
        ladder: Some(Level::Linearizable.into()),
        ..ReadOptions::default()
    }
}

/// A prefix, and the history directories of all configurations that overlap it.
fn with_histories(prefix: &str) -> Vec<Bytes> {
    let mut all = overlapping_directories(prefix);
    all.push(prefix.to_owned().into());
    all
}
