//! Creates, alters and drops keyspaces by committing catalog changes in the meta range.
//!
//! The catalog determines how a change affects placement and ranges. This module converts a request to a
//! catalog change, and delays the response until the result is usable.

use std::time::Duration;

use quorate_cluster::access::Permission;
use quorate_cluster::access::view::Requirement;
use quorate_cluster::catalog::{CatalogError, CatalogView, KeyspaceView, without_keyspace};
use quorate_cluster::etcd_alarms::without_alarms;
use quorate_cluster::etcd_settings::{compacts_automatically, set_compaction};
use quorate_cluster::indexes::IndexView;
use quorate_cluster::keyspace_rules::{Settings, with_keyspace_altered, with_keyspace_created};
use quorate_cluster::version::require_upgrade;
use quorate_gateway::access::Principal;
use quorate_gateway::catalog_changes::{
    await_all_nodes, default_options, options_error, splitting,
};
use quorate_gateway::request::errors::GatewayError;
use quorate_gateway::request::key::{any_keyspace, check_catalog_loaded, check_open};
use quorate_gateway::request::schema::documents::document_schemas;
use quorate_gateway::request::secret_marks::{affected_prefix, check_secrets, marks};
use quorate_proto::internal::Catalog;
use quorate_proto::options::{from_wire, to_wire};
use quorate_proto::v1;
use quorate_types::{Api, KeyspaceOptions, validate_keyspace_name};
use tokio::time::Instant;

use crate::admin::Admin;
use crate::links::check_marks_of_copy;

/// Maximum time to wait for the ranges of a new keyspace to elect leaders.
const LEADERS_WAIT_MAX: Duration = Duration::from_secs(3);
/// The polling interval during that wait.
const LEADERS_WAIT_INTERVAL: Duration = Duration::from_millis(20);

/// Refuses a document schema while a node may run a release that does not enforce it.
fn check_version(base: &Catalog, options: &KeyspaceOptions) -> Result<(), CatalogError> {
    document_schemas(options).try_for_each(|_| require_upgrade(base, "document schemas"))
}

impl Admin<'_> {
    /// Creates a keyspace, and waits briefly for its ranges on this node to elect leaders.
    ///
    /// # Errors
    ///
    /// `KEYSPACE_EXISTS`, or an invalid field. See also [`GatewayError`].
    pub async fn create_keyspace(
        self,
        request: v1::CreateKeyspaceRequest,
        deadline: Instant,
    ) -> Result<v1::CreateKeyspaceResponse, GatewayError> {
        validate_keyspace_name(&request.name)?;
        let catalog = self.node().catalog();
        let wire = request.options.unwrap_or_default();
        let survive =
            request.geography.as_ref().and_then(|geography| geography.survive().parse().ok());
        let options =
            from_wire(&wire, default_options(&catalog, survive)).map_err(options_error)?;
        self.gateway.schemas().check_new(&options, None, deadline).await?;
        let name = request.name.as_str();
        let settings = Settings {
            geography: request.geography.as_ref(),
            splitting: splitting(&request.split)?,
            together: request.together.as_deref(),
            evict_above_bytes: request.evict_above_bytes,
            chooses_replication: wire.replication != 0,
        };
        let catalog = self
            .change_catalog(deadline, name, |base| {
                check_version(base, &options)?;
                let mut next = with_keyspace_created(base, name, &options, settings)?;
                // Clients send the default history if their user chose none.
                let compacts = options.api == Api::Etcd
                    && options.history != KeyspaceOptions::default().history;
                set_compaction(&mut next, base.next_keyspace, compacts);
                check_secrets(next, name)
            })
            .await?;
        let created = any_keyspace(&catalog, name)?;
        self.await_leaders(created, deadline.min(Instant::now() + LEADERS_WAIT_MAX)).await;
        Ok(v1::CreateKeyspaceResponse { keyspace: Some(keyspace_to_wire(&catalog, created)) })
    }

    /// Changes the mutable options of a keyspace.
    ///
    /// # Errors
    ///
    /// The request changes an immutable option, or not all nodes confirm a schema or mark. See also [`GatewayError`].
    pub async fn alter_keyspace(
        self,
        request: v1::AlterKeyspaceRequest,
        deadline: Instant,
    ) -> Result<v1::AlterKeyspaceResponse, GatewayError> {
        let catalog = self.router().catalog_with(&request.name, deadline).await?;
        let current = any_keyspace(&catalog, &request.name)?;
        check_open(current)?;
        let mut wire = request.options.unwrap_or_default();
        let compacts = take_compaction(&current.options, &mut wire);
        let next = from_wire(&wire, current.options.clone()).map_err(options_error)?;
        check_immutable_options(&current.options, &next)?;
        let changes_marks = marks(&next).ne(marks(&current.options));
        if marks(&next).count() > marks(&current.options).count() {
            self.gateway.keyring().check_has_key()?;
        }
        check_marks_of_copy(self.gateway, current, &next, deadline).await?;
        self.gateway.schemas().check_new(&next, Some(&current.options), deadline).await?;
        let name = request.name.as_str();
        let settings = Settings {
            geography: request.geography.as_ref(),
            splitting: splitting(&request.split)?,
            together: request.together.as_deref(),
            evict_above_bytes: request.evict_above_bytes,
            chooses_replication: wire.replication != 0,
        };
        let catalog = self
            .change_catalog(deadline, name, |base| {
                // Start from the options in `base`: a concurrent request may have changed another option.
                let view = CatalogView::new(base.clone())?;
                let missing = || CatalogError::KeyspaceMissing(name.to_owned());
                let current = view.keyspace(name).ok_or_else(missing)?;
                let options = from_wire(&wire, current.options.clone())?;
                check_version(base, &options)?;
                let mut next = with_keyspace_altered(base, name, &options, settings)?;
                if let Some(compacts) = compacts {
                    set_compaction(&mut next, current.id.0, compacts);
                }
                check_secrets(next, name)
            })
            .await?;
        if !request.no_wait && wire.schemas.iter().any(|entry| !entry.schema.is_empty()) {
            await_all_nodes(self.node(), catalog.epoch(), deadline).await?;
        } else if changes_marks {
            // The client may send its next write to any node.
            self.node().await_catalog_everywhere(catalog.epoch(), deadline).await;
        }
        let keyspace = any_keyspace(&catalog, name)?;
        Ok(v1::AlterKeyspaceResponse { keyspace: Some(keyspace_to_wire(&catalog, keyspace)) })
    }

    /// Drops a keyspace with all its keys.
    ///
    /// # Errors
    ///
    /// `KEYSPACE_NOT_FOUND`. See also [`GatewayError`].
    pub async fn drop_keyspace(
        self,
        request: v1::DropKeyspaceRequest,
        deadline: Instant,
    ) -> Result<v1::DropKeyspaceResponse, GatewayError> {
        let catalog = self.router().catalog_with(&request.name, deadline).await?;
        let keyspace = any_keyspace(&catalog, &request.name)?;
        let (name, id) = (keyspace.name.as_str(), keyspace.id.0);
        self.change_catalog(deadline, name, |base| {
            Ok(without_alarms(without_keyspace(base, name)?, id))
        })
        .await?;
        Ok(v1::DropKeyspaceResponse {})
    }

    /// Lists all keyspaces, or only the named one.
    ///
    /// # Errors
    ///
    /// `KEYSPACE_NOT_FOUND`, or `NO_LEADER` if this node has no catalog yet.
    pub async fn list_keyspaces(
        self,
        request: &v1::ListKeyspacesRequest,
        deadline: Instant,
    ) -> Result<v1::ListKeyspacesResponse, GatewayError> {
        let keyspaces = if request.name.is_empty() {
            let catalog = self.node().catalog();
            check_catalog_loaded(&catalog)?;
            catalog.keyspaces().iter().map(|it| keyspace_to_wire(&catalog, it)).collect()
        } else {
            let catalog = self.router().catalog_with(&request.name, deadline).await?;
            vec![keyspace_to_wire(&catalog, any_keyspace(&catalog, &request.name)?)]
        };
        Ok(v1::ListKeyspacesResponse { keyspaces })
    }

    /// Lists only the keyspaces in which the caller has a grant. Schemas, quotas and indexes are included
    /// only if they concern keys that a grant covers.
    ///
    /// # Errors
    ///
    /// `PERMISSION_DENIED`, whether or not the named keyspace exists, or any error of
    /// [`Admin::list_keyspaces`].
    pub(crate) async fn visible_keyspaces(
        self,
        principal: &Principal,
        request: &v1::ListKeyspacesRequest,
        deadline: Instant,
    ) -> Result<v1::ListKeyspacesResponse, GatewayError> {
        let name = &*request.name;
        if !name.is_empty() && !self.authorizer().has_any_grant(principal, name, &[]) {
            self.authorizer()
                .authorize_one(principal, &Requirement::Any(name.into(), Permission::Read))?;
        }
        let mut listed = self.list_keyspaces(request, deadline).await?;
        listed.keyspaces.retain_mut(|keyspace| {
            let name = &keyspace.name;
            if let Some(options) = &mut keyspace.options {
                let is_visible = |prefix: &str| {
                    self.authorizer().has_any_grant(principal, name, prefix.as_bytes())
                };
                options.schemas.retain(|schema| is_visible(affected_prefix(&schema.prefix)));
                options.quotas.retain(|quota| is_visible(&quota.prefix));
            }
            let is_visible = |index: &v1::Index| {
                self.authorizer().has_any_grant(principal, name, index.prefix.as_bytes())
            };
            keyspace.indexes.retain(is_visible);
            self.authorizer().has_any_grant(principal, name, &[])
        });
        Ok(listed)
    }

    /// Lists the encryption keys of all nodes, and of the keyspaces in which the caller has a grant.
    ///
    /// # Errors
    ///
    /// The meta range does not respond.
    pub async fn secret_keys(
        self,
        principal: &Principal,
        deadline: Instant,
    ) -> Result<v1::SecretKeysResponse, GatewayError> {
        let mut keys = self.gateway.keyring().survey(deadline).await?;
        keys.keyspaces.retain(|it| self.authorizer().has_any_grant(principal, &it.keyspace, &[]));
        Ok(keys)
    }

    async fn await_leaders(&self, keyspace: &KeyspaceView, until: Instant) {
        while Instant::now() < until {
            let local_ranges = keyspace
                .ranges
                .iter()
                .filter(|range| range.replicas.contains(&self.node().node_id()));
            let leaders = local_ranges.map(|range| self.node().group(range.id)?.leader());
            if leaders.into_iter().all(|leader| leader.is_some()) {
                return;
            }
            tokio::time::sleep(LEADERS_WAIT_INTERVAL).await;
        }
    }
}

/// Rejects changes to options that are fixed when a keyspace is created.
fn check_immutable_options(
    current: &KeyspaceOptions,
    next: &KeyspaceOptions,
) -> Result<(), GatewayError> {
    let fixed = [
        ("mode", current.mode == next.mode),
        ("conflict", current.conflict == next.conflict),
        ("partitioning", current.partitioning == next.partitioning),
        ("api", current.api == next.api),
    ];
    match fixed.iter().find(|(_, same)| !same) {
        None => Ok(()),
        Some((field, _)) => {
            let problem = "cannot be changed after creation; create a new keyspace and copy the keys; mutable options: replication, history, ttl, key_max_bytes, value_max_bytes, quota_bytes, quotas, schemas";
            Err(GatewayError::field(format!("options.{field}"), problem))
        }
    }
}

/// Whether a change enables or disables the automatic compaction of an etcd keyspace. A history of 0 disables it, and is
/// taken out of `change`, because such a keyspace keeps its revisions.
fn take_compaction(current: &KeyspaceOptions, change: &mut v1::KeyspaceOptions) -> Option<bool> {
    let history = Duration::from_millis(change.history_ms.filter(|_| current.api == Api::Etcd)?);
    change.history_ms.take_if(|millis| *millis == 0);
    // A client that sends back all options with one changed has not chosen a history.
    let is_repeated = history == current.history && !change.mode.is_empty();
    (!is_repeated).then_some(!history.is_zero())
}

fn keyspace_to_wire(catalog: &CatalogView, keyspace: &KeyspaceView) -> v1::Keyspace {
    // Omit the problem text, because it contains keys.
    let without_problem =
        |index: &IndexView| v1::Index { problem: String::new(), ..index.descriptor.clone() };
    v1::Keyspace {
        name: keyspace.name.clone(),
        id: keyspace.id.0,
        options: Some(to_wire(&keyspace.options)),
        ranges: keyspace.ranges.iter().map(|range| range.id.0).collect(),
        split: keyspace.splitting.to_string(),
        together: keyspace.colocation_separator.clone(),
        indexes: keyspace.indexes.iter().map(without_problem).collect(),
        evict_above_bytes: keyspace.evict_above_bytes,
        geography: Some(keyspace.geography.to_wire()),
        compacts_automatically: compacts_automatically(catalog.wire(), keyspace.id.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_types::Mode;

    #[test]
    fn only_a_chosen_history_enables_compaction() {
        let etcd =
            KeyspaceOptions { api: Api::Etcd, mode: Mode::Strong, ..KeyspaceOptions::default() };
        let history =
            |history_ms| v1::KeyspaceOptions { history_ms, ..v1::KeyspaceOptions::default() };
        assert_eq!(take_compaction(&etcd, &mut history(to_wire(&etcd).history_ms)), Some(true));
        assert_eq!(take_compaction(&etcd, &mut history(None)), None);
        assert_eq!(take_compaction(&etcd, &mut to_wire(&etcd)), None);
        assert_eq!(take_compaction(&KeyspaceOptions::default(), &mut history(Some(1))), None);
        let mut off = history(Some(0));
        assert_eq!((take_compaction(&etcd, &mut off), off), (Some(false), history(None)));
    }

    #[test]
    fn changing_an_immutable_option_names_it() {
        let current = KeyspaceOptions::default();
        let other = KeyspaceOptions { mode: Mode::Strong, ..current.clone() };
        let error = check_immutable_options(&current, &other).map_err(|error| error.to_string());
        assert!(error.is_err_and(|error| error.starts_with("options.mode")));
        let shorter = KeyspaceOptions { history: Duration::ZERO, ..current.clone() };
        assert!(check_immutable_options(&current, &shorter).is_ok());
    }
}
