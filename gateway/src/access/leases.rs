//! Authorization of requests that do not name their keys. Revoking a lease deletes its attached keys and
//! showing it reveals them, so the caller needs permission for all of those keys. Request handles name only a
//! range.
//!
//! A lease belongs to the user who granted it. That user can always revoke it, and other users cannot attach
//! keys to it that its owner may not write.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use quorate_cluster::access::Permission::{self, Read, Write};
use quorate_cluster::access::keys::Keys;
use quorate_cluster::access::view::{AccessError, Requirement, User};
use quorate_cluster::catalog::KeyspaceView;
use quorate_proto::v1::{self, operation, pipeline_request::Request, pipeline_response::Response};
use quorate_types::limits::LEASE_KEYS_MAX;
use quorate_types::{Author, LeaseId, Reason, RequestHandle, boxed_future};

use super::Principal;
use crate::dispatch::request_bytes;
use crate::gateway::Gateway;
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::key::keyspace_of;
use crate::request::response::{BoxedResult, payload_bytes};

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

impl Gateway {
    /// Checks the caller's permissions and limits, and serves its request.
    pub(super) async fn serve_with_limits(
        &self,
        principal: &Principal,
        request: &mut Request,
        context: Context,
    ) -> BoxedResult {
        self.authorize(principal, request)?;
        let admit = |user: &User| {
            let in_flight = match operation_count(request) {
                Some(operations) => self.accounts().admit(user, operations)?,
                None => None,
            };
            Ok::<_, GatewayError>((user.author(), in_flight))
        };
        let (author, mut in_flight) = self
            .with_user(principal, admit)
            .transpose()?
            .unwrap_or_default();
        if let Some(in_flight) = &mut in_flight {
            in_flight.add_request_bytes(request_bytes(request));
        }
        if let Some(name) = self.unknown_keyspace(request) {
            self.learn_keyspace_until(name, context.deadline).await;
            // Check again, against the catalog that will serve the request.
            self.authorize(principal, request)?;
        }
        match request {
            Request::LeaseRevoke(revoke) => {
                let authorization =
                    self.authorize_lease_revoke(principal, &revoke.keyspace, revoke.id, context);
                authorization.await?;
            }
            Request::Outcome(outcome) => self.authorize_outcome(principal, &outcome.handle)?,
            _ => {}
        }
        let leased = leased_keys(request);
        if !leased.is_empty()
            && let Some(keyspace) = keyspace_of(request)
            && !self.may_use_any_lease(principal, keyspace)
        {
            self.authorize_leased_keys(principal, keyspace, leased, context)
                .await?;
        }
        let keyspace = match request {
            Request::LeaseShow(show) => Some(show.keyspace.clone()),
            _ => None,
        };
        let response = self
            .dispatch(request, Context { author, ..context })
            .await?;
        if let Some(in_flight) = in_flight {
            in_flight.meter.charge(payload_bytes(&response));
        }
        if let (Some(keyspace), Response::LeaseShow(lease)) = (keyspace, &*response) {
            self.authorize_attached_keys(principal, &keyspace, lease.id, &lease.keys, Read)?;
        }
        Ok(response)
    }

    #[boxed_future]
    async fn authorize_lease_revoke(
        &self,
        principal: &Principal,
        keyspace: &str,
        id: u64,
        context: Context,
    ) -> Result<(), GatewayError> {
        if self.may_use_any_lease(principal, keyspace) {
            return Ok(());
        }
        let shown = self.look_up_lease(keyspace, id, true, context).await?;
        self.authorize_revoke(principal, lease_access(keyspace, &shown))
    }

    /// Checks that the caller may attach keys to leases.
    #[boxed_future]
    async fn authorize_leased_keys(
        &self,
        principal: &Principal,
        keyspace: &str,
        leased: BTreeMap<u64, Vec<Bytes>>,
        context: Context,
    ) -> Result<(), GatewayError> {
        let mut checks = Vec::with_capacity(leased.len());
        for (id, keys) in leased {
            checks.push(async move {
                let shown = match self.look_up_lease(keyspace, id, false, context).await {
                    Ok(shown) if self.owns_lease(principal, Author(shown.owner)) => return Ok(()),
                    Ok(_) => self.look_up_lease(keyspace, id, true, context).await,
                    Err(error) => Err(error),
                };
                match shown {
                    Ok(shown) => {
                        self.authorize_attach(principal, lease_access(keyspace, &shown), &keys)
                    }
                    // The write reports this itself, unless it is a retry of one that was applied.
                    Err(error) if error.reason() == Some(Reason::LeaseNotFound) => Ok(()),
                    Err(error) => Err(error),
                }
            });
        }
        let checks = stream::iter(checks).buffer_unordered(LEASE_LOOKUPS_MAX);
        checks.try_collect::<()>().await
    }

    #[boxed_future]
    async fn look_up_lease(
        &self,
        keyspace: &str,
        id: u64,
        keys: bool,
        context: Context,
    ) -> Result<v1::LeaseShowResponse, GatewayError> {
        let show = v1::LeaseShowRequest {
            keyspace: keyspace.to_owned(),
            id,
            keys,
            ..v1::LeaseShowRequest::default()
        };
        match self.serve(Request::LeaseShow(show), context).await? {
            Response::LeaseShow(lease) => Ok(lease),
            _ => Err(GatewayError::internal("unexpected response type")),
        }
    }

    /// Whether the caller may revoke, and attach keys to, every lease of a keyspace.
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
        let catalog = self.node().catalog();
        let access = catalog.access();
        let Some(owner) = access
            .author_name(lease.owner)
            .and_then(|name| access.user(name))
        else {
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
                "lease {} in keyspace `{}`, which belongs to another user (use a lease of your own)",
                LeaseId(lease.id),
                lease.keyspace
            ),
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
                GatewayError::Access(AccessError::PermissionDenied {
                    user,
                    keyspace,
                    resource: what,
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
    fn authorize_outcome(&self, principal: &Principal, handle: &str) -> Result<(), GatewayError> {
        // An invalid handle or an unknown range is rejected later.
        let Ok(handle) = handle.parse::<RequestHandle>() else {
            return Ok(());
        };
        let catalog = self.node().catalog();
        let current = catalog.range(handle.range).map(|(keyspace, _)| keyspace);
        let mut keyspaces = catalog.keyspaces().iter();
        let has_successors =
            |keyspace: &&KeyspaceView| keyspace.successors_of(handle.range).next().is_some();
        match current.or_else(|| keyspaces.find(has_successors)) {
            Some(keyspace) => self.authorize_one(
                principal,
                &Requirement::Any((&*keyspace.name).into(), Write),
            ),
            None => Ok(()),
        }
    }
}

fn lease_access<'a>(keyspace: &'a str, shown: &'a v1::LeaseShowResponse) -> LeaseAccess<'a> {
    LeaseAccess {
        keyspace,
        id: shown.id,
        owner: Author(shown.owner),
        attached: &shown.keys,
    }
}

/// Returns the keys that a request attaches to leases, by lease ID. Validation rejects invalid IDs later.
fn leased_keys(request: &Request) -> BTreeMap<u64, Vec<Bytes>> {
    let mut leased: BTreeMap<u64, Vec<Bytes>> = BTreeMap::new();
    let mut add = |lease: u64, key: &Bytes| {
        if (1..=LeaseId::MAX.0).contains(&lease) {
            leased.entry(lease).or_default().push(key.clone());
        }
    };
    let mut lists: [&[v1::Operation]; 2] = [&[], &[]];
    match request {
        Request::Put(put) => add(put.lease, &put.key),
        Request::CompareAndSet(set) => add(set.lease, &set.key),
        Request::Batch(batch) => lists[0] = &batch.operations,
        Request::Txn(txn) => lists = [&txn.then[..], &txn.otherwise[..]],
        _ => {}
    }
    for listed in lists.into_iter().flatten() {
        if let Some(operation::Operation::Put(put)) = &listed.operation {
            add(put.lease, &put.key);
        }
    }
    leased
}

/// Returns how many operations a request counts as toward the user's limits. `None` means exempt: refusing a
/// keep-alive would let the lease expire, which causes more work than it saves.
fn operation_count(request: &Request) -> Option<usize> {
    match request {
        Request::LeaseKeepAlive(_) => None,
        Request::Batch(batch) => Some(batch.operations.len()),
        Request::Txn(txn) => Some(txn.then.len().max(txn.otherwise.len())),
        _ => Some(1),
    }
}
