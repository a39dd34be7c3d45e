//! Secrets: key prefixes whose values the nodes encrypt, and that tools mask.
//!
//! Reads and writes of secrets need nothing from this module. It manages the marks, which are stored among the
//! keyspace's schemas under a reserved prefix, and rewrites values after a mark or an encryption key changes.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1;
use quorate_types::config_keys::{holds_history_value, overlapping_directories};
use quorate_types::limits::KEY_MAX_BYTES;
use quorate_types::{FieldError, RESERVED_PREFIX, boxed_future};

use crate::admin::{Admin, RetryPolicy};
use crate::{Client, ClientError, KeyspaceChange};

/// Precedes the marked prefix in the name of a mark.
pub const MARK_PREFIX: &str = ".quorate/secret/";
/// The text that is shown in place of a secret.
pub const MASK: &str = "(secret)";
/// Maximum time that a rewrite waits for the nodes to use the same keys.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(10);
const AGREEMENT_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of passes of a rewrite. A value that is written concurrently needs another one.
const PASSES_MAX: usize = 3;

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
        self.0.iter().any(|mark| key.starts_with(mark.as_bytes()) || holds_history_value(key))
    }

    /// Whether any key with this prefix is secret.
    pub fn overlaps(&self, prefix: &str) -> bool {
        self.0.iter().any(|mark| mark.starts_with(prefix) || prefix.starts_with(mark))
    }

    /// The marks relative to a prefix, as they apply to keys from which it was removed.
    #[must_use]
    pub fn under(&self, prefix: &str) -> Secrets {
        let marks = self.0.iter().filter_map(|mark| {
            mark.strip_prefix(prefix).or(prefix.starts_with(mark).then_some(""))
        });
        Secrets(marks.map(str::to_owned).collect())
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
    /// The keys that could not be rewritten.
    pub skipped: Vec<Bytes>,
    /// The reason for the first of them.
    pub problem: Option<String>,
    /// The number of values in configuration histories whose encryption key is missing.
    pub unreadable_history: u64,
}

/// Why values cannot be rewritten with the key that the operator intends yet, if there is a reason.
pub fn disagreement(keys: &v1::SecretKeysResponse) -> Option<String> {
    let all: BTreeSet<&String> = keys.nodes.iter().flat_map(|node| &node.loaded).collect();
    let mut needed = keys.keyspaces.iter().flat_map(|it| &it.needed);
    let is_rotating = all.len() > 1 || needed.any(|id| *id != keys.active);
    let first = keys.nodes.iter().find_map(|node| node.loaded.first());
    let about_file = |node: &v1::NodeSecretKeys| {
        let problem = if !node.reachable {
            is_rotating.then(|| "is unreachable".to_owned())?
        } else if node.is_file_changed {
            "has not loaded its changed key file".to_owned()
        } else if let Some(id) = all.iter().find(|id| !node.loaded.contains(id)) {
            format!("does not have key {id}")
        } else {
            (node.loaded.first() != first).then(|| "lists another key first".to_owned())?
        };
        Some(format!("node {} {problem}", node.node))
    };
    keys.nodes.iter().find_map(about_file).or_else(|| {
        let first = first?;
        let late = keys.nodes.iter().find(|node| node.encrypting.iter().any(|id| id != first))?;
        Some(format!("node {} does not encrypt with key {first} yet", late.node))
    })
}

impl Admin {
    /// Lists the IDs of the encryption keys that the nodes have, and that keyspaces need.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn secret_keys(&self) -> Result<v1::SecretKeysResponse, ClientError> {
        let request = v1::SecretKeysRequest {};
        self.call(RetryPolicy::Always, request, async |mut admin, request| {
            admin.secret_keys(request).await
        })
        .await
    }

    /// Like [`Client::set_secret`], in any keyspace.
    ///
    /// # Errors
    ///
    /// As [`Client::set_secret`].
    pub async fn set_secret(
        &self,
        keyspace: &str,
        prefix: &str,
        is_secret: bool,
    ) -> Result<(), ClientError> {
        if prefix.starts_with(RESERVED_PREFIX) || prefix.len() > KEY_MAX_BYTES {
            let problem = format!(
                "must have at most {KEY_MAX_BYTES} bytes, and not start with {RESERVED_PREFIX}"
            );
            return Err(FieldError::new("prefix", problem).into());
        }
        let schema = if is_secret { "{}" } else { "" };
        let change = KeyspaceChange {
            schemas: vec![(format!("{MARK_PREFIX}{prefix}"), schema.to_owned())],
            ..KeyspaceChange::default()
        };
        self.alter_keyspace(keyspace, change).await.map(drop)
    }

    /// Rewrites the pages of one request, and adds their results to `report`.
    async fn rewrite_pages(
        &self,
        mut request: v1::RewriteSecretsRequest,
        report: &mut RewriteReport,
    ) -> Result<(), ClientError> {
        loop {
            let page = self.call(
                RetryPolicy::IdempotentChange,
                request.clone(),
                async |mut admin, request| admin.rewrite_secrets(request).await,
            );
            let page = page.await?;
            report.rewritten += page.rewritten;
            report.unreadable_history += page.unreadable_history;
            for skipped in page.skipped {
                report.skipped.push(skipped.key);
                report.problem.get_or_insert(skipped.problem);
            }
            request.from = page.next;
            if request.from.is_none() {
                return Ok(());
            }
        }
    }
}

impl Client {
    /// Returns the secret prefixes that overlap the caller's permissions.
    ///
    /// # Errors
    ///
    /// See [`ClientError`].
    pub async fn secrets(&self) -> Result<Secrets, ClientError> {
        let options = self.keyspace_options().await?;
        let marks =
            options.schemas.iter().filter_map(|schema| schema.prefix.strip_prefix(MARK_PREFIX));
        Ok(Secrets(marks.map(str::to_owned).collect()))
    }

    #[boxed_future]
    pub(crate) async fn keyspace_options(&self) -> Result<v1::KeyspaceOptions, ClientError> {
        let keyspace = self.admin().keyspace(self.keyspace_name()).await?;
        Ok(keyspace.and_then(|keyspace| keyspace.options).unwrap_or_default())
    }

    /// Sets whether later writes of the keys that start with `prefix` are encrypted. Needs admin permission on
    /// the prefix. The nodes encrypt existing values in the background; [`Client::rewrite_secrets`] converts them
    /// at once, in either direction.
    ///
    /// # Errors
    ///
    /// The prefix is reserved or too long, the node has no encryption key, or the keyspace cannot have secrets.
    /// See also [`Admin::wait_for_all_nodes`].
    pub async fn set_secret(&self, prefix: &str, is_secret: bool) -> Result<(), ClientError> {
        self.admin().set_secret(self.keyspace_name(), prefix, is_secret).await
    }

    /// Writes the values under these prefixes, and their configuration histories, again, so that the current
    /// marks and encryption key apply. Keys keep their leases and expiry, and get new revisions. Needs read and
    /// write permission on the whole keyspace.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]; `FIELD_INVALID` if the nodes have different keys. Some values may have been rewritten;
    /// it is safe to call again.
    pub async fn rewrite_secrets(&self, prefixes: &[String]) -> Result<RewriteReport, ClientError> {
        self.rewrite_scope(Some(prefixes)).await
    }

    /// Like [`Client::rewrite_secrets`] for the whole keyspace, which then needs no older key unless values were
    /// skipped.
    ///
    /// # Errors
    ///
    /// As [`Client::rewrite_secrets`].
    pub async fn rewrite_all_secrets(&self) -> Result<RewriteReport, ClientError> {
        self.rewrite_scope(None).await
    }

    async fn rewrite_scope(
        &self,
        prefixes: Option<&[String]>,
    ) -> Result<RewriteReport, ClientError> {
        let admin = self.admin();
        let started = tokio::time::Instant::now();
        loop {
            let mut keys = admin.secret_keys().await?;
            if prefixes.is_some()
                && keys.nodes.iter().filter(|node| node.reachable).all(|node| node.loaded.len() < 2)
            {
                // No rotation is in progress, so a node with a wrong key need not prevent a mark.
                keys.nodes.retain(|node| node.is_file_changed);
            }
            match disagreement(&keys) {
                None => break,
                Some(problem) if started.elapsed() >= AGREEMENT_TIMEOUT => {
                    let problem = format!(
                        "{problem}; all nodes need the same --secret-keys file. Nothing was rewritten"
                    );
                    return Err(FieldError::new("secrets", problem).into());
                }
                Some(_) => tokio::time::sleep(AGREEMENT_POLL_INTERVAL).await,
            }
        }
        let scopes =
            prefixes.map_or(vec![None], |it| with_histories(it).into_iter().map(Some).collect());
        let mut report = RewriteReport::default();
        for _ in 0..PASSES_MAX {
            report = RewriteReport { rewritten: report.rewritten, ..RewriteReport::default() };
            for prefix in scopes.clone() {
                let request = v1::RewriteSecretsRequest {
                    keyspace: self.keyspace_name().to_owned(),
                    prefix,
                    from: None,
                };
                admin.rewrite_pages(request, &mut report).await?;
            }
            if report.skipped.is_empty() {
                break;
            }
        }
        Ok(report)
    }
}

/// The prefixes, and the history directories of all configurations that overlap them.
fn with_histories(prefixes: &[String]) -> BTreeSet<Bytes> {
    let histories = prefixes.iter().flat_map(|it| overlapping_directories(it));
    histories.chain(prefixes.iter().cloned().map(Bytes::from)).collect()
}
