//! Looks up the leases that a request uses, so that the authorizer can check their owners and keys.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_types::{Author, Reason, boxed_future};
use tonic::Code;

use crate::access::{LEASE_LOOKUPS_MAX, LeaseAccess, Principal};
use crate::gateway::Gateway;
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::response::BoxedResult;

impl Gateway {
    #[boxed_future]
    pub(super) async fn authorize_lease_revoke(
        &self,
        principal: &Principal,
        keyspace: &str,
        id: u64,
        context: Context,
    ) -> Result<(), GatewayError> {
        if self.shared.authorizer.may_use_any_lease(principal, keyspace) {
            return Ok(());
        }
        let shown = self.look_up_lease(keyspace, id, true, context).await?;
        self.shared.authorizer.authorize_revoke(principal, lease_access(keyspace, &shown))
    }

    /// Renews leases that the caller may revoke. Their leaders check the owner as they renew them, so only the
    /// leases of other users cost a lookup. The caller's own leases may be renewed although another is refused.
    #[boxed_future]
    pub(super) async fn authorize_and_renew(
        &self,
        principal: &Principal,
        renewal: &v1::LeaseKeepAliveRequest,
        context: Context,
    ) -> BoxedResult {
        let mut request = Request::LeaseKeepAlive(renewal.clone());
        match self.dispatch(&mut request, Context { is_owner_only: true, ..context }).await {
            Err(error) if error.code() == Code::PermissionDenied => {}
            result => return result,
        }
        let leases = renewal.ids.iter().map(|id| (*id, Vec::new())).collect();
        self.authorize_leased_keys(principal, &renewal.keyspace, leases, context).await?;
        self.dispatch(&mut request, context).await
    }

    /// Checks that the caller may revoke leases, and attach the given keys to them.
    #[boxed_future]
    pub(super) async fn authorize_leased_keys(
        &self,
        principal: &Principal,
        keyspace: &str,
        leased: BTreeMap<u64, Vec<Bytes>>,
        context: Context,
    ) -> Result<(), GatewayError> {
        let mut checks = Vec::with_capacity(leased.len());
        for (id, keys) in leased {
            checks.push(async move {
                let shown = match self.look_up_lease(keyspace, id, false, context).await {
                    Ok(shown)
                        if self.shared.authorizer.owns_lease(principal, Author(shown.owner)) =>
                    {
                        return Ok(());
                    }
                    Ok(_) => self.look_up_lease(keyspace, id, true, context).await,
                    Err(error) => Err(error),
                };
                match shown {
                    Ok(shown) => self.shared.authorizer.authorize_attach(
                        principal,
                        lease_access(keyspace, &shown),
                        &keys,
                    ),
                    // The request reports this itself, unless it is a retry of one that was applied.
                    Err(error) if error.reason() == Some(Reason::LeaseNotFound) => Ok(()),
                    Err(error) => Err(error),
                }
            });
        }
        let checks = stream::iter(checks).buffer_unordered(LEASE_LOOKUPS_MAX);
        checks.try_collect::<()>().await
    }

    #[boxed_future]
    async fn look_up_lease(
        &self,
        keyspace: &str,
        id: u64,
        keys: bool,
        context: Context,
    ) -> Result<v1::LeaseShowResponse, GatewayError> {
        let show = v1::LeaseShowRequest {
            keyspace: keyspace.to_owned(),
            id,
            keys,
            ..v1::LeaseShowRequest::default()
        };
        match self.serve(Request::LeaseShow(show), context).await? {
            Response::LeaseShow(lease) => Ok(lease),
            _ => Err(GatewayError::internal("unexpected response type")),
        }
    }
}

fn lease_access<'a>(keyspace: &'a str, shown: &'a v1::LeaseShowResponse) -> LeaseAccess<'a> {
    LeaseAccess { keyspace, id: shown.id, owner: Author(shown.owner), attached: &shown.keys }
}
