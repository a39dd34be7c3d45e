//! A node's keys for secrets, and the cluster's agreement on the one that encrypts.
//!
//! The catalog names the active key, and a node without it accepts no secret. Before a key encrypts its first
//! value in a keyspace, the catalog records that the keyspace needs it. Only a rewrite of the whole keyspace
//! removes that record, so a node can tell that it lacks a key without reading any data.

pub mod settings;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::catalog::{CatalogError, KeyspaceView, next_epoch};
use quorate_proto::internal::{Catalog, StatusRequest};
use quorate_proto::v1;
use quorate_raft::RaftNode;
use quorate_types::sealed::MISSING_KEY_METADATA;
use quorate_types::{Effect, RESERVED_PREFIX, boxed_future};
use tokio::time::Instant;
use tonic::Code;
use tracing_mutex::parkinglot::{Mutex, RwLock};

use self::settings::{active_key, needed_keys, next_active, set_needed_keys};
use crate::request::errors::GatewayError;
use crate::request::errors::text::truncate_message;
use crate::request::secret_cipher::{OpenError, SecretKeys};
use crate::request::secret_marks::marks;

/// The reason of an error that is caused by a missing encryption key.
const KEY_MISSING_REASON: &str = "SECRET_KEY_MISSING";
/// How long a failed read keeps the alarm raised for a key that the catalog does not list, such as a link's.
const FAILED_READ_ALARM: Duration = Duration::from_secs(300);

/// Reads the IDs in the key file, or `None` if it is invalid. May block.
pub type KeyFileReader = Arc<dyn Fn() -> Option<Vec<String>> + Send + Sync>;

/// The ID of the key that a write uses. A rotation waits until all handles of older keys are dropped.
#[derive(Debug)]
pub struct SealingKey(Arc<str>);

/// A node's keys for secrets.
pub struct Keyring {
    node: RaftNode,
    keys: RwLock<SecretKeys>,
    file: OnceLock<KeyFileReader>,
    /// A clone of each [`SealingKey`]. Held while the active key is read, so that a report misses no write.
    in_flight: Mutex<BTreeMap<String, Arc<str>>>,
    /// Makes concurrent writes share one change of the catalog.
    preparing: tokio::sync::Mutex<()>,
    /// The last unlisted key that a read lacked, and when.
    failed_read: Mutex<Option<(String, Instant)>>,
}

impl Keyring {
    pub(crate) fn new(node: RaftNode) -> Keyring {
        Keyring {
            node,
            keys: RwLock::default(),
            file: OnceLock::new(),
            in_flight: Mutex::default(),
            preparing: tokio::sync::Mutex::default(),
            failed_read: Mutex::default(),
        }
    }

    /// Replaces the loaded keys.
    pub fn set_keys(&self, keys: SecretKeys) {
        *self.keys.write() = keys;
    }

    /// Lets reports show that the file has keys that are not loaded yet. Only the first call has an effect.
    pub fn set_file(&self, reader: KeyFileReader) {
        let _ = self.file.set(reader);
    }

    fn loaded(&self) -> Vec<String> {
        self.keys.read().ids()
    }

    /// Checks that this node has any key.
    pub fn check_has_key(&self) -> Result<(), GatewayError> {
        self.first_key(Code::FailedPrecondition).map(drop)
    }

    fn first_key(&self, code: Code) -> Result<String, GatewayError> {
        self.loaded().into_iter().next().ok_or_else(|| {
            let node = self.node.node_id();
            let message = format!("node {node} has no key to encrypt secrets; start every node with --secret-keys FILE");
            key_missing_error(code, &message, None)
        })
    }

    /// Returns the active key, once the catalog records that the keyspace needs it.
    ///
    /// # Errors
    ///
    /// `SECRET_KEY_MISSING`, or the meta range does not respond.
    #[boxed_future]
    pub async fn sealing_key(
        &self,
        keyspace: &KeyspaceView,
        deadline: Instant,
    ) -> Result<SealingKey, GatewayError> {
        let first = self.first_key(Code::Unavailable)?;
        if let Some(key) = self.recorded_key(keyspace) {
            return Ok(key);
        }
        let preparing = tokio::time::timeout_at(deadline, self.preparing.lock()).await;
        let _preparing = preparing.map_err(|_| GatewayError::CatalogUnknown)?;
        if let Some(key) = self.recorded_key(keyspace) {
            return Ok(key);
        }
        if self.active() != first {
            self.agree(deadline).await?;
        }
        let active = self.active();
        if !self.loaded().contains(&active) {
            return Err(self.cannot_encrypt(&active));
        }
        let record = |next: &mut Catalog| {
            let mut ids = vec![active.clone()];
            ids.extend(needed_keys(next, keyspace));
            set_needed_keys(next, keyspace, &ids);
        };
        self.change(&active, deadline, &record).await?;
        self.recorded_key(keyspace).ok_or(GatewayError::CatalogUnknown)
    }

    /// The ID of the active key in this node's catalog; empty if none has been chosen.
    pub fn active(&self) -> String {
        active_key(self.node.catalog().wire()).to_owned()
    }

    /// The active key, if it is loaded and recorded for the keyspace.
    fn recorded_key(&self, keyspace: &KeyspaceView) -> Option<SealingKey> {
        let loaded = self.loaded();
        let mut in_flight = self.in_flight.lock();
        let catalog = self.node.catalog();
        let active = needed_keys(catalog.wire(), keyspace).take(active_key(catalog.wire()))?;
        loaded.contains(&active).then(|| {
            let handle = in_flight.entry(active).or_insert_with_key(|id| id.as_str().into());
            SealingKey(Arc::clone(handle))
        })
    }

    /// Encrypts the value of the entry `name`. `salt` must be random.
    ///
    /// # Errors
    ///
    /// `SECRET_KEY_MISSING`.
    pub fn seal(
        &self,
        key: &SealingKey,
        name: &[u8],
        value: &[u8],
        salt: [u8; 32],
    ) -> Result<Bytes, GatewayError> {
        let sealed = self.keys.read().seal(&key.0, name, value, salt);
        sealed.ok_or_else(|| self.cannot_encrypt(&key.0))
    }

    fn cannot_encrypt(&self, active: &str) -> GatewayError {
        let problem = match active {
            "" => "no key is on a majority of the nodes".to_owned(),
            id => format!(
                "node {} does not have the cluster's active key, with ID {id}",
                self.node.node_id()
            ),
        };
        let message = format!(
            "failed to encrypt a secret: {problem}; give all nodes the same --secret-keys file. \
             `quorate config secret keys` compares them"
        );
        key_missing_error(Code::Unavailable, &message, None)
    }

    /// Decrypts the value of the entry `name`.
    ///
    /// # Errors
    ///
    /// `SECRET_KEY_MISSING` with `missing_code`, or `DATA_LOSS`.
    pub fn open(
        &self,
        name: &[u8],
        sealed: &[u8],
        missing_code: Code,
    ) -> Result<Bytes, GatewayError> {
        let opened = self.keys.read().open(name, sealed);
        opened.map_err(|error| {
            let what = format!("failed to decrypt `{}`", name.escape_ascii());
            let OpenError::KeyMissing(id) = error else {
                return GatewayError::DataLoss { what };
            };
            if !name.starts_with(RESERVED_PREFIX.as_bytes()) && !self.listed_keys().contains(&id) {
                *self.failed_read.lock() = Some((id.clone(), Instant::now()));
            }
            let message = format!(
                "{what}: node {} does not have the encryption key with ID {id}; add it to the node's \
                 --secret-keys file. The stored value is intact. If the key is lost, write the secret again",
                self.node.node_id()
            );
            key_missing_error(missing_code, &message, Some(id))
        })
    }

    /// This node's keys.
    pub(crate) async fn report(&self) -> v1::NodeSecretKeys {
        let in_file = match self.file.get().cloned() {
            Some(read) => tokio::task::spawn_blocking(move || read()).await.ok().flatten(),
            None => Some(self.loaded()),
        };
        let loaded = self.loaded();
        let mut in_flight = self.in_flight.lock();
        in_flight.retain(|_, handle| Arc::strong_count(handle) > 1);
        let encrypting: BTreeSet<String> =
            in_flight.keys().cloned().chain([self.active()]).collect();
        v1::NodeSecretKeys {
            node: self.node.node_id().0,
            reachable: true,
            is_file_changed: in_file.as_ref() != Some(&loaded),
            loaded,
            encrypting: encrypting.into_iter().collect(),
        }
    }

    /// Collects the reports of all nodes, except those that are scaled down, and activates the key that they
    /// agree on.
    #[boxed_future]
    async fn agree(&self, deadline: Instant) -> Result<Vec<v1::NodeSecretKeys>, GatewayError> {
        let catalog =
            self.node.confirmed_catalog(deadline).await.ok_or(GatewayError::CatalogUnknown)?;
        let request = StatusRequest { secret_keys: true, ..StatusRequest::default() };
        let mut reports = BTreeMap::from_iter(self.node.reports(&request).await);
        let mut nodes = Vec::new();
        for node in catalog.nodes().iter().filter(|node| !node.removed) {
            match reports.remove(&node.id).flatten().and_then(|it| it.secret_keys) {
                None if catalog.is_drained(node.id) => {}
                report => {
                    nodes.push(v1::NodeSecretKeys { node: node.id.0, ..report.unwrap_or_default() })
                }
            }
        }
        let active = active_key(catalog.wire());
        if let Some(id) = next_active(active, &nodes) {
            let activate = |next: &mut Catalog| {
                next.settings.insert(settings::ACTIVE.to_owned(), id.clone());
            };
            if self.change(active, deadline, &activate).await.is_ok() {
                tracing::info!(%id, "activated a secret key");
            } else {
                // Usually another node was faster.
                self.node.confirmed_catalog(deadline).await.ok_or(GatewayError::CatalogUnknown)?;
            }
        }
        Ok(nodes)
    }

    /// Changes the catalog, provided that `active` is still the active key. The error is retryable.
    async fn change(
        &self,
        active: &str,
        deadline: Instant,
        edit: &(dyn Fn(&mut Catalog) + Sync),
    ) -> Result<(), GatewayError> {
        let change = |base: &Catalog| {
            if active_key(base) != active {
                return Err(CatalogError::Refused("the active key has changed".to_owned()));
            }
            let mut next = next_epoch(base);
            edit(&mut next);
            Ok(next)
        };
        let changed = self.node.update_catalog(deadline, change).await;
        changed.map(drop).map_err(|_| GatewayError::CatalogUnknown)
    }

    /// Records that a keyspace needs only the keys that a rewrite of all its values has left.
    ///
    /// # Errors
    ///
    /// The active key has changed since the rewrite began, or the meta range does not respond.
    #[boxed_future]
    pub async fn finish_rewrite(
        &self,
        keyspace: &KeyspaceView,
        done: &v1::RewriteCursor,
        deadline: Instant,
    ) -> Result<(), GatewayError> {
        let record = |next: &mut Catalog| {
            let mut ids = done.needed.clone();
            ids.extend(needed_keys(next, keyspace).take(&done.active));
            set_needed_keys(next, keyspace, &ids);
        };
        self.change(&done.active, deadline, &record).await
    }

    /// The keys of all nodes and keyspaces.
    pub async fn survey(&self, deadline: Instant) -> Result<v1::SecretKeysResponse, GatewayError> {
        let nodes = self.agree(deadline).await?;
        let catalog = self.node.catalog();
        let keyspaces = catalog.keyspaces().iter().filter_map(|keyspace| {
            let needed = needed_keys(catalog.wire(), keyspace);
            (has_marks(keyspace) || !needed.is_empty()).then(|| v1::KeyspaceSecretKeys {
                keyspace: keyspace.name.clone(),
                needed: needed.into_iter().collect(),
                history_ms: quorate_proto::options::to_wire(&keyspace.options).history_ms(),
            })
        });
        Ok(v1::SecretKeysResponse {
            active: active_key(catalog.wire()).to_owned(),
            nodes,
            keyspaces: keyspaces.collect(),
        })
    }

    /// The keys that every node should have, according to the catalog.
    fn listed_keys(&self) -> BTreeSet<String> {
        let catalog = self.node.catalog();
        let keyspaces = catalog.keyspaces().iter();
        let mut ids: BTreeSet<String> =
            keyspaces.flat_map(|it| needed_keys(catalog.wire(), it)).collect();
        if !ids.is_empty() {
            ids.extend(Some(self.active()).filter(|id| !id.is_empty()));
        }
        ids
    }

    /// Updates the alarm, and activates a key that has become the first on all nodes. Call it periodically:
    /// the next call repeats what has failed.
    #[boxed_future]
    pub async fn maintain(&self, deadline: Instant) {
        self.node.set_secret_key_alarm(self.problem());
        let Some(first) = self.loaded().into_iter().next() else {
            return;
        };
        let catalog = self.node.catalog();
        // Stored secrets can predate the record.
        let unrecorded = catalog.keyspaces().iter().find(|keyspace| {
            has_marks(keyspace)
                && !keyspace.is_closed()
                && needed_keys(catalog.wire(), keyspace).is_empty()
        });
        let result = match unrecorded {
            Some(keyspace) => self.sealing_key(keyspace, deadline).await.map(drop),
            None if ["", first.as_str()].contains(&active_key(catalog.wire())) => Ok(()),
            None => self.agree(deadline).await.map(drop),
        };
        if let Err(error) = result {
            tracing::debug!(%error, "failed to agree on a secret key");
        }
    }

    fn problem(&self) -> Option<String> {
        let (loaded, mut missing) = (self.loaded(), self.listed_keys());
        let failed_read = self.failed_read.lock().clone();
        missing.extend(
            failed_read.filter(|(_, at)| at.elapsed() < FAILED_READ_ALARM).map(|(id, _)| id),
        );
        missing.retain(|id| !loaded.contains(id));
        if !missing.is_empty() {
            return Some(format!(
                "secret key {} is missing: add it to the --secret-keys file. If it is lost, write its secrets \
                 again and run `quorate config secret rotate`",
                Vec::from_iter(missing).join(", ")
            ));
        }
        (loaded.is_empty() && self.node.catalog().keyspaces().iter().any(has_marks))
            .then(|| "the secret key is missing: start the node with --secret-keys FILE".to_owned())
    }
}

fn has_marks(keyspace: &KeyspaceView) -> bool {
    marks(&keyspace.options).next().is_some()
}

/// `id` is the key that a stored value needs.
fn key_missing_error(code: Code, message: &str, id: Option<String>) -> GatewayError {
    GatewayError::Remote(Box::new(v1::Error {
        code: (code as i32).cast_unsigned(),
        message: truncate_message(message),
        reason: KEY_MISSING_REASON.to_owned(),
        effect: Effect::None.as_str().to_owned(),
        metadata: id.map(|id| (MISSING_KEY_METADATA.to_owned(), id)).into_iter().collect(),
        ..v1::Error::default()
    }))
}
