//! The auth middleware of a port. Every call passes through it before reaching its service.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use futures::FutureExt;
use futures::future::BoxFuture;
use http_body::Frame;
use quorate_cluster::access::keys::Keys;
use quorate_cluster::access::view::Need;
use quorate_cluster::catalog::CatalogView;
use quorate_proto::Rpc;
use quorate_tls::Caller;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::service::Routes;
use tonic::{Code, Status};

use super::Asker;
use super::held::HeldNeeds;
use super::metered::{serve_stranger, serve_user, small_body};
use super::rules::{Rule, is_metered, lasts, rule, rule_of_others};
use crate::gateway::{Gateway, WeakGateway};
use crate::request::errors::GatewayError;
use crate::request::list_limit;

/// How often a stream's token is checked for expiry while the catalog does not change.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// The auth middleware for the services of one port. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Door {
    /// The gateway that checks permissions.
    pub gateway: Gateway,
    /// The keyspace that etcd clients use on this port. Empty if this is not the etcd port.
    pub etcd_keyspace: Arc<str>,
    /// Converts a refusal to a gRPC status.
    pub refused: fn(GatewayError) -> Status,
}

impl Door {
    /// Wraps the routes in this middleware.
    pub fn before(self, routes: Routes) -> Routes {
        let layer = from_fn_with_state(self, enter);
        routes.into_axum_router().layer(layer).into()
    }

    /// Performs the checks that do not need the request body.
    fn admit(&self, asker: &Asker, rule: Rule) -> Result<(), GatewayError> {
        let need = match rule {
            Rule::Open => return Ok(()),
            // Refuse unauthenticated callers before reading the body.
            Rule::User | Rule::Request => Need::User,
            Rule::Everything(permission) => Need::Everything(permission),
            Rule::EtcdKeyspace(permission) => {
                Need::Keys((&*self.etcd_keyspace).into(), Keys::ALL, permission)
            }
        };
        asker
            .hold(vec![need.clone().into_owned()])
            .until_stream_ends();
        if need != Need::User {
            asker.note(need.clone().into_owned());
        }
        self.gateway.permit_one(asker, &need)
    }

    /// Passes an authorized call to its service, enforcing the caller's limits.
    async fn pass(
        &self,
        asker: &Asker,
        (rpc, rule): (Option<Rpc>, Rule),
        call: Request,
        next: Next,
    ) -> Response {
        let accounts = self.gateway.accounts();
        let passed = async {
            if rule == Rule::Open {
                let in_flight = asker.from.map(|from| accounts.admit_stranger(from.ip()));
                return Box::pin(serve_stranger(in_flight.transpose()?, call, next)).await;
            }
            let admitted = rpc
                .filter(|rpc| is_metered(*rpc))
                .and_then(|_| self.gateway.of_user(asker, |user| accounts.admit(user, 1)));
            Ok(match admitted.transpose()?.flatten() {
                Some(in_flight) => {
                    Box::pin(serve_user(in_flight, rpc.is_some_and(lasts), call, next)).await
                }
                None => next.run(call).await,
            })
        };
        passed
            .await
            .unwrap_or_else(|error| self.refuse(asker, error))
    }

    /// Guards the body of a call that is read before the middleware runs, such as a JSON call, with the
    /// middleware's own limits. Returns `None` if the call must be refused without reading its body.
    ///
    /// # Errors
    ///
    /// An open call exceeds the limits for unauthenticated callers.
    pub async fn readable(
        &self,
        asker: &Asker,
        path: &str,
        body: Body,
    ) -> Result<Option<Body>, Status> {
        if Rpc::of_path(path).map(rule) != Some(Rule::Open) {
            return Ok(self
                .gateway
                .permit_one(asker, &Need::User)
                .is_ok()
                .then_some(body));
        }
        let in_flight = asker
            .from
            .map(|from| self.gateway.accounts().admit_stranger(from.ip()));
        let _in_flight = in_flight.transpose().map_err(self.refused)?;
        small_body(body).await.map(Some).map_err(self.refused)
    }

    fn refuse(&self, asker: &Asker, error: GatewayError) -> Response {
        asker.note_refusal(&error);
        (self.refused)(error).into_http::<Body>()
    }
}

/// Admits or refuses a call. A long-running call ends when the caller loses a permission that it needs.
async fn enter(State(door): State<Door>, call: Request, next: Next) -> Response {
    let path = call.uri().path();
    let rpc = Rpc::of_path(path);
    let Some(rule) = rpc.map(rule).or_else(|| rule_of_others(path)) else {
        // Unknown service: the router returns the error.
        return next.run(call).await;
    };
    let path = door
        .gateway
        .audit()
        .map(|_| path.trim_start_matches('/').to_owned());
    let call = match rpc {
        Some(rpc) => call.map(|body| list_limit::limited(body, rpc, door.refused)),
        None => call,
    };
    let mut asker = Asker::of(call.extensions().get::<Caller>(), call.headers());
    let Some(path) = path else {
        return let_in(door, asker, (rpc, rule), call, next).await;
    };
    asker.noted = Some(Arc::default());
    let (began, told, gateway) = (Instant::now(), asker.clone(), door.gateway.clone());
    let answer = let_in(door, asker, (rpc, rule), call, next).await;
    // For a stream, this status only shows whether it started.
    let status = Status::from_header_map(answer.headers());
    let code = status.map_or(Code::Ok, |status| status.code());
    gateway.tell_noted(&told, &path, (began, code));
    answer
}

async fn let_in(
    door: Door,
    mut asker: Asker,
    (rpc, rule): (Option<Rpc>, Rule),
    mut call: Request,
    next: Next,
) -> Response {
    if !rpc.is_some_and(lasts) {
        if let Err(error) = door.admit(&asker, rule) {
            return door.refuse(&asker, error);
        }
        call.extensions_mut().insert(asker.clone());
        return door.pass(&asker, (rpc, rule), call, next).await;
    }
    asker.held = Some(HeldNeeds::default());
    // Subscribe before the first check, so that no catalog change is missed.
    let catalogs = door.gateway.node().watch_catalog();
    if let Err(error) = door.admit(&asker, rule) {
        return door.refuse(&asker, error);
    }
    call.extensions_mut().insert(asker.clone());
    let mut lost = lost(door.gateway.downgrade(), asker.clone(), catalogs).boxed();
    tokio::select! {
        biased;
        answer = door.pass(&asker, (rpc, rule), call, next) => {
            let refused = door.refused;
            answer.map(|body| Body::new(Held { body, lost, refused, is_over: false }))
        }
        error = &mut lost => door.refuse(&asker, error),
    }
}

/// Waits until the caller loses a permission that the call depends on.
async fn lost(
    gateway: WeakGateway,
    asker: Asker,
    mut catalogs: watch::Receiver<Arc<CatalogView>>,
) -> GatewayError {
    loop {
        let changed = if asker.may_end() {
            let changed = tokio::time::timeout(LOOK_INTERVAL, catalogs.changed()).await;
            changed.unwrap_or(Ok(()))
        } else {
            catalogs.changed().await
        };
        let Some(gateway) = gateway.upgrade().filter(|_| changed.is_ok()) else {
            // The node has stopped, which ends the stream anyway.
            return std::future::pending().await;
        };
        if let Err(error) = gateway.still_permits(&asker) {
            return error;
        }
    }
}

/// A response body that ends early if the caller loses a required permission.
struct Held {
    body: Body,
    lost: BoxFuture<'static, GatewayError>,
    refused: fn(GatewayError) -> Status,
    is_over: bool,
}

impl HttpBody for Held {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if self.is_over {
            return Poll::Ready(None);
        }
        if let Poll::Ready(error) = self.lost.poll_unpin(task) {
            self.is_over = true;
            let status = (self.refused)(error);
            let trailers = status.into_http::<Body>().headers().clone();
            return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
        }
        Pin::new(&mut self.body).poll_frame(task)
    }

    fn is_end_stream(&self) -> bool {
        self.is_over || self.body.is_end_stream()
    }
}
