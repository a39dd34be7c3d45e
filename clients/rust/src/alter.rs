//! Changing any of a keyspace's options together, in one request, and choosing its replication.

use quorate_proto::options::to_wire;
use quorate_proto::v1;
use quorate_types::{KeyspaceOptions, Splitting, validate_keyspace_name};

use crate::admin::{Admin, KeyspaceChange, change_to_wire};
use crate::error::ClientError;

/// Changes to a keyspace's [`Upkeep`](crate::Upkeep). A field that is `None` stays unchanged.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MaintenanceChange {
    /// See [`Admin::set_splitting`].
    pub splitting: Option<Splitting>,
    /// See [`Admin::set_together`].
    pub together: Option<String>,
    /// See [`Admin::set_eviction`].
    pub evict_above_bytes: Option<u64>,
    /// See [`Admin::set_geography`].
    pub geography: Option<v1::Geography>,
}

impl Admin {
    /// Like [`Admin::alter_keyspace`], and also changes the remaining options. Either all changes
    /// take effect or none does.
    ///
    /// # Errors
    ///
    /// As [`Admin::alter_keyspace`]; `FIELD_INVALID` if the resulting options are incompatible.
    pub async fn alter_keyspace_with(
        &self,
        name: &str,
        change: KeyspaceChange,
        maintenance: MaintenanceChange,
    ) -> Result<v1::Keyspace, ClientError> {
        self.alter_keyspace_replicated(name, 0, change, maintenance).await
    }

    /// Like [`Admin::create_keyspace_with_defaults`], but ignores `options.replication`. The cluster chooses
    /// the number of replicas, and raises it as nodes join.
    ///
    /// # Errors
    ///
    /// As [`Admin::create_keyspace_with_defaults`].
    pub async fn create_growing_keyspace(
        &self,
        name: &str,
        options: &KeyspaceOptions,
        maintenance: MaintenanceChange,
    ) -> Result<v1::Keyspace, ClientError> {
        options.validate()?;
        let options = v1::KeyspaceOptions { replication: 0, ..to_wire(options) };
        self.create(name, options, maintenance).await
    }

    /// Like [`Admin::alter_keyspace_with`], and also sets the number of replicas per range unless
    /// `replication` is 0. Replicas are added or removed in the background.
    ///
    /// # Errors
    ///
    /// As [`Admin::alter_keyspace_with`]; `FIELD_INVALID` if the cluster has too few nodes.
    pub async fn alter_keyspace_replicated(
        &self,
        name: &str,
        replication: u8,
        change: KeyspaceChange,
        maintenance: MaintenanceChange,
    ) -> Result<v1::Keyspace, ClientError> {
        validate_keyspace_name(name)?;
        let options =
            v1::KeyspaceOptions { replication: replication.into(), ..change_to_wire(change) };
        let request = v1::AlterKeyspaceRequest {
            name: name.to_owned(),
            options: (options != v1::KeyspaceOptions::default()).then_some(options),
            split: maintenance.splitting.map_or("", Splitting::as_str).to_owned(),
            together: maintenance.together,
            evict_above_bytes: maintenance.evict_above_bytes,
            geography: maintenance.geography,
            ..v1::AlterKeyspaceRequest::default()
        };
        self.alter(request).await
    }
}
