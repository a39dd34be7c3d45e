//! Changes to users and roles, each of which produces the next catalog.

use bytes::Bytes;
use quorate_proto::internal as wire;
use quorate_proto::v1;
use quorate_types::{Timestamp, validate_keyspace_name};

use super::view::{AccessView, Claim, Requirement};
use super::{
    ALL_KEYSPACES, NAME_MAX_BYTES, Permission, ROLE_ROOT, name_as_argument, validate_name,
    validate_user_name,
};
use crate::catalog::{CatalogError, next_epoch};

/// Maximum number of users per cluster.
pub const USERS_MAX: usize = 5_000;
/// Maximum number of user names that a cluster has ever had. Stored versions refer to them as
/// authors.
pub const AUTHORS_MAX: usize = 50_000;
/// Maximum total length of those names, which bounds the size of the catalog.
const AUTHORS_MAX_BYTES: usize = AUTHORS_MAX * NAME_MAX_BYTES;
/// Maximum number of roles per cluster.
pub const ROLES_MAX: usize = 1_000;
/// Maximum number of grants per role.
pub const GRANTS_MAX: usize = 200;
/// Maximum number of unexpired access tokens per user.
pub const TOKENS_MAX: usize = 50;
/// Maximum length of a token's label.
const LABEL_MAX_BYTES: usize = 200;
/// Maximum length of a grant's prefix, the same as for a key.
const PREFIX_MAX_BYTES: usize = 4096;

/// A change to users, roles or access control.
#[derive(Clone, Debug)]
pub enum Change {
    /// Turns access control on. Rejected if the caller could not turn it off again.
    Enable {
        /// The caller's user name. `None` if the caller is not authenticated.
        caller: Option<String>,
    },
    /// Turns access control off, so that all requests are allowed.
    Disable,
    /// Creates a user.
    AddUser {
        /// The new user's name.
        name: String,
        /// The user's roles, which must exist.
        roles: Vec<String>,
    },
    /// Removes a user, which invalidates their tokens and sessions.
    RemoveUser(String),
    /// Sets a user's password and invalidates their sessions.
    SetPassword {
        /// The user's name.
        user: String,
        /// The password hash as a PHC string. Empty removes the password.
        hash: String,
        /// Random bytes that become the session signing key if the cluster has none yet.
        session_key: Bytes,
    },
    /// Changes a user's limits. Unset limits stay unchanged.
    SetLimits {
        /// The user's name.
        user: String,
        /// The new limits. A value of 0 removes that limit.
        limits: v1::UserLimits,
    },
    /// Applies several changes atomically.
    Batch(Vec<Change>),
    /// Assigns a role to a user.
    GrantRole {
        /// The user's name.
        user: String,
        /// The role's name.
        role: String,
    },
    /// Removes a role from a user.
    RevokeRole {
        /// The user's name.
        user: String,
        /// The role's name.
        role: String,
    },
    /// Creates a role without grants.
    AddRole(String),
    /// Deletes a role and removes it from all users.
    RemoveRole(String),
    /// Adds permissions to a role.
    Grant {
        /// The role's name.
        role: String,
        /// The keys and permissions to add.
        grant: v1::Grant,
    },
    /// Removes permissions from a role.
    Revoke {
        /// The role's name.
        role: String,
        /// The permissions to remove from the role's grant on exactly the same keys.
        grant: v1::Grant,
    },
    /// Adds an access token.
    AddToken {
        /// The name of the token's owner.
        user: String,
        /// The token's metadata.
        token: v1::AccessToken,
        /// SHA-256 hash of the token's text.
        hash: [u8; 32],
        /// The current time. The user's expired tokens are removed.
        now: Timestamp,
    },
    /// Revokes an access token.
    RevokeToken {
        /// The token's ID.
        id: String,
        /// If set, the token must belong to this user.
        owner: Option<String>,
    },
}

impl Change {
    /// Whether a node without this change may accept a request that it should refuse.
    pub fn takes_access_away(&self) -> bool {
        match self {
            Change::Enable { .. }
            | Change::RemoveUser(_)
            | Change::SetPassword { .. }
            | Change::RevokeRole { .. }
            | Change::RemoveRole(_)
            | Change::Revoke { .. }
            | Change::RevokeToken { .. } => true,
            Change::Batch(changes) => changes.iter().any(Change::takes_access_away),
            Change::Disable
            | Change::AddUser { .. }
            | Change::SetLimits { .. }
            | Change::GrantRole { .. }
            | Change::AddRole(_)
            | Change::Grant { .. }
            | Change::AddToken { .. } => false,
        }
    }
}

fn refused(reason: impl Into<String>) -> CatalogError {
    CatalogError::Refused(reason.into())
}

/// The next catalog after a change of users and roles.
///
/// # Errors
///
/// [`CatalogError::Refused`] explains why the change was rejected and what to do first.
pub fn with_access(base: &wire::Catalog, change: &Change) -> Result<wire::Catalog, CatalogError> {
    let mut next = next_epoch(base);
    let epoch = next.epoch;
    let access = next.access.get_or_insert_default();
    access.make(change, epoch)?;
    access.changes += 1;
    let view = AccessView::new(access);
    if view.is_enabled() && !view.has_administrator() {
        return Err(refused(format!(
            "no user would be left with the admin permission on all keyspaces; first run `quorate user \
             grant-role USER {ROLE_ROOT}` or `quorate auth disable`"
        )));
    }
    Ok(next)
}

/// Gives a catalog that is being changed the key for sessions and page tokens, unless it has one. `random` is
/// the new key.
pub fn with_session_key(mut next: wire::Catalog, random: &[u8]) -> wire::Catalog {
    let access = next.access.get_or_insert_default();
    if access.session_key.is_empty() {
        access.session_key = Bytes::copy_from_slice(random);
    }
    next
}

/// Assigns an author number to a name, unless it has one.
pub(crate) fn add_author(access: &mut wire::CatalogAccess, name: &str) -> Result<(), CatalogError> {
    if !access.authors.iter().any(|known| known == name) {
        let bytes: usize = access.authors.iter().map(String::len).sum();
        if access.authors.len() >= AUTHORS_MAX || bytes + name.len() > AUTHORS_MAX_BYTES {
            return Err(refused(format!(
                "the cluster has reached its lifetime limit of {AUTHORS_MAX} user names or \
                 {AUTHORS_MAX_BYTES} bytes of them; reuse a former name"
            )));
        }
        access.authors.push(name.to_owned());
    }
    Ok(())
}

/// The next catalog, with the users and roles of a backup whose names are not taken. `session_key`
/// is random bytes, used if the cluster has no session key yet.
///
/// # Errors
///
/// [`CatalogError::Refused`], as when adding them individually.
pub fn with_users_restored(
    base: &wire::Catalog,
    saved: &wire::CatalogAccess,
    session_key: &[u8],
) -> Result<wire::Catalog, CatalogError> {
    let mut next = next_epoch(base);
    let generation = next.epoch;
    let access = next.access.get_or_insert_default();
    for role in &saved.roles {
        if access.has_role(&role.name).is_err() {
            access.add_role(&role.name)?;
            access.role(&role.name)?.clone_from(role);
        }
    }
    for user in &saved.users {
        if access.user(&user.name).is_err() {
            access.add_user(&user.name, &user.roles, generation)?;
            *access.user(&user.name)? = wire::CatalogUser { generation, ..user.clone() };
        }
    }
    access.enabled |= saved.enabled && AccessView::new(access).has_administrator();
    access.changes += 1;
    Ok(with_session_key(next, session_key))
}

/// Editing operations on a catalog's users and roles.
trait AccessEditor {
    fn make(&mut self, change: &Change, epoch: u64) -> Result<(), CatalogError>;
    fn user(&mut self, name: &str) -> Result<&mut wire::CatalogUser, CatalogError>;
    fn role(&mut self, name: &str) -> Result<&mut v1::AccessRole, CatalogError>;
    fn has_role(&self, name: &str) -> Result<(), CatalogError>;
    fn enable(&mut self, caller: Option<&str>) -> Result<(), CatalogError>;
    fn add_user(&mut self, name: &str, roles: &[String], epoch: u64) -> Result<(), CatalogError>;
    fn add_role(&mut self, name: &str) -> Result<(), CatalogError>;
    fn revoke_token(&mut self, id: &str, owner: Option<&str>) -> Result<(), CatalogError>;
}

impl AccessEditor for wire::CatalogAccess {
    fn make(&mut self, change: &Change, epoch: u64) -> Result<(), CatalogError> {
        match change {
            Change::Enable { caller } => self.enable(caller.as_deref())?,
            Change::Disable => self.enabled = false,
            Change::AddUser { name, roles } => self.add_user(name, roles, epoch)?,
            Change::RemoveUser(name) => {
                self.user(name)?;
                self.users.retain(|user| user.name != *name);
            }
            Change::SetPassword { user, hash, session_key } => {
                let user = self.user(user)?;
                user.password.clone_from(hash);
                user.generation = epoch;
                if self.session_key.is_empty() {
                    self.session_key = session_key.clone();
                }
            }
            Change::GrantRole { user, role } => {
                self.has_role(role)?;
                let user = self.user(user)?;
                if !user.roles.contains(role) {
                    user.roles.push(role.clone());
                }
            }
            Change::RevokeRole { user, role } => {
                let user = self.user(user)?;
                if !user.roles.contains(role) {
                    return Err(refused(format!("user `{}` has no role `{role}`", user.name)));
                }
                user.roles.retain(|has| has != role);
            }
            Change::SetLimits { user, limits } => set_limits(self.user(user)?, limits),
            Change::Batch(changes) => {
                changes.iter().try_for_each(|change| self.make(change, epoch))?;
            }
            Change::AddRole(name) => self.add_role(name)?,
            Change::RemoveRole(name) => {
                self.role(name)?;
                self.roles.retain(|role| role.name != *name);
                for user in &mut self.users {
                    user.roles.retain(|role| role != name);
                }
            }
            Change::Grant { role, grant } => add_grant(self.role(role)?, grant)?,
            Change::Revoke { role, grant } => revoke_grant(self.role(role)?, grant)?,
            Change::AddToken { user, token, hash, now } => {
                add_token(self.user(user)?, token, hash, *now)?
            }
            Change::RevokeToken { id, owner } => self.revoke_token(id, owner.as_deref())?,
        }
        Ok(())
    }

    fn user(&mut self, name: &str) -> Result<&mut wire::CatalogUser, CatalogError> {
        let found = self.users.iter_mut().find(|user| user.name == name);
        found.ok_or_else(|| {
            refused(format!(
                "user `{name}` does not exist; list users with `quorate user list`, or create one with \
                 `quorate user add`"
            ))
        })
    }

    fn role(&mut self, name: &str) -> Result<&mut v1::AccessRole, CatalogError> {
        if name == ROLE_ROOT {
            return Err(refused(format!(
                "role `{ROLE_ROOT}` is built in and always has all permissions"
            )));
        }
        let found = self.roles.iter_mut().find(|role| role.name == name);
        found.ok_or_else(|| no_role(name))
    }

    fn has_role(&self, name: &str) -> Result<(), CatalogError> {
        let exists = name == ROLE_ROOT || self.roles.iter().any(|role| role.name == name);
        exists.then_some(()).ok_or_else(|| no_role(name))
    }

    fn enable(&mut self, caller: Option<&str>) -> Result<(), CatalogError> {
        let view = AccessView::new(self);
        if !view.has_administrator() {
            return Err(refused(format!(
                "no user has the admin permission on all keyspaces; create one with `quorate user add \
                 NAME --role {ROLE_ROOT}`"
            )));
        }
        let Some(caller) = caller else {
            return Err(refused(
                "you would be locked out because you are not authenticated; connect with a client \
                 certificate, or with a token from `quorate token create USER`",
            ));
        };
        let caller_user = view.authenticate(Claim::Verified(caller), Timestamp(0));
        if caller_user
            .and_then(|user| user.authorize(&Requirement::Everything(Permission::Admin)))
            .is_err()
        {
            let argument = name_as_argument(caller);
            let command = match view.user(caller) {
                Some(_) => format!("quorate user grant-role {argument} {ROLE_ROOT}"),
                None if argument == caller => {
                    format!("quorate user add {caller} --role {ROLE_ROOT}")
                }
                None => format!("quorate user add --role {ROLE_ROOT} {argument}"),
            };
            return Err(refused(format!(
                "your user `{caller}` would be locked out; first run `{command}`, or have an administrator \
                 enable access control"
            )));
        }
        self.enabled = true;
        Ok(())
    }

    fn add_user(&mut self, name: &str, roles: &[String], epoch: u64) -> Result<(), CatalogError> {
        validate_user_name(name).map_err(|error| refused(error.problem))?;
        if self.users.iter().any(|user| user.name == name) {
            return Err(refused(format!("user `{name}` already exists")));
        }
        if self.users.len() >= USERS_MAX {
            return Err(refused(format!("a cluster has at most {USERS_MAX} users")));
        }
        roles.iter().try_for_each(|role| self.has_role(role))?;
        add_author(self, name)?;
        let mut roles = roles.to_vec();
        roles.sort();
        roles.dedup();
        self.users.push(wire::CatalogUser {
            name: name.to_owned(),
            roles,
            generation: epoch,
            ..wire::CatalogUser::default()
        });
        Ok(())
    }

    fn add_role(&mut self, name: &str) -> Result<(), CatalogError> {
        validate_name("role", name).map_err(|error| refused(error.problem))?;
        if self.has_role(name).is_ok() {
            return Err(refused(format!("role `{name}` already exists")));
        }
        if self.roles.len() >= ROLES_MAX {
            return Err(refused(format!("a cluster has at most {ROLES_MAX} roles")));
        }
        self.roles.push(v1::AccessRole { name: name.to_owned(), grants: Vec::new() });
        Ok(())
    }

    fn revoke_token(&mut self, id: &str, owner: Option<&str>) -> Result<(), CatalogError> {
        let has_id =
            |stored: &wire::CatalogToken| stored.token.as_ref().is_some_and(|token| token.id == id);
        let is_owner = |user: &wire::CatalogUser| owner.is_none_or(|owner| owner == user.name);
        let mut users = self.users.iter_mut().filter(|user| is_owner(user));
        let Some(user) = users.find(|user| user.tokens.iter().any(has_id)) else {
            return Err(refused(format!(
                "token `{id}` does not exist; list tokens with `quorate token list`"
            )));
        };
        user.tokens.retain(|stored| !has_id(stored));
        Ok(())
    }
}

fn set_limits(user: &mut wire::CatalogUser, new: &v1::UserLimits) {
    let old = user.limits.unwrap_or_default();
    let merge_limit = |new: Option<u64>, old| new.or(old).filter(|limit| *limit > 0);
    let limits = v1::UserLimits {
        requests_per_second: merge_limit(new.requests_per_second, old.requests_per_second),
        bytes_per_second: merge_limit(new.bytes_per_second, old.bytes_per_second),
        requests_in_flight: merge_limit(new.requests_in_flight, old.requests_in_flight),
        bytes_in_flight: merge_limit(new.bytes_in_flight, old.bytes_in_flight),
    };
    user.limits = (limits != v1::UserLimits::default()).then_some(limits);
}

fn no_role(name: &str) -> CatalogError {
    refused(format!(
        "role `{name}` does not exist; list roles with `quorate role list`, or create one with `quorate \
         role add`"
    ))
}

fn add_grant(role: &mut v1::AccessRole, grant: &v1::Grant) -> Result<(), CatalogError> {
    if grant.keyspace != ALL_KEYSPACES {
        validate_keyspace_name(&grant.keyspace).map_err(|error| refused(error.problem))?;
    }
    if grant.prefix.len() > PREFIX_MAX_BYTES {
        return Err(refused(format!("a prefix must not exceed {PREFIX_MAX_BYTES} bytes")));
    }
    if let Some(end) = grant.end.as_ref().filter(|end| !end.is_empty())
        && (*end <= grant.prefix || end.len() > PREFIX_MAX_BYTES + 1)
    {
        return Err(refused("the end of a grant must be a valid key after its start"));
    }
    let is_known = |it: &i32| Permission::ALL.iter().any(|known| known.to_wire() as i32 == *it);
    if grant.permissions.is_empty() || !grant.permissions.iter().all(is_known) {
        return Err(refused("specify one or more permissions: read, write, admin"));
    }
    let existing = role.grants.iter().position(|it| has_same_keys(it, grant));
    let index = existing.unwrap_or(role.grants.len());
    if index >= GRANTS_MAX {
        return Err(refused(format!("a role has at most {GRANTS_MAX} grants")));
    }
    if existing.is_none() {
        role.grants.push(v1::Grant { permissions: Vec::new(), ..grant.clone() });
    }
    let permissions = &mut role.grants[index].permissions;
    permissions.extend(&grant.permissions);
    permissions.sort_unstable();
    permissions.dedup();
    Ok(())
}

fn revoke_grant(role: &mut v1::AccessRole, grant: &v1::Grant) -> Result<(), CatalogError> {
    let Some(existing) = role.grants.iter_mut().find(|it| has_same_keys(it, grant)) else {
        return Err(refused(format!(
            "role `{0}` has no grant on exactly that keyspace and prefix; list its grants with `quorate \
             role describe {0}`",
            role.name
        )));
    };
    existing.permissions.retain(|it| !grant.permissions.contains(it));
    role.grants.retain(|it| !it.permissions.is_empty());
    Ok(())
}

/// Whether two grants are for the same keys.
pub fn has_same_keys(one: &v1::Grant, other: &v1::Grant) -> bool {
    one.keyspace == other.keyspace && one.prefix == other.prefix && one.end == other.end
}

fn add_token(
    user: &mut wire::CatalogUser,
    token: &v1::AccessToken,
    hash: &[u8; 32],
    now: Timestamp,
) -> Result<(), CatalogError> {
    if token.label.len() > LABEL_MAX_BYTES {
        return Err(refused(format!("a label must not exceed {LABEL_MAX_BYTES} bytes")));
    }
    let expires_at_ms =
        |stored: &wire::CatalogToken| stored.token.as_ref().map_or(0, |token| token.ends_at_ms);
    let is_expired =
        |stored: &wire::CatalogToken| Timestamp::from_millis(expires_at_ms(stored)) <= now;
    user.tokens.retain(|stored| !is_expired(stored));
    if user.tokens.len() >= TOKENS_MAX {
        return Err(refused(format!(
            "user `{}` has the maximum of {TOKENS_MAX} tokens; revoke one with `quorate token revoke ID`",
            user.name
        )));
    }
    user.tokens.push(wire::CatalogToken {
        token: Some(token.clone()),
        hash: Bytes::copy_from_slice(hash),
    });
    Ok(())
}
