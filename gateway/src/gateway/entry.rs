//! The entry point of every key or lease request from a client, over gRPC or HTTP.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_cluster::access::Permission::Read;
use quorate_cluster::access::view::User;
use quorate_proto::v1::pipeline_request::Request;
use quorate_proto::v1::{self, operation, pipeline_response::Response};
use quorate_types::{LeaseId, Mode};

use crate::access::Principal;
use crate::access::audit::code_of;
use crate::gateway::Gateway;
use crate::gateway::dispatch::request_bytes;
use crate::metrics::OperationLabel;
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::fields;
use crate::request::response::{BoxedResult, payload_bytes, receipt_in};

impl Gateway {
    /// Completes a client's request, authorizes it and serves it.
    ///
    /// # Errors
    ///
    /// `UNAUTHENTICATED`, `PERMISSION_DENIED`, or any error of [`Gateway::serve`].
    pub(crate) async fn authorize_and_serve(
        &self,
        principal: &Principal,
        request: &mut Request,
        mut context: Context,
    ) -> BoxedResult {
        fields::fill_defaults(request, &mut context, |name| {
            let catalog = self.node().catalog();
            catalog.keyspace(name).is_some_and(|keyspace| keyspace.options.mode == Mode::Eventual)
        });
        let call = OperationLabel::for_request(request).name();
        let audit = self.shared.authorizer.audit_request(principal, call, request);
        let traceparent = principal.traceparent.as_deref();
        let timed = self.shared.slow_requests.time(request, context.arrived, traceparent);
        let mut result = self.serve_with_limits(principal, timed.request, context).await;
        timed.finish(&mut result);
        audit.finish(code_of(&result));
        if let Ok(response) = &mut result
            && let Some(receipt) = receipt_in(response)
        {
            fields::report_ignored(request, receipt);
        }
        result
    }

    /// Checks the caller's permissions and limits, and serves its request.
    pub(super) async fn serve_with_limits(
        &self,
        principal: &Principal,
        request: &mut Request,
        context: Context,
    ) -> BoxedResult {
        self.shared.authorizer.authorize(principal, request)?;
        let admit = |user: &User| {
            let in_flight = match operation_count(request) {
                Some(operations) => self.shared.authorizer.accounts().admit(user, operations)?,
                None => None,
            };
            Ok::<_, GatewayError>((user.author(), in_flight))
        };
        let (author, mut in_flight) =
            self.shared.authorizer.with_user(principal, admit).transpose()?.unwrap_or_default();
        if let Some(in_flight) = &mut in_flight {
            in_flight.add_request_bytes(request_bytes(request));
        }
        let is_unknown = |name: &&str| self.node().catalog().keyspace(name).is_none();
        if let Some(name) = request.keyspace().filter(is_unknown) {
            let operation = OperationLabel::for_request(request);
            let count =
                |error: &GatewayError| self.meters().record_failure(operation, error.code());
            self.check_serving(request, &context).inspect_err(count)?;
            self.shared.router.require_keyspace(name, &context).await.inspect_err(count)?;
            // Check again, against the catalog that will serve the request.
            self.shared.authorizer.authorize(principal, request)?;
        }
        match request {
            Request::LeaseRevoke(revoke) => {
                let authorization =
                    self.authorize_lease_revoke(principal, &revoke.keyspace, revoke.id, context);
                authorization.await?;
            }
            Request::LeaseKeepAlive(renewal)
                if !self.shared.authorizer.may_use_any_lease(principal, &renewal.keyspace) =>
            {
                let context = Context { author, ..context };
                return self.authorize_and_renew(principal, renewal, context).await;
            }
            Request::Outcome(outcome) => {
                self.shared.authorizer.authorize_outcome(principal, &outcome.handle)?
            }
            _ => {}
        }
        let leased = leased_keys(request);
        if !leased.is_empty()
            && let Some(keyspace) = request.keyspace()
            && !self.shared.authorizer.may_use_any_lease(principal, keyspace)
        {
            self.authorize_leased_keys(principal, keyspace, leased, context).await?;
        }
        let keyspace = match request {
            Request::LeaseShow(show) => Some(show.keyspace.clone()),
            _ => None,
        };
        let response = self.dispatch(request, Context { author, ..context }).await?;
        if let Some(in_flight) = in_flight {
            in_flight.meter.charge(payload_bytes(&response));
        }
        if let (Some(keyspace), Response::LeaseShow(lease)) = (keyspace, &*response) {
            self.shared.authorizer.authorize_attached_keys(
                principal,
                &keyspace,
                lease.id,
                &lease.keys,
                Read,
            )?;
        }
        Ok(response)
    }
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
