//! The users that a restore adds, and whether it enables access control.
//!
//! Access that was taken away after the restore point does not return with the data, as far as the location's later
//! backups show it.

use prost::Message;
use quorate_client::Admin;
use quorate_cluster::access::ALL_KEYSPACES;
use quorate_cluster::access::keys::Keys;
use quorate_proto::internal::CatalogAccess;
use quorate_proto::v1::change_access_request::Change;
use quorate_proto::v1::{Grant, SavedCatalog};
use quorate_types::Reason;

use super::RestoreOptions;
use crate::cluster::with_retries;
use crate::loader::refuse_open_target;
use crate::{Archive, Backup, BackupError, Observer};

/// Reduces the users of `saved`, the catalog at the restore point, to those to restore. Returns whether the restore
/// must enable access control in the cluster with the catalog `target`.
///
/// # Errors
/// [`BackupError::Refused`] if protected data would enter an open cluster without its users.
pub(super) async fn plan(
    saved: &mut SavedCatalog,
    (archive, backup): (&Archive, &Backup),
    target: &SavedCatalog,
    options: &RestoreOptions,
    observer: &dyn Observer,
) -> Result<bool, BackupError> {
    let later = later_catalogs(archive, backup, options).await?;
    let was_protected = saved.checks_rights || later.last().is_some_and(|it| it.checks_rights);
    saved.users.take_if(|users| users.is_empty() || !options.keyspaces.is_empty());
    let newest = later.into_iter().rev().find_map(|catalog| catalog.users);
    if let (Some(users), Some(newest)) =
        (&mut saved.users, newest.filter(|_| !options.with_revoked))
    {
        let decode = |bytes: &[u8]| {
            CatalogAccess::decode(bytes).map_err(|error| BackupError::corrupt(&backup.id, error))
        };
        let before = decode(users)?;
        let kept = without_revoked(before.clone(), &decode(&newest)?);
        if kept != before {
            observer.on_message(
                "users, passwords, tokens and permissions that were revoked after the restore point are left out; \
                 --with-revoked restores them",
            );
            *users = kept.encode_to_vec().into();
        }
    }
    let must_enable = was_protected && !target.checks_rights && !options.without_access_control;
    if must_enable && saved.users.is_none() {
        return Err(refuse_open_target(
            "the source cluster had access control, the restore has no users",
        ));
    }
    Ok(must_enable)
}

/// The last catalogs of `backup` and of the newer backups of its cluster, oldest first.
async fn later_catalogs(
    archive: &Archive,
    backup: &Backup,
    options: &RestoreOptions,
) -> Result<Vec<SavedCatalog>, BackupError> {
    let mut later = vec![backup.clone()];
    if options.id.is_some() || options.at.is_some() {
        for (_, found) in archive.list().await? {
            let found = match found {
                Err(BackupError::Corrupt { .. } | BackupError::Refused { .. }) => None,
                found => found?,
            };
            later.extend(found.filter(|other| {
                other.catalog.cluster_id == backup.catalog.cluster_id
                    && other.last.through > backup.last.through
            }));
        }
    }
    later.sort_by_key(|it| it.last.through);
    Ok(later.into_iter().map(|it| it.catalog).collect())
}

/// The users, roles, permissions and tokens of `saved` that `later` still has, with the passwords of `later`.
fn without_revoked(mut saved: CatalogAccess, later: &CatalogAccess) -> CatalogAccess {
    saved.roles.retain_mut(|role| {
        let Some(now) = later.roles.iter().find(|it| it.name == role.name) else { return false };
        for grant in &mut role.grants {
            let permissions = grant.permissions.iter().copied();
            grant.permissions =
                permissions.filter(|it| is_granted(grant, *it, &now.grants)).collect();
        }
        role.grants.retain(|grant| !grant.permissions.is_empty());
        true
    });
    saved.users.retain_mut(|user| {
        let Some(now) = later.users.iter().find(|it| it.name == user.name) else { return false };
        user.roles.retain(|role| now.roles.contains(role));
        user.tokens.retain(|token| now.tokens.contains(token));
        user.password.clone_from(&now.password);
        true
    });
    saved
}

/// Whether `grants` give `permission` on all keys of `wanted`.
fn is_granted(wanted: &Grant, permission: i32, grants: &[Grant]) -> bool {
    let applies = |grant: &&Grant| {
        (grant.keyspace == wanted.keyspace || grant.keyspace == ALL_KEYSPACES)
            && grant.permissions.contains(&permission)
    };
    let granted = Vec::from_iter(grants.iter().filter(applies).map(Keys::from_grant));
    Keys::from_grant(wanted).is_covered_by(granted.iter())
}

/// Enables access control, before any keyspace is created. No node can then have a catalog with restored data
/// but without access control, so this need not wait for all nodes.
///
/// # Errors
/// [`BackupError::Refused`] if the caller would be locked out.
pub(super) async fn enable(admin: &Admin) -> Result<(), BackupError> {
    let admin = admin.clone().wait_for_all_nodes(false);
    let enabled =
        with_retries("enable access control", || admin.change_access(Change::Enable(true)));
    enabled.await.map_err(|error| match error {
        BackupError::Client { source, .. } if source.reason() == Some(Reason::FieldInvalid) => {
            BackupError::refused(
                format!("no keys were restored, because access control cannot be enabled as in the source: {source}"),
                "the backup's users exist now: run the command again as one of their administrators, or add \
                 --without-access-control to open the data to every client",
            )
        }
        other => other,
    })
}
