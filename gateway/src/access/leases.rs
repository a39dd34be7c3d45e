//! Authorization of requests that do not name their keys. Revoking a lease deletes its attached keys and
//! showing it reveals them, so the caller needs permission for all of those keys. Request handles name only a
//! range.
//!
//! A lease belongs to the user who granted it. That user can always revoke it, and other users cannot attach
//! keys to it that its owner may not write.

use bytes::Bytes;
use quorate_cluster::access::Permission::{self, Write};
use quorate_cluster::access::advice::grant_advice;
use quorate_cluster::access::keys::Keys;
use quorate_cluster::access::view::{AccessError, Requirement, User};
use quorate_cluster::catalog::KeyspaceView;
use quorate_types::limits::LEASE_KEYS_MAX;
use quorate_types::{Author, LeaseId, RequestHandle};

use super::Principal;
use crate::access::Authorizer;
use crate::request::errors::GatewayError;

/// Maximum number of leases of one request that are looked up at a time.
pub const LEASE_LOOKUPS_MAX: usize = 8;

/// The state of a lease that determines who may use it.
#[derive(Clone, Copy, Debug)]
pub struct LeaseAccess<'a> {
    /// The lease's keyspace.
    pub keyspace: &'a str,
    /// The lease ID.
    pub id: u64,
    /// The user who granted the lease, if known.
    pub owner: Author,
    /// The keys that are attached to the lease.
    pub attached: &'a [Bytes],
}

impl Authorizer {
    /// Whether the caller may renew, revoke, and attach keys to, every lease of a keyspace.
    pub fn may_use_any_lease(&self, principal: &Principal, keyspace: &str) -> bool {
        self.is_allowed_on_keyspace(principal, keyspace, Write)
    }

    /// Whether the caller is the given owner of a lease.
    pub fn owns_lease(&self, principal: &Principal, owner: Author) -> bool {
        owner != Author::NONE && self.with_user(principal, User::author) == Some(owner)
    }

    /// Checks that the caller may revoke a lease: it must own the lease, or may write all attached keys.
    ///
    /// # Errors
    ///
    /// `UNAUTHENTICATED`, `PERMISSION_DENIED`.
    pub fn authorize_revoke(
        &self,
        principal: &Principal,
        lease: LeaseAccess<'_>,
    ) -> Result<(), GatewayError> {
        if self.owns_lease(principal, lease.owner) {
            return Ok(());
        }
        self.authorize_attached_keys(principal, lease.keyspace, lease.id, lease.attached, Write)
    }

    /// Checks that the caller may attach keys to a lease. As in etcd, it must be allowed to revoke the lease.
    /// In addition, the lease's owner must be allowed to write the keys, which protects a lease without keys.
    ///
    /// # Errors
    ///
    /// `UNAUTHENTICATED`, `PERMISSION_DENIED`.
    pub fn authorize_attach(
        &self,
        principal: &Principal,
        lease: LeaseAccess<'_>,
        keys: &[Bytes],
    ) -> Result<(), GatewayError> {
        self.authorize_revoke(principal, lease)?;
        let catalog = self.node.catalog();
        let access = catalog.access();
        let Some(owner) = access.author_name(lease.owner).and_then(|name| access.user(name)) else {
            return Ok(());
        };
        let is_allowed = |key: &Bytes| {
            let need = Requirement::Keys(lease.keyspace.into(), Keys::One(key.clone()), Write);
            owner.authorize(&need).is_ok()
        };
        if keys.iter().all(is_allowed) {
            return Ok(());
        }
        Err(GatewayError::Access(AccessError::PermissionDenied {
            user: self.user_name(principal).unwrap_or_default(),
            keyspace: lease.keyspace.to_owned(),
            resource: format!(
                "lease {} in keyspace `{}`, which belongs to another user",
                LeaseId(lease.id),
                lease.keyspace
            ),
            advice: "use a lease of your own".into(),
            permission: Write,
        }))
    }

    /// Checks a permission on the keys attached to a lease. The error does not reveal the keys.
    pub fn authorize_attached_keys(
        &self,
        principal: &Principal,
        keyspace: &str,
        id: u64,
        attached: &[Bytes],
        permission: Permission,
    ) -> Result<(), GatewayError> {
        if self.is_allowed_on_keyspace(principal, keyspace, permission) {
            return Ok(());
        }
        let is_allowed = |key: &Bytes| {
            let need = Requirement::Keys(keyspace.into(), Keys::One(key.clone()), permission);
            self.authorize_one(principal, &need).is_ok()
        };
        // A list of `LEASE_KEYS_MAX` keys may be incomplete.
        if attached.len() < LEASE_KEYS_MAX && attached.iter().all(is_allowed) {
            return Ok(());
        }
        let keyspace_need = Requirement::Keys(keyspace.into(), Keys::ALL, permission);
        let result = self.authorize_one(principal, &keyspace_need);
        result.map_err(|error| match error {
            GatewayError::Access(AccessError::PermissionDenied {
                user,
                keyspace,
                permission,
                ..
            }) => {
                let id = LeaseId(id);
                let what = format!("all keys attached to lease {id} in keyspace `{keyspace}`");
                let advice = grant_advice(&Requirement::Any(keyspace.as_str().into(), permission));
                GatewayError::Access(AccessError::PermissionDenied {
                    user,
                    keyspace,
                    resource: what,
                    advice: advice.into(),
                    permission,
                })
            }
            other => other,
        })
    }

    fn is_allowed_on_keyspace(
        &self,
        principal: &Principal,
        keyspace: &str,
        permission: Permission,
    ) -> bool {
        let keyspace_need = Requirement::Keys(keyspace.into(), Keys::ALL, permission);
        self.authorize_one(principal, &keyspace_need).is_ok()
    }

    /// Asking for an outcome stops a write that has not arrived yet from applying, so it needs write
    /// permission.
    pub(crate) fn authorize_outcome(
        &self,
        principal: &Principal,
        handle: &str,
    ) -> Result<(), GatewayError> {
        // An invalid handle or an unknown range is rejected later.
        let Ok(handle) = handle.parse::<RequestHandle>() else {
            return Ok(());
        };
        let catalog = self.node.catalog();
        let current = catalog.range(handle.range).map(|(keyspace, _)| keyspace);
        let mut keyspaces = catalog.keyspaces().iter();
        let has_successors =
            |keyspace: &&KeyspaceView| keyspace.successors_of(handle.range).next().is_some();
        match current.or_else(|| keyspaces.find(has_successors)) {
            Some(keyspace) => {
                self.authorize_one(principal, &Requirement::Any((&*keyspace.name).into(), Write))
            }
            None => Ok(()),
        }
    }
}
