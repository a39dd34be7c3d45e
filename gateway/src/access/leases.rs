//! Authorization of requests that do not name their keys. Revoking a lease deletes its attached keys and
//! showing it reveals them, so the caller needs permission for all of those keys. Request handles name only a
//! range.

use quorate_cluster::access::Permission::{self, Read, Write};
use quorate_cluster::access::keys::Keys;
use quorate_cluster::access::view::{AccessError, Requirement, User};
use quorate_cluster::catalog::KeyspaceView;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_types::limits::LEASE_KEYS_MAX;
use quorate_types::{LeaseId, RequestHandle, boxed_future};

use super::Principal;
use super::audit::code_of;
use crate::dispatch::request_bytes;
use crate::gateway::Gateway;
use crate::metrics::OperationLabel;
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::key::keyspace_of;
use crate::request::response::payload_bytes;

impl Gateway {
    /// Authorizes a client's request and serves it.
    ///
    /// # Errors
    ///
    /// `UNAUTHENTICATED`, `PERMISSION_DENIED`, or any error of [`Gateway::serve`].
    pub(crate) async fn authorize_and_serve(
        &self,
        principal: &Principal,
        request: Request,
        context: Context,
    ) -> Result<Response, GatewayError> {
        let call = OperationLabel::for_request(&request).name();
        let audit = self.audit_request(principal, call, &request);
        let result = self.serve_with_limits(principal, request, context).await;
        audit.finish(code_of(&result));
        result
    }

    async fn serve_with_limits(
        &self,
        principal: &Principal,
        request: Request,
        context: Context,
    ) -> Result<Response, GatewayError> {
        self.authorize(principal, &request)?;
        let admit = |user: &User| {
            let in_flight = match operation_count(&request) {
                Some(operations) => self.accounts().admit(user, operations)?,
                None => None,
            };
            Ok::<_, GatewayError>((user.author(), in_flight))
        };
        let (author, mut in_flight) = self
            .with_user(principal, admit)
            .transpose()?
            .unwrap_or_default();
        if let Some(in_flight) = &mut in_flight {
            in_flight.add_request_bytes(request_bytes(&request));
        }
        if let Some(name) = keyspace_of(&request)
            && self.node().catalog().keyspace(name).is_none()
        {
            let learned = self.learn_keyspace(name);
            // On timeout, the request is refused based on this node's catalog.
            let _ = tokio::time::timeout_at(context.deadline, learned).await;
            // Check again, against the catalog that will serve the request.
            self.authorize(principal, &request)?;
        }
        match &request {
            Request::LeaseRevoke(revoke) => {
                let authorization =
                    self.authorize_lease_revoke(principal, &revoke.keyspace, revoke.id, context);
                Box::pin(authorization).await?;
            }
            Request::Outcome(outcome) => self.authorize_outcome(principal, &outcome.handle)?,
            _ => {}
        }
        let keyspace = match &request {
            Request::LeaseShow(show) => Some(show.keyspace.clone()),
            _ => None,
        };
        let response = self.serve(request, Context { author, ..context }).await?;
        if let Some(in_flight) = in_flight {
            in_flight.meter.charge(payload_bytes(&response));
        }
        if let (Some(keyspace), Response::LeaseShow(lease)) = (keyspace, &response) {
            self.authorize_attached_keys(principal, &keyspace, lease.id, &lease.keys, Read)?;
        }
        Ok(response)
    }

    /// Checks that the caller may revoke a lease, which needs write permission on all attached keys.
    #[boxed_future]
    async fn authorize_lease_revoke(
        &self,
        principal: &Principal,
        keyspace: &str,
        id: u64,
        context: Context,
    ) -> Result<(), GatewayError> {
        if self.is_allowed_on_keyspace(principal, keyspace, Write) {
            return Ok(());
        }
        let show = v1::LeaseShowRequest {
            keyspace: keyspace.to_owned(),
            id,
            keys: true,
            ..v1::LeaseShowRequest::default()
        };
        match self.serve(Request::LeaseShow(show), context).await? {
            Response::LeaseShow(lease) => {
                self.authorize_attached_keys(principal, keyspace, id, &lease.keys, Write)
            }
            _ => Err(GatewayError::internal("unexpected response type")),
        }
    }

    /// Checks a permission on the keys attached to a lease. The error does not reveal the keys.
    pub fn authorize_attached_keys(
        &self,
        principal: &Principal,
        keyspace: &str,
        id: u64,
        attached: &[bytes::Bytes],
        permission: Permission,
    ) -> Result<(), GatewayError> {
        if self.is_allowed_on_keyspace(principal, keyspace, permission) {
            return Ok(());
        }
        let is_allowed = |key: &bytes::Bytes| {
            let need = Requirement::Keys(keyspace.into(), Keys::One(key.clone()), permission);
            self.authorize_one(principal, &need).is_ok()
        };
        // A list of `LEASE_KEYS_MAX` keys may be incomplete.
        if attached.len() < LEASE_KEYS_MAX && attached.iter().all(is_allowed) {
            return Ok(());
        }
        let keyspace_need = Requirement::Keys(keyspace.into(), Keys::ALL, permission);
        let result = self.authorize_one(principal, &keyspace_need);
        result.map_err(|error| match error {
            GatewayError::Access(AccessError::PermissionDenied {
                user,
                keyspace,
                permission,
                ..
            }) => {
                let id = LeaseId(id);
                let what = format!("all keys attached to lease {id} in keyspace `{keyspace}`");
                GatewayError::Access(AccessError::PermissionDenied {
                    user,
                    keyspace,
                    resource: what,
                    permission,
                })
            }
            other => other,
        })
    }

    fn is_allowed_on_keyspace(
        &self,
        principal: &Principal,
        keyspace: &str,
        permission: Permission,
    ) -> bool {
        let keyspace_need = Requirement::Keys(keyspace.into(), Keys::ALL, permission);
        self.authorize_one(principal, &keyspace_need).is_ok()
    }

    /// Asking for an outcome stops a write that has not arrived yet from applying, so it needs write
    /// permission.
    fn authorize_outcome(&self, principal: &Principal, handle: &str) -> Result<(), GatewayError> {
        // An invalid handle or an unknown range is rejected later.
        let Ok(handle) = handle.parse::<RequestHandle>() else {
            return Ok(());
        };
        let catalog = self.node().catalog();
        let current = catalog.range(handle.range).map(|(keyspace, _)| keyspace);
        let mut keyspaces = catalog.keyspaces().iter();
        let has_successors =
            |keyspace: &&KeyspaceView| keyspace.successors_of(handle.range).next().is_some();
        match current.or_else(|| keyspaces.find(has_successors)) {
            Some(keyspace) => self.authorize_one(
                principal,
                &Requirement::Any((&*keyspace.name).into(), Write),
            ),
            None => Ok(()),
        }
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
