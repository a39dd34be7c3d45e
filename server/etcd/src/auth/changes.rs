//! etcd's semantics for changes to users and roles: the errors that it returns, and the cases where it does
//! more than the catalog would. Pure functions of one catalog.

use quorate_cluster::access::ROLE_ROOT;
use quorate_cluster::access::change::{Change, has_same_keys};
use quorate_proto::internal::{CatalogAccess, CatalogUser};
use quorate_proto::v1::{Grant, Permission};
use tonic::Status;

use crate::errors;

/// The user that must exist before etcd enables authentication.
const USER_ROOT: &str = "root";
const NO_CHANGE: Change = Change::Batch(Vec::new());

/// Finds a user by name.
pub(super) fn user<'a>(access: &'a CatalogAccess, name: &str) -> Result<&'a CatalogUser, Status> {
    let found = access.users.iter().find(|user| user.name == name);
    found.ok_or_else(errors::user_not_found)
}

/// Returns the grants of a role. `root` needs none.
pub(super) fn grants<'a>(access: &'a CatalogAccess, role: &str) -> Result<&'a [Grant], Status> {
    match access.roles.iter().find(|defined| defined.name == role) {
        Some(defined) => Ok(&defined.grants),
        None if role == ROLE_ROOT => Ok(&[]),
        None => Err(errors::role_not_found()),
    }
}

/// Lists the roles as etcd clients see them. `root` is listed once a user has it.
pub(super) fn roles(access: &CatalogAccess) -> Vec<String> {
    let granted = access.users.iter().flat_map(|user| &user.roles);
    let named = access.roles.iter().map(|role| &role.name);
    sorted(named.chain(granted))
}

/// Sorts and deduplicates names.
pub(super) fn sorted<'a>(names: impl IntoIterator<Item = &'a String>) -> Vec<String> {
    let names: std::collections::BTreeSet<&String> = names.into_iter().collect();
    names.into_iter().cloned().collect()
}

fn refuse_if(condition: bool, refusal: fn() -> Status) -> Result<(), Status> {
    if condition { Err(refusal()) } else { Ok(()) }
}

/// Translates a change requested by an etcd client to the catalog change with etcd's semantics. `is_secure`
/// is true if clients can authenticate with certificates.
///
/// # Errors
///
/// The errors that etcd returns.
pub(super) fn with_etcd_semantics(
    access: &CatalogAccess,
    change: &Change,
    is_secure: bool,
) -> Result<Change, Status> {
    let keep_root = |is_root| refuse_if(is_root && access.enabled, errors::bad_auth_management);
    let has_grant = |role, grant| {
        Ok::<_, Status>(grants(access, role)?.iter().any(|existing| has_same_keys(existing, grant)))
    };
    match change {
        Change::Enable { .. } => return enable(access, is_secure),
        Change::AddUser { name, .. } => {
            refuse_if(name.is_empty(), errors::user_empty)?;
            refuse_if(user(access, name).is_ok(), errors::user_exists)?;
        }
        Change::RemoveUser(name) => {
            keep_root(name == USER_ROOT)?;
            user(access, name)?;
        }
        Change::SetPassword { user: name, .. } => {
            user(access, name)?;
        }
        Change::GrantRole { user: name, role } => {
            user(access, name)?;
            grants(access, role)?;
        }
        Change::RevokeRole { user: name, role } => {
            keep_root(name == USER_ROOT && role == ROLE_ROOT)?;
            refuse_if(!user(access, name)?.roles.contains(role), errors::role_not_granted)?;
        }
        // In Quorate the root role always exists and has all permissions.
        Change::AddRole(role) | Change::Grant { role, .. } if role == ROLE_ROOT => {
            return Ok(NO_CHANGE);
        }
        Change::AddRole(role) => {
            refuse_if(role.is_empty(), errors::role_empty)?;
            refuse_if(grants(access, role).is_ok(), errors::role_exists)?;
        }
        Change::RemoveRole(role) if role == ROLE_ROOT => {
            keep_root(true)?;
            let holders = access.users.iter().filter(|user| user.roles.contains(role));
            let revoked = holders
                .map(|user| Change::RevokeRole { user: user.name.clone(), role: role.clone() });
            return Ok(Change::Batch(revoked.collect()));
        }
        Change::RemoveRole(role) => {
            grants(access, role)?;
        }
        // A new permission replaces an existing one for the same keys.
        Change::Grant { role, grant } if has_grant(role, grant)? => {
            let permissions = vec![Permission::Read.into(), Permission::Write.into()];
            let revoked = Change::Revoke {
                role: role.clone(),
                grant: Grant { permissions, ..grant.clone() },
            };
            return Ok(Change::Batch(vec![revoked, change.clone()]));
        }
        Change::Revoke { role, grant } => {
            refuse_if(!has_grant(role, grant)?, errors::permission_not_granted)?
        }
        Change::Grant { .. }
        | Change::Disable
        | Change::Batch(_)
        | Change::SetLimits { .. }
        | Change::AddToken { .. }
        | Change::RevokeToken { .. } => {}
    }
    Ok(change.clone())
}

fn enable(access: &CatalogAccess, is_secure: bool) -> Result<Change, Status> {
    if access.enabled {
        return Ok(NO_CHANGE);
    }
    let root = user(access, USER_ROOT).map_err(|_| errors::no_root_user())?;
    refuse_if(!root.roles.iter().any(|role| role == ROLE_ROOT), errors::no_root_role)?;
    if root.password.is_empty() && !is_secure {
        return Err(Status::failed_precondition(
            "etcdserver: root would be locked out; run `etcdctl user passwd root` first",
        ));
    }
    Ok(Change::Enable { caller: Some(USER_ROOT.to_owned()) })
}
