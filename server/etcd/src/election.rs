//! `v3electionpb.Election`: the first candidate in the queue is the leader, and publishes a value.

use bytes::Bytes;
use quorate_gateway::request::context::address_of;
use quorate_proto::etcd::etcdserverpb::{PutRequest, ResponseHeader, TxnRequest, request_op};
use quorate_proto::etcd::v3electionpb::election_server::Election;
use quorate_proto::etcd::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use quorate_types::prefix_end;
use tonic::{Request, Response, Status};

use super::EtcdStore;
use super::admission::to_etcd_status;
use super::lock_queue::{WaiterGuard, created_at, operation, prefix_of, step_deadline};
use super::streams::{ResponseStream, Sender, spawn_stream};

/// The implementation of etcd's `Election` service.
#[derive(Clone, Debug)]
pub(super) struct ElectionService(pub(super) EtcdStore);

fn require_leader_key(leader: Option<LeaderKey>) -> Result<LeaderKey, Status> {
    leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))
}

impl EtcdStore {
    async fn proclaim(&self, leader: LeaderKey, value: Bytes) -> Result<ResponseHeader, Status> {
        let put = PutRequest {
            key: leader.key.clone(),
            value,
            lease: leader.lease,
            ..PutRequest::default()
        };
        let txn = TxnRequest {
            compare: vec![created_at(leader.key, leader.rev)],
            success: vec![operation(request_op::Request::RequestPut(put))],
            failure: Vec::new(),
        };
        let response = self.txn(txn, step_deadline()).await?;
        if response.succeeded {
            Ok(response.header.unwrap_or_default())
        } else {
            Err(Status::unknown("election: not leader"))
        }
    }

    /// Sends the current leader, and an update whenever the leader or its value changes.
    async fn observe(self, name: Bytes, sender: Sender<LeaderResponse>) -> Result<(), Status> {
        let prefix = prefix_of(&name);
        let mut last = 0;
        loop {
            let (header, kv) = self.first_entry(&name).await?;
            let revision = header.as_ref().map_or(0, |header| header.revision);
            let mod_revision = kv.as_ref().map_or(0, |kv| kv.mod_revision);
            if mod_revision != 0 && mod_revision != last {
                last = mod_revision;
                if sender.send(Ok(LeaderResponse { header, kv })).await.is_err() {
                    return Ok(());
                }
            }
            let interval = (prefix.clone(), prefix_end(&prefix));
            tokio::select! {
                () = self.wait_change_in(interval, revision, false) => {}
                () = sender.closed() => return Ok(()),
            }
        }
    }
}

#[tonic::async_trait]
impl Election for ElectionService {
    async fn campaign(
        &self,
        request: Request<CampaignRequest>,
    ) -> Result<Response<CampaignResponse>, Status> {
        let store = self.0.authorize_change(&request)?;
        let CampaignRequest { name, lease, value } = request.into_inner();
        let lease = store.lease_or_new(lease).await?;
        let entry = store.enqueue(&name, lease, value.clone()).await?;
        let leader =
            LeaderKey { name: name.clone(), key: entry.key.clone(), rev: entry.revision, lease };
        let waiting = WaiterGuard::new(&store, &entry);
        if entry.before.as_ref().is_some_and(|kv| kv.value != value) {
            store.proclaim(leader.clone(), value).await?;
        }
        store.wait_turn(&name, &entry).await?;
        let (header, first) = store.first_entry(&name).await?;
        // The lease may have expired while waiting.
        if first.is_none_or(|first| first.create_revision != entry.revision) {
            return Err(Status::unknown("election: session is expired"));
        }
        waiting.keep();
        Ok(Response::new(CampaignResponse { header, leader: Some(leader) }))
    }

    async fn proclaim(
        &self,
        request: Request<ProclaimRequest>,
    ) -> Result<Response<ProclaimResponse>, Status> {
        let store = self.0.authorize_change(&request)?;
        let ProclaimRequest { leader, value } = request.into_inner();
        let header = store.proclaim(require_leader_key(leader)?, value).await?;
        Ok(Response::new(ProclaimResponse { header: Some(header) }))
    }

    async fn leader(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<LeaderResponse>, Status> {
        self.0.authorize(&request)?;
        let (header, kv) = self.0.first_entry(&request.into_inner().name).await?;
        match kv {
            Some(kv) => Ok(Response::new(LeaderResponse { header, kv: Some(kv) })),
            None => Err(Status::unknown("election: no leader")),
        }
    }

    type ObserveStream = ResponseStream<LeaderResponse>;

    async fn observe(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        self.0.authorize(&request)?;
        let opened = self.0.gateway.watches().limits().open(address_of(request.extensions()));
        let opened = opened.map_err(to_etcd_status)?;
        let name = request.into_inner().name;
        let store = self.0.clone();
        Ok(Response::new(spawn_stream(move |sender| async move {
            let _opened = opened;
            store.observe(name, sender).await
        })))
    }

    async fn resign(
        &self,
        request: Request<ResignRequest>,
    ) -> Result<Response<ResignResponse>, Status> {
        let store = self.0.authorize_change(&request)?;
        let leader = require_leader_key(request.into_inner().leader)?;
        let header = store.dequeue(leader.key, leader.rev).await?;
        Ok(Response::new(ResignResponse { header: Some(header) }))
    }
}
