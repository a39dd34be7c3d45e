//! What requests of etcd's clients need, each by the keys that it names: as etcd has it, in the one
//! keyspace that they see.

use bytes::Bytes;
use quorate_cluster::access::Permission::{self, Admin, Read, Write};
use quorate_cluster::access::keys::Keys;
use quorate_cluster::access::view::{Need, Refusal, User};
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
use crate::access::{Asker, Demand, Demands, Hold};

/// Takes keys of the keyspace that etcd's clients see, and the permission that they need.
type Wanted<'a> = &'a mut dyn FnMut(Keys, Permission) -> Result<(), Refusal>;

/// What a message needs, in whichever keyspace it is for.
pub(super) trait Wants {
    /// Names the keys of one need after the other.
    fn wants(&self, of: Wanted<'_>) -> Result<(), Refusal>;

    /// Whether some right to write is enough: leases are of no key.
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
    /// Checks what a call needs, before anything is done for it.
    ///
    /// # Errors
    ///
    /// In etcd's words, that it is not permitted.
    pub(super) fn permit<T: Wants>(&self, request: &Request<T>) -> Result<(), Status> {
        self.permit_message(&Asker::of_call(request.extensions()), request.get_ref())
    }

    /// The same for a call that changes keys. Returns the store with the caller as its author.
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

    /// The same for one message of a stream.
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

    /// Checks the keys of a lease: those who end it delete them.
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
        // An id of 0 means all of them, and is no lease's.
        let leases = match id {
            0 => Vec::new(),
            _ => self.leases(look, deadline).await?.1,
        };
        leases
            .iter()
            .try_for_each(|lease| self.permit_attached(&asker, id, &lease.keys, Write))
    }

    /// Checks keys that are attached to a lease.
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

/// What a key and an end of range mean together.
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
            // It is refused for that later.
            None => Ok(()),
        }
    }
}

impl Wants for WatchCreateRequest {
    fn wants(&self, of: Wanted<'_>) -> Result<(), Refusal> {
        of(span(&self.key, &self.range_end), Read)
    }
}

/// Of calls about a lease itself.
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
    /// Seeing alarms takes no right.
    fn wants(&self, of: Wanted<'_>) -> Result<(), Refusal> {
        match self.action {
            0 => Ok(()),
            _ => of(Keys::ALL, Admin),
        }
    }
}

/// Whoever stands in a line reads it, and has a key there.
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

/// Both compare the key before they change it.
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
