//! Authorization of requests that do not name their keys. Revoking a lease deletes its attached keys and
//! showing it reveals them, so the caller needs permission for all of those keys. Request handles name only a
//! range.

use quorate_cluster::access::Permission::{self, Read, Write};
use quorate_cluster::access::keys::Keys;
use quorate_cluster::access::view::{Need, Refusal, User};
use quorate_cluster::catalog::KeyspaceView;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_types::limits::LEASE_KEYS_MAX;
use quorate_types::{LeaseId, RequestHandle, boxed_future};

use super::Asker;
use super::audit::{Line, code_of};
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
    pub(crate) async fn serve_for(
        &self,
        asker: &Asker,
        request: Request,
        context: Context,
    ) -> Result<Response, GatewayError> {
        let Some(needs) = self.audited(&request) else {
            return self.serve_permitted(asker, request, context).await;
        };
        let call = OperationLabel::of(&request).name();
        let result = self.serve_permitted(asker, request, context).await;
        let line = Line {
            call,
            needs: &needs,
            about: None,
        };
        self.tell_audit(asker, &line, (context.arrived, code_of(&result)));
        result
    }

    async fn serve_permitted(
        &self,
        asker: &Asker,
        request: Request,
        context: Context,
    ) -> Result<Response, GatewayError> {
        self.permit(asker, &request)?;
        let admit = |user: &User| {
            let in_flight = match operations_of(&request) {
                Some(operations) => self.accounts().admit(user, operations)?,
                None => None,
            };
            Ok::<_, GatewayError>((user.author(), in_flight))
        };
        let (author, mut in_flight) = self.of_user(asker, admit).transpose()?.unwrap_or_default();
        if let Some(in_flight) = &mut in_flight {
            in_flight.carries(request_bytes(&request));
        }
        if let Some(name) = keyspace_of(&request)
            && self.node().catalog().keyspace(name).is_none()
        {
            let learned = self.learn_keyspace(name);
            // On timeout, the request is refused based on this node's catalog.
            let _ = tokio::time::timeout_at(context.deadline, learned).await;
            // Check again, against the catalog that will serve the request.
            self.permit(asker, &request)?;
        }
        match &request {
            Request::LeaseRevoke(revoke) => {
                let ending = self.permit_lease(asker, &revoke.keyspace, revoke.id, context);
                Box::pin(ending).await?;
            }
            Request::Outcome(outcome) => self.permit_outcome(asker, &outcome.handle)?,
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
        if let (Some(keyspace), Response::LeaseShow(shown)) = (keyspace, &response) {
            self.permit_attached(asker, &keyspace, shown.id, &shown.keys, Read)?;
        }
        Ok(response)
    }

    /// Checks that the caller may revoke a lease, which needs write permission on all attached keys.
    #[boxed_future]
    async fn permit_lease(
        &self,
        asker: &Asker,
        keyspace: &str,
        id: u64,
        context: Context,
    ) -> Result<(), GatewayError> {
        if self.may_all(asker, keyspace, Write) {
            return Ok(());
        }
        let show = v1::LeaseShowRequest {
            keyspace: keyspace.to_owned(),
            id,
            keys: true,
            ..v1::LeaseShowRequest::default()
        };
        match self.serve(Request::LeaseShow(show), context).await? {
            Response::LeaseShow(shown) => {
                self.permit_attached(asker, keyspace, id, &shown.keys, Write)
            }
            _ => Err(GatewayError::internal("unexpected response type")),
        }
    }

    /// Checks a permission on the keys attached to a lease. The error does not reveal the keys.
    pub fn permit_attached(
        &self,
        asker: &Asker,
        keyspace: &str,
        id: u64,
        attached: &[bytes::Bytes],
        permission: Permission,
    ) -> Result<(), GatewayError> {
        if self.may_all(asker, keyspace, permission) {
            return Ok(());
        }
        let may = |key: &bytes::Bytes| {
            let need = Need::Keys(keyspace.into(), Keys::One(key.clone()), permission);
            self.permit_one(asker, &need).is_ok()
        };
        // A list of `LEASE_KEYS_MAX` keys may be incomplete.
        if attached.len() < LEASE_KEYS_MAX && attached.iter().all(may) {
            return Ok(());
        }
        let whole = Need::Keys(keyspace.into(), Keys::ALL, permission);
        let refused = self.permit_one(asker, &whole);
        refused.map_err(|error| match error {
            GatewayError::Access(Refusal::Missing {
                user,
                keyspace,
                permission,
                ..
            }) => {
                let id = LeaseId(id);
                let what = format!("all keys attached to lease {id} in keyspace `{keyspace}`");
                GatewayError::Access(Refusal::Missing {
                    user,
                    keyspace,
                    what,
                    permission,
                })
            }
            other => other,
        })
    }

    fn may_all(&self, asker: &Asker, keyspace: &str, permission: Permission) -> bool {
        let whole = Need::Keys(keyspace.into(), Keys::ALL, permission);
        self.permit_one(asker, &whole).is_ok()
    }

    /// Asking for an outcome stops a write that has not arrived yet from applying, so it needs write
    /// permission.
    fn permit_outcome(&self, asker: &Asker, handle: &str) -> Result<(), GatewayError> {
        // An invalid handle or an unknown range is rejected later.
        let Ok(handle) = handle.parse::<RequestHandle>() else {
            return Ok(());
        };
        let catalog = self.node().catalog();
        let present = catalog.range(handle.range).map(|(keyspace, _)| keyspace);
        let mut keyspaces = catalog.keyspaces().iter();
        let has_heirs = |keyspace: &&KeyspaceView| keyspace.heirs_of(handle.range).next().is_some();
        match present.or_else(|| keyspaces.find(has_heirs)) {
            Some(keyspace) => self.permit_one(asker, &Need::Any((&*keyspace.name).into(), Write)),
            None => Ok(()),
        }
    }
}

/// Returns how many operations a request counts as toward the user's limits. `None` means exempt: refusing a
/// keep-alive would let the lease expire, which causes more work than it saves.
fn operations_of(request: &Request) -> Option<usize> {
    match request {
        Request::LeaseKeepAlive(_) => None,
        Request::Batch(batch) => Some(batch.operations.len()),
        Request::Txn(txn) => Some(txn.then.len().max(txn.otherwise.len())),
        _ => Some(1),
    }
}
