//! The auth middleware of a port. Every call passes through it before reaching its service.

use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use futures::FutureExt;
use futures::future::{lazy, ready};
use quorate_cluster::access::keys::Keys;
use quorate_cluster::access::view::Requirement;
use quorate_cluster::catalog::CatalogView;
use quorate_proto::Rpc;
use quorate_tls::Caller;
use tokio::sync::watch;
use tonic::{Code, Status};

use super::metered::{read_small_body, serve_unauthenticated, serve_user};
use super::rules::{Rule, is_long_running, is_metered, rule, standard_service_rule};
use super::stream_permissions::StreamPermissions;
use super::{Principal, origin};
use crate::access::Authorizer;
use crate::request::errors::GatewayError;
use crate::request::handler::{Handler, ResponseFuture};
use crate::request::interruption::interrupt_on;
use crate::request::list_limit;

/// How often a stream's token is checked for expiry while the catalog does not change.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The prefix of the paths of the service that nodes call.
pub(crate) const PEER_SERVICE: &str = "/quorate.internal.v1.Peer/";

/// The auth middleware for the services of one port. Cheap to clone.
#[derive(Clone, Debug)]
pub struct AuthMiddleware {
    /// Checks the permissions.
    pub authorizer: Arc<Authorizer>,
    /// The keyspace that etcd clients use on this port. Empty if this is not the etcd port.
    pub etcd_keyspace: Arc<str>,
    /// Converts a refusal to a gRPC status.
    pub to_status: fn(GatewayError) -> Status,
}

impl AuthMiddleware {
    /// Wraps the services in this middleware.
    pub fn wrap(self, services: Handler) -> Handler {
        let shared = Arc::new((self, services));
        Handler::new(move |call| {
            let shared = shared.clone();
            // Verifying a token can be slow, so it runs in the call's task, not in the connection's.
            Box::pin(lazy(move |_| start_call(&shared.0, call, &shared.1)).flatten())
        })
    }

    /// Performs the checks that do not need the request body.
    fn admit(&self, principal: &Principal, rule: Rule) -> Result<(), GatewayError> {
        let need = match rule {
            Rule::Open => return Ok(()),
            // Refuse unauthenticated callers before reading the body.
            Rule::User | Rule::Request => Requirement::User,
            Rule::Everything(permission) => Requirement::Everything(permission),
            Rule::EtcdKeyspace(permission) => {
                Requirement::Keys((&*self.etcd_keyspace).into(), Keys::ALL, permission)
            }
        };
        if principal.stream_permissions.is_some() {
            principal
                .register_permissions(vec![need.clone().into_owned()])
                .keep_until_stream_ends();
        }
        principal.record_permission(need.clone().into_owned());
        self.authorizer.authorize_one(principal, &need)
    }

    /// Passes an authorized call to its service, enforcing the caller's limits.
    fn forward(
        &self,
        principal: &Principal,
        (rpc, rule): (Option<Rpc>, Rule),
        mut call: Request,
        next: &Handler,
    ) -> Result<ResponseFuture, GatewayError> {
        call.extensions_mut().insert(principal.clone());
        let accounts = &self.authorizer.accounts;
        if rule == Rule::Open {
            let admitted = principal.address.map(|from| accounts.admit_unauthenticated(from.ip()));
            let in_flight = admitted.transpose()?;
            let (auth, principal, next) = (self.clone(), principal.clone(), next.clone());
            return Ok(Box::pin(async move {
                let result = serve_unauthenticated(in_flight, call, &next).await;
                result.unwrap_or_else(|error| auth.refuse(&principal, error))
            }));
        }
        let admitted = rpc
            .filter(|rpc| is_metered(*rpc))
            .and_then(|_| self.authorizer.with_user(principal, |user| accounts.admit(user, 1)));
        let Some(in_flight) = admitted.transpose()?.flatten() else {
            return Ok(next.run(call));
        };
        let next = next.clone();
        Ok(Box::pin(async move {
            serve_user(in_flight, rpc.is_some_and(is_long_running), call, &next).await
        }))
    }

    /// Guards the body of a call that is read before the middleware runs, such as a JSON call, with the
    /// middleware's own limits. Returns `None` if the call must be refused without reading its body.
    ///
    /// # Errors
    ///
    /// An open call exceeds the limits for unauthenticated callers.
    pub async fn guard_body(
        &self,
        principal: &Principal,
        path: &str,
        body: Body,
    ) -> Result<Option<Body>, Status> {
        if Rpc::of_path(path).map(rule) != Some(Rule::Open) {
            return Ok(self
                .authorizer
                .authorize_one(principal, &Requirement::User)
                .is_ok()
                .then_some(body));
        }
        let in_flight =
            principal.address.map(|from| self.authorizer.accounts.admit_unauthenticated(from.ip()));
        let _in_flight = in_flight.transpose().map_err(self.to_status)?;
        read_small_body(body).await.map(Some).map_err(self.to_status)
    }

    fn refuse(&self, principal: &Principal, error: GatewayError) -> Response {
        principal.record_refusal(&error);
        (self.to_status)(error).into_http::<Body>()
    }
}

/// Admits or refuses a call. A long-running call ends when the caller loses a permission that it needs.
///
/// This is not `async`, because its future would hold several copies of the request during every call.
fn start_call(auth: &AuthMiddleware, call: Request, next: &Handler) -> ResponseFuture {
    let path = call.uri().path();
    let rpc = Rpc::of_path(path);
    let Some(rule) = rpc.map(rule).or_else(|| standard_service_rule(path)) else {
        // Unknown service: the router returns the error.
        return next.run(call);
    };
    let mut principal =
        Principal::from_connection(call.extensions().get::<Caller>(), call.headers());
    let audit = auth.authorizer.audit_call(&mut principal, path.trim_start_matches('/'));
    let response = match origin::api_rejection_reason(&auth.authorizer.node, &call) {
        Some(reason) => ready(Status::permission_denied(reason).into_http()).boxed(),
        None => {
            let call = match rpc {
                Some(rpc) => call.map(|body| list_limit::limit_body(body, rpc, auth.to_status)),
                None => call,
            };
            if rpc.is_some_and(is_long_running) {
                run_long_running(auth.clone(), principal, (rpc, rule), call, next.clone()).boxed()
            } else {
                auth.admit(&principal, rule)
                    .and_then(|()| auth.forward(&principal, (rpc, rule), call, next))
                    .unwrap_or_else(|error| ready(auth.refuse(&principal, error)).boxed())
            }
        }
    };
    if !audit.is_enabled() {
        return response;
    }
    Box::pin(response.inspect(|response| audit.finish(code_in_headers(response))))
}

/// Returns the code of a call. For a stream, it only shows whether the stream started.
fn code_in_headers(response: &Response) -> Code {
    let status = response.headers().get(Status::GRPC_STATUS);
    status.map_or(Code::Ok, |code| Code::from_bytes(code.as_bytes()))
}

/// Audits the calls that the peer service refuses because the caller is not a node. That service is not
/// behind the auth middleware.
pub fn audit_peer_refusals(authorizer: &Arc<Authorizer>, services: Handler) -> Handler {
    if authorizer.audit().is_none() {
        return services;
    }
    let authorizer = authorizer.clone();
    Handler::new(move |call| Box::pin(audit_peer_call(authorizer.clone(), call, services.clone())))
}

async fn audit_peer_call(authorizer: Arc<Authorizer>, call: Request, next: Handler) -> Response {
    let caller = call.extensions().get::<Caller>();
    let is_client = caller.is_some_and(|caller| caller.is_secure && !caller.is_node());
    let path = call.uri().path();
    if !is_client || !path.starts_with(PEER_SERVICE) {
        return next.run(call).await;
    }
    let mut principal = Principal::from_connection(caller, call.headers());
    let audit = authorizer.audit_call(&mut principal, path.trim_start_matches('/'));
    let response = next.run(call).await;
    audit.finish(code_in_headers(&response));
    response
}

/// Authorizes and runs a call that ends early if the caller loses a permission.
async fn run_long_running(
    auth: AuthMiddleware,
    mut principal: Principal,
    (rpc, rule): (Option<Rpc>, Rule),
    call: Request,
    next: Handler,
) -> Response {
    principal.stream_permissions = Some(StreamPermissions::default());
    // Subscribe before the first check, so that no catalog change is missed.
    let catalogs = auth.authorizer.node.watch_catalog();
    let admitted = auth.admit(&principal, rule);
    let response = match admitted.and_then(|()| auth.forward(&principal, (rpc, rule), call, &next))
    {
        Ok(response) => response,
        Err(error) => return auth.refuse(&principal, error),
    };
    let mut permission_lost =
        permission_lost(Arc::downgrade(&auth.authorizer), principal.clone(), catalogs).boxed();
    tokio::select! {
        biased;
        response = response => {
            let to_status = auth.to_status;
            response.map(|body| interrupt_on(permission_lost.map(to_status).boxed(), body))
        }
        error = &mut permission_lost => auth.refuse(&principal, error),
    }
}

/// Waits until the caller loses a permission that the call depends on.
async fn permission_lost(
    authorizer: Weak<Authorizer>,
    principal: Principal,
    mut catalogs: watch::Receiver<Arc<CatalogView>>,
) -> GatewayError {
    loop {
        let changed = if principal.can_expire() {
            let changed = tokio::time::timeout(EXPIRY_CHECK_INTERVAL, catalogs.changed()).await;
            changed.unwrap_or(Ok(()))
        } else {
            catalogs.changed().await
        };
        let Some(authorizer) = authorizer.upgrade().filter(|_| changed.is_ok()) else {
            // The node has stopped, which ends the stream anyway.
            return std::future::pending().await;
        };
        if let Err(error) = authorizer.reauthorize(&principal) {
            authorizer.audit_lost_permission(&principal, error.code());
            return error;
        }
    }
}
