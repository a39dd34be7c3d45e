//! `etcdserverpb.Lease`: grants, revokes, renews and lists leases.

use std::pin::Pin;
use std::time::Duration;

use futures::{Stream, StreamExt};
use quorate_cluster::access::Permission;
use quorate_gateway::access::Principal;
use quorate_proto::Rpc;
use quorate_proto::etcd::etcdserverpb::lease_server::Lease;
use quorate_proto::etcd::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use quorate_proto::internal::etcd_answer::Answer;
use quorate_proto::internal::etcd_call::Call;
use quorate_proto::internal::{
    EtcdLease, EtcdLeaseLook, LeaseGrant, LeaseRenew, LeaseRevoke, command,
};
use quorate_types::LeaseId;
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status, Streaming};

use super::{EtcdStore, TIMEOUT_DEFAULT, deadline_of, errors, unexpected_outcome};

/// Maximum TTL, in seconds.
const TTL_MAX_SECONDS: i64 = 9_000_000_000;
/// Minimum TTL, in seconds. A shorter TTL is raised to it, as etcd does with its default election timeout.
const TTL_MIN_SECONDS: i64 = 2;
const MICROS_PER_SECOND: i64 = 1_000_000;
/// Maximum number of keep-alives in flight per stream. At the limit, no more are read.
const KEEP_ALIVES_IN_FLIGHT_MAX: usize = 64;

impl EtcdStore {
    /// Grants a lease. If the ID is 0, one is generated.
    ///
    /// # Errors
    ///
    /// The errors of etcd's `LeaseGrant`.
    pub(crate) async fn lease_grant(
        &self,
        request: LeaseGrantRequest,
        deadline: Instant,
    ) -> Result<LeaseGrantResponse, Status> {
        if request.ttl > TTL_MAX_SECONDS {
            return Err(errors::lease_ttl_too_large());
        }
        let ttl = request.ttl.max(TTL_MIN_SECONDS);
        let id = match request.id {
            0 => self.generate_lease_id()?,
            id => id,
        };
        let grant = LeaseGrant {
            id: id.cast_unsigned(),
            ttl: (ttl * MICROS_PER_SECOND).cast_unsigned(),
            owner: self.author.0,
        };
        let operation = command::Operation::LeaseGrant(grant);
        let reply = self.propose(operation, deadline).await?;
        match reply.answer {
            Some(Answer::Held(true)) => Ok(LeaseGrantResponse {
                header: Some(self.header(reply.revision, reply.term)),
                id,
                ttl,
                error: String::new(),
            }),
            Some(Answer::Held(false)) => Err(errors::lease_exists()),
            _ => Err(unexpected_outcome()),
        }
    }

    fn generate_lease_id(&self) -> Result<i64, Status> {
        let name = self.gateway.causality().resolve_write_id(None)?;
        Ok(LeaseId::drawn(&name.id).0.cast_signed())
    }

    async fn lease_revoke(
        &self,
        request: LeaseRevokeRequest,
        deadline: Instant,
    ) -> Result<LeaseRevokeResponse, Status> {
        let revoke = LeaseRevoke { id: request.id.cast_unsigned() };
        let operation = command::Operation::LeaseRevoke(revoke);
        let reply = self.propose(operation, deadline).await?;
        match reply.answer {
            Some(Answer::Held(true)) => {
                Ok(LeaseRevokeResponse { header: Some(self.header(reply.revision, reply.term)) })
            }
            Some(Answer::Held(false)) => Err(errors::lease_not_found()),
            _ => Err(unexpected_outcome()),
        }
    }

    /// Renews a lease for its full TTL. The response for an unknown lease has a TTL of 0.
    async fn keep_alive(
        &self,
        principal: &Principal,
        id: i64,
    ) -> Result<LeaseKeepAliveResponse, Status> {
        let keep = LeaseRenew { ids: vec![id.cast_unsigned()] };
        let deadline = Instant::now() + TIMEOUT_DEFAULT;
        self.authorize_renewal(principal, id, deadline).await?;
        let reply = self.call(Call::Keep(keep), deadline).await?;
        let Some(Answer::Kept(renewed)) = reply.answer else {
            return Err(unexpected_outcome());
        };
        let ttl = renewed.ttls.first().copied().unwrap_or(0);
        Ok(LeaseKeepAliveResponse {
            header: Some(self.header(reply.revision, reply.term)),
            id,
            ttl: ttl.cast_signed() / MICROS_PER_SECOND,
        })
    }

    pub(super) async fn leases(
        &self,
        query: EtcdLeaseLook,
        deadline: Instant,
    ) -> Result<(super::ResponseHeader, Vec<EtcdLease>), Status> {
        let reply = self.call(Call::Lease(query), deadline).await?;
        match reply.answer {
            Some(Answer::Leases(leases)) => {
                Ok((self.header(reply.revision, reply.term), leases.leases))
            }
            _ => Err(unexpected_outcome()),
        }
    }

    async fn time_to_live(
        &self,
        request: LeaseTimeToLiveRequest,
        deadline: Instant,
    ) -> Result<LeaseTimeToLiveResponse, Status> {
        let query =
            EtcdLeaseLook { id: request.id.cast_unsigned(), keys: request.keys && request.id != 0 };
        // In this lookup an ID of 0 selects all leases, so discard the result.
        let (header, leases) = match query.id {
            0 => (self.leases(query, deadline).await?.0, Vec::new()),
            _ => self.leases(query, deadline).await?,
        };
        let not_found = LeaseTimeToLiveResponse {
            header: Some(header),
            id: request.id,
            ttl: -1,
            ..LeaseTimeToLiveResponse::default()
        };
        let Some(mut lease) = leases.into_iter().next() else {
            return Ok(not_found);
        };
        self.reserve_keys_memory(&mut lease.keys)?;
        let left = Duration::from_micros(lease.remaining);
        Ok(LeaseTimeToLiveResponse {
            ttl: i64::try_from(left.as_secs()).unwrap_or(i64::MAX),
            granted_ttl: lease.ttl.cast_signed() / MICROS_PER_SECOND,
            keys: lease.keys,
            ..not_found
        })
    }
}

/// The implementation of etcd's `Lease` service.
#[derive(Clone, Debug)]
pub(super) struct LeaseService(pub(super) EtcdStore);

#[tonic::async_trait]
impl Lease for LeaseService {
    async fn lease_grant(
        &self,
        request: Request<LeaseGrantRequest>,
    ) -> Result<Response<LeaseGrantResponse>, Status> {
        let store = self.0.authorize_change(&request)?;
        let deadline = deadline_of(request.metadata())?;
        let response = store.lease_grant(request.into_inner(), deadline).await?;
        Ok(Response::new(response))
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let deadline = deadline_of(request.metadata())?;
        let store = self.0.authorize_change(&request)?;
        store.authorize_revoke(&request, deadline).await?;
        let response = store.lease_revoke(request.into_inner(), deadline).await?;
        Ok(Response::new(response))
    }

    type LeaseKeepAliveStream =
        Pin<Box<dyn Stream<Item = Result<LeaseKeepAliveResponse, Status>> + Send>>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let store = self.0.clone();
        let principal = Principal::from_extensions(request.extensions()).per_request();
        let renewed = request.into_inner().map(move |message| {
            let (store, principal) = (store.clone(), principal.clone());
            async move {
                let message = message?;
                let audit = store.audit_message(&principal, Rpc::EtcdLeaseLeaseKeepAlive, &message);
                let result = match store.authorize_message(&principal, &message) {
                    Ok(()) => store.keep_alive(&principal, message.id).await,
                    Err(refusal) => Err(refusal),
                };
                audit.finish(result.as_ref().map_or_else(Status::code, |_| Code::Ok));
                result
            }
        });
        let renewed = renewed.buffered(KEEP_ALIVES_IN_FLIGHT_MAX);
        Ok(Response::new(Box::pin(renewed)))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let deadline = deadline_of(request.metadata())?;
        self.0.authorize(&request)?;
        let principal = Principal::from_extensions(request.extensions());
        let response = self.0.time_to_live(request.into_inner(), deadline).await?;
        self.0.authorize_attached_keys(
            &principal,
            response.id,
            &response.keys,
            Permission::Read,
        )?;
        Ok(Response::new(response))
    }

    async fn lease_leases(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        let deadline = deadline_of(request.metadata())?;
        let (header, leases) = self.0.leases(EtcdLeaseLook::default(), deadline).await?;
        let leases = leases.into_iter().map(|lease| LeaseStatus { id: lease.id.cast_signed() });
        Ok(Response::new(LeaseLeasesResponse { header: Some(header), leases: leases.collect() }))
    }
}
