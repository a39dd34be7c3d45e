//! `v3lockpb.Lock`: the first client in the queue holds the lock for as long as its lease lives. The create
//! revision of its key is a fencing token.

use quorate_proto::etcd::etcdserverpb::{DeleteRangeRequest, RangeRequest};
use quorate_proto::etcd::v3lockpb::lock_server::Lock;
use quorate_proto::etcd::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use tonic::{Request, Response, Status};

use super::EtcdStore;
use super::lock_queue::{WaiterGuard, step_deadline};

/// The implementation of etcd's `Lock` service.
#[derive(Clone, Debug)]
pub(super) struct LockService(pub(super) EtcdStore);

#[tonic::async_trait]
impl Lock for LockService {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let store = self.0.authorize_change(&request)?;
        let LockRequest { name, lease } = request.into_inner();
        let lease = store.lease_or_new(lease).await?;
        let entry = store.enqueue(&name, lease, Default::default()).await?;
        let waiting = WaiterGuard::new(&store, &entry);
        store.wait_turn(&name, &entry).await?;
        let own_key = RangeRequest { key: entry.key.clone(), ..RangeRequest::default() };
        let own_key = store.range(own_key, step_deadline()).await?;
        if own_key.kvs.is_empty() {
            return Err(Status::unknown("mutex: session is expired"));
        }
        waiting.keep();
        Ok(Response::new(LockResponse { header: own_key.header, key: entry.key }))
    }

    async fn unlock(
        &self,
        request: Request<UnlockRequest>,
    ) -> Result<Response<UnlockResponse>, Status> {
        let store = self.0.authorize_change(&request)?;
        let delete =
            DeleteRangeRequest { key: request.into_inner().key, ..DeleteRangeRequest::default() };
        let response = store.delete_range(delete, step_deadline()).await?;
        Ok(Response::new(UnlockResponse { header: response.header }))
    }
}
