//! The permissions that each etcd request needs in the etcd keyspace, derived from the keys it names. The
//! rules follow etcd's.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use quorate_cluster::access::Permission::{self, Admin, Read, Write};
use quorate_cluster::access::keys::Keys;
use quorate_cluster::access::view::{AccessError, Requirement, User};
use quorate_gateway::access::{
    LEASE_LOOKUPS_MAX, LeaseAccess, PendingAudit, PermissionCheck, PermissionGuard, Principal,
    RequiresPermissions,
};
use quorate_proto::Rpc;
use quorate_proto::etcd::etcdserverpb::{
    AlarmRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
    request_op,
};
use quorate_proto::etcd::v3electionpb::{
    CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest,
};
use quorate_proto::etcd::v3lockpb::{LockRequest, UnlockRequest};
use quorate_proto::internal::etcd_command::Request as Change;
use quorate_proto::internal::{EtcdLease, EtcdLeaseLook};
use quorate_raft::machine::etcd::Span;
use quorate_types::limits::LEASE_KEYS_MAX;
use quorate_types::{Author, LeaseId, boxed_future};
use tokio::time::Instant;
use tonic::{Code, Request, Status};

use super::admission::to_etcd_status;
use super::lock_queue::prefix_of;
use super::replica::attached_keys;
use super::{EtcdStore, find_keyspace, prefix};

/// A callback that checks a permission on keys of the etcd keyspace.
type KeyCheck<'a> = &'a mut dyn FnMut(Keys, Permission) -> Result<(), AccessError>;

/// The permissions that an etcd message needs, independent of the keyspace.
pub(super) trait RequiresKeys {
    /// Calls `check` for each set of keys and the permission needed on it.
    fn wants(&self, check: KeyCheck<'_>) -> Result<(), AccessError>;

    /// Whether write permission on any key is enough. True for lease calls, which name no key.
    const NEEDS_ANY_WRITE: bool = false;
}

struct InKeyspace<'a, T>(&'a str, &'a T);

impl<T: RequiresKeys> RequiresPermissions for InKeyspace<'_, T> {
    fn demand(&self, check: PermissionCheck<'_>) -> Result<(), AccessError> {
        let InKeyspace(keyspace, message) = self;
        if T::NEEDS_ANY_WRITE {
            check(Requirement::Any((*keyspace).into(), Write))?;
        }
        message.wants(&mut |keys, permission| {
            check(Requirement::Keys((*keyspace).into(), keys, permission))
        })
    }
}

impl EtcdStore {
    /// Checks the permissions of a call. Must precede any work for the call.
    ///
    /// # Errors
    ///
    /// etcd's authentication and permission errors.
    pub(super) fn authorize<T: RequiresKeys>(&self, request: &Request<T>) -> Result<(), Status> {
        self.authorize_message(&Principal::from_extensions(request.extensions()), request.get_ref())
    }

    /// Like [`EtcdStore::authorize`], for a call that changes keys. Returns the store with the caller as its
    /// author.
    pub(super) fn authorize_change<T: RequiresKeys>(
        &self,
        request: &Request<T>,
    ) -> Result<EtcdStore, Status> {
        let principal = Principal::from_extensions(request.extensions());
        self.authorize_message(&principal, request.get_ref())?;
        let author =
            self.gateway.authorizer().with_user(&principal, User::author).unwrap_or_default();
        Ok(EtcdStore { author, principal: Some(principal), ..self.clone() })
    }

    /// Like [`EtcdStore::authorize`], for one message of a stream.
    pub(super) fn authorize_message<T: RequiresKeys>(
        &self,
        principal: &Principal,
        message: &T,
    ) -> Result<(), Status> {
        let message = InKeyspace(&self.keyspace, message);
        self.gateway.authorizer().authorize(principal, &message).map_err(to_etcd_status)
    }

    /// Starts auditing one message of a stream.
    pub(super) fn audit_message<T: RequiresKeys>(
        &self,
        principal: &Principal,
        rpc: Rpc,
        message: &T,
    ) -> PendingAudit {
        let call = rpc.path().trim_start_matches('/');
        self.gateway.authorizer().audit_request(
            principal,
            call,
            &InKeyspace(&self.keyspace, message),
        )
    }

    /// Checks and audits a new watch. Its stream depends on the permission until the guard is dropped.
    pub(super) fn authorize_watch(
        &self,
        principal: &Principal,
        create: &WatchCreateRequest,
    ) -> Result<PermissionGuard, Status> {
        let audit = self.audit_message(principal, Rpc::EtcdWatchWatch, create);
        let message = InKeyspace(&self.keyspace, create);
        let guard = self.gateway.authorizer().authorize_scoped(principal, &message);
        audit.finish(guard.as_ref().map_or_else(|error| error.code(), |_| Code::Ok));
        guard.map_err(to_etcd_status)
    }

    /// Checks that the caller may revoke a lease, which deletes its keys.
    pub(super) async fn authorize_revoke(
        &self,
        request: &Request<LeaseRevokeRequest>,
        deadline: Instant,
    ) -> Result<(), Status> {
        let principal = Principal::from_extensions(request.extensions());
        let id = request.get_ref().id;
        // No lease has ID 0, and looking it up would return all leases.
        if id == 0 || self.gateway.authorizer().may_use_any_lease(&principal, &self.keyspace) {
            return Ok(());
        }
        let Some(lease) = self.look_up_lease(id, true, deadline).await? else {
            return Ok(());
        };
        let permitted =
            self.gateway.authorizer().authorize_revoke(&principal, self.lease_access(&lease));
        permitted.map_err(to_etcd_status)
    }

    /// Checks that the caller may renew a lease, which keeps its keys alive.
    pub(super) async fn authorize_renewal(
        &self,
        principal: &Principal,
        id: i64,
        deadline: Instant,
    ) -> Result<(), Status> {
        if id == 0 || self.gateway.authorizer().may_use_any_lease(principal, &self.keyspace) {
            return Ok(());
        }
        let keys = match self.local_lease_keys(id) {
            Some(keys) => keys,
            None => self.look_up_lease(id, true, deadline).await?.unwrap_or_default().keys,
        };
        self.authorize_attached_keys(principal, id, &keys, Write)
    }

    /// The keys of a lease, if this node's replica follows a leader and knows the lease. Like etcd, renewals
    /// rely on this, which saves them a round trip.
    fn local_lease_keys(&self, id: i64) -> Option<Vec<Bytes>> {
        let (node, catalog) = (self.gateway.node(), self.gateway.node().catalog());
        let (keyspace, range) = find_keyspace(&catalog, &self.keyspace).ok()?;
        let group = node.group(range.id).filter(|group| node.has_working_leader(group))?;
        attached_keys(&group, &prefix(keyspace), LeaseId(id.cast_unsigned()))
    }

    /// Checks that the caller may attach the keys of a change to their leases. The change itself reports a
    /// lease that does not exist.
    #[boxed_future]
    pub(super) async fn authorize_leased_keys(
        &self,
        change: &Change,
        deadline: Instant,
    ) -> Result<(), Status> {
        let mut leased = LeasedKeys::new();
        match change {
            Change::Put(put) => add_leased_key(put, &mut leased),
            Change::Txn(txn) => add_leased_keys(txn, &mut leased),
            Change::DeleteRange(_) | Change::Compact(_) => {}
        }
        let Some(principal) = &self.principal else {
            return Ok(());
        };
        if leased.is_empty()
            || self.gateway.authorizer().may_use_any_lease(principal, &self.keyspace)
        {
            return Ok(());
        }
        let mut checks = Vec::with_capacity(leased.len());
        for (id, keys) in leased {
            checks.push(async move {
                let lease = self.look_up_lease(id, false, deadline).await?;
                if lease.is_none_or(|lease| {
                    self.gateway.authorizer().owns_lease(principal, Author(lease.owner))
                }) {
                    return Ok(());
                }
                let Some(lease) = self.look_up_lease(id, true, deadline).await? else {
                    return Ok(());
                };
                let permitted = self.gateway.authorizer().authorize_attach(
                    principal,
                    self.lease_access(&lease),
                    &keys,
                );
                permitted.map_err(to_etcd_status)
            });
        }
        let checks = stream::iter(checks).buffer_unordered(LEASE_LOOKUPS_MAX);
        checks.try_collect::<()>().await
    }

    #[boxed_future]
    async fn look_up_lease(
        &self,
        id: i64,
        keys: bool,
        deadline: Instant,
    ) -> Result<Option<EtcdLease>, Status> {
        let id = id.cast_unsigned();
        let (_, leases) = self.leases(EtcdLeaseLook { id, keys }, deadline).await?;
        Ok(leases.into_iter().next())
    }

    fn lease_access<'a>(&'a self, lease: &'a EtcdLease) -> LeaseAccess<'a> {
        LeaseAccess {
            keyspace: &self.keyspace,
            id: lease.id,
            owner: Author(lease.owner),
            attached: &lease.keys,
        }
    }

    /// Checks a permission on the keys attached to a lease.
    pub(super) fn authorize_attached_keys(
        &self,
        principal: &Principal,
        id: i64,
        keys: &[Bytes],
        permission: Permission,
    ) -> Result<(), Status> {
        let (id, authorizer) = (id.cast_unsigned(), self.gateway.authorizer());
        // The authorizer takes a list of the maximum length for incomplete. That of a single range never is.
        let permitted = keys.chunks(LEASE_KEYS_MAX - 1).try_for_each(|keys| {
            authorizer.authorize_attached_keys(principal, &self.keyspace, id, keys, permission)
        });
        permitted.map_err(to_etcd_status)
    }
}

/// The keys that a change attaches to leases, by lease ID.
type LeasedKeys = BTreeMap<i64, Vec<Bytes>>;

fn add_leased_key(put: &PutRequest, leased: &mut LeasedKeys) {
    if put.lease != 0 {
        leased.entry(put.lease).or_default().push(put.key.clone());
    }
}

fn add_leased_keys(txn: &TxnRequest, leased: &mut LeasedKeys) {
    for operation in txn.success.iter().chain(&txn.failure) {
        match &operation.request {
            Some(request_op::Request::RequestPut(put)) => add_leased_key(put, leased),
            Some(request_op::Request::RequestTxn(nested)) => add_leased_keys(nested, leased),
            Some(
                request_op::Request::RequestRange(_) | request_op::Request::RequestDeleteRange(_),
            )
            | None => {}
        }
    }
}

/// Converts etcd's `key` and `range_end` to a set of keys.
fn span(key: &Bytes, range_end: &Bytes) -> Keys {
    if range_end.is_empty() {
        return Keys::One(key.clone());
    }
    let Span { start, end } = Span::from_request(key, range_end);
    Keys::Interval(start, end.unwrap_or_default())
}

impl RequiresKeys for RangeRequest {
    fn wants(&self, check: KeyCheck<'_>) -> Result<(), AccessError> {
        check(span(&self.key, &self.range_end), Read)
    }
}

impl RequiresKeys for PutRequest {
    fn wants(&self, check: KeyCheck<'_>) -> Result<(), AccessError> {
        if self.prev_kv {
            check(Keys::One(self.key.clone()), Read)?;
        }
        check(Keys::One(self.key.clone()), Write)
    }
}

impl RequiresKeys for DeleteRangeRequest {
    fn wants(&self, check: KeyCheck<'_>) -> Result<(), AccessError> {
        if self.prev_kv {
            check(span(&self.key, &self.range_end), Read)?;
        }
        check(span(&self.key, &self.range_end), Write)
    }
}

impl RequiresKeys for TxnRequest {
    fn wants(&self, check: KeyCheck<'_>) -> Result<(), AccessError> {
        for compare in &self.compare {
            check(span(&compare.key, &compare.range_end), Read)?;
        }
        let mut operations = self.success.iter().chain(&self.failure);
        operations.try_for_each(|operation| operation.wants(check))
    }
}

impl RequiresKeys for RequestOp {
    fn wants(&self, check: KeyCheck<'_>) -> Result<(), AccessError> {
        match &self.request {
            Some(request_op::Request::RequestRange(range)) => range.wants(check),
            Some(request_op::Request::RequestPut(put)) => put.wants(check),
            Some(request_op::Request::RequestDeleteRange(delete)) => delete.wants(check),
            Some(request_op::Request::RequestTxn(txn)) => txn.wants(check),
            // Validation rejects an empty operation later.
            None => Ok(()),
        }
    }
}

impl RequiresKeys for WatchCreateRequest {
    fn wants(&self, check: KeyCheck<'_>) -> Result<(), AccessError> {
        check(span(&self.key, &self.range_end), Read)
    }
}

/// Implements `RequiresKeys` for lease calls, which name no key.
macro_rules! keyless_requests {
    ($($message:ty),*) => {
        $(impl RequiresKeys for $message {
            const NEEDS_ANY_WRITE: bool = true;

            fn wants(&self, _: KeyCheck<'_>) -> Result<(), AccessError> {
                Ok(())
            }
        })*
    };
}
keyless_requests!(
    LeaseGrantRequest,
    LeaseRevokeRequest,
    LeaseKeepAliveRequest,
    LeaseTimeToLiveRequest
);

impl RequiresKeys for AlarmRequest {
    /// Listing alarms needs no permission.
    fn wants(&self, check: KeyCheck<'_>) -> Result<(), AccessError> {
        match self.action {
            0 => Ok(()),
            _ => check(Keys::ALL, Admin),
        }
    }
}

/// Joining a queue needs read and write permission on its prefix.
fn check_queue(name: &[u8], check: KeyCheck<'_>) -> Result<(), AccessError> {
    check(Keys::Prefix(prefix_of(name)), Read)?;
    check(Keys::Prefix(prefix_of(name)), Write)
}

impl RequiresKeys for LockRequest {
    fn wants(&self, check: KeyCheck<'_>) -> Result<(), AccessError> {
        check_queue(&self.name, check)
    }
}

impl RequiresKeys for UnlockRequest {
    fn wants(&self, check: KeyCheck<'_>) -> Result<(), AccessError> {
        check(Keys::One(self.key.clone()), Write)
    }
}

impl RequiresKeys for CampaignRequest {
    fn wants(&self, check: KeyCheck<'_>) -> Result<(), AccessError> {
        check_queue(&self.name, check)
    }
}

impl RequiresKeys for LeaderRequest {
    fn wants(&self, check: KeyCheck<'_>) -> Result<(), AccessError> {
        check(Keys::Prefix(prefix_of(&self.name)), Read)
    }
}

/// `Proclaim` and `Resign` compare the leader's key before changing it, so they need both permissions.
fn check_leader_key(leader: Option<&LeaderKey>, check: KeyCheck<'_>) -> Result<(), AccessError> {
    let key = leader.map(|leader| leader.key.clone()).unwrap_or_default();
    check(Keys::One(key.clone()), Read)?;
    check(Keys::One(key), Write)
}

impl RequiresKeys for ProclaimRequest {
    fn wants(&self, check: KeyCheck<'_>) -> Result<(), AccessError> {
        check_leader_key(self.leader.as_ref(), check)
    }
}

impl RequiresKeys for ResignRequest {
    fn wants(&self, check: KeyCheck<'_>) -> Result<(), AccessError> {
        check_leader_key(self.leader.as_ref(), check)
    }
}
