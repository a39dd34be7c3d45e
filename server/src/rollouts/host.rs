//! What a rollout's driver gets from its node: clients, checks of permissions and quotas, and metrics.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{Request, Response};
use futures::future::BoxFuture;
use quorate_client::config::{DriverHost, Rollout, RolloutState};
use quorate_client::{Client, ClientError, ClientOptions, InProcess};
use quorate_cluster::access::Permission;
use quorate_cluster::access::keys::Keys;
use quorate_cluster::access::view::Requirement;
use quorate_gateway::Gateway;
use quorate_gateway::access::Principal;
use quorate_gateway::request::handler::Handler;
use quorate_types::Reason;
use quorate_types::config_keys::PlannedWrite;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::Service;

use super::discovery::StagedPrefix;
use crate::grpc::native_services;

/// The timeout of a request. The final step can be a transaction of 20 MiB.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const QUOTA_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn count(outcome: &'static str, rollouts: u64) {
    metrics::counter!("quorate_config_rollouts_total", "outcome" => outcome).increment(rollouts);
}

pub(super) struct Host {
    gateway: Gateway,
    handler: Handler,
    staged: StagedPrefix,
}

impl Host {
    pub(super) fn new(gateway: Gateway, staged: StagedPrefix) -> Host {
        Host { handler: native_services(&gateway).into_handler(), gateway, staged }
    }

    pub(super) fn connect(&self, principal: Principal) -> Result<Client, ClientError> {
        let options = ClientOptions {
            keyspace: self.staged.keyspace.clone(),
            timeout: REQUEST_TIMEOUT,
            ..ClientOptions::default()
        };
        let handler = self.handler.clone();
        Client::in_process(options, Arc::new(LocalServices { handler, principal }))
    }
}

impl DriverHost for Host {
    fn client_for(&self, user: Option<String>) -> Result<Client, ClientError> {
        self.connect(Principal::delegated(user))
    }

    fn obstacle<'a>(
        &'a self,
        user: Option<String>,
        writes: &'a [PlannedWrite],
    ) -> BoxFuture<'a, Option<String>> {
        Box::pin(async move {
            let (author, name) = (Principal::delegated(user), self.staged.keyspace.as_str());
            for write in writes {
                for permission in [Permission::Write, Permission::Read] {
                    let need =
                        Requirement::Keys(name.into(), Keys::One(write.key.clone()), permission);
                    if let Err(error) = self.gateway.authorizer().authorize_one(&author, &need)
                        && let Some(reason @ (Reason::PermissionDenied | Reason::Unauthenticated)) =
                            error.reason()
                    {
                        return Some(format!("{reason}: {error}"));
                    }
                }
            }
            let catalog = self.gateway.node().catalog();
            let keyspace = catalog.keyspace(name)?;
            let group = self.gateway.node().group(self.staged.range)?;
            let exceeded = self.gateway.strong().exceeded_quota(
                keyspace,
                &group,
                writes,
                Instant::now() + QUOTA_TIMEOUT,
            );
            // After an error, the next check decides.
            let problem = exceeded.await.ok()??;
            Some(format!("{}: {problem}", Reason::QuotaExceeded))
        })
    }

    fn on_end(&self, rollout: &Rollout) {
        let StagedPrefix { keyspace, prefix, .. } = &self.staged;
        if rollout.state == RolloutState::Completed {
            return count("completed", 1);
        }
        tracing::warn!(%keyspace, %prefix, id = rollout.id, reason = ?rollout.reason, "rolled back a rollout");
        count(if rollout.is_aborted() { "aborted" } else { "rolled_back" }, 1);
    }
}

/// Calls this node's services as a principal. The services authorize each request for keys.
#[derive(Debug)]
struct LocalServices {
    handler: Handler,
    principal: Principal,
}

impl InProcess for LocalServices {
    fn call(&self, mut call: Request<Body>) -> BoxFuture<'static, Response<Body>> {
        call.extensions_mut().insert(self.principal.clone());
        let response = self.handler.clone().call(call);
        Box::pin(async move { response.await.unwrap_or_else(|never: Infallible| match never {}) })
    }
}
