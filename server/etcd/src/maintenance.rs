//! `etcdserverpb.Maintenance`: status, alarms, hashes, snapshots and leader transfer.

use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use quorate_gateway::access::Principal;
use quorate_proto::etcd::etcdserverpb::maintenance_server::Maintenance;
use quorate_proto::etcd::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse,
    DowngradeRequest, DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest, HashResponse,
    MoveLeaderRequest, MoveLeaderResponse, SnapshotRequest, SnapshotResponse, StatusRequest,
    StatusResponse,
};
use quorate_proto::internal::EtcdLook;
use quorate_types::NodeId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::pages::Pages;
use super::steps::StepDeadlines;
use super::streams::{ResponseStream, spawn_stream};
use super::unsupported::unsupported;
use super::{EtcdStore, deadline_of, errors, find_keyspace};
use crate::admission::admit_etcd;

/// The etcd version whose API is implemented.
pub(super) const ETCD_VERSION: &str = "3.6.0";
pub(super) const STORAGE_VERSION: &str = "3.6.0";
/// How long Defragment waits for the local replica to catch up. The rest of its work needs no majority.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of snapshots and hashes in progress on a node. A snapshot takes a thread and twice
/// the keyspace's size on disk until its client has read it.
const FULL_READS_MAX: usize = 8;

/// The implementation of etcd's `Maintenance` service.
#[derive(Clone, Debug)]
pub(super) struct MaintenanceService(EtcdStore, Arc<Semaphore>);

impl MaintenanceService {
    pub(super) fn new(store: EtcdStore) -> MaintenanceService {
        MaintenanceService(store, Arc::new(Semaphore::new(FULL_READS_MAX)))
    }

    /// Admits a call that reads the whole keyspace, until the permit is dropped.
    fn admit_full_read(&self) -> Result<OwnedSemaphorePermit, Status> {
        let permit = Arc::clone(&self.1).try_acquire_owned();
        permit.map_err(|_| errors::too_many_requests())
    }
}

impl EtcdStore {
    /// Hashes all rows at a revision (0 for the latest). Returns the hash and the revision used.
    async fn hash(&self, revision: i64, steps: StepDeadlines) -> Result<(u32, i64), Status> {
        let _admitted = admit_etcd(&self.gateway, 0, true)?;
        let mut hash = crc32fast::Hasher::new();
        let mut pages = Pages::all(revision, true);
        while let Some(page) = pages.next(self, steps).await? {
            for row in page.response.kvs {
                hash.update(&row.encode_to_vec());
            }
        }
        Ok((hash.finalize(), pages.revision))
    }
}

/// Formats an alarm as etcd does.
fn format_alarm(alarm: AlarmMember) -> String {
    format!("memberID:{} alarm:{}", alarm.member_id, name_of(&alarm))
}

/// Returns the name of an alarm's type.
pub(super) fn name_of(alarm: &AlarmMember) -> String {
    let kind = AlarmType::try_from(alarm.alarm);
    kind.map_or(alarm.alarm.to_string(), |kind| kind.as_str_name().to_owned())
}

#[tonic::async_trait]
impl Maintenance for MaintenanceService {
    async fn status(
        &self,
        request: Request<StatusRequest>,
    ) -> Result<Response<StatusResponse>, Status> {
        let deadline = deadline_of(request.metadata())?;
        let (reply, state) = self.0.query_state(EtcdLook::default(), deadline).await?;
        let report = self.0.gateway.node().local_report(false, "").await;
        let engine = self.0.gateway.node().engine();
        let bytes = engine.size_bytes();
        let trouble = report.node.map(|node| node.trouble);
        let trouble = trouble.filter(|trouble| !trouble.is_empty());
        let alarms = self.0.with_full_disks(self.0.alarms()?).into_iter().map(format_alarm);
        Ok(Response::new(StatusResponse {
            header: Some(self.0.header(reply.revision, reply.term)),
            version: ETCD_VERSION.to_owned(),
            db_size: bytes.cast_signed(),
            db_size_in_use: engine.used_bytes().min(bytes).cast_signed(),
            leader: state.leader,
            raft_index: state.index,
            raft_applied_index: state.index,
            raft_term: reply.term,
            errors: trouble.into_iter().chain(alarms).collect(),
            storage_version: STORAGE_VERSION.to_owned(),
            ..StatusResponse::default()
        }))
    }

    async fn alarm(
        &self,
        request: Request<AlarmRequest>,
    ) -> Result<Response<AlarmResponse>, Status> {
        self.0.authorize(&request)?;
        let deadline = deadline_of(request.metadata())?;
        let alarms = self.0.alarm(request.into_inner(), deadline).await?;
        let (reply, _) = self.0.query_state(EtcdLook::default(), deadline).await?;
        Ok(Response::new(AlarmResponse {
            header: Some(self.0.header(reply.revision, reply.term)),
            alarms,
        }))
    }

    async fn defragment(
        &self,
        request: Request<DefragmentRequest>,
    ) -> Result<Response<DefragmentResponse>, Status> {
        let deadline = deadline_of(request.metadata())?;
        let (reply, _) = self.0.query_state(EtcdLook::default(), deadline).await?;
        // A follower may not have applied the preceding compaction yet. If it cannot, it frees what it can.
        let latest = EtcdLook { linearizable: true, ..EtcdLook::default() };
        let _ = self.0.query_state(latest, Instant::now() + CATCH_UP_TIMEOUT).await;
        let defragmented = self.0.gateway.node().defragment().await;
        defragmented.map_err(|error| {
            Status::unavailable(format!("etcdserver: failed to defragment: {error}"))
        })?;
        Ok(Response::new(DefragmentResponse {
            header: Some(self.0.header(reply.revision, reply.term)),
        }))
    }

    async fn hash(&self, request: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        let steps = StepDeadlines::from_metadata(request.metadata())?;
        let _permit = self.admit_full_read()?;
        let (hash, revision) = self.0.hash(0, steps).await?;
        Ok(Response::new(HashResponse { header: Some(self.0.header(revision, 0)), hash }))
    }

    async fn hash_kv(
        &self,
        request: Request<HashKvRequest>,
    ) -> Result<Response<HashKvResponse>, Status> {
        let steps = StepDeadlines::from_metadata(request.metadata())?;
        let revision = request.into_inner().revision;
        let _permit = self.admit_full_read()?;
        let (hash, hash_revision) = self.0.hash(revision, steps).await?;
        let (reply, state) = self.0.query_state(EtcdLook::default(), steps.next()).await?;
        Ok(Response::new(HashKvResponse {
            header: Some(self.0.header(reply.revision, reply.term)),
            hash,
            compact_revision: state.compacted,
            hash_revision,
        }))
    }

    type SnapshotStream = ResponseStream<SnapshotResponse>;

    async fn snapshot(
        &self,
        request: Request<SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let steps = StepDeadlines::from_metadata(request.metadata())?;
        let store = self.0.clone();
        let principal = Principal::from_extensions(request.extensions());
        let permit = self.admit_full_read()?;
        Ok(Response::new(spawn_stream(move |parts| async move {
            let _permit = permit;
            store.snapshot(principal, steps, parts).await
        })))
    }

    async fn move_leader(
        &self,
        request: Request<MoveLeaderRequest>,
    ) -> Result<Response<MoveLeaderResponse>, Status> {
        let deadline = deadline_of(request.metadata())?;
        let target = NodeId(request.into_inner().target_id);
        let catalog = self.0.gateway.node().catalog();
        let (_, range) = find_keyspace(&catalog, &self.0.keyspace)?;
        let group = self.0.gateway.node().group(range.id);
        let Some(group) = group.filter(|group| group.is_leader()) else {
            return Err(errors::not_leader());
        };
        if !range.replicas.contains(&target) {
            return Err(errors::bad_leader_transferee());
        }
        if target != self.0.gateway.node_id() {
            // The range would serve nothing until the transfer has timed out.
            if !self.0.gateway.node().peer_reachable(target) {
                return Err(errors::bad_leader_transferee());
            }
            group.transfer_leadership(target, deadline).await.map_err(|_| errors::timed_out())?;
        }
        let (reply, _) = self.0.query_state(EtcdLook::default(), deadline).await?;
        Ok(Response::new(MoveLeaderResponse {
            header: Some(self.0.header(reply.revision, reply.term)),
        }))
    }

    async fn downgrade(
        &self,
        _: Request<DowngradeRequest>,
    ) -> Result<Response<DowngradeResponse>, Status> {
        Err(unsupported("Downgrade"))
    }
}
