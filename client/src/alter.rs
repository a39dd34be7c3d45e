//! Changing any of a keyspace's options together, in one request.

use quorate_proto::v1;
use quorate_types::{Splitting, validate_keyspace_name};

use crate::admin::{Admin, KeyspaceChange, change_to_wire, require_geography};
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
        validate_keyspace_name(name)?;
        let sets_geography = maintenance.geography.is_some();
        let request = v1::AlterKeyspaceRequest {
            name: name.to_owned(),
            options: (change != KeyspaceChange::default()).then(|| change_to_wire(change)),
            split: maintenance
                .splitting
                .map_or("", Splitting::as_str)
                .to_owned(),
            together: maintenance.together,
            evict_above_bytes: maintenance.evict_above_bytes,
            geography: maintenance.geography,
        };
        let altered = self.alter(request).await?;
        if sets_geography {
            return require_geography(altered);
        }
        Ok(altered)
    }
}
