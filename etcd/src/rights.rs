//! The permissions that each etcd request needs in the etcd keyspace, derived from the keys it names. The
//! rules follow etcd's.

use bytes::Bytes;
use quorate_cluster::access::Permission::{self, Admin, Read, Write};
use quorate_cluster::access::keys::Keys;
use quorate_cluster::access::view::{Need, Refusal, User};
use quorate_gateway::access::{Asker, Demand, Demands, Hold};
use quorate_proto::etcd::etcdserverpb::{
    AlarmRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
    request_op,
};
use quorate_proto::etcd::v3electionpb::{
    CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest,
};
use quorate_proto::etcd::v3lockpb::{LockRequest, UnlockRequest};
use quorate_proto::internal::EtcdLeaseLook;
use quorate_raft::machine::etcd::Span;
use tokio::time::Instant;
use tonic::{Request, Status};

use super::EtcdStore;
use super::edge::refused;
use super::lock_queue::prefix_of;

/// A callback that checks a permission on keys of the etcd keyspace.
type Wanted<'a> = &'a mut dyn FnMut(Keys, Permission) -> Result<(), Refusal>;

/// The permissions that an etcd message needs, independent of the keyspace.
pub(super) trait Wants {
    /// Calls `check` for each set of keys and the permission needed on it.
    fn wants(&self, of: Wanted<'_>) -> Result<(), Refusal>;

    /// Whether write permission on any key is enough. True for lease calls, which name no key.
    const IS_OF_NO_KEY: bool = false;
}

struct InKeyspace<'a, T>(&'a str, &'a T);

impl<T: Wants> Demands for InKeyspace<'_, T> {
    fn demand(&self, of: Demand<'_>) -> Result<(), Refusal> {
        let InKeyspace(keyspace, message) = self;
        if T::IS_OF_NO_KEY {
            of(Need::Any((*keyspace).into(), Write))?;
        }
        message.wants(&mut |keys, permission| of(Need::Keys((*keyspace).into(), keys, permission)))
    }
}

impl EtcdStore {
    /// Checks the permissions of a call. Must precede any work for the call.
    ///
    /// # Errors
    ///
    /// etcd's authentication and permission errors.
    pub(super) fn permit<T: Wants>(&self, request: &Request<T>) -> Result<(), Status> {
        self.permit_message(&Asker::of_call(request.extensions()), request.get_ref())
    }

    /// Like [`EtcdStore::permit`], for a call that changes keys. Returns the store with the caller as its
    /// author.
    pub(super) fn permit_change<T: Wants>(
        &self,
        request: &Request<T>,
    ) -> Result<EtcdStore, Status> {
        let asker = Asker::of_call(request.extensions());
        self.permit_message(&asker, request.get_ref())?;
        let author = self
            .gateway
            .of_user(&asker, User::author)
            .unwrap_or_default();
        Ok(EtcdStore {
            author,
            ..self.clone()
        })
    }

    /// Like [`EtcdStore::permit`], for one message of a stream.
    pub(super) fn permit_message<T: Wants>(
        &self,
        asker: &Asker,
        message: &T,
    ) -> Result<(), Status> {
        let message = InKeyspace(&self.keyspace, message);
        self.gateway.permit(asker, &message).map_err(refused)
    }

    /// Checks a new watch. Its stream depends on the permission until the guard is dropped.
    pub(super) fn permit_watch(
        &self,
        asker: &Asker,
        create: &WatchCreateRequest,
    ) -> Result<Hold, Status> {
        let message = InKeyspace(&self.keyspace, create);
        let hold = self.gateway.permit_while_held(asker, &message);
        hold.map_err(refused)
    }

    /// Checks write permission on a lease's keys, because revoking the lease deletes them.
    pub(super) async fn permit_end(
        &self,
        request: &Request<LeaseRevokeRequest>,
        deadline: Instant,
    ) -> Result<(), Status> {
        let asker = Asker::of_call(request.extensions());
        let id = request.get_ref().id;
        if !self.gateway.node().catalog().access().is_enabled() {
            return Ok(());
        }
        let look = EtcdLeaseLook {
            id: id.cast_unsigned(),
            keys: true,
        };
        // No lease has ID 0, and looking it up would return all leases.
        let leases = match id {
            0 => Vec::new(),
            _ => self.leases(look, deadline).await?.1,
        };
        leases
            .iter()
            .try_for_each(|lease| self.permit_attached(&asker, id, &lease.keys, Write))
    }

    /// Checks a permission on the keys attached to a lease.
    pub(super) fn permit_attached(
        &self,
        asker: &Asker,
        id: i64,
        keys: &[Bytes],
        permission: Permission,
    ) -> Result<(), Status> {
        let id = id.cast_unsigned();
        let permitted = self
            .gateway
            .permit_attached(asker, &self.keyspace, id, keys, permission);
        permitted.map_err(refused)
    }
}

/// Converts etcd's `key` and `range_end` to a set of keys.
fn span(key: &Bytes, range_end: &Bytes) -> Keys {
    if range_end.is_empty() {
        return Keys::One(key.clone());
    }
    let Span { start, end } = Span::of(key, range_end);
    Keys::Interval(start, end.unwrap_or_default())
}

impl Wants for RangeRequest {
    fn wants(&self, of: Wanted<'_>) -> Result<(), Refusal> {
        of(span(&self.key, &self.range_end), Read)
    }
}

impl Wants for PutRequest {
    fn wants(&self, of: Wanted<'_>) -> Result<(), Refusal> {
        if self.prev_kv {
            of(Keys::One(self.key.clone()), Read)?;
        }
        of(Keys::One(self.key.clone()), Write)
    }
}

impl Wants for DeleteRangeRequest {
    fn wants(&self, of: Wanted<'_>) -> Result<(), Refusal> {
        if self.prev_kv {
            of(span(&self.key, &self.range_end), Read)?;
        }
        of(span(&self.key, &self.range_end), Write)
    }
}

impl Wants for TxnRequest {
    fn wants(&self, of: Wanted<'_>) -> Result<(), Refusal> {
        for compare in &self.compare {
            of(span(&compare.key, &compare.range_end), Read)?;
        }
        let mut operations = self.success.iter().chain(&self.failure);
        operations.try_for_each(|operation| operation.wants(of))
    }
}

impl Wants for RequestOp {
    fn wants(&self, of: Wanted<'_>) -> Result<(), Refusal> {
        match &self.request {
            Some(request_op::Request::RequestRange(range)) => range.wants(of),
            Some(request_op::Request::RequestPut(put)) => put.wants(of),
            Some(request_op::Request::RequestDeleteRange(delete)) => delete.wants(of),
            Some(request_op::Request::RequestTxn(txn)) => txn.wants(of),
            // Validation rejects an empty operation later.
            None => Ok(()),
        }
    }
}

impl Wants for WatchCreateRequest {
    fn wants(&self, of: Wanted<'_>) -> Result<(), Refusal> {
        of(span(&self.key, &self.range_end), Read)
    }
}

/// Implements `Wants` for lease calls, which name no key.
macro_rules! of_no_key {
    ($($message:ty),*) => {
        $(impl Wants for $message {
            const IS_OF_NO_KEY: bool = true;

            fn wants(&self, _: Wanted<'_>) -> Result<(), Refusal> {
                Ok(())
            }
        })*
    };
}
of_no_key!(
    LeaseGrantRequest,
    LeaseRevokeRequest,
    LeaseKeepAliveRequest,
    LeaseTimeToLiveRequest
);

impl Wants for AlarmRequest {
    /// Listing alarms needs no permission.
    fn wants(&self, of: Wanted<'_>) -> Result<(), Refusal> {
        match self.action {
            0 => Ok(()),
            _ => of(Keys::ALL, Admin),
        }
    }
}

/// Joining a queue needs read and write permission on its prefix.
fn in_line(name: &[u8], of: Wanted<'_>) -> Result<(), Refusal> {
    of(Keys::Prefix(prefix_of(name)), Read)?;
    of(Keys::Prefix(prefix_of(name)), Write)
}

impl Wants for LockRequest {
    fn wants(&self, of: Wanted<'_>) -> Result<(), Refusal> {
        in_line(&self.name, of)
    }
}

impl Wants for UnlockRequest {
    fn wants(&self, of: Wanted<'_>) -> Result<(), Refusal> {
        of(Keys::One(self.key.clone()), Write)
    }
}

impl Wants for CampaignRequest {
    fn wants(&self, of: Wanted<'_>) -> Result<(), Refusal> {
        in_line(&self.name, of)
    }
}

impl Wants for LeaderRequest {
    fn wants(&self, of: Wanted<'_>) -> Result<(), Refusal> {
        of(Keys::Prefix(prefix_of(&self.name)), Read)
    }
}

/// `Proclaim` and `Resign` compare the leader's key before changing it, so they need both permissions.
fn of_leader(leader: Option<&LeaderKey>, of: Wanted<'_>) -> Result<(), Refusal> {
    let key = leader.map(|leader| leader.key.clone()).unwrap_or_default();
    of(Keys::One(key.clone()), Read)?;
    of(Keys::One(key), Write)
}

impl Wants for ProclaimRequest {
    fn wants(&self, of: Wanted<'_>) -> Result<(), Refusal> {
        of_leader(self.leader.as_ref(), of)
    }
}

impl Wants for ResignRequest {
    fn wants(&self, of: Wanted<'_>) -> Result<(), Refusal> {
        of_leader(self.leader.as_ref(), of)
    }
}
