//! A request whose range ends while it is under way: it is served again, by the ranges that have the
//! keys now. A write keeps its name, which these know as well: what was applied is not applied again,
//! and where nobody can be asked whether it was, no answer says that it was not.

use std::time::Duration;

use quorate_cluster::catalog::KeyspaceView;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_types::{RangeId, RequestHandle};

use crate::gateway::Gateway;
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::key::keyspace_of;
use crate::request::request_ids::wire_name;
use crate::routing::leader::truthful;

/// Between two attempts at a range that is being joined.
const JOIN_PAUSE: Duration = Duration::from_millis(10);

/// No result of a batch says that a write was not done which a range may have applied before it ended.
pub(crate) fn tell_truthfully(batch: &mut v1::BatchResponse, lost: Option<RequestHandle>) {
    if lost.is_none() {
        return;
    }
    let failed = batch.results.iter_mut();
    for error in failed.filter_map(|result| result.error.as_mut()) {
        let told = GatewayError::Remote(Box::new(std::mem::take(error)));
        *error = v1::Error::from(truthful(told, lost));
    }
}

impl Gateway {
    /// Serves a request, again where its range ends meanwhile.
    ///
    /// # Errors
    ///
    /// [`GatewayError`], which says what the request did to the data.
    pub(crate) async fn execute_through_splits(
        &self,
        request: Request,
        context: Context,
    ) -> Result<Response, GatewayError> {
        let catalog = self.node().catalog();
        let keyspace = keyspace_of(&request).and_then(|name| catalog.keyspace(name));
        // That a range is to end may not be known here yet. Who sent a request on keeps the copy, and a
        // batch sends again what was not served.
        if context.forwarded.is_some()
            || matches!(request, Request::Batch(_))
            || !keyspace.is_some_and(KeyspaceView::has_changing_ranges)
        {
            return self.execute(request, context).await;
        }
        let (request, is_named_here) = self.named(request);
        let context = Context {
            is_named_here,
            ..context
        };
        match self.execute(request.clone(), context).await {
            Err(ended @ GatewayError::RangeEnded { .. }) => {
                Box::pin(self.execute_again(request, context, ended)).await
            }
            served => served,
        }
    }

    /// Serves a request whose range has ended by those that have its keys now.
    async fn execute_again(
        &self,
        request: Request,
        context: Context,
        ended: GatewayError,
    ) -> Result<Response, GatewayError> {
        // Of a write that a range may have applied before it ended.
        let mut lost: Option<RequestHandle> = None;
        let mut served = Err(ended);
        while let Err(GatewayError::RangeEnded { range, handle }) = served {
            lost = lost.or(handle);
            if context.is_over() {
                break;
            }
            self.until_heirs_serve(range).await;
            served = self.execute(request.clone(), context).await;
        }
        served.map_err(|error| truthful(error, lost))
    }

    /// Waits a moment if a range has ended, and the one that joins it with its neighbour has not begun.
    pub(crate) async fn until_heirs_serve(&self, range: RangeId) {
        if self.node().catalog().serves(range) {
            tokio::time::sleep(JOIN_PAUSE).await;
        }
    }

    /// The request with a name, and whether that is ours: of a write whose client chose none.
    fn named(&self, mut request: Request) -> (Request, bool) {
        let name = match &mut request {
            Request::Put(put) => &mut put.request_id,
            Request::Delete(delete) => &mut delete.request_id,
            Request::CompareAndSet(cas) => &mut cas.request_id,
            Request::Txn(txn) => &mut txn.request_id,
            Request::Update(update) => &mut update.request_id,
            Request::LeaseGrant(grant) => &mut grant.request_id,
            Request::LeaseRevoke(revoke) => &mut revoke.request_id,
            Request::Get(_)
            | Request::Batch(_)
            | Request::Scan(_)
            | Request::Query(_)
            | Request::Aggregate(_)
            | Request::History(_)
            | Request::Outcome(_)
            | Request::AwaitConverged(_)
            | Request::LeaseKeepAlive(_)
            | Request::LeaseShow(_) => return (request, false),
        };
        let is_named_here = name.is_none();
        if is_named_here {
            *name = wire_name(&self.names().next(self.node().clock()));
        }
        (request, is_named_here)
    }
}
