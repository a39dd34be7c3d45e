//! The key-value operations, one per file. Each validates its request, plans the consistency level, and
//! calls the path that serves it. Leases, outcomes and waits for convergence have no level to choose, so
//! `execute` passes them straight to their path. Requests enter through `retries`.

mod aggregate;
mod batch;
mod compare_and_set;
mod delete;
mod delete_prefix;
mod get;
mod history;
mod linked_lease;
mod put;
mod query;
mod rehearsal;
mod retries;
mod scan;
mod touch;
mod txn;
mod update;

use std::sync::Arc;

use quorate_proto::v1::pipeline_request::Request;
use quorate_raft::RaftNode;

use crate::causality::Causality;
use crate::eventual::EventualPath;
use crate::query::Queries;
use crate::request::admission::Admission;
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::opaque::ClusterTag;
use crate::request::response::{BoxedResult, OperationResponse};
use crate::request::schema::Schemas;
use crate::request::validate;
use crate::routing::Router;
use crate::scan::Scanner;
use crate::strong::StrongPath;
use crate::strong::read_point::ReadPoints;
use crate::strong::txn::Transactions;

/// Validates each request, plans its level, and passes it to the path that serves that level.
pub(crate) struct Operations {
    pub(crate) node: RaftNode,
    pub(crate) cluster: ClusterTag,
    pub(crate) admission: Admission,
    pub(crate) schemas: Arc<Schemas>,
    pub(crate) router: Arc<Router>,
    pub(crate) causality: Arc<Causality>,
    pub(crate) read_points: Arc<ReadPoints>,
    pub(crate) strong: Arc<StrongPath>,
    pub(crate) transactions: Arc<Transactions>,
    pub(crate) eventual: Arc<EventualPath>,
    pub(crate) scanner: Arc<Scanner>,
    pub(crate) queries: Arc<Queries>,
}

quorate_types::send_and_sync!(
    Operations: node, cluster, admission, schemas, router, causality, read_points, strong,
    transactions, eventual, scanner, queries,
);

impl Operations {
    /// Executes a request of any kind, without admission control.
    pub(crate) async fn execute(&self, request: &Request, context: Context) -> BoxedResult {
        // Each operation returns a boxed future. Otherwise every request's future would be as large as that
        // of the largest operation, which wastes memory in callers that hold many.
        reject_unsupported_fence(request)?;
        match request {
            Request::Get(body) => pack(self.get(body, context).await),
            Request::Put(body) => pack(self.put(body, context).await),
            Request::Delete(body) => pack(self.delete(body.clone(), context).await),
            Request::Scan(body) => pack(self.scan(body.clone(), context).await),
            Request::Query(body) => pack(self.query(body.clone(), context).await),
            Request::Aggregate(body) => pack(self.aggregate(body.clone(), context).await),
            Request::Batch(body) => pack(self.batch(body.clone(), context).await),
            Request::CompareAndSet(body) => pack(self.compare_and_set(body.clone(), context).await),
            Request::Touch(body) => pack(self.touch(body, context).await),
            Request::Txn(body) => pack(self.txn(body.clone(), context).await),
            Request::History(body) => pack(self.history(body.clone(), context).await),
            Request::Outcome(body) => pack(self.strong.outcome(body.clone(), context).await),
            Request::Update(body) => {
                validate::map_deletes(body.change.as_ref())?;
                pack(self.update(body.clone(), context).await)
            }
            Request::AwaitConverged(body) => {
                pack(self.eventual.await_converged(body.clone(), context).await)
            }
            Request::LeaseGrant(body) => pack(self.strong.lease_grant(body.clone(), context).await),
            Request::LeaseKeepAlive(body) => {
                pack(self.strong.lease_keep_alive(body.clone(), context).await)
            }
            Request::LeaseRevoke(body) => {
                pack(self.strong.lease_revoke(body.clone(), context).await)
            }
            Request::LeaseShow(body) => pack(self.strong.lease_show(body.clone(), context).await),
        }
    }
}

fn pack(result: Result<impl OperationResponse, GatewayError>) -> BoxedResult {
    result.map(|response| Box::new(response.pack()))
}

/// Rejects a fence on any request that does not support one. Fences apply to a single key.
fn reject_unsupported_fence(request: &Request) -> Result<(), GatewayError> {
    let supports_fence = match request {
        Request::Get(get) => get.at_revision == 0,
        Request::Delete(delete) => !delete.prefix,
        Request::Put(_) | Request::CompareAndSet(_) | Request::Touch(_) => true,
        _ => false,
    };
    match request.consistency() {
        Some(consistency) if consistency.fence && !supports_fence => Err(GatewayError::field(
            "consistency.fence",
            "a fence applies only to a get, put, delete, touch or compare-and-set of one key at the latest revision",
        )),
        Some(_) | None => Ok(()),
    }
}
