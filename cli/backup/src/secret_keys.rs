//! Finds the encryption keys that a backup's secrets need. Their IDs are not encrypted.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_client::Admin;
use quorate_proto::v1::SavedPage;
use quorate_types::sealed::key_id;
use quorate_types::{
    Api, KeyspaceId, KeyspaceOptions, Partitioning, RESERVED_PREFIX, Timestamp, encode_key,
    position_of,
};

use crate::cluster::keyspace_options;
use crate::contents::remove_swept;
use crate::restore::restore_point::RestorePoint;
use crate::{Archive, Backup, BackupError, Observer};

/// The encryption keys of a keyspace's current secrets. Configuration history does not count: a bundle is
/// usable without it.
#[derive(Debug)]
pub(crate) struct NeededKeys {
    /// `None` if the keyspace cannot have secrets.
    partitioning: Option<Partitioning>,
    by_position: BTreeMap<Bytes, Vec<String>>,
}

impl NeededKeys {
    pub(crate) fn new(options: &KeyspaceOptions) -> NeededKeys {
        NeededKeys {
            partitioning: (options.api == Api::Quorate).then_some(options.partitioning),
            by_position: BTreeMap::new(),
        }
    }

    pub(crate) fn apply(&mut self, page: &SavedPage) {
        let Some(partitioning) = &self.partitioning else {
            return;
        };
        remove_swept(&mut self.by_position, page);
        for row in page.rows.iter().filter(|row| !row.key.starts_with(RESERVED_PREFIX.as_bytes())) {
            let ids: Vec<String> = row.values.iter().filter_map(|it| key_id(&it.payload)).collect();
            let position = || position_of(&encode_key(KeyspaceId(0), partitioning, &row.key));
            if !ids.is_empty() {
                self.by_position.insert(position(), ids);
            } else if !self.by_position.is_empty() {
                self.by_position.remove(&position());
            }
        }
    }

    pub(crate) fn ids(&self) -> BTreeSet<String> {
        self.by_position.values().flatten().cloned().collect()
    }

    /// Warns about each key that a node of the target cluster lacks, and returns their IDs.
    pub(crate) async fn report_missing(
        &self,
        admin: &Admin,
        keyspace: &str,
        observer: &dyn Observer,
    ) -> Vec<String> {
        let mut missing = Vec::new();
        for id in self.ids() {
            let subject = format!("the secrets of keyspace {keyspace} need secret key {id}");
            let Ok(keys) = admin.secret_keys().await else {
                observer
                    .on_message(&format!("{subject}; failed to check whether the nodes have it"));
                continue;
            };
            let nodes = keys.nodes.iter().filter(|it| it.reachable && !it.loaded.contains(&id));
            let nodes: Vec<String> = nodes.map(|it| it.node.to_string()).collect();
            if !nodes.is_empty() {
                observer.on_message(&format!(
                    "warning: {subject}, which is missing on node {}; they cannot be read until you add it to \
                     the --secret-keys file, or write them again",
                    nodes.join(", ")
                ));
                missing.push(id);
            }
        }
        missing
    }
}

impl Archive {
    /// The IDs of the keys that the secrets at a backup's latest restore point need. Marks do not matter: an
    /// encrypted value can outlast its mark.
    ///
    /// # Errors
    /// As [`Archive::verify`].
    pub async fn secret_keys(&self, backup: &Backup) -> Result<BTreeSet<String>, BackupError> {
        let mut all = BTreeMap::new();
        for keyspace in &backup.catalog.keyspaces {
            let options = keyspace_options(keyspace)?;
            if options.api == Api::Quorate {
                all.insert(keyspace.incarnation, NeededKeys::new(&options));
            }
        }
        let incarnations: Vec<u64> = all.keys().copied().collect();
        if !incarnations.is_empty() {
            let point = RestorePoint::find(self, backup, Timestamp(backup.last.through)).await?;
            let apply = async |incarnation: u64, page: SavedPage| {
                all.entry(incarnation).and_modify(|keys| keys.apply(&page));
                Ok(())
            };
            point.replay(&incarnations, &[], apply).await?;
        }
        Ok(all.values().flat_map(NeededKeys::ids).collect())
    }
}
