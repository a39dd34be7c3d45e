//! Looks up the leases that a request uses, so that the authorizer can check their owners and keys.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_types::{Author, Reason, boxed_future};

use crate::access::{LEASE_LOOKUPS_MAX, LeaseAccess, Principal};
use crate::gateway::Gateway;
use crate::request::context::Context;
use crate::request::errors::GatewayError;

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

    /// Checks that the caller may attach keys to leases.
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
                    // The write reports this itself, unless it is a retry of one that was applied.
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
